//! Services that this node provides: its own, and those of upstreams.

use super::process::{Process, Timeouts};
use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use http::{Request, Response};
use http_body::Body as HttpBody;
use http_body_util::BodyExt as _;
use p2p_gossip::record::MAX_METHODS;
use p2p_proto::v1::{Coverage, ServiceInstance, ServiceMethod, ServiceProtocol, ServiceRecord, ServiceState};
use p2p_schema::{Schema, SchemaError};
use p2p_transport::error::remove_marks;
use p2p_types::{
    Protocol, ServiceName,
    method::{InvalidName, MethodInfo},
};
use std::{collections::BTreeMap, fmt, sync::Arc};
use tonic::{body::Body, server::NamedService};
use tower::{Service, ServiceExt as _};

/// Serves the methods of a tonic service inside this node.
pub(crate) type Handler = Arc<dyn Fn(Request<Body>) -> BoxFuture<'static, Response<Body>> + Send + Sync>;

/// Why a service cannot be added.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    /// The name is invalid.
    #[error("{0:?} is not a service name: {1}")]
    Name(String, InvalidName),
    /// The descriptors do not describe the service.
    #[error(transparent)]
    Schema(#[from] SchemaError),
    /// The service has too many methods: other nodes would refuse its record.
    #[error("{0} has {1} methods, and a node publishes at most {MAX_METHODS} of a service; split it")]
    Methods(ServiceName, usize),
    /// The name is reserved.
    #[error("{0} is reserved: the package p2p, health and reflection are built in")]
    Reserved(ServiceName),
}

/// A service that this node provides.
#[derive(Clone)]
pub struct LocalService {
    /// The fully qualified name, or a package pattern.
    pub name: ServiceName,
    /// Its methods.
    pub methods: Vec<MethodInfo>,
    /// Its descriptors; empty if its processes have none.
    pub schema: Arc<Schema>,
    /// The labels in its record.
    pub labels: BTreeMap<String, String>,
    /// Whether it takes calls, as published by the node.
    pub state: ServiceState,
    /// Its instances, set by the registry; empty if this node implements it.
    pub(crate) processes: Vec<Arc<Process>>,
    /// Which methods it accepts: only its listed methods, also methods that nobody lists, or all methods.
    pub(super) coverage: Coverage,
    /// Whether all instances that could serve are busy or hang, and get calls only as a last resort.
    pub(super) unresponsive: bool,
    /// Serves its calls; `None` if other processes implement the service.
    pub(crate) handler: Option<Handler>,
}

impl LocalService {
    /// Whether another process implements the service.
    pub fn is_upstream(&self) -> bool {
        self.handler.is_none()
    }

    /// The number of its instances that pass their check, and are not drained.
    pub(crate) fn healthy_instances(&self) -> usize {
        // A service that this node implements is its own only instance.
        if self.processes.is_empty() {
            return usize::from(self.state == ServiceState::Serving);
        }
        self.processes.iter().filter(|process| process.state == ServiceState::Serving).count()
    }

