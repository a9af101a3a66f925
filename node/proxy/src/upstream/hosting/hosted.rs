//! One upstream of this node: what an admin has requested, what its checks have found, and what follows from both.
//!
//! An admin or a deploy sets the *desired state*: serving, draining or disabled. The checks set `problem`. The *published state*
//! is the desired state, except that an upstream which should serve but has a problem is not serving. A problem may also mean:
//!
//! | the upstream | when | consequence |
//! |---|---|---|
//! | is a *last resort* | it may be busy or loading, or have failed by chance | it gets the calls that no other instance can take |
//! | is *fenced* | its health URL fails, and its settings make that URL binding | it gets no call, and its streams may be ended |
//! | is a *standby* | it *declines* its check, and its settings allow that | its failure is reported as intended |
//!
//! There are two leases. That of a registration runs out if the process stays silent for too long. That of a deploy keeps the
//! upstream drained while the deploy restarts its process.

use super::{
    first_response,
    health::{self, CheckFailure, Remedy},
    overlap::Overlaps,
};
use crate::{
    registry::{Offer, Process},
    upstream::{
        Settings, UpstreamId,
        call::Upstream,
        connection::{channel, dial::DialError},
        problem::Problem,
        schema::learn::{self, Learned},
        state::StoredService,
    },
};
use p2p_balancer::instance::{Check, CheckRules, Health, HealthState};
use p2p_config::{SeedHost, UpstreamAddress, format_duration};
use p2p_proto::{
    Timestamp,
    health::health_check_response::ServingStatus,
    v1::{DeployLease, LeasePhase, ServiceState, UpstreamInfo, WatchFailure},
};
use p2p_transport::connect::may_be_rejection;
use p2p_types::{Database, Protocol, ServiceName, unix::since_epoch};
use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, Ipv6Addr},
    num::NonZeroU32,
    sync::{Arc, atomic::Ordering},
    time::{Duration, SystemTime},
};
use tokio::{task::AbortHandle, time::Instant};

/// How long a deployed process may take to start before it is no longer reported as `starting`.
const START_GRACE: Duration = Duration::from_secs(60);

/// The methods and the health of an upstream, as found before it is hosted.
pub(crate) struct FirstCheck {
    pub(crate) learned: Learned,
    pub(crate) health: Result<(), CheckFailure>,
}

/// Who has registered an upstream, and for how long.
#[derive(Debug)]
pub(crate) struct Registrant {
    pub(crate) name: String,
    /// How long the registration outlasts the last response of the process; `None` for no limit.
    pub(crate) lease: Option<Duration>,
}

/// The test, after an upstream is enabled, whether its port keeps a full connection open. The upstream's task makes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PortTest {
    /// The upstream was not just enabled, or has passed a health check since.
    NotNeeded,
    /// The test has yet to pass.
    Due,
    Passed,
}

/// An upstream and its state.
#[derive(Debug)]
pub(crate) struct Hosted {
    pub(crate) upstream: Arc<Upstream>,
    /// `None` if the upstream is configured.
    pub(crate) registrant: Option<Registrant>,
    /// The state requested by an admin: serving, draining or disabled.
    pub(crate) requested_state: ServiceState,
    /// When it was drained or disabled, if it is. The state file has this time, too, so that it survives a restart.
    pub(crate) withdrawn_at: Option<SystemTime>,
    /// The leases of deploys on its process. All but one have failed.
    pub(crate) deploy_leases: Vec<DeployLease>,
    /// Its methods; `None` until a check has discovered them.
    pub(crate) learned: Option<Learned>,
    /// Whether a check has passed, which shows that its settings fit its server.
    has_ever_passed: bool,
    health: Health,
    /// When it was enabled, until it passes a check.
    starting_since: Option<Instant>,
    pub(crate) port_test: PortTest,
    /// When its last check ended; `None` if no check has ended since it was added or enabled.
    pub(crate) checked_at: Option<Instant>,
    /// Why it is not healthy; `None` if it is.
    pub(crate) problem: Option<Problem>,
    /// When the first of the checks that have failed in a row ended.
    failing_since: Option<SystemTime>,
    remedy: Option<Remedy>,
    /// Whether its problem is a response which may be on purpose.
    has_declined: bool,
    /// The services of its pattern that report NOT_SERVING, while the process serves.
    pub(crate) not_serving: BTreeSet<ServiceName>,
    pub(super) overlaps: Overlaps,
    /// When the lease of its registration was last renewed.
    lease_renewed: Instant,
    /// When the lease was last renewed, by the wall clock, for display.
    lease_renewed_at: SystemTime,
    /// Whether its last check got no response.
    pub(crate) is_silent: bool,
    /// Its entry in the registry.
    pub(crate) published: Option<Arc<Process>>,
    /// The task that watches it.
    pub(crate) task: Option<AbortHandle>,
}

