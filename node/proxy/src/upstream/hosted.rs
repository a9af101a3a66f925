//! All upstreams of a node, with their states and their entries in the registry.

use super::{
    learn::Learned, metrics::UpstreamMetrics, problem::Problem, relay::Upstream, spec::Spec,
    state::ServiceFile,
};
use crate::registry::{LocalService, Registry};
use bytes::Bytes;
use p2p_core::{
    ServiceName,
    grant::Grant,
    record::{MAX_OWNER_BYTES, MAX_RECORD_BYTES},
};
use p2p_identity::IdentityStore;
use p2p_proto::{
    Timestamp,
    v1::{ServiceState, UpstreamInfo},
};
use p2p_runtime::telemetry::{Metrics, trace::Tracer};
use p2p_schema::Schema;
use prost::Message as _;
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tokio::{task::AbortHandle, time::Instant};

/// The maximum size of the records of all services of this node, in bytes. All records of a node share one limit, beyond which
/// every other node would refuse them.
const MAX_RECORDS_BYTES: usize = MAX_OWNER_BYTES * 3 / 4;

/// An upstream and its state.
#[derive(Debug)]
pub(super) struct Hosted {
    pub(super) upstream: Arc<Upstream>,
    /// Who registered it, and its lease; `None` if it is configured.
    pub(super) registered: Option<(String, Option<Duration>)>,
    /// The state requested by an admin: serving, draining or disabled.
    pub(super) asked: ServiceState,
    pub(super) learned: Option<Learned>,
    /// Why it is not healthy; `None` if it is.
    pub(super) problem: Option<Problem>,
    /// When it last passed a check, or was started.
    pub(super) renewed: (Instant, SystemTime),
    /// Its entry in the registry.
    pub(super) shown: Option<Shown>,
    pub(super) task: Option<AbortHandle>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shown {
    state: ServiceState,
    unresponsive: bool,
    digest: [u8; 32],
}

impl Hosted {
    pub(super) fn new(
        upstream: Arc<Upstream>,
        registered: Option<(String, Option<Duration>)>,
        asked: ServiceState,
    ) -> Self {
        Self {
            upstream,
            registered,
            asked,
            learned: None,
            problem: Some(Problem::Starting),
            renewed: (Instant::now(), SystemTime::now()),
            shown: None,
            task: None,
        }
    }

    /// The state to publish.
    fn state(&self) -> ServiceState {
        match (self.asked, &self.problem) {
            (ServiceState::Serving, Some(_)) => ServiceState::NotServing,
            (asked, _) => asked,
        }
    }

    /// Whether only timeouts speak against the process. They may mean that it is busy, so it remains a last resort.
    fn is_unresponsive(&self) -> bool {
        let timed_out = match &self.problem {
            None => *self.upstream.channel.silence().borrow() > 0,
            Some(problem) => matches!(problem, Problem::Timeout(_)),
        };
        timed_out && self.asked == ServiceState::Serving && self.learned.is_some()
    }

    fn info(&self) -> UpstreamInfo {
        let spec = &self.upstream.spec;
        let lease = self.registered.as_ref().and_then(|(_, lease)| *lease);
        let expires = lease.and_then(|lease| self.renewed.1.checked_add(lease));
        UpstreamInfo {
            url: spec.url.to_string(),
            configured: self.registered.is_none(),
            registered_by: self.registered.as_ref().map(|(by, _)| by.clone()).unwrap_or_default(),
            state: self.asked.into(),
            healthy: self.problem.is_none(),
            problem: self.problem.as_ref().map(ToString::to_string).unwrap_or_default(),
            health: spec.health.word().to_owned(),
            in_flight: self.upstream.in_flight(),
            max_concurrent: spec.max_concurrent.map_or(0, std::num::NonZeroU32::get),
            lease_expires_at: expires.map(timestamp),
        }
    }
}

fn timestamp(at: SystemTime) -> Timestamp {
    let seconds = at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    Timestamp { seconds: i64::try_from(seconds).unwrap_or(i64::MAX), nanos: 0 }
}

/// The upstreams of a node.
#[derive(Debug)]
pub struct Upstreams {
    pub(super) registry: Arc<Registry>,
    identity: Arc<IdentityStore>,
    pub(super) allow_remote: AtomicBool,
    pub(super) metrics: UpstreamMetrics,

    services: Mutex<BTreeMap<ServiceName, Hosted>>,
    /// Locked by blocking threads only.
    pub(super) file: Arc<Mutex<ServiceFile>>,
    /// Locked during each change of a registration or state, so that disk and memory agree.
    pub(super) change: tokio::sync::Mutex<()>,
}

impl Upstreams {
    /// Creates it without upstreams. `allow_remote` allows registrations to name other hosts.
    pub fn new(
        registry: Arc<Registry>,
        identity: Arc<IdentityStore>,
        file: ServiceFile,
        allow_remote: bool,
        _tracer: Tracer,
        metrics: &Metrics,
    ) -> Arc<Self> {
        Arc::new(Self {
            registry,
            identity,
            allow_remote: allow_remote.into(),
            metrics: metrics.register(UpstreamMetrics::register),
            services: Mutex::default(),
            file: Arc::new(Mutex::new(file)),
            change: tokio::sync::Mutex::default(),
        })
    }

