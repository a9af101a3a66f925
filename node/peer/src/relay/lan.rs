//! The direct path to outbound-only members on this node's own network. `p2p_gossip::lan` chooses them.
//!
//! Another office may use the same addresses, so a failure here is no evidence against a member, and no fault.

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

/// The pause after a failed attempt. It doubles, up to [`RETRY_MAX`].
const RETRY: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// One start of a member, at its local address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    node: NodeId,
    epoch: Epoch,
    address: SocketAddr,
}

impl Target {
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
struct Probed {
    target: Target,
    /// Whether dials go straight to a relay meanwhile.
    has_failed: bool,
}

/// What this node has found at the local addresses of others.
#[derive(Debug)]
pub(crate) struct LanPaths {
    cluster: Cluster,
    handshaker: Arc<Handshaker>,
    slots: Arc<SlotTable>,
    reached: watch::Sender<BTreeMap<NodeId, SocketAddr>>,
    probed: Mutex<BTreeMap<NodeId, Probed>>,
}

impl LanPaths {
    pub(super) fn new(cluster: Cluster, handshaker: Arc<Handshaker>, slots: Arc<SlotTable>) -> Self {
        Self { cluster, handshaker, slots, reached: watch::Sender::default(), probed: Mutex::default() }
    }

    /// Connects to `node` at its local `address`, never through an HTTP proxy. The connection is known by the address of all
    /// outbound-only nodes. `connected` counts whether TCP connects.
    pub(crate) async fn dial(
        &self,
        node: &NodeId,
        address: SocketAddr,
        class: &Class,
        connected: &AtomicUsize,
    ) -> Result<PeerConnection, DialError> {
        // Never `Refused`, which would accuse the member.
        let tcp = connect::dial(address).await.map_err(|error| DialError::Network { address, error })?;
        tcp.set_nodelay(true).ok();
        connected.fetch_add(1, Relaxed);
        self.handshaker.handshake(OUTBOUND_ONLY, class, tcp).await?.expect(node)
    }

    /// [`Self::dial`] for `target`, which also passes a large message if `needs_proof`.
    pub(super) async fn dial_target(
        &self,
        target: &Target,
        class: &Class,
        needs_proof: impl Fn() -> bool,
        connected: &AtomicUsize,
    ) -> Result<PeerConnection, DialError> {
        let connection = self.dial(&target.node, target.address, class, connected).await?;
        Ok(if needs_proof() { prove_path(connection).await } else { connection })
    }

    pub(super) fn reached(&self) -> watch::Receiver<BTreeMap<NodeId, SocketAddr>> {
        self.reached.subscribe()
    }

    pub(crate) fn has_reached(&self, node: &NodeId) -> bool {
        self.reached.borrow().contains_key(node)
    }

    pub(super) fn has_failed(&self, target: &Target) -> bool {
        lock(&self.probed).get(&target.node).is_some_and(|probe| probe.has_failed && probe.target == *target)
    }

    /// Records that `target` has responded, and has new calls leave the relays.
    pub(super) fn succeeded(&self, Target { node, address, .. }: &Target) {
        lock(&self.probed).remove(node);
        if self.reached.send_if_modified(|reached| reached.insert(node.clone(), *address) != Some(*address)) {
            p2p_types::info!(peer.id = %node, peer.address = %address, "reaching the outbound-only peer directly");
            self.slots.retire(|peer_address, slot| {
                peer_address.0 == *node && slot.has(|open| open.via().is_some())
            });
        }
    }

    /// Records that `target` needs a relay.
    pub(super) fn failed(self: &Arc<Self>, target: Target) {
        if self.forget(&target.node) {
            p2p_types::info!(peer.id = %target.node, "reaching the outbound-only peer through a relay again");
        }
        self.probe(target, true);
    }

    /// Tries the local address of `node` in the background, unless the result is known.
    pub(crate) fn look_for(self: &Arc<Self>, node: &NodeId) {
        match Target::of(&self.cluster, node) {
            Some(_) if self.has_reached(node) => {}
            Some(target) => self.probe(target, false),
            // This host may have left that network or zone.
            None => _ = self.forget(node),
        }
    }

    /// Stops counting `node` as reached directly. Returns whether it was until now.
    pub(super) fn forget(&self, node: &NodeId) -> bool {
        self.reached.send_if_modified(|reached| reached.remove(node).is_some())
    }

    /// Starts to try `target` in the background, unless that is under way. If a dial `has_failed`, the first try comes after a
    /// pause.
    fn probe(self: &Arc<Self>, target: Target, has_failed: bool) {
        let mut probed = lock(&self.probed);
        if let Some(known) = probed.get_mut(&target.node).filter(|known| known.target == target) {
            known.has_failed |= has_failed;
            return;
        }
        probed.insert(target.node.clone(), Probed { target: target.clone(), has_failed });
        tokio::spawn(keep_trying(
            Arc::downgrade(self),
            target,
            if has_failed { RETRY } else { Duration::ZERO },
        ));
    }

    /// Forgets members that are gone or have moved, and tries the new address of those that are relayed.
    pub(crate) fn follow(self: &Arc<Self>, before: &View, view: &View) {
        for change in view.changes(before) {
            let [old, new] =
                [change.before, change.now].map(|member| Some(&member?.records.node.local_address));
            let lacks_address = old.is_none_or(String::is_empty) && new.is_none_or(String::is_empty);
            if old == new || lacks_address {
                continue;
            }
            self.forget(change.node);
            if !self.slots.matching(|key, _| key.peer_address.0 == *change.node).is_empty() {
                self.look_for(change.node);
            }
        }
    }
}

/// Tries `target` until it responds, or its member has restarted, moved or gone.
async fn keep_trying(lan: Weak<LanPaths>, target: Target, mut pause: Duration) {
    loop {
        sleep(pause).await;
        let Some(lan) = lan.upgrade() else { return };
        let is_current = Target::of(&lan.cluster, &target.node).as_ref() == Some(&target);
        {
            let mut probed = lock(&lan.probed);
            // A dial has succeeded meanwhile, or another task tries a newer target.
            if probed.get(&target.node).is_none_or(|probe| probe.target != target) {
                return;
            }
            if !is_current {
                probed.remove(&target.node);
                return;
            }
        }
        let attempt = async {
            let dialled = lan.dial(&target.node, target.address, &Class::Calls, &AtomicUsize::new(0)).await;
            Some(prove_path(dialled.ok()?).await)
        };
        if let Ok(Some(_)) = timeout(DIAL_TIMEOUT, attempt).await {
            return lan.succeeded(&target);
        }
        // A dial may have reached it meanwhile.
        if let Some(probed) = lock(&lan.probed).get_mut(&target.node).filter(|probe| probe.target == target) {
            probed.has_failed = true;
        }
        pause = (2 * pause).clamp(RETRY, RETRY_MAX);
    }
}
