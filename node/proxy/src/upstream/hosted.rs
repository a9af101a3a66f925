//! All upstreams of a node, with their states and their entries in the registry.

use super::{
    Definition, Settings, UpstreamId, call::Upstream, channel::Channel, dial::DialError, health::Failure,
    learn::Learned, metrics::UpstreamMetrics, own::OwnAddresses, problem::Problem, records,
    state::ServiceFile, traffic::TrafficById,
};
use crate::{
    endpoint::Transport,
    registry::{Offer, Process, Registry, Timeouts},
};
use p2p_config::service::HealthUrl;
use p2p_core::{
    Protocol, ServiceName,
    balancer::Condition,
    grant::Grant,
    instance::{Check, Health, Rules, State},
};
use p2p_identity::IdentityStore;
use p2p_proto::{
    Timestamp,
    health::health_check_response::ServingStatus,
    v1::{Coverage, ServiceState, UpstreamInfo},
};
use p2p_runtime::telemetry::{Metrics, trace::Tracer};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tokio::{
    sync::Notify,
    task::{AbortHandle, JoinSet},
    time::Instant,
};

/// How long a deployed process may take to start before that is a finding.
const START_GRACE: Duration = Duration::from_secs(60);

/// The upstreams of a node, by id.
pub(super) type Hosting = BTreeMap<UpstreamId, Hosted>;

/// The methods and the health of an upstream, as found before it is hosted.
pub(super) type FirstLook = (Learned, Result<(), Failure>);

/// An upstream and its state.
#[derive(Debug)]
pub(super) struct Hosted {
    pub(super) upstream: Arc<Upstream>,
    /// Who registered it, and its lease; `None` if it is configured.
    pub(super) registered: Option<(String, Option<Duration>)>,
    /// The state requested by an admin: serving, draining or disabled.
    pub(super) asked: ServiceState,
    pub(super) learned: Option<Learned>,
    health: Health,
    /// When it was enabled, until it passes a check.
    starting_since: Option<Instant>,
    /// When its last check ended; `None` if none has since it was added or enabled.
    pub(super) checked: Option<Instant>,
    /// Why it is not healthy; `None` if it is.
    pub(super) problem: Option<Problem>,
    /// Whether that problem is a response which may be on purpose.
    has_declined: bool,
    /// The services of its pattern that say NOT_SERVING, while the process serves.
    pub(super) not_serving: BTreeSet<ServiceName>,
    /// When its lease began to run.
    pub(super) renewed: (Instant, SystemTime),
    /// Whether its last check got no response.
    pub(super) silent: bool,
    /// Its entry in the registry.
    pub(super) shown: Option<Arc<Process>>,
    pub(super) task: Option<AbortHandle>,
}

