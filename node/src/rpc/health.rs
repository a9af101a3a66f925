//! `grpc.health.v1.Health`, from the registry: the status of the node (`""`) and of every service that it serves or routes.

use super::Parts;
use crate::{
    error::{Fault, Reason},
    server::namespace,
    shutdown::Phase,
};
use p2p_core::namespace::Namespace;
use p2p_proto::health::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
    health_check_response::ServingStatus, health_server,
};
use std::{collections::BTreeMap, pin::Pin};
use tokio::sync::mpsc;
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tonic::{Request, Response, Status};

/// Maximum number of services that `List` returns.
const LIST_LIMIT: usize = 4_096;

#[derive(Debug)]
pub(super) struct Health(pub(super) Parts);

fn status(up: bool) -> ServingStatus {
    if up { ServingStatus::Serving } else { ServingStatus::NotServing }
}

/// `None` if the service is unknown.
fn serving(parts: &Parts, service: &str) -> Option<ServingStatus> {
    let running = parts.shutdown.phase() == Phase::Running;
    if service.is_empty() {
        return Some(status(running));
    }
    parts.router.registry().table().is_served(service).map(|served| status(running && served))
}

/// The status of the node, and of every known service.
fn all(parts: &Parts) -> Result<HealthListResponse, Fault> {
    let running = parts.shutdown.phase() == Phase::Running;
    let table = parts.router.registry().table();
    let mut up = BTreeMap::from([(String::new(), running)]);
    let described = table.methods.values().map(|method| (method.info.path.service(), method.is_provided()));
    for (service, provided) in described.chain(table.undescribed_services()) {
        *up.entry(service.to_owned()).or_default() |= running && provided;
        if up.len() > LIST_LIMIT {
            let text = format!("there are more than {LIST_LIMIT} services; ask for one with Check");
            return Err(Fault::new(Reason::TooLarge, text));
        }
    }
    let statuses = up.into_iter().map(|(service, up)| (service, answer(status(up)))).collect();
    Ok(HealthListResponse { statuses })
}

fn answer(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

fn serving_in(parts: &Parts, namespace: Option<&Namespace>, service: &str) -> Option<ServingStatus> {
    namespace::confine(parts.router.registry(), namespace, service).ok()?;
    serving(parts, service)
}

#[tonic::async_trait]
impl health_server::Health for Health {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let service = namespace::service(request.metadata().as_ref(), &request.get_ref().service);
        match serving_in(&self.0, namespace::of(request.metadata().as_ref()).as_ref(), &service) {
            Some(status) => Ok(Response::new(answer(status))),
            None => Err(Status::not_found(format!("no node of this cluster provides {service:?}"))),
        }
    }

    async fn list(
        &self,
        _request: Request<HealthListRequest>,
    ) -> Result<Response<HealthListResponse>, Status> {
        all(&self.0).map(Response::new).map_err(|fault| fault.to_status())
    }

    /// Sends the current status and each change. An unknown service is not refused, because it may still appear.
    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let service = namespace::service(request.metadata().as_ref(), &request.get_ref().service);
        let namespace = namespace::of(request.metadata().as_ref());
        let parts = self.0.clone();
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            let mut updates = parts.router.registry().updates();
            let mut shutdown = parts.shutdown.clone();
            let mut last = None;
            loop {
                let status =
                    serving_in(&parts, namespace.as_ref(), &service).unwrap_or(ServingStatus::ServiceUnknown);
                if last.replace(status) != Some(status) && sender.send(Ok(answer(status))).await.is_err() {
                    return;
                }
                let running = parts.shutdown.phase() == Phase::Running;
                tokio::select! {
                    changed = updates.changed() => if changed.is_err() { return },
                    () = shutdown.reached(Phase::Leaving), if running => {}
                    () = sender.closed() => return,
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}
