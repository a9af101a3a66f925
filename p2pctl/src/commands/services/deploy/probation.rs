//! The period of `--min-healthy`, in which a new instance must stay healthy and its calls must succeed.
//!
//! `watch` lets the period pass, and fails as soon as an instance is unhealthy. It then gathers the evidence on which
//! [`verdict`](super::verdict) judges the calls. `enabled` has the instances on probation: those that the deploy has just enabled
//! again. Their `step` has them as they were before the drain.

use super::{
    DeployArgs,
    fleet::DeployStep,
    verdict::{Baseline, Evidence, FAILED_CALLS_MIN, Symptom, Verdict},
};
use crate::{
    commands::services::{
        state::{LeaseClient, POLL_INTERVAL, WatchedServices, serving::unready_reason},
        with_instance,
    },
    error::Failure,
    output::printable,
    session::{Session, is_transient},
};
use p2p_proto::v1::{LeaseAction, ServiceInfo, ServiceState, UpstreamInfo, WatchFailure, WatchResult};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// How long a node may be unreachable before its instances are considered failed.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the result of a check, beyond the check's own timeout.
const CHECK_SLACK: Duration = Duration::from_secs(6);
/// How many other providers of a service are asked whether their calls succeed.
pub(super) const OTHER_PROVIDERS_MAX: usize = 4;
/// A node tolerates one check without a response, so the second one decides.
const FINAL_CHECKS: usize = 2;

/// Whether the latest calls of an instance have all failed.
pub(super) fn latest_calls_fail(upstream: &UpstreamInfo) -> bool {
    upstream.calls.is_some_and(|calls| calls.failed_in_a_row >= FAILED_CALLS_MIN)
}

/// An instance whose calls have failed the watch.
pub(super) struct Rejection {
    /// What its node must remember.
    pub(super) result: WatchResult,
    pub(super) failure: Failure,
    /// Whether it was drained after an earlier watch, and nothing has cleared it.
    pub(super) keeps_drain: bool,
}

/// Watches instances that have just become healthy for `--min-healthy`, or longer while a verdict is undecided, and then has them
/// checked once more. Calls are judged only afterwards, so that a few errors while a server warms up do not decide. Returns the
/// instances whose calls have failed the watch.
pub(super) async fn watch(
    enabled: &mut WatchedServices<'_>,
    step: &DeployStep,
    lease_client: &LeaseClient,
    args: &DeployArgs,
    session: &Session<'_>,
) -> Result<Vec<Rejection>, Failure> {
    let period = args.min_healthy;
    let started_at = Instant::now();
    // 1. The period itself.
    while started_at.elapsed() < period {
        sleep(POLL_INTERVAL.min(period.saturating_sub(started_at.elapsed()))).await;
        refresh(enabled, session).await?;
        require_health(enabled, started_at)?;
    }
    let overtime = || started_at.elapsed().saturating_sub(period);
    let is_undecided = |enabled: &WatchedServices<'_>| {
        let upstreams = enabled.upstreams();
        upstreams.iter().any(|(upstream, _)| {
            evidence_of(upstream, step).judge(overtime(), args.wait) == Verdict::Undecided
        })
    };
    loop {
        // 2. Overtime, to collect more calls. Every verdict is decided after a bounded time.
        while is_undecided(enabled) {
            sleep(POLL_INTERVAL).await;
            refresh(enabled, session).await?;
            require_health(enabled, started_at)?;
        }
        // 3. A new health check, which is repeated if it gets no response.
        for _ in 0..FINAL_CHECKS {
            check_again(enabled, lease_client, session).await?;
            require_health(enabled, started_at)?;
            if !enabled.upstreams().iter().any(|(upstream, _)| upstream.missed_check) {
                break;
            }
        }
        // The first call may have arrived during the check.
        if !is_undecided(enabled) {
            return Ok(rejections(enabled, step, lease_client, overtime(), args.wait).await);
        }
    }
}

