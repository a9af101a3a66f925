//! The direct path to outbound-only members on this node's own network. `p2p_gossip::lan` chooses them.
//!
//! Another office may use the same addresses, so a failure here is no evidence against a member, and is not reported as an error.
//!
//! An *outbound-only* member accepts no connections from outside its network, and is usually reached through a relay. A node on
//! the same network can save that detour by dialling the member's *local address*.

use super::lock;
use crate::{
    Class, Cluster, DIAL_TIMEOUT, DialError, Handshaker, PeerConnection, SlotTable, direct::prove_path,
};
use p2p_gossip::{engine::View, lan};
use p2p_transport::{connect, interfaces};
use p2p_types::{Epoch, NodeId, address::OUTBOUND_ONLY};
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

/// The delay after a failed attempt. It doubles, up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// One start of a member, at its local address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LanTarget {
    node: NodeId,
    epoch: Epoch,
    address: SocketAddr,
}

impl LanTarget {
    /// `None` unless `node` may be on this node's network.
    pub(super) fn of(cluster: &Cluster, node: &NodeId) -> Option<Self> {
        let view = cluster.view.borrow().clone();
        let member = view.members.get(node).filter(|member| !member.evicted)?;
        let own = view.members.get(&cluster.own_node())?;
        let address = lan::address(&own.records.node, &member.records.node, interfaces::distance)?;
        Some(Self { node: node.clone(), epoch: member.epoch, address })
    }
}

/// A target that is tried in the background.
#[derive(Debug)]
struct LanProbe {
    target: LanTarget,
    /// Whether dials go straight to a relay meanwhile.
    has_failed: bool,
}

/// Why a target is tried in the background.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ProbeReason {
    /// No dial has tried the target yet.
    Untried,
    /// A dial has just failed to reach the target.
    DialFailed,
}

/// What this node has found at the local addresses of others.
#[derive(Debug)]
pub(crate) struct LanPaths {
    cluster: Cluster,
    handshaker: Arc<Handshaker>,
    slots: Arc<SlotTable>,
    /// The members that are reached directly, each with its local address.
    reached: watch::Sender<BTreeMap<NodeId, SocketAddr>>,
    /// The members whose local address a task is trying.
    probes: Mutex<BTreeMap<NodeId, LanProbe>>,
}

impl LanPaths {
    pub(super) fn new(cluster: Cluster, handshaker: Arc<Handshaker>, slots: Arc<SlotTable>) -> Self {
        Self { cluster, handshaker, slots, reached: watch::Sender::default(), probes: Mutex::default() }
    }

    /// Connects to `node` at its local `address`, never through an HTTP proxy. The connection is known by the address of all
    /// outbound-only nodes. `tcp_connected_count` is incremented when TCP connects.
    pub(crate) async fn dial(
        &self,
        node: &NodeId,
        address: SocketAddr,
        class: &Class,
        tcp_connected_count: &AtomicUsize,
    ) -> Result<PeerConnection, DialError> {
        // Never `Refused`, which would suggest that the member has stopped.
        let tcp = connect::dial(address).await.map_err(|error| DialError::Network { address, error })?;
        tcp.set_nodelay(true).ok();
        tcp_connected_count.fetch_add(1, Relaxed);
        self.handshaker.handshake(OUTBOUND_ONLY, class, tcp).await?.expect_node(node)
    }

    /// [`Self::dial`] for `target`. If the caller doubts the path (`needs_proof`), a large message must also pass each way: a
    /// path that drops full packets may still let a handshake through.
    pub(super) async fn dial_target(
        &self,
        target: &LanTarget,
        class: &Class,
        needs_proof: impl Fn() -> bool,
        tcp_connected_count: &AtomicUsize,
    ) -> Result<PeerConnection, DialError> {
        let connection = self.dial(&target.node, target.address, class, tcp_connected_count).await?;
        Ok(if needs_proof() { prove_path(connection).await } else { connection })
    }

    pub(super) fn reached(&self) -> watch::Receiver<BTreeMap<NodeId, SocketAddr>> {
        self.reached.subscribe()
    }

    pub(crate) fn has_reached(&self, node: &NodeId) -> bool {
        self.reached.borrow().contains_key(node)
    }

    /// Whether an attempt at `target` has failed, so that dials should go straight to a relay.
    pub(super) fn has_failed(&self, target: &LanTarget) -> bool {
        lock(&self.probes).get(&target.node).is_some_and(|probe| probe.has_failed && probe.target == *target)
    }

