//! The choice of relays: the relays to which an outbound-only node stays connected (its *homes*), and the relays through which a
//! member is dialled.
//!
//! A *relay* is an ordinary node that passes traffic on, and a *tunnel* is a connection between two members through it. An
//! *outbound-only* node has no open port, as behind NAT, so others reach it through the homes that its record lists. Any other
//! member needs a relay only while the direct path to it fails.

use crate::engine::{MemberView, View};
use p2p_proto::v1::MemberState;
use p2p_types::{MonotonicTime, NodeId};
use rand::{Rng, RngExt as _};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The feature in a node's record by which it offers to relay for others.
pub const RELAY: &str = "relay";
/// The feature by which a leaving relay announces that it will *release* its tunnels: tell their ends once its last request has
/// ended. Until then, a pair without another relay may go on using its tunnel.
pub const RELEASES: &str = "tunnel-release";
/// How long before such a relay's announced exit its tunnels end at the latest.
pub const RELEASE_MARGIN: Duration = Duration::from_millis(2500);

/// The number of relays of an outbound-only node, so that it can lose one. More would multiply the connections of every relay.
const HOMES: usize = 2;
/// The maximum number of relays that one dial tries.
const TRIED_MAX: usize = 3;
/// The time over which the nodes of a lost relay spread their reconnects, if they have another.
const SPREAD: Duration = Duration::from_secs(2);
/// Replaces [`SPREAD`] for nodes that have no other relay.
const SPREAD_URGENT: Duration = Duration::from_millis(250);
/// How long a relay is not tried again after it has failed once. It doubles, up to [`BACKOFF_MAX`].
const BACKOFF: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(8);

/// Whether `member` is alive, and can be dialled.
pub fn can_be_dialled(member: &MemberView) -> bool {
    member.serves() && !member.records.node.outbound_only
}

/// Whether `member` is alive, can be dialled, and has `feature`.
pub fn offers(member: &MemberView, feature: &str) -> bool {
    can_be_dialled(member) && has_feature(member, feature)
}

fn has_feature(member: &MemberView, feature: &str) -> bool {
    member.records.node.features.iter().any(|known| known == feature)
}

/// Where a relay is, nearest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Locality {
    OwnZone,
    TargetZone,
    Remote,
}

/// Where `relay` is, seen from the ends `own` and `target`. A relay without a zone is remote.
fn locality(view: &View, own: &NodeId, target: &NodeId, relay: &NodeId) -> Locality {
    let zone = |node: &NodeId| {
        view.members.get(node).map(|member| &member.records.node.zone).filter(|zone| !zone.is_empty())
    };
    match zone(relay) {
        Some(relay_zone) if Some(relay_zone) == zone(own) => Locality::OwnZone,
        Some(relay_zone) if Some(relay_zone) == zone(target) => Locality::TargetZone,
        Some(_) | None => Locality::Remote,
    }
}

/// The relays that an outbound-only `member` lists, unless they are gone.
fn listed_relays<'a>(
    view: &'a View,
    member: &'a MemberView,
) -> impl Iterator<Item = (&'a NodeId, &'a Arc<MemberView>)> {
    let listed =
        member.records.node.relays.iter().filter_map(|name| view.members.get_key_value(&name.parse().ok()?));
    listed.filter(|(_, relay)| relay.may_serve() && has_feature(relay, RELAY)).take(TRIED_MAX)
}

/// Whether any relay may be in the middle of a restart.
pub fn may_any_be_restarting(view: &View, unix_ms: u64) -> bool {
    view.members.values().any(|member| has_feature(member, RELAY) && member.may_be_restarting(unix_ms))
}

/// Whether `target` lists a live relay in its zone or that of `own`.
pub fn lists_near(view: &View, own: &NodeId, target: &NodeId) -> bool {
    let mut relays = view.members.get(target).into_iter().flat_map(|member| listed_relays(view, member));
    relays.any(|(node, relay)| relay.serves() && locality(view, own, target, node) != Locality::Remote)
}

/// Whether a connection to `target` through `via` needlessly leaves the zones of both ends.
pub fn has_nearer(view: &View, own: &NodeId, target: &NodeId, via: &NodeId) -> bool {
    via != own && locality(view, own, target, via) == Locality::Remote && lists_near(view, own, target)
}

