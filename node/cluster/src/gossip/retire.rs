//! Signs the retirements that members announce, at a coordinator.
//!
//! A member *retires* when it leaves for good, so that other nodes stop expecting it. Its announcement lasts only a day, but the
//! signed entry in the revocation log also reaches a node that was away for longer.

use super::{Gossip, RevokeRequest};
use p2p_gossip::engine::retirement::Retirements;
use p2p_identity::UnixTime;
use p2p_types::MonotonicTime;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// The minimum delay between two searches of the view.
const DELAY_MIN: Duration = Duration::from_millis(200);
/// The maximum delay between two searches, if the view does not change.
const DELAY_MAX: Duration = Duration::from_secs(60);

impl Gossip {
    /// Signs the retirement of each member that `p2pctl leave` has stopped. Never returns.
    pub async fn sign_retirements(self) {
        let started = Instant::now();
        let mut views = self.view();
        let mut retirements = Retirements::default();
        loop {
            let due = retirements.due(
                MonotonicTime::at(started.elapsed()),
                &views.borrow_and_update().clone(),
                |node, epoch| self.expected_members.is_dismissed(node, epoch),
            );
            for notice in due {
                match self.revoke(RevokeRequest::Entry(notice.entry(UnixTime::now().as_secs()))).await {
                    Ok(_) => p2p_types::info!(?notice, "a member's retirement is signed"),
                    Err(error) => {
                        p2p_types::warn!(?notice, %error, "a member's retirement could not be signed")
                    }
                }
            }
            sleep(DELAY_MIN).await;
            timeout(DELAY_MAX, views.changed()).await.ok();
        }
    }
}
