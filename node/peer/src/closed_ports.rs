//! Members that are alive, but to which no new connection can be made. They still dial out, so gossip does not notice.
//!
//! A firewall that blocks a member's port would therefore go unnoticed until a call needs a new connection. So coordinators dial
//! every member, and their diagnosis reports the ports that stay closed.

use crate::{Cluster, DialError, Dialler, PeerAddress, SlotTable};
use futures_util::{StreamExt as _, stream};
use p2p_gossip::engine::{MemberView, View};
use p2p_proto::v1::MemberState;
use p2p_types::{Epoch, NodeId, address::OUTBOUND_ONLY, lock};
use std::{
    collections::{BTreeMap, HashMap},
    net::SocketAddr,
    sync::Mutex,
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

/// How long the dials of a member must have failed before its port is reported as closed.
const CLOSED_AFTER: Duration = Duration::from_secs(10);
/// The delay between two rounds of dials.
const ROUND_DELAY: Duration = Duration::from_secs(1);
/// The delay between the dials of a round.
const DIAL_DELAY: Duration = Duration::from_millis(20);
/// The maximum number of dials at a time.
const CONCURRENT_DIALS_MAX: usize = 64;

/// The dials of one member that have failed in a row.
#[derive(Debug)]
struct FailedDials {
    epoch: Epoch,
    /// When the first dial started.
    since: Instant,
    /// When the latest dial ended.
    until: Instant,
    error: String,
}

/// The members whose latest dials have failed.
#[derive(Debug, Default)]
pub(crate) struct ClosedPorts {
    failing: Mutex<BTreeMap<NodeId, FailedDials>>,
    failed: Notify,
}

/// The address of `member`, if it is alive and expects connections there.
fn open_address(member: &MemberView) -> Option<SocketAddr> {
    if member.state != MemberState::Alive || member.evicted {
        return None;
    }
    member.address.filter(|address| *address != OUTBOUND_ONLY)
}

impl ClosedPorts {
    /// Records that a dial of `peer_address` over all paths, which was started at `started_at`, has failed.
    pub(crate) fn record_failure(
        &self,
        (node, address): &PeerAddress,
        started_at: Instant,
        error: &DialError,
        view: &View,
    ) {
        let Some(member) = view.members.get(node) else { return };
        if open_address(member) != Some(*address) {
            return;
        }
        // The text of a refusal would ask whether the node is running.
        let error = if let DialError::Refused { address } = error {
            format!("{address} refuses connections; does a firewall reject them?")
        } else {
            error.to_string()
        };
        let mut failing = lock(&self.failing);
        let since = failing.get(node).map_or(started_at, |earlier| earlier.since);
        let failures = FailedDials { epoch: member.epoch, since, until: Instant::now(), error };
        failing.insert(node.clone(), failures);
        self.failed.notify_one();
    }

    pub(crate) fn record_success(&self, node: &NodeId) {
        lock(&self.failing).remove(node);
    }

    /// Forgets the failures of members that have restarted, or are no longer alive.
    pub(crate) fn follow(&self, view: &View) {
        lock(&self.failing).retain(|node, failures| {
            view.members
                .get(node)
                .is_some_and(|member| member.epoch == failures.epoch && open_address(member).is_some())
        });
    }

    fn is_failing(&self, node: &NodeId) -> bool {
        lock(&self.failing).contains_key(node)
    }

    /// The members whose dials have failed for [`CLOSED_AFTER`], each with the latest error.
    pub(crate) fn list(&self) -> Vec<(NodeId, String)> {
        let mut closed = Vec::new();
        for (node, failures) in lock(&self.failing).iter() {
            if failures.until - failures.since >= CLOSED_AFTER {
                closed.push((node.clone(), failures.error.clone()));
            }
        }
        closed
    }

    /// Dials each member once when it has become alive, and again for as long as its dials fail. Never returns.
    pub(crate) async fn check(&self, cluster: &Cluster, slots: &SlotTable, dialler: &Dialler) {
        let mut views = cluster.view.subscribe();
        let mut checked = HashMap::new();
        loop {
            sleep(ROUND_DELAY).await;
            let view = views.borrow_and_update().clone();
            let due = self.ports_due(&view, &cluster.own_node(), &mut checked);
            drop(view);
            let paced = stream::iter(due).then(|peer_address| async {
                sleep(DIAL_DELAY).await;
                peer_address
            });
            paced
                .for_each_concurrent(CONCURRENT_DIALS_MAX, |peer_address| {
                    self.check_port(peer_address, slots, dialler)
                })
                .await;
            tokio::select! {
                _ = views.changed() => {}
                () = self.failed.notified() => {}
            }
        }
    }

    /// The members to dial in this round. `checked` has the epoch of each member that was dialled since it became alive.
    fn ports_due(&self, view: &View, own: &NodeId, checked: &mut HashMap<NodeId, Epoch>) -> Vec<PeerAddress> {
        let before = std::mem::take(checked);
        let mut due = Vec::new();
        for (node, member) in view.members.iter() {
            let Some(address) = open_address(member) else { continue };
            if node != own && (before.get(node) != Some(&member.epoch) || self.is_failing(node)) {
                due.push((node.clone(), address));
            }
            checked.insert(node.clone(), member.epoch);
        }
        due
    }

    /// Dials a member, unless a connection to it is open and no dial has failed.
    async fn check_port(&self, peer_address: PeerAddress, slots: &SlotTable, dialler: &Dialler) {
        let (node, address) = &peer_address;
        if self.is_failing(node) || !slots.is_connected(&peer_address) {
            // The dial records its own result.
            drop(dialler.connect_anew(node, *address).await);
        }
    }
}