/// The relays through which `own` may reach `target`, in the order to try them: the relays that `target` lists if it is
/// outbound-only, which may include `own`, or else a few relays that are `usable` from here. Relays in the zone of either end
/// come first.
pub fn towards(
    view: &View,
    own: &NodeId,
    target: &NodeId,
    usable: impl Fn(&NodeId) -> bool,
    rng: &mut impl Rng,
) -> Vec<NodeId> {
    towards_preferring(view, own, target, usable, |_| false, rng)
}

/// [`towards`], in which a relay that `is_preferred` comes before others that are as near.
pub fn towards_preferring(
    view: &View,
    own: &NodeId,
    target: &NodeId,
    usable: impl Fn(&NodeId) -> bool,
    is_preferred: impl Fn(&NodeId) -> bool,
    rng: &mut impl Rng,
) -> Vec<NodeId> {
    let Some(member) = view.members.get(target) else { return Vec::new() };
    if member.evicted {
        return Vec::new();
    }
    let mut rank_of = |relay: &NodeId| Rank {
        locality: locality(view, own, target, relay),
        is_not_preferred: !is_preferred(relay),
        tie_breaker: rng.random(),
    };

    if member.records.node.outbound_only {
        let mut ranked = Vec::new();
        for (node, relay) in listed_relays(view, member) {
            let rank = ListedRank {
                is_other_node: node != own,
                is_unusable: !usable(node),
                is_not_serving: !relay.serves(),
                rank: rank_of(node),
            };
            ranked.push((rank, node));
        }
        ranked.sort();
        return ranked.into_iter().map(|(_, node)| node.clone()).collect();
    }

    if !member.may_serve() {
        return Vec::new();
    }
    let mut ranked = Vec::new();
    for (node, relay) in view.members.iter() {
        if offers(relay, RELAY) && node != own && node != target && usable(node) {
            ranked.push((rank_of(node), node));
        }
    }
    ranked.sort_unstable();
    take_last_try_from_elsewhere(&mut ranked);
    ranked.into_iter().take(TRIED_MAX).map(|(_, node)| node.clone()).collect()
}

/// The rank of a relay in a dial. The least rank is tried first, and the fields are compared in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    locality: Locality,
    is_not_preferred: bool,
    /// A random number that breaks ties.
    tie_breaker: u32,
}

/// The rank of a relay that an outbound-only node lists, compared like [`Rank`]. The dialling node comes first if it is itself
/// listed, since the target is then connected to it. Unusable relays only come last, because no unlisted relay could replace
/// them.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ListedRank {
    is_other_node: bool,
    is_unusable: bool,
    is_not_serving: bool,
    rank: Rank,
}

/// Gives the last try of a dial to a relay with another locality than that of the previous try, because a whole zone may have
/// lost its link to the target.
fn take_last_try_from_elsewhere(ranked: &mut [(Rank, &NodeId)]) {
    let last_try = TRIED_MAX - 1;
    let Some(&(before, _)) = ranked.get(last_try - 1) else { return };
    ranked[last_try..].sort_unstable_by_key(|(rank, _)| {
        (rank.locality == before.locality, rank.is_not_preferred, rank.tie_breaker)
    });
}

/// How much longer a tunnel `from` one member `to` another may be used, if its relay `via` has left; otherwise `None`. The time
/// is zero if the relay does not release its tunnels, or if another relay can take over.
pub fn remaining_tunnel_time(
    view: &View,
    from: &NodeId,
    via: &NodeId,
    to: &NodeId,
    unix_ms: u64,
    rng: &mut impl Rng,
) -> Option<Duration> {
    let relay = view.members.get(via).filter(|relay| relay.state == MemberState::Left)?;
    if !has_feature(relay, RELEASES) || !towards(view, from, to, |_| true, rng).is_empty() {
        return Some(Duration::ZERO);
    }
    let exit = relay.since_unix_ms.saturating_add(relay.records.node.exits_within_ms.into());
    Some(Duration::from_millis(exit.saturating_sub(unix_ms)).saturating_sub(RELEASE_MARGIN))
}