    /// Records that `target` has responded, and retires its relayed connections, so that new calls go directly.
    pub(super) fn record_success(&self, LanTarget { node, address, .. }: &LanTarget) {
        lock(&self.probes).remove(node);
        let is_new_address =
            self.reached.send_if_modified(|reached| reached.insert(node.clone(), *address) != Some(*address));
        if is_new_address {
            p2p_types::info!(peer.id = %node, peer.address = %address, "reaching the outbound-only peer directly");
            self.slots.retire(|(peer, _), slot| peer == node && slot.has(|open| open.via().is_some()));
        }
    }

    /// Records that `target` needs a relay.
    pub(super) fn record_failure(self: &Arc<Self>, target: LanTarget) {
        if self.forget(&target.node) {
            p2p_types::info!(peer.id = %target.node, "reaching the outbound-only peer through a relay again");
        }
        self.probe(target, ProbeReason::DialFailed);
    }

    /// Tries the local address of `node` in the background, unless the result is known.
    pub(crate) fn probe_if_unknown(self: &Arc<Self>, node: &NodeId) {
        match LanTarget::of(&self.cluster, node) {
            Some(_) if self.has_reached(node) => {}
            Some(target) => self.probe(target, ProbeReason::Untried),
            // This host may have left that network or zone.
            None => _ = self.forget(node),
        }
    }

    /// Removes `node` from the members that are reached directly. Returns whether it was among them.
    pub(super) fn forget(&self, node: &NodeId) -> bool {
        self.reached.send_if_modified(|reached| reached.remove(node).is_some())
    }

    /// Starts to try `target` in the background, unless that is under way. After a failed dial, the first attempt is delayed.
    fn probe(self: &Arc<Self>, target: LanTarget, reason: ProbeReason) {
        let has_failed = reason == ProbeReason::DialFailed;
        let mut probes = lock(&self.probes);
        if let Some(known) = probes.get_mut(&target.node).filter(|known| known.target == target) {
            known.has_failed |= has_failed;
            return;
        }
        probes.insert(target.node.clone(), LanProbe { target: target.clone(), has_failed });
        let first_delay = if has_failed { RETRY_DELAY_MIN } else { Duration::ZERO };
        tokio::spawn(probe_until_reached(Arc::downgrade(self), target, first_delay));
    }

    /// Forgets members that are gone or have moved. Tries the new address of each member that this node uses, which is one that
    /// has an entry in `slots`, the pool's table of connections.
    pub(crate) fn follow(self: &Arc<Self>, before: &View, view: &View) {
        for change in view.changes(before) {
            let old = change.before.map(|member| &member.records.node.local_address);
            let new = change.now.map(|member| &member.records.node.local_address);
            let lacks_address = old.is_none_or(String::is_empty) && new.is_none_or(String::is_empty);
            if old == new || lacks_address {
                continue;
            }
            self.forget(change.node);
            if !self.slots.matching(|key, _| key.node() == change.node).is_empty() {
                self.probe_if_unknown(change.node);
            }
        }
    }
}

/// Tries `target` until it responds, or its member has restarted, moved or gone.
async fn probe_until_reached(lan: Weak<LanPaths>, target: LanTarget, mut delay: Duration) {
    loop {
        sleep(delay).await;
        let Some(lan) = lan.upgrade() else { return };
        let is_current = LanTarget::of(&lan.cluster, &target.node).as_ref() == Some(&target);
        {
            let mut probes = lock(&lan.probes);
            // A dial has succeeded meanwhile, or another task tries a newer target.
            if probes.get(&target.node).is_none_or(|probe| probe.target != target) {
                return;
            }
            if !is_current {
                probes.remove(&target.node);
                return;
            }
        }
        let attempt = async {
            let dialled = lan.dial(&target.node, target.address, &Class::Calls, &AtomicUsize::new(0)).await;
            Some(prove_path(dialled.ok()?).await)
        };
        if let Ok(Some(_)) = timeout(DIAL_TIMEOUT, attempt).await {
            return lan.record_success(&target);
        }
        // A dial may have reached it meanwhile.
        if let Some(probe) = lock(&lan.probes).get_mut(&target.node)
            && probe.target == target
        {
            probe.has_failed = true;
        }
        delay = (2 * delay).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
    }
}