/// Whether an upstream takes calls, as it is published in the registry.
#[derive(Clone, Copy, Debug)]
pub(super) struct Availability {
    pub(super) state: ServiceState,
    /// See [`Hosted::is_last_resort`].
    pub(super) unresponsive: bool,
    /// See [`Hosted::has_closed_port`].
    pub(super) port_closed: bool,
}

/// What an upstream would publish, with or without what was `learned` of it. The streams of a service that is not gRPC have no
/// idle timeout unless the service sets one.
pub(crate) fn offer(id: &UpstreamId, settings: &Settings, learned: Option<&Learned>) -> Offer {
    let mut timeouts = settings.timeouts();
    // Connection pools keep connections idle for hours, and so do WebSockets. Zero turns the timeout off.
    if timeouts.stream_idle.is_none() && !settings.protocol().is_grpc() {
        timeouts.stream_idle = Some(Duration::ZERO);
    }
    Offer {
        name: id.name.clone(),
        instance: id.instance.clone(),
        labels: settings.labels.as_map().clone(),
        protocol: settings.protocol(),
        timeouts,
        namespaced: settings.namespace.is_some(),
        one_active: settings.one_active,
        described: match learned {
            Some(learned) => learned.services.clone(),
            None => learn::unchecked(&id.name, settings).into_iter().collect(),
        },
    }
}

/// Whether a declined check may be on purpose. Broken web servers respond with 503, too, so only the operator can declare a web
/// server a standby.
pub(crate) fn may_be_standby(settings: &Settings) -> bool {
    settings.declares_standby() || (settings.protocol() == Protocol::Tcp && settings.fence)
}

/// Whether both settings check the same process in the same way.
fn have_same_check(old: &Settings, new: &Settings) -> bool {
    old.upstream == new.upstream
        && old.protocol() == new.protocol()
        && old.database == new.database
        && old.health == new.health
        && old.health_url == new.health_url
        && old.health_host == new.health_host
        && old.fence == new.fence
        && old.ca_pem == new.ca_pem
        && old.tls_server_name == new.tls_server_name
        && old.certificate_paths() == new.certificate_paths()
}

impl Hosted {
    pub(crate) fn new(
        upstream: Arc<Upstream>,
        registrant: Option<Registrant>,
        requested_state: ServiceState,
    ) -> Self {
        Self {
            upstream,
            registrant,
            requested_state,
            withdrawn_at: None,
            deploy_leases: Vec::new(),
            failing_since: None,
            remedy: None,
            learned: None,
            has_ever_passed: false,
            health: Health::default(),
            starting_since: None,
            port_test: PortTest::NotNeeded,
            checked_at: None,
            problem: Some(Problem::Starting),
            has_declined: false,
            not_serving: BTreeSet::new(),
            overlaps: Overlaps::default(),
            lease_renewed: Instant::now(),
            lease_renewed_at: SystemTime::now(),
            is_silent: false,
            published: None,
            task: None,
        }
    }