/// Has the node check the instances now, and waits for the results.
async fn check_again(
    enabled: &mut WatchedServices<'_>,
    lease_client: &LeaseClient,
    session: &Session<'_>,
) -> Result<(), Failure> {
    let started_at = Instant::now();
    session.response(lease_client.send(LeaseAction::Check)).await?;
    refresh(enabled, session).await?;
    while enabled.upstreams().iter().any(|(upstream, _)| awaits_check(upstream, started_at.elapsed())) {
        sleep(POLL_INTERVAL).await;
        refresh(enabled, session).await?;
    }
    Ok(())
}

/// Whether the check of `upstream` may still be running, after it has `waited` this long.
fn awaits_check(upstream: &UpstreamInfo, waited: Duration) -> bool {
    let check_time = CHECK_SLACK.saturating_add(Duration::from_millis(upstream.health_timeout_ms));
    !upstream.checked && waited < check_time
}

/// Refreshes `enabled`, and retries a transient error for [`UNREACHABLE_TIMEOUT`].
async fn refresh(enabled: &mut WatchedServices<'_>, session: &Session<'_>) -> Result<(), Failure> {
    let started_at = Instant::now();
    loop {
        match enabled.refresh().await {
            Err(error) if is_transient(&error) && started_at.elapsed() < UNREACHABLE_TIMEOUT => {
                sleep(POLL_INTERVAL).await
            }
            result => return result.map_err(|error| session.call_failure(&error)),
        }
    }
}

/// Fails if an instance is no longer ready. All instances were ready at `started_at`.
fn require_health(enabled: &WatchedServices<'_>, started_at: Instant) -> Result<(), Failure> {
    if let Some(target) = enabled.missing_target() {
        return Err(Failure::other(format!("{target} was deregistered in the meantime")));
    }
    for (upstream, service) in enabled.upstreams() {
        if let Some(reason) = unready_reason(upstream, service) {
            let name = with_instance(&service.name, &upstream.instance);
            let text =
                format!("{name} was healthy, but failed within {:.1?}: {reason}", started_at.elapsed());
            return Err(Failure::other(printable(&text)));
        }
    }
    Ok(())
}

/// `watched` as it was before the drain.
fn before_drain<'a>(watched: &UpstreamInfo, step: &'a DeployStep) -> Option<&'a UpstreamInfo> {
    let mut before = step.instances.iter().map(|instance| &instance.info);
    before.find(|before| before.name == watched.name && before.instance == watched.instance)
}

fn evidence_of(watched: &UpstreamInfo, step: &DeployStep) -> Evidence {
    Evidence::new(before_drain(watched, step).unwrap_or(&UpstreamInfo::default()), watched)
}

/// The instances that fail their watch after this much `overtime`.
async fn rejections(
    enabled: &WatchedServices<'_>,
    step: &DeployStep,
    lease_client: &LeaseClient,
    overtime: Duration,
    wait: Duration,
) -> Vec<Rejection> {
    let mut rejections = Vec::new();
    for (upstream, service) in enabled.upstreams() {
        let mut evidence = evidence_of(upstream, step);
        if evidence.has_almost_only_client_errors() {
            evidence.others = Baseline::of(&other_instances(service, enabled, lease_client).await);
        }
        let Verdict::Fails(symptom) = evidence.judge(overtime, wait) else { continue };
        let was_drained =
            before_drain(upstream, step).is_some_and(|before| before.state() == ServiceState::Draining);
        rejections.push(Rejection {
            result: watch_result(upstream, evidence.failure_of(symptom)),
            failure: describe(symptom, upstream, service),
            keeps_drain: was_drained && symptom == Symptom::NotCleared,
        });
    }
    rejections
}