/// What an upstream would publish, with or without what was `learned` of it.
pub(super) fn offer(id: &UpstreamId, settings: &Settings, learned: Option<&Learned>) -> Offer {
    Offer {
        name: id.name.clone(),
        instance: id.instance.clone(),
        labels: settings.labels.as_map().clone(),
        protocol: settings.protocol(),
        // Connection pools keep connections idle for hours, and so do WebSockets.
        timeouts: Timeouts {
            stream_idle: settings
                .timeouts
                .stream_idle
                .or((!settings.protocol().is_grpc()).then_some(Duration::ZERO)),
            ..settings.timeouts
        },
        namespaced: settings.namespace.is_some(),
        described: match learned {
            Some(learned) => learned.services.clone(),
            None => super::learn::unchecked(&id.name, settings).into_iter().collect(),
        },
    }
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
            health: Health::default(),
            starting_since: None,
            checked: None,
            problem: Some(Problem::Starting),
            has_declined: false,
            not_serving: BTreeSet::new(),
            renewed: (Instant::now(), SystemTime::now()),
            silent: false,
            shown: None,
            task: None,
        }
    }

    pub(super) fn lease(&self) -> Option<Duration> {
        self.registered.as_ref().and_then(|(_, lease)| *lease)
    }

    /// Records whether a check got no response, and returns whether the lease has expired. It runs from the first such check,
    /// because the one before may be longer ago than the whole lease.
    pub(super) fn update_lease(&mut self, silent: bool) -> bool {
        if !(silent && self.silent) {
            self.renewed = (Instant::now(), SystemTime::now());
        }
        self.silent = silent;
        silent && self.lease().is_some_and(|lease| self.renewed.0.elapsed() > lease)
    }

    /// The state to publish.
    fn state(&self) -> ServiceState {
        match (self.asked, &self.problem) {
            (ServiceState::Serving, Some(_)) => ServiceState::NotServing,
            (asked, _) => asked,
        }
    }

    /// Records the result of a check.
    pub(super) fn record(&mut self, result: Result<(), Failure>) {
        let settings = &self.upstream.settings;
        let rules = Rules { interval: settings.health_interval, fences: settings.is_fenced_by_check() };
        let check = result.as_ref().map_or_else(|failure| failure.check, |()| Check::Passed);
        self.health.record(check, self.checked.map_or(Duration::ZERO, |at| at.elapsed()), rules);
        self.checked = Some(Instant::now());
        self.starting_since.take_if(|_| check == Check::Passed);
        match result.err().filter(|_| self.health.state() != State::Up) {
            // The negative response still explains its state.
            Some(Failure { problem: Problem::Timeout(_), .. })
                if matches!(self.problem, Some(Problem::Unhealthy(_))) => {}
            failure => {
                self.has_declined = failure.as_ref().is_some_and(|it| it.has_declined);
                self.problem = failure.map(|it| it.problem);
            }
        }
        self.upstream.metrics.set_healthy(self.problem.is_none());
    }

    /// Takes over the health of the definition `before`, if both check the same process in the same way.
    fn inherit(&mut self, before: &Self) {
        let old = &before.upstream.settings;
        let new = &self.upstream.settings;
        if old.address == new.address
            && old.protocol() == new.protocol()
            && old.health == new.health
            && old.health_url == new.health_url
            && old.ca_pem == new.ca_pem
            && old.client_certificate == new.client_certificate
        {
            self.health = before.health;
            self.starting_since = before.starting_since;
            self.checked = before.checked;
            self.problem.clone_from(&before.problem);
            self.has_declined = before.has_declined;
            self.not_serving.clone_from(&before.not_serving);
        }
    }

    /// Forgets what was known of the process, because another may have taken its place.
    pub(super) fn expect_new_process(&mut self) {
        self.health = Health::default();
        self.starting_since = Some(Instant::now());
        self.problem = Some(Problem::Starting);
        self.has_declined = false;
        self.upstream.traffic.responses.reset();
        // The old process may still respond on these connections. Calls in flight finish.
        super::channel::reconnect(&self.upstream.channel);
    }

    /// Whether it gets the calls that no other instance can take: timeouts may mean that it is busy, and a check or two may
    /// fail by chance.
    fn is_last_resort(&self) -> bool {
        let settings = &self.upstream.settings;
        let is_in_doubt = match self.health.state() {
            State::Up => *self.upstream.channel.connector().silence().borrow() > 0,
            State::Silent if matches!(self.problem, Some(Problem::Timeout(_))) => true,
            State::Silent | State::Down => {
                // NOT_SERVING is no accident, unlike an HTTP status.
                let tolerates = !settings.protocol().rules().obeys_health_url
                    || (settings.protocol().is_grpc() && !self.has_declined);
                tolerates
                    && self.health.may_be_transient()
                    && !settings.standby
                    && !settings.is_fenced_by_check()
            }
            State::Unchecked | State::Fenced => false,
        };
        is_in_doubt && self.asked == ServiceState::Serving && self.learned.is_some()
    }

    fn is_refusing(&self) -> bool {
        matches!(&self.problem, Some(Problem::Dial(error)) if matches!(**error, DialError::Refused(_)))
    }

    /// Whether it is a TCP server that would serve if its port were open.
    fn has_closed_port(&self) -> bool {
        let settings = &self.upstream.settings;
        self.is_refusing()
            && self.asked == ServiceState::Serving
            && settings.protocol().carries_connections()
            && settings.health_url.is_none()
            && !settings.standby
    }

    /// Whether it fails its check on purpose. Broken web servers respond with 503, too, so only the operator can say that of them.
    pub(super) fn is_standby(&self) -> bool {
        let settings = &self.upstream.settings;
        (settings.standby || settings.protocol() == Protocol::Tcp) && self.has_declined
    }

    /// [`Self::info`] for one of the services that it provides.
    fn info_of(&self, service: &ServiceName) -> UpstreamInfo {
        let info = self.info();
        if !info.healthy || !self.not_serving.contains(service) {
            return info;
        }
        let problem = super::health::reported(ServingStatus::NotServing).to_string();
        UpstreamInfo {
            healthy: false,
            problem,
            declines: true,
            standby: self.upstream.settings.standby,
            ..info
        }
    }

    pub(super) fn info(&self) -> UpstreamInfo {
        let (id, spec) = (&self.upstream.id, &self.upstream.settings);
        let expires = self.lease().and_then(|lease| self.renewed.1.checked_add(lease));
        UpstreamInfo {
            name: id.name.to_string(),
            instance: id.instance.as_str().to_owned(),
            url: spec.target().to_string(),
            configured: self.registered.is_none(),
            registered_by: self.registered.as_ref().map(|(by, _)| by.clone()).unwrap_or_default(),
            state: self.asked.into(),
            healthy: self.problem.is_none(),
            problem: self.problem.as_ref().map(ToString::to_string).unwrap_or_default(),
            health: spec
                .health_url
                .as_ref()
                .map_or_else(|| spec.health.word().to_owned(), HealthUrl::redacted),
            in_flight: self.upstream.in_flight(),
            max_concurrent: spec.max_concurrent.map_or(0, std::num::NonZeroU32::get),
            lease_expires_at: expires.map(timestamp),
            lease_renewed: expires.is_some() && !self.silent,
            checked: self.checked.is_some(),
            standby: self.is_standby(),
            declines: self.has_declined,
            // A check tells a hang from long polls that only their clients end.
            hangs: spec.health_url.is_none()
                && !self.is_refusing()
                && self.upstream.traffic.responses.have_ceased(),
            starting: self.starting_since.is_some_and(|since| since.elapsed() < START_GRACE),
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
    pub(super) own: Arc<OwnAddresses>,
    pub(super) metrics: UpstreamMetrics,
    services: Mutex<Hosting>,
    traffic: TrafficById,
    pub(super) check_ended: Notify,
    /// The tasks that follow the configured processes without a name.
    pub(super) listings: Mutex<JoinSet<()>>,
    /// Locked by blocking threads only.
    pub(super) file: Arc<Mutex<ServiceFile>>,
    /// The configuration. Locked during each change of it, a registration or a state, so that disk and memory agree.
    pub(super) change: tokio::sync::Mutex<Vec<Definition>>,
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
            own: Arc::default(),
            metrics: metrics.register(UpstreamMetrics::register),
            services: Mutex::default(),
            traffic: TrafficById::default(),
            check_ended: Notify::new(),
            listings: Mutex::default(),
            file: Arc::new(Mutex::new(file)),
            change: tokio::sync::Mutex::default(),
        })
    }

    /// Closes the idle connections to HTTP servers of the client connections with these `ids` at `entry_node`.
    pub fn close_connections(&self, entry_node: &p2p_core::NodeId, ids: &[u64]) {
        for hosted in self.services().values() {
            hosted.upstream.close_connections(entry_node, ids);
        }
    }

    /// Stops watching the upstreams. Calls in flight continue.
    pub fn close(&self) {
        self.listings.lock().unwrap_or_else(PoisonError::into_inner).abort_all();
        for task in self.services().values().filter_map(|hosted| hosted.task.as_ref()) {
            task.abort();
        }
    }

    pub(super) fn services(&self) -> MutexGuard<'_, Hosting> {
        self.services.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Each upstream with its state, once for every name under which it is published.
    #[doc(hidden)]
    pub fn list(&self) -> Vec<(ServiceName, UpstreamInfo)> {
        let mut all = Vec::new();
        for (id, hosted) in self.services().iter() {
            let offer = offer(id, &hosted.upstream.settings, hosted.learned.as_ref());
            all.extend(offer.names().map(|name| (name.clone(), hosted.info_of(name))));
        }
        all
    }

    /// The upstreams that are not served because they conflict with another service, each with the reason.
    pub fn conflicts(&self) -> Vec<(ServiceName, String)> {
        let conflict = |(id, hosted): (&UpstreamId, &Hosted)| {
            let Some(Problem::Conflict(why)) = &hosted.problem else { return None };
            Some((id.name.clone(), why.clone()))
        };
        self.services().iter().filter_map(conflict).collect()
    }

    /// A definition of the instance `id`, which shares the open calls of earlier ones.
    pub(super) fn upstream(&self, id: UpstreamId, settings: Settings, channel: Channel) -> Arc<Upstream> {
        let traffic = self.traffic.of(&id);
        Upstream::new(id, settings, channel, traffic, &self.metrics)
    }

    /// Resolves once these upstreams have been checked, whatever the result. The caller bounds the wait.
    pub(super) async fn until_checked(&self, ids: &[UpstreamId]) {
        loop {
            let changed = self.check_ended.notified();
            if self.services().iter().all(|(id, hosted)| hosted.checked.is_some() || !ids.contains(id)) {
                return;
            }
            changed.await;
        }
    }

    /// Starts the checks of an upstream anew. One that is under way no longer counts.
    pub(super) fn start_checks(self: &Arc<Self>, hosted: &mut Hosted) {
        let task = tokio::spawn(self.clone().keep_watching(hosted.upstream.clone()));
        if let Some(before) = hosted.task.replace(task.abort_handle()) {
            before.abort();
        }
    }

    /// Adds an upstream and starts watching it. Returns the one with the same id that it replaces.
    pub(super) fn insert(self: &Arc<Self>, mut hosted: Hosted, first: Option<FirstLook>) -> Option<Hosted> {
        let id = hosted.upstream.id.clone();
        let mut services = self.services();
        let mut before = services.remove(&id);
        if let Some((learned, result)) = first {
            hosted.learned = Some(learned);
            if let Some(before) = &before {
                hosted.inherit(before);
            }
            // Its task checks again at once, and one moment of silence must not count twice.
            let is_missed = result.as_ref().is_err_and(|failure| failure.check == Check::NoResult);
            if !is_missed || hosted.problem.is_some() {
                hosted.record(result);
            }
        }
        hosted.upstream.metrics.set_healthy(hosted.problem.is_none());
        hosted.task = before.as_mut().and_then(|before| before.task.take());
        self.start_checks(&mut hosted);
        services.insert(id.clone(), hosted);
        self.update(&mut services, &id);
        self.publish(&services);
        before
    }

    /// Removes an upstream and its metrics; calls in flight finish.
    pub(super) fn remove(&self, id: &UpstreamId) -> Option<Hosted> {
        let mut services = self.services();
        let removed = services.remove(id);
        self.publish(&services);
        if let Some(task) = removed.as_ref().and_then(|removed| removed.task.as_ref()) {
            task.abort();
        }
        self.metrics.forget(id);
        removed
    }

    /// Updates the registry with the state of an upstream.
    pub(super) fn show(&self, services: &mut Hosting, id: &UpstreamId) {
        if self.update(services, id) {
            self.publish(services);
        }
    }

    fn publish(&self, services: &Hosting) {
        self.registry
            .host_processes(&services.values().filter_map(|hosted| hosted.shown.clone()).collect::<Vec<_>>());
    }

    /// Renews the entry of an upstream for the registry. Returns whether it has changed.
    fn update(&self, services: &mut Hosting, id: &UpstreamId) -> bool {
        let Some(hosted) = services.get(id) else { return false };
        let (upstream, state, unresponsive) = (&hosted.upstream, hosted.state(), hosted.is_last_resort());
        let is_barred = hosted.problem.is_some() && upstream.settings.health_url.is_some() && !unresponsive;
        upstream.traffic.barred.store(is_barred, Ordering::SeqCst);
        let ends_streams = upstream.protocol().rules().obeys_health_url;
        upstream.traffic.set_fenced(ends_streams && hosted.health.state() == State::Fenced);
        let port_closed = hosted.has_closed_port();
        let is_current = |shown: &Arc<Process>| {
            let same_schema =
                hosted.learned.as_ref().is_none_or(|it| Arc::ptr_eq(&it.services, &shown.offer.described));
            (shown.state, shown.unresponsive) == (state, unresponsive)
                && shown.port_closed == port_closed
                && same_schema
                && shown.not_serving == hosted.not_serving
                && shown.ejection == shown.endpoint.ejection()
        };
        if hosted.shown.as_ref().is_some_and(is_current) {
            return false;
        }
        let offer = offer(id, &upstream.settings, hosted.learned.as_ref());
        // Its name is published before its methods are known, so that callers get UNAVAILABLE instead of UNIMPLEMENTED.
        let is_allowed = || self.granted(id, &upstream.settings, hosted.registered.is_some()).is_ok();
        let takes_back_port = !port_closed && hosted.shown.as_ref().is_some_and(|shown| shown.port_closed);
        if hosted.learned.is_none()
            && !takes_back_port
            && !(is_allowed() && self.fits(services, std::slice::from_ref(&offer)).is_ok())
        {
            return false;
        }
        // A process that comes back starts with a clean record.
        let running =
            hosted.shown.as_ref().filter(|shown| shown.takes_calls()).map(|shown| shown.endpoint.clone());
        let endpoint = running
            .unwrap_or_else(|| self.registry.endpoint(&id.name, Transport::Upstream(upstream.clone())));
        let coverage = if offer.described.is_empty() { Coverage::All } else { Coverage::Unlisted };
        let process = Process {
            offer,
            state,
            unresponsive,
            port_closed,
            not_serving: hosted.not_serving.clone(),
            ejection: endpoint.ejection(),
            coverage,
            endpoint,
            handler: upstream.handler(),
        };
        if process.takes_calls() {
            let condition = if unresponsive { Condition::Unresponsive } else { Condition::Responsive };
            process.endpoint.set_condition(condition, false);
        }
        services.entry(id.clone()).and_modify(|hosted| hosted.shown = Some(Arc::new(process)));
        true
    }

    /// Whether this node may provide a service through an upstream.
    pub(super) fn granted(
        &self,
        id: &UpstreamId,
        settings: &Settings,
        registered: bool,
    ) -> Result<(), Problem> {
        let name = &id.name;
        if name.is_reserved() {
            let why =
                format!("{name} is reserved: the package p2p, health and reflection are the node's own");
            return Err(Problem::NotGranted(why));
        }
        let identity = self.identity.current();
        let certificate = identity.certificate();
        if !certificate.may_provide(name) {
            let granted = certificate.grant.as_ref().map(Grant::globs).unwrap_or_default().join(", ");
            return Err(Problem::NotGranted(format!(
                "the certificate of this node grants {granted}, but not {name}; a join token with --allow-service grants others"
            )));
        }
        if registered { self.may_dial(settings) } else { Ok(()) }
    }

    /// Whether a registration may name this address.
    pub(super) fn may_dial(&self, settings: &Settings) -> Result<(), Problem> {
        let health_url =
            settings.health_url.as_ref().filter(|url| !url.server.is_loopback()).map(HealthUrl::redacted);
        let remote = (!settings.address.is_local()).then(|| settings.target().to_string()).or(health_url);
        let Some(remote) = remote.filter(|_| !self.allow_remote.load(Ordering::Relaxed)) else {
            return Ok(());
        };
        Err(Problem::NotGranted(format!(
            "{remote} is not on loopback; let the server listen on 127.0.0.1, or allow other addresses on this host with \
             `p2pctl config set register_remote_upstreams true --reload`"
        )))
    }

    /// `learned`, or else no schema, if the records of this node have no room for what reflection has delivered.
    pub(super) fn within_bounds(&self, id: &UpstreamId, settings: &Settings, learned: Learned) -> Learned {
        match self.fits(&self.services(), &[offer(id, settings, Some(&learned))]) {
            Err(problem @ Problem::Bounds(_)) if settings.is_reflected() => {
                Learned { services: Arc::default(), failure: Some(problem), ..learned }
            }
            Ok(()) | Err(_) => learned,
        }
    }

    /// Whether `offers` can be published together with the other `services`.
    pub(super) fn fits(&self, services: &Hosting, offers: &[Offer]) -> Result<(), Problem> {
        offers.iter().try_for_each(|offer| self.agrees(offer))?;
        let is_replaced = |known: &Offer| {
            offers.iter().any(|new| (&new.name, &new.instance) == (&known.name, &known.instance))
        };
        let others = services.values().filter_map(|hosted| Some(&hosted.shown.as_ref()?.offer));
        records::check(others.filter(|known| !is_replaced(known)).chain(offers))
    }

    /// Whether `offer` agrees with the services of the cluster.
    pub(super) fn agrees(&self, offer: &Offer) -> Result<(), Problem> {
        if self.registry.local().get(&offer.name).is_some_and(|service| !service.upstream) {
            return Err(Problem::Conflict(format!("this node implements {} itself", offer.name)));
        }
        let conflict = offer.described.iter().find_map(|service| self.registry.conflict(&service.methods));
        conflict
            .or_else(|| self.registry.clash(offer))
            .map_or(Ok(()), |conflict| Err(Problem::Conflict(conflict)))
    }
}