    /// Takes the time at which it was drained or disabled from its `stored` state. If an older release has stored the state
    /// without a time, the time is now.
    pub(crate) fn with_withdrawal_time(mut self, stored: Option<&StoredService>) -> Self {
        if self.requested_state != ServiceState::Serving {
            self.withdrawn_at =
                Some(stored.and_then(StoredService::withdrawn_at).unwrap_or_else(SystemTime::now));
        }
        self
    }

    pub(crate) fn lease(&self) -> Option<Duration> {
        self.registrant.as_ref().and_then(|registrant| registrant.lease)
    }

    /// Records whether a check got no response, and returns whether the lease has expired. The lease runs from the first of the
    /// silent checks, because the check before may be longer ago than the whole lease.
    pub(crate) fn update_lease(&mut self, is_silent: bool) -> bool {
        let is_still_silent = is_silent && self.is_silent;
        if !is_still_silent {
            self.lease_renewed = Instant::now();
            self.lease_renewed_at = SystemTime::now();
        }
        self.is_silent = is_silent;
        is_silent && self.lease().is_some_and(|lease| self.lease_renewed.elapsed() > lease)
    }

    /// The address of its process, which other registrations may share. `localhost` and ::1 are written as 127.0.0.1.
    pub(crate) fn address(&self) -> String {
        let mut address = self.upstream.settings.upstream.clone();
        if let UpstreamAddress::Tcp(url) = &mut address {
            let is_localhost = match &url.address.host {
                SeedHost::Ip(ip) => *ip == Ipv6Addr::LOCALHOST,
                SeedHost::Name(name) => name == "localhost",
            };
            if is_localhost {
                url.address.host = SeedHost::Ip(Ipv4Addr::LOCALHOST.into());
            }
        }
        address.to_string()
    }

    /// The state that an admin or a deploy wants: serving, draining or disabled.
    pub(crate) fn desired_state(&self) -> ServiceState {
        let is_deployed = self.deploy_leases.iter().any(|lease| lease.phase() == LeasePhase::Draining);
        if self.requested_state == ServiceState::Serving && is_deployed {
            ServiceState::Draining
        } else {
            self.requested_state
        }
    }

    /// The state to publish.
    pub(crate) fn state(&self) -> ServiceState {
        match (self.desired_state(), &self.problem) {
            (ServiceState::Serving, Some(_)) => ServiceState::NotServing,
            (desired_state, _) => desired_state,
        }
    }

    pub(super) fn availability(&self) -> Availability {
        Availability {
            state: self.state(),
            unresponsive: self.is_last_resort(),
            port_closed: self.has_closed_port(),
        }
    }

    /// Applies the state to calls at once, before any node learns of it. While its health URL fails, new calls are refused,
    /// unless the upstream is a last resort. A fence ends open streams, if the protocol obeys the URL.
    pub(super) fn apply_to_calls(&self, availability: Availability) {
        let upstream = &self.upstream;
        upstream.metrics.drained.set((self.desired_state() != ServiceState::Serving).into());
        let fails_health_url = self.problem.is_some() && upstream.settings.health_url.is_some();
        upstream
            .traffic
            .refuses_calls
            .store(fails_health_url && !availability.unresponsive, Ordering::SeqCst);
        let ends_streams = upstream.settings.obeys_health_url();
        upstream.traffic.set_fenced(ends_streams && self.is_fenced());
    }

    /// Whether the entry in the registry has this `availability`, and is up to date otherwise, too.
    pub(super) fn is_published_as(&self, availability: Availability) -> bool {
        let Some(published) = &self.published else { return false };
        if let Some(learned) = &self.learned
            && !Arc::ptr_eq(&learned.services, &published.offer.described)
        {
            return false;
        }
        published.state == availability.state
            && published.unresponsive == availability.unresponsive
            && published.port_closed == availability.port_closed
            && published.leases == self.deploy_leases
            && published.not_serving == self.not_serving
            && published.healthy_beside == self.healthy_beside()
            && published.ejection == published.endpoint.ejection()
    }