    /// Stops watching the upstreams. Calls in flight continue.
    pub fn close(&self) {
        for task in self.services().values().filter_map(|hosted| hosted.task.as_ref()) {
            task.abort();
        }
    }

    pub(super) fn services(&self) -> MutexGuard<'_, BTreeMap<ServiceName, Hosted>> {
        self.services.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The services of all upstreams, with their states.
    pub fn infos(&self) -> BTreeMap<ServiceName, UpstreamInfo> {
        self.services().iter().map(|(name, hosted)| (name.clone(), hosted.info())).collect()
    }

    /// Adds an upstream, replacing an earlier one of the same name, and starts watching it.
    pub(super) fn insert(self: &Arc<Self>, mut hosted: Hosted) {
        let name = hosted.upstream.name().clone();
        hosted.upstream.metrics.set_healthy(hosted.problem.is_none());
        let mut services = self.services();
        self.show(&mut hosted);
        hosted.task = Some(tokio::spawn(self.clone().keep_watching(hosted.upstream.clone())).abort_handle());
        if let Some(before) = services.insert(name, hosted).and_then(|before| before.task) {
            before.abort();
        }
    }

    /// Removes a service and its metrics; calls in flight finish.
    pub(super) fn remove(&self, name: &ServiceName) -> Option<Hosted> {
        let removed = self.withdraw(name);
        self.metrics.forget(name);
        removed
    }

    /// Removes a service but keeps its metrics, for one that is being replaced.
    pub(super) fn withdraw(&self, name: &ServiceName) -> Option<Hosted> {
        let removed = self.services().remove(name);
        self.registry.withdraw(name);
        if let Some(task) = removed.as_ref().and_then(|removed| removed.task.as_ref()) {
            task.abort();
        }
        removed
    }

    /// Updates the registry with the state of an upstream. Called with the services locked.
    pub(super) fn show(&self, hosted: &mut Hosted) {
        let upstream = &hosted.upstream;
        // Its name is published before its methods are known, so that callers get UNAVAILABLE instead of UNIMPLEMENTED.
        let only_name = || {
            self.granted(&upstream.spec, hosted.registered.is_some()).ok()?;
            let schema = Arc::new(Schema::decode(Bytes::new()).ok()?);
            Some(Learned { schema, methods: Vec::new(), asked: None })
                .filter(|nothing| self.fits(&upstream.spec, nothing).is_ok())
        };
        let Some(learned) = hosted.learned.clone().or_else(only_name) else { return };
        let shows = Shown {
            state: hosted.state(),
            unresponsive: hosted.is_unresponsive(),
            digest: learned.schema.digest(),
        };
        if hosted.shown == Some(shows) {
            return;
        }
        let mut service = LocalService::of_process(upstream, learned.methods, learned.schema, shows.state)
            .with_labels(&upstream.spec.labels);
        service.unresponsive = shows.unresponsive;
        match self.registry.host(service) {
            Ok(()) => hosted.shown = Some(shows),
            Err(error) => hosted.problem = Some(Problem::Conflict(error.to_string())),
        }
    }

    /// Whether this node may provide a service through an upstream.
    pub(super) fn granted(&self, spec: &Spec, registered: bool) -> Result<(), Problem> {
        let name = &spec.name;
        let identity = self.identity.current();
        let certificate = identity.certificate();
        if !certificate.may_provide(name) {
            let granted = certificate.grant.as_ref().map(Grant::globs).unwrap_or_default().join(", ");
            return Err(Problem::NotGranted(format!(
                "the certificate of this node grants {}, but not {name}; a join token with --allow-service grants others",
                if name.is_reserved() {
                    "no services of the packages p2p and grpc"
                } else {
                    granted.as_str()
                }
            )));
        }
        if registered && !spec.url.is_loopback() && !self.allow_remote.load(Ordering::Relaxed) {
            return Err(Problem::NotGranted(format!(
                "{} is not on this host; set register_remote_upstreams: true in the configuration of this node to allow that",
                spec.url
            )));
        }
        Ok(())
    }

    /// Whether the service can be published together with the existing ones.
    pub(super) fn fits(&self, spec: &Spec, learned: &Learned) -> Result<(), Problem> {
        let name = &spec.name;
        if let Some(conflict) = self.registry.conflict(&learned.methods) {
            return Err(Problem::Conflict(conflict));
        }
        let local = self.registry.local();
        if local.get(name).is_some_and(|service| !service.upstream) {
            return Err(Problem::Conflict(format!("this node implements {name} itself")));
        }
        let others = local.values().filter(|service| !service.name.is_reserved() && service.name != *name);
        let others: usize = others.map(|service| service.record().encoded_len()).sum();
        let methods = learned.methods.iter().map(|method| method.path.method().len() + 16);
        let labels = spec.labels.as_map().iter().map(|(name, value)| name.len() + value.len() + 16);
        let own = methods.chain(labels).sum::<usize>() + 1024;
        if own > MAX_RECORD_BYTES {
            let what = format!("its methods and labels take more than {MAX_RECORD_BYTES} bytes together");
            return Err(Problem::Bounds(what));
        }
        if others + own > MAX_RECORDS_BYTES {
            return Err(Problem::Bounds(format!(
                "with them, the records of this node's services would exceed {MAX_RECORDS_BYTES} bytes"
            )));
        }
        Ok(())
    }
}