/// The relays that an outbound-only node is connected or connecting to.
#[derive(Debug, Default)]
pub struct Homes {
    chosen: Vec<NodeId>,
    failed: BTreeMap<NodeId, RelayBackoff>,
    /// No relay is chosen before this.
    next_at: MonotonicTime,
}

/// A relay that has failed.
#[derive(Debug)]
struct RelayBackoff {
    until: MonotonicTime,
    /// For how long it was last avoided.
    backoff: Duration,
}

impl Homes {
    /// A further relay to connect to now, if one is needed: a random one, preferably in the zone of `own`. If all chosen relays
    /// are in other zones, as after a restart of the zone's relay, a relay in the zone is added. Replacing a relay would end its
    /// tunnels.
    pub fn next(
        &mut self,
        now: MonotonicTime,
        view: &View,
        own: &NodeId,
        rng: &mut impl Rng,
    ) -> Option<NodeId> {
        self.reset_backoff_after_stop(now, view);
        let is_near = |relay: &NodeId| locality(view, own, own, relay) == Locality::OwnZone;
        // A node without a zone can have no near relay, and must not seek one. `is_near(own)` tests that it has a zone.
        let lacks_near = is_near(own) && !self.chosen.iter().any(is_near);
        let wanted = if lacks_near { HOMES + 1 } else { HOMES };
        if self.chosen.len() >= wanted || now < self.next_at {
            return None;
        }
        self.failed.retain(|_, avoided| now.since(avoided.until) < BACKOFF_MAX);

        let must_be_near = self.chosen.len() >= HOMES;
        let candidates = view.members.iter().filter(|(node, member)| {
            offers(member, RELAY) && self.is_free(node, now) && (!must_be_near || is_near(node))
        });
        let own_zone = view.members.get(own).map(|member| &member.records.node.zone);
        // A relay that has not failed comes first, so that a zone without a working relay delays nobody.
        let (relay, _) = candidates.min_by_key(|(node, member)| {
            let has_failed = self.failed.contains_key(*node);
            let is_elsewhere = Some(&member.records.node.zone) != own_zone;
            (has_failed, is_elsewhere, rng.random::<u32>())
        })?;

        self.chosen.push(relay.clone());
        if !self.failed.is_empty() {
            // Otherwise the nodes that have lost both relays would open two connections each at once.
            self.next_at = now + SPREAD_URGENT.mul_f64(rng.random());
        }
        Some(relay.clone())
    }

    /// Whether `relay` is neither chosen already nor avoided.
    fn is_free(&self, relay: &NodeId, now: MonotonicTime) -> bool {
        let is_avoided = self.failed.get(relay).is_some_and(|avoided| now < avoided.until);
        !self.chosen.contains(relay) && !is_avoided
    }

    /// A relay that has left on purpose is needed as soon as it is back, however often it restarts.
    fn reset_backoff_after_stop(&mut self, now: MonotonicTime, view: &View) {
        for (relay, RelayBackoff { until, backoff }) in &mut self.failed {
            if view.members.get(relay).is_some_and(|member| member.state == MemberState::Left) {
                *until = now.min(*until);
                *backoff = BACKOFF;
            }
        }
    }

    /// Records that the connection to `relay` has failed or ended.
    pub fn ended(&mut self, now: MonotonicTime, relay: &NodeId, rng: &mut impl Rng) {
        self.chosen.retain(|chosen| chosen != relay);
        let backoff = match self.failed.get(relay) {
            Some(last) => (last.backoff * 2).min(BACKOFF_MAX),
            None => BACKOFF,
        };
        self.failed.insert(relay.clone(), RelayBackoff { until: now + backoff, backoff });
        let spread = if self.chosen.is_empty() { SPREAD_URGENT } else { SPREAD };
        self.next_at = now + spread.mul_f64(rng.random());
    }
}

/// Decides when a relayed pair returns to its direct path: only after that has worked for a while, so that a link that flaps
/// is not used.
#[derive(Debug, Default)]
pub struct DirectPath {
    successes: u32,
}

impl DirectPath {
    /// The delay between probes.
    pub const PROBE_DELAY: Duration = Duration::from_secs(2);

