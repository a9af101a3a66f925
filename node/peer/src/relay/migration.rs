//! When an open connection leaves its relay: for a nearer one, or because that relay is leaving or gone.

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
    /// The members that were dialled anew for the sake of a nearer relay, while they list one.
    moved: Mutex<BTreeSet<NodeId>>,
}

impl Migration {
    /// Drops the connections whose relays no longer suit them in the new `view`. `own` is this node.
    pub(super) fn follow(&self, slots: &SlotTable, releases: &Releases, view: &View, own: &NodeId) {
        self.leave_remote_relays(slots, view, own);
        leave_departed_relays(slots, releases, view, own);
    }

    /// Dials anew where a nearer relay has appeared. Only once, since that relay may be out of reach from here.
    fn leave_remote_relays(&self, slots: &SlotTable, view: &View, own: &NodeId) {
        let mut moved = lock(&self.moved);
        moved.retain(|node| relay::lists_near(view, own, node));
        let remote =
            slots.matching(|key, slot| !moved.contains(key.node()) && has_nearer_relay(view, own, slot));
        let due: BTreeSet<NodeId> = remote.iter().map(|slot| slot.connector().key.node().clone()).collect();
        slots.retire(|(node, _), slot| due.contains(node) && has_nearer_relay(view, own, slot));
        moved.extend(due);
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

/// Moves away from relays that are leaving, and closes the connections through those that are gone.
fn leave_departed_relays(slots: &SlotTable, releases: &Releases, view: &View, own: &NodeId) {
    slots.retire(|_, slot| match fate_of(releases, view, own, slot) {
        Fate::Keep => false,
        Fate::Retire => true,
        Fate::Close(liveness) => {
            liveness.closed.cancel();
            true
        }
    });
}

/// What becomes of a slot's connection, given the state of its relay.
enum Fate {
    Keep,
    /// New calls take another connection; those in flight may finish.
    Retire,
    /// The connection is retired, and its calls end now.
    Close(Arc<Liveness>),
}

/// Decides whether the relayed connection of `slot` stays. A slot without one always does.
fn fate_of(releases: &Releases, view: &View, own: &NodeId, slot: &PeerSlot) -> Fate {
    // Asked first, because the clone of the connection below would count as a stream.
    let has_tcp_streams = slot.has(PeerConnection::has_tcp_streams);
    let Some(connection) = slot.all().into_iter().find(|open| open.via().is_some()) else {
        return Fate::Keep;
    };
    let via = connection.via().expect("it was chosen for its relay");
    let relay = view.members.get(via);
    if via == own || relay.is_some_and(|relay| relay.may_serve()) {
        return Fate::Keep;
    }
    // The last requests of a relay that has left may need the TCP connections through it.
    let key = &slot.connector().key;
    if matches!(key.class, Class::Tcp(_))
        && let Some(left) = releases.tunnel_lasts(view, own, via, key.node())
        && left > Duration::ZERO
    {
        return Fate::Keep;
    }
    let is_leaving = relay.is_some_and(|relay| relay.records.node.leaving && !relay.evicted);
    if is_leaving {
        return Fate::Retire;
    }
    // The relay is gone, but may be back soon. If not, the end of the leg ends the streams that could not be repeated.
    if has_tcp_streams {
        return Fate::Keep;
    }
    if connection.liveness().is_guarded() {
        return Fate::Retire;
    }
    Fate::Close(connection.liveness().clone())
}