    /// Records the result of a check.
    pub(crate) fn record(&mut self, result: Result<(), CheckFailure>) {
        let settings = &self.upstream.settings;
        let (check, may_fence) = match &result {
            Ok(()) => (Check::Passed, false),
            Err(failure) => (failure.check, failure.may_fence),
        };
        let rules = CheckRules {
            interval: settings.health_interval,
            fences: may_fence && settings.is_fenced_by_check(),
        };
        let since_last_check = self.checked_at.map_or(Duration::ZERO, |at| at.elapsed());
        self.health.record(check, since_last_check, rules);
        self.checked_at = Some(Instant::now());
        self.has_ever_passed |= result.is_ok();
        if check == Check::Passed {
            self.starting_since = None;
            self.port_test = PortTest::NotNeeded;
        }
        match result {
            Err(failure) if self.health.state() != HealthState::Up => self.record_problem(failure),
            // A failure that leaves it up is tolerated.
            Ok(()) | Err(_) => {
                self.has_declined = false;
                self.problem = None;
                self.failing_since = None;
                self.remedy = None;
            }
        }
        self.upstream.metrics.set_healthy(self.problem.is_none());
    }

    /// Updates the overlaps once a check has been recorded. `passed_at` is when the check began, if it has passed. A missed check
    /// that leaves the upstream serving neither prolongs nor ends an overlap.
    pub(super) fn update_overlaps(&mut self, passed_at: Option<std::time::Instant>) {
        if self.is_standby() {
            self.overlaps.record_decline();
        }
        if self.state() != ServiceState::Serving {
            self.overlaps.end();
        } else if let Some(began) = passed_at {
            self.overlaps.record_pass(began);
        }
    }

    /// The other instances that it has stayed healthy beside, if its settings or its history say that only one should be.
    pub(super) fn healthy_beside(&self) -> Vec<String> {
        let settings = &self.upstream.settings;
        let expects_one = settings.one_active || self.overlaps.has_had_one_at_a_time();
        if !expects_one || self.state() != ServiceState::Serving {
            return Vec::new();
        }
        self.overlaps.lasting(settings.health_interval)
    }

    /// Records why the upstream is not healthy. A timeout does not replace a negative response, which still explains its state.
    fn record_problem(&mut self, failure: CheckFailure) {
        self.failing_since.get_or_insert_with(SystemTime::now);
        // Whatever accepts connections next is another process.
        if matches!(&failure.problem, Problem::Dial(error) if !error.is_timeout()) {
            first_response::require_anew(&self.upstream.settings, &self.upstream.channel);
        }
        let is_timeout = matches!(failure.problem, Problem::Timeout(_));
        if is_timeout && matches!(self.problem, Some(Problem::Unhealthy(_))) {
            return;
        }
        self.has_declined = failure.has_declined;
        self.remedy = failure.remedy;
        self.problem = Some(failure.problem);
    }

    /// Takes over the health of the definition `before`, if both check the same process in the same way.
    pub(crate) fn inherit(&mut self, before: &Self) {
        if have_same_check(&before.upstream.settings, &self.upstream.settings) {
            self.health = before.health;
            self.starting_since = before.starting_since;
            self.port_test = before.port_test;
            self.checked_at = before.checked_at;
            self.problem.clone_from(&before.problem);
            self.failing_since = before.failing_since;
            self.remedy = before.remedy;
            self.has_declined = before.has_declined;
            self.not_serving.clone_from(&before.not_serving);
            self.overlaps.clone_from(&before.overlaps);
            if before.upstream.channel.connector().http.has_responded() {
                self.upstream.channel.connector().http.set_responded(true);
            }
        }
    }

    /// Forgets what was known of the process, because another process may have replaced it.
    pub(crate) fn expect_new_process(&mut self) {
        self.health = Health::default();
        self.starting_since = Some(Instant::now());
        self.problem = Some(Problem::Starting);
        self.failing_since = None;
        self.remedy = None;
        self.has_declined = false;
        self.overlaps.end();
        self.upstream.traffic.expect_new_process();
        // The old process may still respond on these connections. Calls in flight finish.
        channel::reconnect(&self.upstream.channel);
        first_response::require_anew(&self.upstream.settings, &self.upstream.channel);
    }

