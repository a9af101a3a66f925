//! When an open connection leaves its relay: for a nearer relay, or because that relay is leaving or gone.

use super::{lock, release::Releases};
use crate::{Class, PeerConnection, PeerSlot, SlotTable};
use p2p_gossip::{engine::View, relay};
use p2p_transport::liveness::Liveness;
use p2p_types::NodeId;
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

/// Moves connections between relays, by dropping them from the pool: the next dial chooses anew.
#[derive(Debug, Default)]
pub(super) struct Migration {
    /// The members that were dialled anew for the sake of a nearer relay, for as long as they list a near relay.
    redialled: Mutex<BTreeSet<NodeId>>,
}

impl Migration {
    /// Drops the connections whose relays no longer suit them in the new `view`. `own` is this node.
    pub(super) fn follow(&self, slots: &SlotTable, releases: &Releases, view: &View, own: &NodeId) {
        self.leave_remote_relays(slots, view, own);
        leave_departed_relays(slots, releases, view, own);
    }

    /// Dials anew where a nearer relay has appeared. Each member is dialled anew only once, since that relay may be out of reach
    /// from here.
    fn leave_remote_relays(&self, slots: &SlotTable, view: &View, own: &NodeId) {
        let mut redialled = lock(&self.redialled);
        redialled.retain(|node| relay::lists_near(view, own, node));
        let remote =
            slots.matching(|key, slot| !redialled.contains(key.node()) && has_nearer_relay(view, own, slot));
        let due: BTreeSet<NodeId> = remote.iter().map(|slot| slot.connector().key.node().clone()).collect();
        slots.retire(|(node, _), slot| due.contains(node) && has_nearer_relay(view, own, slot));
        redialled.extend(due);
    }
}

/// Whether a connection of `slot` goes through a relay although a nearer one reaches its member.
fn has_nearer_relay(view: &View, own: &NodeId, slot: &PeerSlot) -> bool {
    let node = slot.connector().key.node();
    slot.has(|connection| match connection.via() {
        Some(via) => relay::has_nearer(view, own, node, via),
        None => false,
    })
}

/// Moves away from relays that are leaving, and closes the connections through relays that are gone.
fn leave_departed_relays(slots: &SlotTable, releases: &Releases, view: &View, own: &NodeId) {
    slots.retire(|_, slot| match action_for(releases, view, own, slot) {
        MigrationAction::Keep => false,
        MigrationAction::Retire => true,
        MigrationAction::Close(liveness) => {
            liveness.closed.cancel();
            true
        }
    });
}

/// What becomes of a slot's connection, given the state of its relay.
enum MigrationAction {
    Keep,
    /// New calls take another connection; calls in flight may finish.
    Retire,
    /// The connection is retired, and its calls end now.
    Close(Arc<Liveness>),
}

/// Decides whether the relayed connection of `slot` stays. A slot without a relayed connection always stays.
fn action_for(releases: &Releases, view: &View, own: &NodeId, slot: &PeerSlot) -> MigrationAction {
    // Read first, because the clone of the connection below would look like an open stream.
    let has_tcp_streams = slot.has(PeerConnection::has_tcp_streams);
    let Some(connection) = slot.all().into_iter().find(|open| open.via().is_some()) else {
        return MigrationAction::Keep;
    };
    let via = connection.via().expect("it was chosen for its relay");
    let relay = view.members.get(via);
    // 1. The relay still serves.
    if via == own || relay.is_some_and(|relay| relay.may_serve()) {
        return MigrationAction::Keep;
    }
    // 2. The relay has left, but its last requests may still need the TCP connections through it.
    let key = &slot.connector().key;
    if matches!(key.class, Class::Tcp(_))
        && let Some(time_left) = releases.tunnel_time_left(view, own, via, key.node())
        && time_left > Duration::ZERO
    {
        return MigrationAction::Keep;
    }
    // 3. The relay leaves in an orderly way, so calls in flight may finish.
    let is_leaving = relay.is_some_and(|relay| relay.records.node.leaving && !relay.evicted);
    if is_leaving {
        return MigrationAction::Retire;
    }
    // 4. The relay is gone, but may be back soon. TCP streams cannot be repeated, so they wait for its return. If the relay stays
    // away, they end with the leg.
    if has_tcp_streams {
        return MigrationAction::Keep;
    }
    // 5. Calls that cannot be repeated wait, too: they guard their connection against being closed. Other calls end now.
    if connection.liveness().is_guarded() {
        return MigrationAction::Retire;
    }
    MigrationAction::Close(connection.liveness().clone())
}