fn describe(symptom: Symptom, upstream: &UpstreamInfo, service: &ServiceInfo) -> Failure {
    const OLD_RELEASE_FAILS: &str = "If calls fail with the old release, too, deploy with --min-healthy 0.";
    let calls = upstream.calls.unwrap_or_default();
    let client_errors = upstream.responses.unwrap_or_default().client_errors;
    let (reason, advice) = match symptom {
        Symptom::FailedCalls => {
            (format!("{} of its {} calls have failed", calls.failed, calls.ended), OLD_RELEASE_FAILS)
        }
        Symptom::Hangs => ("it responds to no request".to_owned(), OLD_RELEASE_FAILS),
        Symptom::NoResponse => (
            "it has answered none of its open requests".to_owned(),
            "If it needs more time, raise --wait. If they are long polls, set `long_poll` on their route.",
        ),
        Symptom::ClientErrors => (
            format!(
                "{client_errors} of its {} responses are 4xx, unlike the service's usual responses",
                calls.ended
            ),
            "If that is intended, deploy with --min-healthy 0.",
        ),
        Symptom::NotCleared => (
            "its calls failed in its last deploy, and no response has shown that it works now".to_owned(),
            "Deploy again while it gets calls, or skip this check with --min-healthy 0.",
        ),
    };
    let name = with_instance(&service.name, &upstream.instance);
    Failure::other(printable(&format!("{name} passes its health check, but {reason}"))).line(advice)
}

fn watch_result(upstream: &UpstreamInfo, failure: WatchFailure) -> WatchResult {
    WatchResult { name: upstream.name.clone(), instance: upstream.instance.clone(), failure: failure.into() }
}

/// What the node must store after the watch: the `rejections`, and that the other instances no longer have a failed watch.
pub(super) fn results(enabled: &WatchedServices<'_>, rejections: &[Rejection]) -> Vec<WatchResult> {
    let mut results: Vec<_> = rejections.iter().map(|rejection| rejection.result.clone()).collect();
    for (upstream, _) in enabled.upstreams() {
        let is_rejected =
            results.iter().any(|result| result.name == upstream.name && result.instance == upstream.instance);
        if !is_rejected && upstream.failed_watch() != WatchFailure::Unspecified {
            results.push(watch_result(upstream, WatchFailure::Unspecified));
        }
    }
    results
}

/// Whether each service of the `watched` instances has another instance whose latest calls have succeeded. If all fail, the
/// cause may be a database, and a lasting drain would only add to the outage.
pub(super) async fn do_others_succeed(watched: &WatchedServices<'_>, lease_client: &LeaseClient) -> bool {
    for (_, service) in watched.upstreams() {
        if !other_instances(service, watched, lease_client).await.iter().any(succeeds) {
            return false;
        }
    }
    true
}

/// The enabled instances of `service` that are not `watched`: at its own node, and at up to [`OTHER_PROVIDERS_MAX`] other nodes.
async fn other_instances(
    service: &ServiceInfo,
    watched: &WatchedServices<'_>,
    lease_client: &LeaseClient,
) -> Vec<UpstreamInfo> {
    let watched = watched.upstreams();
    let mut others = service.upstreams.clone();
    others.retain(|other| !watched.iter().any(|(own, _)| *own == other));

    let mut nodes = Vec::new();
    for provider in &service.providers {
        if provider.node_id != lease_client.node.as_str() && provider.state() == ServiceState::Serving {
            nodes.push(provider.node_id.as_str());
        }
    }
    nodes.dedup();
    for node in nodes.into_iter().take(OTHER_PROVIDERS_MAX) {
        let Ok(services) = lease_client.connection.list_services_at(node).await else { continue };
        let Some(listed) = services.into_iter().find(|listed| listed.name == service.name) else { continue };
        others.extend(listed.upstreams);
    }
    others.retain(|other| other.state() == ServiceState::Serving);
    others
}

/// Whether `upstream` gets calls, and its latest call has succeeded.
pub(super) fn succeeds(upstream: &UpstreamInfo) -> bool {
    let calls = upstream.calls.unwrap_or_default();
    let gets_calls = upstream.state() == ServiceState::Serving && upstream.healthy && !upstream.hangs;
    gets_calls && calls.ended > 0 && calls.failed_in_a_row == 0
}