    /// Whether it is an HTTP server whose only problem is that its process has yet to respond.
    pub(crate) fn awaits_response(&self) -> bool {
        matches!(self.problem, Some(Problem::NoResponseYet))
    }

    /// Whether it gets the calls that no other instance can take: timeouts may mean that it is busy, and a check or two may
    /// fail by chance.
    pub(crate) fn is_last_resort(&self) -> bool {
        let is_in_doubt = match self.health.state() {
            // The checks pass, but a connection has fallen silent, and no new connection responds.
            HealthState::Up => *self.upstream.channel.connector().silence().borrow() > 0,
            HealthState::Silent if matches!(self.problem, Some(Problem::Timeout(_) | Problem::Busy(_))) => {
                true
            }
            HealthState::Down if self.awaits_response() => true,
            HealthState::Silent | HealthState::Down => self.may_fail_by_chance(),
            HealthState::Unchecked | HealthState::Fenced => false,
        };
        is_in_doubt && self.desired_state() == ServiceState::Serving && self.learned.is_some()
    }

    /// Whether its failed checks may be an accident, and its settings let it get calls in spite of them.
    fn may_fail_by_chance(&self) -> bool {
        let settings = &self.upstream.settings;
        // NOT_SERVING is no accident, unlike an HTTP status.
        let is_tolerated =
            !settings.obeys_health_url() || (settings.protocol().is_grpc() && !self.has_declined);
        is_tolerated
            && self.health.may_be_transient()
            && !settings.declares_standby()
            && !settings.is_fenced_by_check()
    }

    /// Whether its health URL has fenced it off.
    pub(crate) fn is_fenced(&self) -> bool {
        self.health.state() == HealthState::Fenced
    }

    /// Whether its problem is that connections to it are refused.
    fn is_refusing(&self) -> bool {
        matches!(&self.problem, Some(Problem::Dial(error)) if matches!(**error, DialError::Refused(_)))
    }

    /// Whether its last check has not passed, or an admin awaits a new check.
    pub(super) fn is_in_question(&self) -> bool {
        self.problem.is_some() || self.health.has_missed_check() || self.port_test == PortTest::Due
    }

    /// Whether it is a TCP server that would serve if its port were open. It may have started since its last check, so a
    /// connection that finds no other provider tries it. That is ruled out if an open port would not show that it may serve: a
    /// health URL decides that, or it may be a standby.
    pub(crate) fn has_closed_port(&self) -> bool {
        let settings = &self.upstream.settings;
        // A database opens its port before it takes queries.
        let is_starting_database = self.starting_since.is_some() && settings.checked_database().is_some();
        self.is_refusing()
            && !is_starting_database
            && self.desired_state() == ServiceState::Serving
            && settings.protocol().carries_connections()
            && settings.health_url.is_none()
            && !settings.declares_standby()
    }

    /// Whether it fails its check on purpose.
    pub(crate) fn is_standby(&self) -> bool {
        may_be_standby(&self.upstream.settings) && self.has_declined
    }

