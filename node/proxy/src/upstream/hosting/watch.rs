//! The task of an upstream: discovers its methods, checks its health, and updates the registry.
//!
//! The *lease* here is that of a registration, not that of a deploy: the registration is removed once its process has not
//! responded for that long.
//!
//! An upstream is *in question* if its last check has not passed, or an admin awaits a new check after `enable`.

use super::{
    HostedById, Hosting, first_response,
    health::{self, CheckFailure},
    hosted::{Hosted, PortTest, may_be_standby, offer},
};
use crate::upstream::{
    call::Upstream,
    connection::channel,
    problem::Problem,
    schema::learn::{Learned, learn},
};
use futures_util::FutureExt as _;
use p2p_balancer::{Ejection, instance::Check};
use p2p_config::{SeedHost, UpstreamAddress};
use p2p_proto::v1::ServiceState;
use p2p_transport::liveness::with_background;
use p2p_types::ServiceName;
use std::{
    collections::BTreeSet,
    panic::AssertUnwindSafe,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::Notify;

/// The delay between checks of an unhealthy upstream, unless its health interval is shorter.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Delay of a check that a failed call triggers, so that calls which fail together share one check.
const TRIGGERED_CHECK_DELAY: Duration = Duration::from_millis(100);
/// The number of consecutive failures after which a host name is looked up again, although its connections are open.
const FAILURES_PER_LOOKUP: u32 = 5;

/// Watches one definition of an upstream.
pub(crate) struct Watch {
    hosting: Arc<Hosting>,
    upstream: Arc<Upstream>,
    /// Notified when another instance turns healthy, and so may have replaced this one.
    successor_seen: Notify,
}

/// The state of an upstream when a check begins, copied so that no lock is held during the check.
struct Snapshot {
    is_registered: bool,
    is_healthy: bool,
    is_in_question: bool,
    known: Option<Learned>,
}

impl Watch {
    pub(crate) fn new(hosting: Arc<Hosting>, upstream: Arc<Upstream>) -> Self {
        Self { hosting, upstream, successor_seen: Notify::new() }
    }

    /// Runs until the upstream is replaced or its lease expires. Restarts after a panic.
    pub(crate) async fn run(self) {
        while AssertUnwindSafe(with_background(self.follow_changes(), self.watch()))
            .catch_unwind()
            .await
            .is_err()
        {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Reacts to connections that fall silent, to a change of the source address, and to the service's other instances.
    async fn follow_changes(&self) {
        tokio::join!(
            self.publish_silence(),
            channel::follow_source(&self.upstream.channel),
            self.follow_other_instances()
        );
    }

    /// Records which other instances are healthy, if the service may be meant to have one active instance.
    async fn follow_other_instances(&self) {
        let Upstream { id, settings, .. } = &*self.upstream;
        let may_have_one_active = settings.one_active || settings.is_fenced_by_check();
        if !may_have_one_active || id.name.package_pattern().is_some() {
            return;
        }
        let registry = &self.hosting.registry;
        let mut updates = registry.updates();
        updates.mark_changed();
        let mut recorded = None;
        while updates.changed().await.is_ok() {
            let healthy = registry.other_healthy_instances(&id.name, &id.instance);
            if recorded.as_ref() != Some(&healthy) {
                self.record_other_instances(&healthy);
                recorded = Some(healthy);
            }
        }
    }

    /// Entry nodes stay with the active instance until it fails a check. So that a switchover need not wait for the interval,
    /// the instance is checked at once when another turns `healthy`.
    fn record_other_instances(&self, healthy: &BTreeSet<String>) {
        let Self { hosting, upstream, successor_seen } = self;
        let mut services = hosting.services();
        let Some(hosted) = watched_state(&mut services, upstream) else { return };
        let has_new = hosted.overlaps.record_others(healthy, Instant::now());
        if has_new && upstream.settings.one_active && hosted.state() == ServiceState::Serving {
            successor_seen.notify_one();
        }
        hosting.publish_state(&mut services, &upstream.id);
    }

    /// Publishes the upstream's state at once when the process stops or resumes responding.
    async fn publish_silence(&self) {
        let Self { hosting, upstream, .. } = self;
        let mut silence = upstream.channel.connector().silence();
        silence.mark_changed();
        while silence.changed().await.is_ok() {
            hosting.publish_state(&mut hosting.services(), &upstream.id);
        }
    }

    /// Checks the upstream and publishes the result, after each interval or when a failed call triggers a check. Returns when the
    /// upstream is gone, or its lease has ended.
    async fn watch(&self) {
        let Self { hosting, upstream, .. } = self;
        let mut failures_in_a_row = 0;
        loop {
            let began = Instant::now();
            let examined = self.examine().await;
            failures_in_a_row = if examined.is_ok() { 0 } else { failures_in_a_row + 1 };
            if let Err(failure) = &examined {
                self.report_failure(&failure.problem, failures_in_a_row);
            }
            let mut not_serving = None;
            let mut responded = Ok(());
            if let Ok(learned) = &examined {
                self.restore_if_reachable().await;
                not_serving = self.check_services(learned.as_ref()).await;
                responded = first_response::check(&upstream.settings, &upstream.channel).await;
            }
            let is_silent = examined.as_ref().is_err_and(|failure| failure.is_silent);
            let Some(delay) = self.publish_check(began, examined, responded, not_serving) else {
                return;
            };
            let has_expired = self.update_lease(is_silent).await;
            if has_expired {
                p2p_types::warn!(service = %upstream.name(), "lease expired: the process has not responded for that long");
                let Err(fault) = hosting.end_lease(upstream).await else { return };
                p2p_types::error!(service = %upstream.name(), %fault, "cannot remove a service with an expired lease");
                tokio::time::sleep(RETRY_DELAY).await;
            }
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = check_requested(upstream) => {}
                () = self.successor_seen.notified() => {}
            }
        }
    }

    /// Counts and logs a failed check. If the process keeps reporting that it is unhealthy, its host name is looked up again.
    fn report_failure(&self, problem: &Problem, failures_in_a_row: u32) {
        let upstream = &self.upstream;
        upstream.metrics.check_failed(problem.as_str());
        p2p_types::debug!(service = %upstream.name(), %problem, "a check of an upstream failed");
        if matches!(problem, Problem::Unhealthy(_)) && failures_in_a_row.is_multiple_of(FAILURES_PER_LOOKUP) {
            follow_host_name(upstream);
        }
    }

    /// The services of a pattern that report NOT_SERVING; `None` for other upstreams. `learned` is the schema that this check has
    /// just discovered, if any.
    async fn check_services(&self, learned: Option<&Learned>) -> Option<BTreeSet<ServiceName>> {
        let Self { hosting, upstream, .. } = self;
        // Only a pattern has several services.
        upstream.id.name.package_pattern()?;
        let services;
        let before;
        {
            let mut all = hosting.services();
            let hosted = watched_state(&mut all, upstream)?;
            services = learned.or(hosted.learned.as_ref())?.services.clone();
            before = hosted.not_serving.clone();
        }
        let names = services.iter().map(|service| &service.name);
        Some(health::not_serving(names, &before, &upstream.settings, &upstream.channel).await)
    }

    /// Ends an ejection for failed connections, if a probe succeeds. A passed check is not enough, since it may have used another
    /// port than calls do.
    async fn restore_if_reachable(&self) {
        let Self { hosting, upstream, .. } = self;
        let published = watched_state(&mut hosting.services(), upstream)
            .and_then(|hosted| Some(hosted.published.as_ref()?.endpoint.clone()));
        let Some(endpoint) = published else { return };
        if endpoint.ejection() != Some(Ejection::Unreachable) {
            return;
        }
        if channel::probe(&upstream.channel, upstream.protocol()).await.is_ok() {
            endpoint.record_reached();
        }
    }

    /// Records whether the process was silent in the last check, and returns whether its lease has expired.
    async fn update_lease(&self, mut is_silent: bool) -> bool {
        let Self { hosting, upstream, .. } = self;
        let has_lease =
            watched_state(&mut hosting.services(), upstream).is_some_and(|hosted| hosted.lease().is_some());
        // The URL may belong to another program, such as Patroni, which the process can outlive.
        if has_lease && is_silent && upstream.settings.health_url.is_some() {
            is_silent = upstream.channel.connector().knock().await.is_err();
        }
        watched_state(&mut hosting.services(), upstream).is_some_and(|hosted| hosted.update_lease(is_silent))
    }

    /// After `enable`, adds the [`PortTest`] to a check that proves too little about the port. A half-open check may reach only
    /// Docker's proxy, and a standby declines its check whether or not its port is open.
    async fn confirm_port(&self, health: Result<(), CheckFailure>) -> Result<(), CheckFailure> {
        let Self { hosting, upstream, .. } = self;
        let proves_too_little = match &health {
            Ok(()) => health::is_half_open(&upstream.settings),
            Err(failure) => failure.has_declined && may_be_standby(&upstream.settings),
        };
        let is_due = watched_state(&mut hosting.services(), upstream)
            .is_some_and(|hosted| hosted.port_test == PortTest::Due);
        if !(proves_too_little && is_due) {
            return health;
        }
        let confirmed = upstream.channel.connector().confirm_port().await;
        if let Some(hosted) = watched_state(&mut hosting.services(), upstream) {
            hosted.port_test = if confirmed.is_ok() { PortTest::Passed } else { PortTest::Due };
        }
        // The failure of the check itself takes precedence.
        health?;
        confirmed.map_err(|problem| CheckFailure { check: Check::Unavailable, ..problem.into() })
    }

    /// A single check: whether the upstream is allowed, whether it is healthy, and which methods it has. Returns the methods if
    /// they were learned anew.
    async fn examine(&self) -> Result<Option<Learned>, CheckFailure> {
        let Self { hosting, upstream, .. } = self;
        let Some(Snapshot { is_registered, is_healthy, is_in_question, known }) = self.snapshot() else {
            return Ok(None);
        };
        let Upstream { id, settings, channel, .. } = &**upstream;
        hosting.admission.check_granted(id, settings, is_registered)?;
        // The check also serves as the timer that trims the pool after a burst of calls.
        channel.close_spare();
        let health = self.check(is_in_question).await;
        self.confirm_port(health).await?;
        if let Some(known) = &known
            && self.is_up_to_date(known)
        {
            hosting.admission.check_agrees(&offer(id, settings, Some(known)))?;
            return Ok(None);
        }
        let mut learned = match learn(&id.name, settings, channel).await {
            // It is healthy, but may be too busy to accept a connection.
            Err(problem) if is_healthy && !problem.is_certain() => {
                upstream.metrics.check_failed(problem.as_str());
                return Ok(None);
            }
            // The URL has responded, so this is no reason to end streams.
            Err(problem) if settings.health_url.is_some() => {
                return Err(CheckFailure { check: Check::Unavailable, ..problem.into() });
            }
            Err(problem) => return Err(problem.into()),
            Ok(learned) => hosting.drop_oversized_schema(id, settings, learned),
        };
        self.record_schema_failure(&mut learned, known);
        hosting.admission.check_fits(&hosting.services(), &[offer(id, settings, Some(&learned))])?;
        Ok(Some(learned))
    }

    /// The health check. Some databases log each check in their protocol, so a database gets only its *routine*, a quieter check,
    /// unless it `is_in_question` or has a *symptom*: a connection has been brief, or gets no response.
    async fn check(&self, is_in_question: bool) -> Result<(), CheckFailure> {
        let Upstream { id, settings, channel, traffic, .. } = &*self.upstream;
        if traffic.take_symptoms() || is_in_question {
            return health::check(&id.name, settings, channel).await;
        }
        health::check_routinely(&id.name, settings, channel).await
    }

    /// `None` if the upstream is gone.
    fn snapshot(&self) -> Option<Snapshot> {
        let services = self.hosting.services();
        let hosted = services.get(self.upstream.name())?;
        Some(Snapshot {
            is_registered: hosted.registrant.is_some(),
            is_healthy: hosted.problem.is_none(),
            is_in_question: hosted.is_in_question(),
            known: hosted.learned.clone(),
        })
    }

    /// Whether the `known` schema is still valid. A reflected schema is requested again when a retry is due, and when the
    /// connection has changed, since another release of the process may respond over a new connection.
    fn is_up_to_date(&self, known: &Learned) -> bool {
        if !self.upstream.settings.is_reflected() {
            return true;
        }
        known.connection_opened_at == self.upstream.channel.oldest() && !known.is_due(Instant::now())
    }

    /// If `learned` lacks its schema, counts that, and logs the reason when it is new. A process that is only too busy for
    /// reflection keeps the `known` schema.
    fn record_schema_failure(&self, learned: &mut Learned, known: Option<Learned>) {
        let Some(problem) = &learned.failure else { return };
        self.upstream.metrics.check_failed(problem.as_str());
        let known = known.unwrap_or_default();
        let is_new = known.failure.is_none_or(|before| before.to_string() != problem.to_string());
        if is_new {
            p2p_types::warn!(service = %self.upstream.id, %problem, "cannot learn the schema of an upstream; its calls are not affected");
        }
        if let Some(busy) = &mut learned.busy {
            // `busy` spans all consecutive requests for which the process was too busy. The next request waits as long again.
            if let Some(before) = known.busy {
                busy.start = before.start;
            }
            learned.services = known.services;
        }
    }

    /// Publishes the result of a check. Returns the delay until the next check; `None` if the upstream is gone. `responded` is
    /// apart from `examined`, because an upstream that has yet to respond is a last resort, and so needs what was learned.
    fn publish_check(
        &self,
        began: Instant,
        examined: Result<Option<Learned>, CheckFailure>,
        responded: Result<(), CheckFailure>,
        not_serving: Option<BTreeSet<ServiceName>>,
    ) -> Option<Duration> {
        let Self { hosting, upstream, .. } = self;
        let mut services = hosting.services();
        let hosted = watched_state(&mut services, upstream)?;
        if let Some(not_serving) = not_serving {
            log_service_changes(hosted, upstream, &not_serving);
            hosted.not_serving = not_serving;
        }
        let was_healthy = hosted.problem.is_none();
        let is_first_check = matches!(hosted.problem, Some(Problem::Starting));
        // A problem is expected of an upstream that is out of service, or is starting after that.
        let is_planned =
            hosted.desired_state() != ServiceState::Serving || (is_first_check && hosted.learned.is_some());
        let was_standby = hosted.is_standby();
        let result = match examined {
            Ok(Some(learned)) => {
                hosted.learned = Some(learned);
                responded
            }
            Ok(None) => responded,
            Err(failure) => Err(failure),
        };
        let passed_at = if result.is_ok() { Some(began) } else { None };
        hosted.record(result);
        hosted.update_overlaps(passed_at);
        let is_healthy = hosted.problem.is_none();
        let is_in_question = hosted.is_in_question();
        // An error in the configuration appears at the first check, so that problem is logged, too.
        let is_problem_new = was_healthy || is_first_check || hosted.is_standby() != was_standby;
        if is_healthy && !was_healthy {
            p2p_types::info!(service = %upstream.name(), upstream = %upstream.settings.target(), "upstream is serving");
        } else if !is_healthy && is_problem_new {
            log_problem(hosted, is_planned);
        }
        hosting.publish_state(&mut services, &upstream.id);
        hosting.check_ended.notify_waiters();
        let interval = upstream.settings.health_interval;
        // A database is checked again soon after a missed check, because its clients may have waited for two intervals by then.
        let has_database_missed = upstream.settings.checked_database().is_some() && is_in_question;
        Some(if is_healthy && !has_database_missed { interval } else { interval.min(RETRY_DELAY) })
    }
}

/// Logs the services of a pattern that have stopped or resumed serving. `not_serving` is newer than `hosted`.
fn log_service_changes(hosted: &Hosted, upstream: &Upstream, not_serving: &BTreeSet<ServiceName>) {
    for service in not_serving.difference(&hosted.not_serving) {
        p2p_types::warn!(%service, upstream = %upstream.settings.target(), "a service of an upstream is not serving");
    }
    for service in hosted.not_serving.difference(not_serving) {
        p2p_types::info!(%service, upstream = %upstream.settings.target(), "a service of an upstream is serving");
    }
}

/// Logs why an upstream is not serving, if it is not.
pub(crate) fn log_problem(hosted: &Hosted, is_planned: bool) {
    let Some(problem) = &hosted.problem else { return };
    let service = hosted.upstream.name();
    if is_planned || hosted.is_standby() || hosted.awaits_response() {
        p2p_types::info!(%service, %problem, "upstream is not serving");
    } else {
        p2p_types::warn!(%service, %problem, "upstream is not serving");
    }
}

/// The state of `upstream`, unless another task watches it by now: an aborted task runs until it next yields.
fn watched_state<'a>(services: &'a mut HostedById, upstream: &Upstream) -> Option<&'a mut Hosted> {
    let hosted = services.get_mut(upstream.name())?;
    (hosted.task.as_ref()?.id() == tokio::task::id()).then_some(hosted)
}

