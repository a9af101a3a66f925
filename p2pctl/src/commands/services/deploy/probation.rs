//! The period of `--min-healthy`, in which a new instance must stay healthy and its calls must succeed.

use crate::{
    commands::services::{
        state::{
            POLL_INTERVAL, Watched,
            serving::{awaits_check, obstacle},
        },
        with_instance,
    },
    error::Failure,
    output::printable,
    session::{Session, may_pass},
};
use p2p_proto::v1::{CallCounts, ServiceState, UpstreamInfo};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// So many calls are evidence if all of them fail. Entry nodes eject an instance after about five errors, so a bad
/// release may never get more.
const FEW_CALLS: u64 = 3;
/// From so many calls on, a release fails if more than half of them do.
const MANY_CALLS: u64 = 10;
/// How much longer an instance is watched while its few calls have all failed. From its first error, the balancer gives it
/// only one in twelve of its calls.
const DOUBT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a node may be out of reach before its instances count as failed.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A node tolerates one check without a response, so the second one decides.
const FINAL_CHECKS: usize = 2;

/// Whether the latest calls of an instance have all failed.
pub(super) fn latest_calls_fail(upstream: &UpstreamInfo) -> bool {
    upstream.calls.is_some_and(|calls| calls.failed_in_a_row >= FEW_CALLS)
}

/// Whether so many of the `calls` have failed that the release is bad.
fn are_mostly_failures(calls: CallCounts) -> bool {
    let have_all_failed = calls.ended >= FEW_CALLS && calls.failed == calls.ended;
    have_all_failed || (calls.ended >= MANY_CALLS && calls.failed > calls.ended / 2)
}

/// Whether the `calls` have all failed, but are too few to judge the release.
fn are_in_doubt(calls: CallCounts) -> bool {
    (1..FEW_CALLS).contains(&calls.ended) && calls.failed == calls.ended
}

/// Watches instances that have just become healthy for `period`, and then has them checked once more. Calls are
/// judged only at the end, so that a few errors while a server warms up do not decide.
pub(super) async fn watch(
    enabled: &mut Watched<'_>,
    period: Duration,
    session: &Session<'_>,
) -> Result<(), Failure> {
    let began = Instant::now();
    while began.elapsed() < period {
        sleep(POLL_INTERVAL.min(period.saturating_sub(began.elapsed()))).await;
        refresh(enabled, session).await?;
        require_health(enabled, began)?;
    }
    let is_in_doubt = |enabled: &Watched<'_>| {
        enabled.upstreams().iter().any(|(upstream, _)| upstream.calls.is_some_and(are_in_doubt))
    };
    while is_in_doubt(enabled) && began.elapsed() < period + DOUBT_TIMEOUT {
        sleep(POLL_INTERVAL).await;
        refresh(enabled, session).await?;
        require_health(enabled, began)?;
    }
    for _ in 0..FINAL_CHECKS {
        check_again(enabled, session).await?;
        require_health(enabled, began)?;
        if !enabled.upstreams().iter().any(|(upstream, _)| upstream.missed_check) {
            break;
        }
    }
    require_successful_calls(enabled)
}

/// Has the node check the instances now, and waits for the results. Enabling an instance that is enabled already
/// does just that, also at older nodes.
async fn check_again(enabled: &mut Watched<'_>, session: &Session<'_>) -> Result<(), Failure> {
    let began = Instant::now();
    session.answer(enabled.set_state(ServiceState::Serving)).await?;
    while enabled.upstreams().iter().any(|(upstream, _)| awaits_check(upstream, began.elapsed())) {
        sleep(POLL_INTERVAL).await;
        refresh(enabled, session).await?;
    }
    Ok(())
}

async fn refresh(enabled: &mut Watched<'_>, session: &Session<'_>) -> Result<(), Failure> {
    let began = Instant::now();
    loop {
        match enabled.refresh().await {
            Err(error) if may_pass(&error) && began.elapsed() < UNREACHABLE_TIMEOUT => {
                sleep(POLL_INTERVAL).await
            }
            result => return result.map_err(|error| session.call_failure(&error)),
        }
    }
}

/// Fails if an instance is no longer ready. All were when the period `began`.
fn require_health(enabled: &Watched<'_>, began: Instant) -> Result<(), Failure> {
    for (upstream, service) in enabled.upstreams() {
        if let Some(obstacle) = obstacle(upstream, service, Duration::MAX) {
            let name = with_instance(&service.name, &upstream.instance);
            let text = format!("{name} was healthy, but failed within {:.1?}: {obstacle}", began.elapsed());
            return Err(Failure::other(printable(&text)));
        }
    }
    Ok(())
}

fn require_successful_calls(enabled: &Watched<'_>) -> Result<(), Failure> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_fails_with_three_of_three_or_more_than_half_of_ten() {
        for (failed, ended, is_bad) in [
            (0, 0, false),
            (2, 2, false),
            (3, 3, true),
            (8, 9, false),
            (5, 10, false),
            (6, 10, true),
            (6, 11, true),
            (50, 1000, false),
        ] {
            let calls = CallCounts { ended, failed, failed_in_a_row: 0 };
            assert_eq!(are_mostly_failures(calls), is_bad, "{failed} of {ended}");
        }
    }
}