    /// The setting that may cure its failing check, in a sentence; empty if there is no advice.
    fn advice(&self) -> String {
        let settings = &self.upstream.settings;
        if let Some(advice) = self.advise_firewall() {
            return advice;
        }
        match self.remedy {
            Some(Remedy::HealthTimeout) => format!(
                "a check that takes longer than {} needs `health_timeout` in `services`, or --health-timeout",
                format_duration(settings.health_timeout)
            ),
            Some(Remedy::CheckOnlyPort) => {
                "a server that never answers `HEAD /` needs a health URL, or `health: tcp` in `services`, or --health tcp"
                    .to_owned()
            }
            Some(Remedy::HealthHost) => {
                "a server that checks Host needs its name as `health_host` in `services`, or --health-host"
                    .to_owned()
            }
            Some(Remedy::ExemptFromRedirect) => {
                "a health check follows no redirect; exempt the health path from it, as with SECURE_REDIRECT_EXEMPT \
                 in Django or ssl_options in Rails"
                    .to_owned()
            }
            Some(Remedy::ExemptFromLogin) => {
                "a health check sends no login; let the server answer its health path without one".to_owned()
            }
            Some(Remedy::Scheme(_)) if self.has_ever_passed => String::new(),
            Some(Remedy::Scheme(database)) => format!(
                "if this is no {} server, or needs TLS from the first byte, change the upstream's port or write tcp://",
                database.name()
            ),
            Some(Remedy::AdmitAddress(Database::Redis)) => "set requirepass in its configuration".to_owned(),
            Some(Remedy::AdmitAddress(_)) => {
                "create an account for that host, such as 'app'@'%', and set skip_name_resolve; to end a block, run \
                 `mysqladmin flush-hosts`, or `mariadb-admin flush-hosts` for MariaDB"
                    .to_owned()
            }
            None if self.has_declined => self.advise_standby(),
            None => self.advise_localhost(),
        }
    }

    /// The advice for a port on loopback that may be closed only to the node's source address.
    fn advise_firewall(&self) -> Option<String> {
        let problem = self.problem.as_ref()?;
        let is_blocked = if let Problem::Dial(error) = problem {
            error.is_timeout()
                || matches!(&**error, DialError::Network { error, .. } if may_be_rejection(error))
        } else {
            matches!(problem, Problem::Timeout(_)) && health::is_half_open(&self.upstream.settings)
        };
        if !is_blocked && !self.is_refusing() {
            return None;
        }
        let source = self.upstream.channel.connector().dialler.source()?;
        if source.is_loopback() {
            return None;
        }
        if is_blocked {
            return Some(format!(
                "the node connects from {source}; allow that address if a firewall accepts only 127.0.0.0/8, or if the \
                 server's unit has IPAddressAllow=localhost, or choose another with `source_address`"
            ));
        }
        let firewall = format!(
            "if it is running, a firewall may reject {source}, from which the node connects (`source_address`)"
        );
        let localhost = self.advise_localhost();
        Some(if localhost.is_empty() { firewall } else { format!("{localhost}; {firewall}") })
    }

    /// The advice for a refused connection to a loopback address: servers that listen on `localhost` may get only one of
    /// 127.0.0.1 and ::1.
    fn advise_localhost(&self) -> String {
        let Some(Problem::Dial(error)) = &self.problem else { return String::new() };
        let DialError::Refused(target) = &**error else { return String::new() };
        let UpstreamAddress::Tcp(url) = &target.address else { return String::new() };
        let dialler = &self.upstream.channel.connector().dialler;
        if url.is_loopback() && !dialler.has_source_towards(Ipv6Addr::LOCALHOST.into()) {
            return "if it listens only on [::1], let it listen on 127.0.0.1: this host has no IPv6 address to connect from"
                .to_owned();
        }
        let other = match url.address.host {
            SeedHost::Ip(ip) if ip == Ipv4Addr::LOCALHOST => "[::1]",
            SeedHost::Ip(ip) if ip == Ipv6Addr::LOCALHOST => "127.0.0.1",
            SeedHost::Ip(_) | SeedHost::Name(_) => return String::new(),
        };
        format!("if it listens only on {other}, write localhost in that address")
    }

    /// The advice for an instance that declines its check. There is none if it may be a standby already, or if `fence: false`
    /// says that its health URL only reports whether it is ready.
    fn advise_standby(&self) -> String {
        let settings = &self.upstream.settings;
        if may_be_standby(settings) || !settings.fence {
            return String::new();
        }
        "only if it declines on purpose, like a database's standby, set `standby: true` in `services`, or register it with \
         --standby"
            .to_owned()
    }