/// If the upstream has a host name, makes the next request dial, since the name may lead to a successor by now. Calls in flight
/// finish.
fn follow_host_name(upstream: &Upstream) {
    if matches!(&upstream.settings.upstream, UpstreamAddress::Tcp(url) if matches!(url.address.host, SeedHost::Name(_)))
    {
        channel::reconnect(&upstream.channel);
    }
}

/// Resolves after a call has failed to reach the process or lost it.
async fn check_requested(upstream: &Upstream) {
    upstream.check_trigger.notified().await;
    tokio::time::sleep(TRIGGERED_CHECK_DELAY).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upstream::{
        UpstreamId,
        change::commands::tests::{stock, upstreams},
        hosting::hosted::Registrant,
    };
    use std::assert_matches;

    #[tokio::test(start_paused = true)]
    async fn a_healthy_process_that_has_no_time_to_describe_itself_stays_in_service() {
        let home = tempfile::tempdir().unwrap();
        let upstreams = upstreams(home.path());
        // The kernel accepts the connection, but nobody responds.
        let busy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut settings = stock();
        settings.upstream = format!("http://{}", busy.local_addr().unwrap()).parse().unwrap();
        let channel = channel::open(&settings, &Arc::default()).unwrap();
        let upstream = upstreams.upstream(UpstreamId::parse("shop.Stock").unwrap(), settings, channel);
        // Learned over a connection that no longer exists.
        let known = Learned { connection_opened_at: Some(std::time::Instant::now()), ..Learned::default() };
        let mut serving = Hosted::new(upstream.clone(), None, ServiceState::Serving);
        serving.learned = Some(known);
        serving.record(Ok(()));
        upstreams.services().insert(upstream.name().clone(), serving);
        let watch = Watch::new(upstreams.clone(), upstream.clone());
        assert_matches!(watch.examine().await, Ok(None));

        // A process that comes back may be another release.
        upstreams.services().get_mut(upstream.name()).unwrap().problem = Some(Problem::Starting);
        assert_matches!(watch.examine().await, Err(CheckFailure { problem: Problem::Dial(_), .. }));
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_runs_from_the_first_of_the_checks_without_a_response() {
        const DAY: Duration = Duration::from_secs(86_400);
        let home = tempfile::tempdir().unwrap();
        let id = UpstreamId::parse("shop.Stock").unwrap();
        let upstream =
            upstreams(home.path()).upstream(id, stock(), channel::open(&stock(), &Arc::default()).unwrap());
        let registrant = Registrant { name: "admin".to_owned(), lease: Some(DAY) };
        let mut hosted = Hosted::new(upstream, Some(registrant), ServiceState::Disabled);
        for (delay, is_silent) in [(2 * DAY, true), (DAY, true), (DAY, false), (2 * DAY, true), (DAY, true)] {
            tokio::time::advance(delay).await;
            assert!(!hosted.update_lease(is_silent));
            assert_eq!(hosted.info().lease_renewed, !is_silent);
        }
        tokio::time::advance(RETRY_DELAY).await;
        assert!(hosted.update_lease(true));
    }
}
