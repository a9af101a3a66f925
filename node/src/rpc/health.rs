//! `grpc.health.v1.Health`, from the registry: the status of the node (`""`) and of every service that it serves or routes.

use crate::server::stack::namespace;
use p2p_auth::Caller;
use p2p_proto::health::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
    health_check_response::ServingStatus, health_server,
};
use p2p_proxy::registry::Registry;
use p2p_transport::{
    error::{Fault, Reason},
    shutdown::{Phase, ShutdownWatch},
};
use p2p_types::namespace::Namespace;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, codegen::BoxStream};

/// Maximum number of services that `List` returns.
const LIST_LIMIT: usize = 4_096;
/// How often a watch checks whether a restart is overdue, which no update announces.
const RESTART_POLL: Duration = Duration::from_millis(500);

#[derive(Clone, Debug)]
pub(crate) struct Health {
    pub registry: Arc<Registry>,
    pub shutdown: ShutdownWatch,
}

fn status(is_serving: bool) -> ServingStatus {
    if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing }
}

/// Whether `request` came in at a listener. Its clients have no other address, so the node's own stop is not reported there.
fn is_at_listener<T>(request: &Request<T>) -> bool {
    request.extensions().get::<Arc<Caller>>().is_some_and(|caller| caller.connection.listener().is_some())
}

/// Whether the node itself is reported as serving.
fn is_running(health: &Health, at_listener: bool) -> bool {
    at_listener || health.shutdown.phase() == Phase::Running
}

/// The status of `service`, or of the node for an empty name; `None` if the service is unknown. A service whose calls wait for
/// a node's restart is serving.
fn service_status(health: &Health, service: &str, at_listener: bool) -> Option<ServingStatus> {
    let running = is_running(health, at_listener);
    if service.is_empty() {
        return Some(status(running));
    }
    let registry = &health.registry;
    // The restart is checked before the lookup, or a provider that returns in between would be missed.
    let is_restarting = registry.is_restarting(service);
    registry.table().is_served(service).map(|served| status(running && (served || is_restarting)))
}

/// The status of the node, and of every known service.
fn list_statuses(health: &Health, at_listener: bool) -> Result<HealthListResponse, Fault> {
    let running = is_running(health, at_listener);
    let table = health.registry.table();
    let mut by_service = BTreeMap::from([(String::new(), running)]);
    let described = table.methods.values().map(|method| (method.info.path.service(), method.is_provided()));
    for (service, provided) in described.chain(table.undescribed_services()) {
        *by_service.entry(service.to_owned()).or_default() |=
            running && (provided || health.registry.is_restarting(service));
        if by_service.len() > LIST_LIMIT {
            let text = format!("there are more than {LIST_LIMIT} services; ask for one with Check");
            return Err(Fault::new(Reason::TooLarge, text));
        }
    }
    let statuses =
        by_service.into_iter().map(|(service, is_serving)| (service, respond(status(is_serving)))).collect();
    Ok(HealthListResponse { statuses })
}

fn respond(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

/// [`service_status`] for a caller that is confined to `namespace`, to whom other services are unknown.
fn status_in_namespace(
    health: &Health,
    namespace: Option<&Namespace>,
    service: &str,
    at_listener: bool,
) -> Option<ServingStatus> {
    namespace::check_membership(&health.registry, namespace, service).ok()?;
    service_status(health, service, at_listener)
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl health_server::Health for Health {
    type WatchStream = BoxStream<HealthCheckResponse>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let service = namespace::service(request.metadata().as_ref(), &request.get_ref().service);
        match status_in_namespace(
            self,
            namespace::of(request.metadata().as_ref()).as_ref(),
            &service,
            is_at_listener(&request),
        ) {
            Some(status) => Ok(Response::new(respond(status))),
            None => Err(Status::not_found(format!("no node of this cluster provides {service:?}"))),
        }
    }

    async fn list(
        &self,
        request: Request<HealthListRequest>,
    ) -> Result<Response<HealthListResponse>, Status> {
        list_statuses(self, is_at_listener(&request)).map(Response::new).map_err(|fault| fault.to_status())
    }

    /// Sends the current status and each change. An unknown service is not refused, because it may still appear.
    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<BoxStream<HealthCheckResponse>>, Status> {
        let service = namespace::service(request.metadata().as_ref(), &request.get_ref().service);
        let namespace = namespace::of(request.metadata().as_ref());
        let at_listener = is_at_listener(&request);
        let health = self.clone();
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            let mut updates = health.registry.updates();
            let mut shutdown = health.shutdown.clone();
            let mut last = None;
            loop {
                let is_restarting = health.registry.is_restarting(&service);
                let status = status_in_namespace(&health, namespace.as_ref(), &service, at_listener)
                    .unwrap_or(ServingStatus::ServiceUnknown);
                if last != Some(status) {
                    last = Some(status);
                    if sender.send(Ok(respond(status))).await.is_err() {
                        return;
                    }
                }
                let running = health.shutdown.phase() == Phase::Running;
                // The first three branches only wake the loop to compare the status again.
                tokio::select! {
                    changed = updates.changed() => if changed.is_err() { return },
                    () = shutdown.reached(Phase::Leaving), if running => {}
                    () = tokio::time::sleep(RESTART_POLL), if is_restarting => {}
                    () = sender.closed() => return,
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}