    /// Says so if PostgreSQL denies the check, and no client seems to get in either; otherwise empty.
    fn login_problem(&self) -> String {
        let connector = self.upstream.channel.connector();
        if !connector.is_check_denied.load(Ordering::Relaxed) || !self.upstream.traffic.logins_seem_denied() {
            return String::new();
        }
        // Only a server on this host has a source address.
        let address = if connector.dialler.source().is_some() { "samehost" } else { "NODE_ADDRESS/32" };
        format!(
            "its pg_hba.conf denies the health check, and no client has stayed connected lately (unless they use a wrong \
             user or database, add the line `host all all {address} scram-sha-256`, and reload PostgreSQL)"
        )
    }

    /// [`Self::info`] for one of the services that it provides.
    pub(crate) fn info_of(&self, service: &ServiceName) -> UpstreamInfo {
        let info = self.info();
        if !info.healthy || !self.not_serving.contains(service) {
            return info;
        }
        let problem = health::problem_of_serving_status(ServingStatus::NotServing).to_string();
        UpstreamInfo {
            healthy: false,
            problem,
            advice: self.advise_standby(),
            declines: true,
            standby: self.upstream.settings.declares_standby(),
            standby_accepts: self.upstream.settings.declares_standby(),
            ..info
        }
    }

    pub(crate) fn info(&self) -> UpstreamInfo {
        let Upstream { id, settings, .. } = &*self.upstream;
        let expires = self.lease().and_then(|lease| self.lease_renewed_at.checked_add(lease));
        let health = match &settings.health_url {
            Some(url) => url.redacted(),
            None => settings.health.as_str().to_owned(),
        };
        let source = self.upstream.channel.connector().dialler.source();
        let hanging_since = self.upstream.traffic.hang_detector.hanging_since();
        let calls = &self.upstream.traffic.calls;
        UpstreamInfo {
            source_address: source.map(|ip| ip.to_string()).unwrap_or_default(),
            name: id.name.to_string(),
            instance: id.instance.as_str().to_owned(),
            url: settings.target().to_string(),
            database: settings.database.map(Database::scheme).unwrap_or_default().to_owned(),
            configured: self.registrant.is_none(),
            excluded: false,
            inactive: false,
            registered_by: self
                .registrant
                .as_ref()
                .map(|registrant| registrant.name.clone())
                .unwrap_or_default(),
            state: self.desired_state().into(),
            healthy: self.problem.is_none(),
            problem: self.problem.as_ref().map(ToString::to_string).unwrap_or_default(),
            health,
            in_flight: self.upstream.in_flight(),
            max_concurrent: settings.max_concurrent.map_or(0, NonZeroU32::get),
            lease_expires_at: expires.map(timestamp),
            lease_renewed: expires.is_some() && !self.is_silent,
            checked: self.checked_at.is_some(),
            standby: self.is_standby(),
            standby_accepts: self.is_standby() && self.port_test == PortTest::Passed,
            declines: self.has_declined,
            hangs: !self.is_refusing() && self.upstream.traffic.hang_detector.is_hanging(),
            starting: self.starting_since.is_some_and(|since| since.elapsed() < START_GRACE),
            since: self.withdrawn_at.or(self.failing_since).or(hanging_since).map(timestamp),
            advice: self.advice(),
            login_problem: self.login_problem(),
            health_timeout_ms: u64::try_from(settings.health_timeout.as_millis()).unwrap_or(u64::MAX),
            calls: Some(calls.counts()),
            responses: if settings.protocol() == Protocol::Tcp { None } else { Some(calls.responses()) },
            failed_watch: WatchFailure::Unspecified.into(),
            awaits_response: self.awaits_response(),
            missed_check: self.problem.is_none() && self.health.has_missed_check(),
            may_stand_by: settings.declares_standby()
                || (may_be_standby(settings) && settings.health_url.is_some()),
        }
    }
}

fn timestamp(at: SystemTime) -> Timestamp {
    let seconds = since_epoch(at).as_secs();
    Timestamp { seconds: i64::try_from(seconds).unwrap_or(i64::MAX), nanos: 0 }
}
