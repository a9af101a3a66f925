//! The period of `--min-healthy`, in which a new instance must stay healthy and its calls must succeed.
//!
//! `watch` lets the period pass, and fails as soon as an instance is unhealthy. `require_successful_calls` then judges the calls.
//! Calls are *in doubt* if most have failed, but they are too few to tell a warm-up from a bad release.
//! `enabled` has the instances on probation: those that the deploy has just enabled again.

use crate::{
    commands::services::{
        state::{LeaseClient, POLL_INTERVAL, WatchedServices, serving::unready_reason},
        with_instance,
    },
    error::Failure,
    output::printable,
    session::{Session, is_transient},
};
use p2p_proto::v1::{CallCounts, LeaseAction, ServiceInfo, ServiceState, UpstreamInfo};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The number of failed calls that is evidence of a bad release. Entry nodes eject an instance after about five errors, so a bad
/// release may never get more calls.
const FAILED_CALLS_MIN: u64 = 3;
/// The number of calls that distinguishes errors during a warm-up from a bad release.
const CONCLUSIVE_CALLS: u64 = 10;
/// How much longer an instance is watched while most of its few calls have failed. From its first error, the balancer gives it
/// only one in twelve of its calls.
const DOUBT_TIMEOUT: Duration = Duration::from_secs(60);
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

/// Whether so many of the `calls` have failed that the release is bad.
fn are_mostly_failures(calls: CallCounts) -> bool {
    calls.failed >= FAILED_CALLS_MIN && calls.failed > calls.ended / 2
}

/// Whether most of the `calls` have failed, but more calls could clear the release. They cannot if all calls have failed, and
/// these are at least `FAILED_CALLS_MIN`.
fn are_in_doubt(calls: CallCounts) -> bool {
    let have_all_failed = calls.ended >= FAILED_CALLS_MIN && calls.failed == calls.ended;
    calls.failed > calls.ended / 2 && calls.ended < CONCLUSIVE_CALLS && !have_all_failed
}

/// Watches instances that have just become healthy for `period`, or longer while their calls are in doubt, and then has them
/// checked once more. Calls are judged only afterwards, so that a few errors while a server warms up do not decide.
pub(super) async fn watch(
    enabled: &mut WatchedServices<'_>,
    lease_client: &LeaseClient,
    period: Duration,
    session: &Session<'_>,
) -> Result<(), Failure> {
    let started_at = Instant::now();
    // 1. The period itself.
    while started_at.elapsed() < period {
        sleep(POLL_INTERVAL.min(period.saturating_sub(started_at.elapsed()))).await;
        refresh(enabled, session).await?;
        require_health(enabled, started_at)?;
    }
    // 2. Up to `DOUBT_TIMEOUT` beyond the period, to collect more calls.
    let is_in_doubt = |enabled: &WatchedServices<'_>| {
        enabled.upstreams().iter().any(|(upstream, _)| upstream.calls.is_some_and(are_in_doubt))
    };
    while is_in_doubt(enabled) && started_at.elapsed() < period + DOUBT_TIMEOUT {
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
    Ok(())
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

/// Fails if the calls of an instance have mostly failed, or get no response.
pub(super) fn require_successful_calls(enabled: &WatchedServices<'_>) -> Result<(), Failure> {
    for (upstream, service) in enabled.upstreams() {
        let calls = upstream.calls.unwrap_or_default();
        let symptom = if are_mostly_failures(calls) {
            format!("{} of its {} calls have failed", calls.failed, calls.ended)
        } else if upstream.hangs {
            "it responds to no request".to_owned()
        } else {
            continue;
        };
        let name = with_instance(&service.name, &upstream.instance);
        return Err(Failure::other(printable(&format!("{name} passes its health check, but {symptom}")))
            .line("If calls fail with the old release, too, deploy with --min-healthy 0."));
    }
    Ok(())
}

/// Whether each service of the `watched` instances has another instance whose latest calls have succeeded. If all fail, the
/// cause may be a database, and a lasting drain would only add to the outage.
pub(super) async fn do_others_succeed(watched: &WatchedServices<'_>, lease_client: &LeaseClient) -> bool {
    let upstreams = watched.upstreams();
    for (_, service) in &upstreams {
        let is_watched = |other: &UpstreamInfo| upstreams.iter().any(|(own, _)| *own == other);
        let succeeds_here = service.upstreams.iter().any(|other| !is_watched(other) && succeeds(other));
        if !succeeds_here && !succeeds_elsewhere(service, lease_client).await {
            return false;
        }
    }
    true
}

/// Whether the calls of `service` succeed at another node. Asks at most [`OTHER_PROVIDERS_MAX`] nodes.
async fn succeeds_elsewhere(service: &ServiceInfo, lease_client: &LeaseClient) -> bool {
    let mut nodes = Vec::new();
    for provider in &service.providers {
        if provider.node_id != lease_client.node.as_str() && provider.state() == ServiceState::Serving {
            nodes.push(provider.node_id.as_str());
        }
    }
    nodes.dedup();
    for node in nodes.into_iter().take(OTHER_PROVIDERS_MAX) {
        let Ok(services) = lease_client.connection.list_services_at(node).await else { continue };
        let Some(listed) = services.iter().find(|listed| listed.name == service.name) else { continue };
        if listed.upstreams.iter().any(succeeds) {
            return true;
        }
    }
    false
}

/// Whether `upstream` gets calls, and its latest call has succeeded.
pub(super) fn succeeds(upstream: &UpstreamInfo) -> bool {
    let calls = upstream.calls.unwrap_or_default();
    let gets_calls = upstream.state() == ServiceState::Serving && upstream.healthy && !upstream.hangs;
    gets_calls && calls.ended > 0 && calls.failed_in_a_row == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_fails_with_three_failed_calls_that_are_more_than_half() {
        for (failed, ended, is_bad) in [
            (0, 0, false),
            (2, 2, false),
            (3, 3, true),
            (3, 6, false),
            (5, 7, true),
            (5, 10, false),
            (6, 10, true),
            (6, 11, true),
            (50, 1000, false),
        ] {
            let calls = CallCounts { ended, failed, failed_in_a_row: 0 };
            assert_eq!(are_mostly_failures(calls), is_bad, "{failed} of {ended}");
        }
    }

    #[test]
    fn the_watch_goes_on_while_most_of_a_few_calls_have_failed() {
        for (failed, ended, goes_on) in
            [(0, 0, false), (1, 1, true), (1, 2, false), (3, 3, false), (5, 7, true), (8, 10, false)]
        {
            let calls = CallCounts { ended, failed, failed_in_a_row: 0 };
            assert_eq!(are_in_doubt(calls), goes_on, "{failed} of {ended}");
        }
    }
}
