//! The choice of relays: those to which an outbound-only node stays connected, and those through which a member is dialled.

use crate::{
    Moment, NodeId,
    gossip::{MemberView, View},
};
use rand::{Rng, RngExt as _, seq::IteratorRandom as _};
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    time::Duration,
};

/// The address of every outbound-only node. A link-local address without an interface cannot be dialled: older nodes fail at
/// once, send no packet, and are not refused, which they would take for proof that the node is dead.
pub const OUTBOUND_ONLY: SocketAddr =
    SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 9);
/// The feature in a node's record that says that it relays for others.
pub const RELAY: &str = "relay";
/// The feature that says that it accepts tunnels, and dials back.
pub const TUNNEL: &str = "tunnel";

/// The number of relays of an outbound-only node: one to lose. More would multiply the connections of every relay.
const HOMES: usize = 2;
/// The maximum number of relays that one dial tries.
const TRIED_MAX: usize = 3;
/// The time over which the nodes of a lost relay spread their reconnects, if they have another.
const SPREAD: Duration = Duration::from_secs(2);
/// The same if they have none.
const SPREAD_URGENT: Duration = Duration::from_millis(250);
/// How long a relay is not tried again after it has failed once. It doubles, up to [`BACKOFF_MAX`].
const BACKOFF: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(8);

/// Whether `member` is alive, can be dialled, and has `feature`.
pub fn offers(member: &MemberView, feature: &str) -> bool {
    member.serves() && !member.records.node.outbound_only && has(member, feature)
}

fn has(member: &MemberView, feature: &str) -> bool {
    member.records.node.features.iter().any(|known| known == feature)
}

/// The relays through which `own` may reach `target`, in the order to try them: those that an outbound-only node lists, of which
/// `own` may be one, or else a few random ones that are `usable` from here.
pub fn towards(
    view: &View,
    own: &NodeId,
    target: &NodeId,
    usable: impl Fn(&NodeId) -> bool,
    rng: &mut impl Rng,
) -> Vec<NodeId> {
    let Some(member) = view.members.get(target).filter(|member| !member.evicted) else { return Vec::new() };
    if member.records.node.outbound_only {
        let listed = member
            .records
            .node
            .relays
            .iter()
            .filter_map(|name| view.members.get_key_value(&name.parse().ok()?));
        let listed = listed.filter(|(_, relay)| relay.may_serve() && has(relay, RELAY)).take(TRIED_MAX);
        let mut listed: Vec<_> = listed
            .map(|(node, relay)| ((node != own, !usable(node), !relay.serves(), rng.random::<u32>()), node))
            .collect();
        listed.sort();
        return listed.into_iter().map(|(_, node)| node.clone()).collect();
    }
    if !member.may_serve() || !has(member, TUNNEL) {
        return Vec::new();
    }
    let relays =
        view.members.iter().filter(|(node, relay)| offers(relay, RELAY) && *node != own && *node != target);
    relays.map(|(node, _)| node).filter(|node| usable(node)).cloned().sample(rng, TRIED_MAX)
}

/// The relays that an outbound-only node is connected or connecting to.
#[derive(Debug, Default)]
pub struct Homes {
    chosen: Vec<NodeId>,
    /// Relays that have failed: until when they are avoided, and for how long they were.
    failed: BTreeMap<NodeId, (Moment, Duration)>,
    next_at: Moment,
}

impl Homes {
    /// A further relay to connect to now, if one is needed: a random one, preferably in the zone of `own`.
    pub fn next(&mut self, now: Moment, view: &View, own: &NodeId, rng: &mut impl Rng) -> Option<NodeId> {
        if self.chosen.len() >= HOMES || now < self.next_at {
            return None;
        }
        self.failed.retain(|_, (until, _)| now.since(*until) < BACKOFF_MAX);
        let zone = view.members.get(own).map(|member| &member.records.node.zone);
        let is_free = |node: &NodeId| {
            !self.chosen.contains(node) && self.failed.get(node).is_none_or(|(until, _)| now >= *until)
        };
        let relays = view.members.iter().filter(|(node, member)| offers(member, RELAY) && is_free(node));
        // One that has not failed comes first, so that a zone without a working relay holds up nobody.
        let rank = |(node, member): &(&NodeId, &std::sync::Arc<MemberView>)| {
            (self.failed.contains_key(*node), Some(&member.records.node.zone) != zone, rng.random::<u32>())
        };
        let relay = relays.min_by_key(rank)?.0.clone();
        self.chosen.push(relay.clone());
        if !self.failed.is_empty() {
            // Otherwise the nodes that have lost both relays would open two connections each at once.
            self.next_at = now + SPREAD_URGENT.mul_f64(rng.random());
        }
        Some(relay)
    }

    /// Records that the connection to `relay` has failed or ended.
    pub fn ended(&mut self, now: Moment, relay: &NodeId, rng: &mut impl Rng) {
        self.chosen.retain(|chosen| chosen != relay);
        let backoff = self.failed.get(relay).map_or(BACKOFF, |(_, last)| (*last * 2).min(BACKOFF_MAX));
        self.failed.insert(relay.clone(), (now + backoff, backoff));
        self.next_at =
            now + if self.chosen.is_empty() { SPREAD_URGENT } else { SPREAD }.mul_f64(rng.random());
    }
}

/// Decides when a relayed pair returns to its direct path: only after that has worked for a while, so that a link that flaps
/// is not used.
#[derive(Debug, Default)]
pub struct DirectPath {
    successes: u32,
}

impl DirectPath {
    /// The pause between probes.
    pub const PROBE_PAUSE: Duration = Duration::from_secs(2);

    /// Records the result of a probe, and returns whether to return.
    pub fn probed(&mut self, reached: bool) -> bool {
        self.successes = if reached { self.successes + 1 } else { 0 };
        self.successes >= 3
    }
}