    /// A tonic service with the schema that describes it.
    ///
    /// # Errors
    ///
    /// If the descriptors do not contain the service, or it has too many methods.
    pub fn new<S, B>(service: S, schema: Arc<Schema>) -> Result<Self, ServiceError>
    where
        S: Service<Request<Body>, Response = Response<B>, Error = !>
            + NamedService
            + Clone
            + Send
            + Sync
            + 'static,
        S::Future: Send + 'static,
        B: HttpBody<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let name: ServiceName =
            S::NAME.parse().map_err(|error| ServiceError::Name(S::NAME.to_owned(), error))?;
        let methods = schema.methods(&name)?;
        if methods.len() > MAX_METHODS {
            return Err(ServiceError::Methods(name, methods.len()));
        }
        let is_built_in = name.is_reserved();
        let handler: Handler = Arc::new(move |request| {
            let response = service.clone().oneshot(request);
            Box::pin(response.map(move |response| {
                let Ok(response) = response;
                if is_built_in { response.map(Body::new) } else { without_node_marks(response) }
            }))
        });
        Ok(Self { handler: Some(handler), ..Self::of_upstream(name, methods, schema, ServiceState::Serving) })
    }

    /// A service that another process implements.
    pub(crate) fn of_upstream(
        name: ServiceName,
        methods: Vec<MethodInfo>,
        schema: Arc<Schema>,
        state: ServiceState,
    ) -> Self {
        let labels = BTreeMap::new();
        Self {
            name,
            methods,
            schema,
            labels,
            state,
            processes: Vec::new(),
            coverage: Coverage::Listed,
            unresponsive: false,
            handler: None,
        }
    }

    /// The digest of its descriptors, if it has any.
    pub(crate) fn digest(&self) -> Option<[u8; 32]> {
        (!self.schema.encoded().is_empty()).then(|| self.schema.digest())
    }

    /// Whether it gets new calls. An unresponsive service does, as a last resort, even once timeouts have changed its state.
    pub(super) fn is_serving(&self) -> bool {
        self.unresponsive || self.state == ServiceState::Serving
    }

    /// Whether it takes calls, possibly only from nodes that do not know that it is draining. If so, this node uses its methods
    /// and descriptors rather than those of other providers.
    pub(crate) fn takes_calls(&self) -> bool {
        self.is_serving() || self.state == ServiceState::Draining
    }

    /// The protocol to publish. The processes may differ, as during a migration, so it is merged from those that have a schema,
    /// and that serve if any does. Without such a process, it is the protocol of the first.
    pub(super) fn protocol(&self) -> Protocol {
        let active = self.processes.iter().filter(|process| process.is_serving() == self.is_serving());
        let described = active.map(|process| &process.offer).filter(|offer| !offer.described.is_empty());
        let protocols = described.map(|offer| offer.protocol);
        protocols.reduce(Protocol::merge).unwrap_or_else(|| {
            self.processes.first().map(|process| process.offer.protocol).unwrap_or_default()
        })
    }

    /// The record that the node publishes.
    pub(crate) fn record(&self) -> ServiceRecord {
        let offers = || self.processes.iter().map(|process| &process.offer);
        let timeouts = offers().map(|offer| offer.timeouts).fold(Timeouts::default(), Timeouts::or_longer);
        let (timeout_ms, stream_idle_timeout_ms) = timeouts.to_millis();
        // The record lists instances only if one of them has a name.
        let has_instances = offers().any(|offer| !offer.instance.as_str().is_empty());
        let instances = self.processes.iter().filter(|_| has_instances).map(|process| ServiceInstance {
            name: process.offer.instance.as_str().to_owned(),
            state: process.state.into(),
            labels: process.offer.labels.clone(),
            ejection: process.ejection.map(|ejection| ejection.to_string()).unwrap_or_default(),
        });
        let mut leases: Vec<_> = self.processes.iter().flat_map(|process| &process.leases).copied().collect();
        leases.sort_by_key(|lease| lease.id);
        leases.dedup();
        ServiceRecord {
            leases,
            name: self.name.to_string(),
            methods: self
                .methods
                .iter()
                .map(|method| ServiceMethod {
                    name: method.path.method().to_owned(),
                    streaming: method.streaming.into(),
                    idempotency: method.idempotency.into(),
                })
                .collect(),
            state: self.state.into(),
            descriptor_digest: self.digest().map(Bytes::from_owner).unwrap_or_default(),
            labels: self.labels.clone(),
            unresponsive: self.unresponsive,
            port_closed: self.closed_ports().next().is_some(),
            coverage: self.coverage.into(),
            // A process that is registered under another name provides this service through a package pattern.
            pattern: offers()
                .map(|offer| &offer.name)
                .find(|name| **name != self.name)
                .map(ToString::to_string)
                .unwrap_or_default(),
            timeout_ms,
            stream_idle_timeout_ms,
            instances: instances.collect(),
            protocol: ServiceProtocol::from(self.protocol()).into(),
            namespaced: offers().any(|offer| offer.namespaced),
            one_active: offers().any(|offer| offer.one_active),
            healthy_together: self.healthy_together(),
        }
    }
}

impl fmt::Debug for LocalService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalService").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Removes the marks that only nodes set from the `response` of a user's service. A service may return the status of a call of
/// its own. What a node said about that call, above all that it was not processed, must not be taken to be about the outer call.
fn without_node_marks<B>(mut response: Response<B>) -> Response<Body>
where
    B: http_body::Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    remove_marks(response.headers_mut());
    response.map(|body| {
        Body::new(body.map_frame(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                remove_marks(trailers);
            }
            frame
        }))
    })
}
