//! A step's lease: the wait for its turn, its renewal, and its end.
//!
//! A step restarts one host or instance. Its *lease* is the deploy's hold on those processes at their node. The drain lasts only
//! as long as the lease, which lapses unless it is renewed, so a killed deploy leaves nothing drained. Leases also order
//! concurrent deploys of a service: a deploy has its *turn* once no other lease is ahead of its own.

use super::progress::{Phase, StepProgress};
use crate::{
    commands::services::state::{LeaseClient, POLL_INTERVAL},
    error::Failure,
    output::printable,
    session::Session,
};
use p2p_lease::Turn;
use p2p_proto::v1::LeaseAction;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The delay between renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout of a renewal. The lease outlasts two failed renewals, as when a coordinator has vanished.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the node has to confirm the end of a lease, which also ends by itself.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// Claims the lease, and waits until no other deploy of the same services comes first. Fails if another deploy fails meanwhile.
pub(super) async fn await_turn(
    lease_client: &LeaseClient,
    progress: &StepProgress<'_>,
    session: &Session<'_>,
) -> Result<(), Failure> {
    let mut has_reported = false;
    loop {
        // A repeated claim also renews the lease while it waits.
        let response =
            lease_client.send(LeaseAction::Claim).await.map_err(|error| session.call_failure(&error))?;
        let turn = lease_client.step().judge_turn(&response);
        match turn {
            Turn::Go => return Ok(()),
            Turn::Stop(node) => return Err(failure_of_other(&node)),
            Turn::Wait(Some(node)) if !has_reported => {
                progress.start_phase(Phase::Turn, &format!("waiting for the deploy at {}", printable(&node)));
                has_reported = true;
            }
            Turn::Wait(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Why a deploy stops when the deploy at `node` has failed.
pub(super) fn failure_of_other(node: &str) -> Failure {
    Failure::other(format!("the deploy at {}, for which this one has waited, has failed", printable(node)))
}

/// Renews the lease while the step runs. A failed renewal is ignored, since the next phase finds out whether the lease still
/// holds.
pub(super) async fn renew(lease_client: &LeaseClient, progress: &StepProgress<'_>) -> ! {
    loop {
        sleep(RENEWAL_INTERVAL).await;
        if let Ok(Ok(response)) = timeout(RENEWAL_TIMEOUT, lease_client.send_once(LeaseAction::Renew)).await
            && response.is_new
        {
            warn_of_lapse(progress);
        }
    }
}

pub(super) fn warn_of_lapse(progress: &StepProgress<'_>) {
    progress.print(
        "warning: the lease had ended, so its instances may have had calls meanwhile; it is taken again",
    );
}

/// Ends the lease, as the stage of its step demands. Returns whether the node has confirmed that.
pub(super) async fn end(lease_client: &LeaseClient) -> bool {
    let action = lease_client.step().end_action();
    matches!(timeout(END_TIMEOUT, lease_client.send(action)).await, Ok(Ok(_)))
}