    /// Records the result of a probe. Returns whether to use the direct path again: after three successes in a row.
    pub fn probed(&mut self, reached: bool) -> bool {
        self.successes = if reached { self.successes + 1 } else { 0 };
        self.successes >= 3
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        membership::Rtt,
        record::{RecordView, Signer},
    };
    use p2p_proto::v1::NodeRecord;
    use p2p_types::Epoch;
    use proptest::{
        collection::vec,
        prelude::{any, proptest},
    };
    use rand::{SeedableRng as _, rngs::StdRng};

    fn member(index: usize, zone: u8) -> (NodeId, MemberView) {
        let id = format!("spiffe://prod/worker/n{index}").parse().unwrap();
        let records = RecordView {
            signer: Signer { id, grant: None, expires_at: i64::MAX },
            node: NodeRecord {
                zone: zone.to_string(),
                features: vec![RELAY.into()],
                ..NodeRecord::default()
            },
            services: Default::default(),
            not_granted: Vec::new(),
        };
        let member = MemberView {
            state: MemberState::Alive,
            since_unix_ms: 0,
            epoch: Epoch(1),
            current: true,
            address: None,
            rtt: Rtt::default(),
            records: Arc::new(records),
            evicted: false,
        };
        (format!("n{index}").parse().unwrap(), member)
    }

    #[test]
    fn only_a_relay_that_fails_is_avoided_for_longer_each_time() {
        let own = "own".parse().unwrap();
        let (relay, alive) = member(1, 0);
        let view = |state| View::from_iter([(relay.clone(), MemberView { state, ..alive.clone() })]);
        for (state, expected) in [(MemberState::Left, 10), (MemberState::Down, 4)] {
            let mut rng = StdRng::seed_from_u64(1);
            let mut homes = Homes::default();
            let mut sessions = 0;
            for second in (0..20).step_by(2) {
                let now = MonotonicTime::at(Duration::from_secs(second));
                if homes.next(now, &view(MemberState::Alive), &own, &mut rng).is_none() {
                    break;
                }
                sessions += 1;
                homes.ended(now, &relay, &mut rng);
                assert_eq!(homes.next(now, &view(state), &own, &mut rng), None);
            }
            assert_eq!(sessions, expected);
        }
    }

    #[test]
    fn a_third_relay_is_added_only_for_lack_of_one_in_the_own_zone() {
        let (own, mut own_view) = member(0, 0);
        Arc::make_mut(&mut own_view.records).node.outbound_only = true;
        let mut members = vec![(own.clone(), own_view), member(1, 1), member(2, 1), member(3, 1)];
        let mut rng = StdRng::seed_from_u64(1);
        let mut homes = Homes::default();
        let mut choose_all = |view: View| -> Vec<NodeId> {
            std::iter::from_fn(|| homes.next(MonotonicTime::default(), &view, &own, &mut rng)).collect()
        };
        assert_eq!(choose_all(View::from_iter(members.clone())).len(), HOMES);
        members.extend([member(4, 0), member(5, 0)]);
        let added = choose_all(View::from_iter(members));
        assert_eq!(added.len(), 1);
        assert!(["n4", "n5"].contains(&added[0].as_str()));
    }

    proptest! {
        #[test]
        fn the_nearest_relay_is_first_and_another_zone_is_tried_too(zones in vec(0..3u8, 3..20), seed in any::<u64>()) {
            let view: View = zones.iter().enumerate().map(|(index, zone)| member(index, *zone)).collect();
            let mut rng = StdRng::seed_from_u64(seed);
            let tried = towards(&view, &"n0".parse().unwrap(), &"n1".parse().unwrap(), |_| true, &mut rng);
            let tried: Vec<u8> = tried.iter().map(|node| view.members[node].records.node.zone.parse().unwrap()).collect();
            let (ends, relays) = zones.split_at(2);
            assert_eq!(tried.len(), relays.len().min(TRIED_MAX));
            assert!(ends.iter().find(|zone| relays.contains(zone)).is_none_or(|zone| *zone == tried[0]));
            assert_eq!(tried.iter().any(|zone| *zone != ends[0]), relays.iter().any(|zone| *zone != ends[0]));
        }
    }
}
