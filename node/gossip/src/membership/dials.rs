//! The budget for dials that nobody waits for, and the messages that cause them.
//!
//! A slow response makes a node dial, and handshakes make responses slower. So only a few dials run at a time, the most useful
//! first, and a member that was not reached is not dialled again until a growing backoff has passed.
//!
//! A dial opens a gossip stream to a member, or replaces a stream that has fallen silent. A member that is suspect or down *owes
//! a response* once it was sent a message over an open stream. If none comes within a probe period, that stream is replaced.

use p2p_proto::v1::gossip_message::Kind;
use p2p_types::{MonotonicTime, NodeId};
use rand::{RngExt as _, rngs::StdRng};
use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

/// The number of dials that the budget allows at a time.
const MAX_CONCURRENT: usize = 4;
/// The number of messages that may wait for one dial.
const MESSAGES_MAX: usize = 64;
/// The backoff after a first failure. It doubles with each further failure, and jitter shortens it by up to half.
const BACKOFF_MIN: Duration = Duration::from_millis(250);
/// The longest backoff, and so the most that it adds to a partition.
const BACKOFF_MAX: Duration = Duration::from_secs(8);
/// How long failures and outstanding responses are remembered.
const MEMORY: Duration = Duration::from_secs(60);

/// Whether a node among `alive` others dials one of its `lost` members in this round. As in Serf, the chance falls with the size
/// of the cluster, so a lost member gets a few dials in all. A dial from every node would keep a starved member down.
pub fn takes_turn_for_lost(lost: usize, alive: usize, rng: &mut impl rand::Rng) -> bool {
    const DIALS_PER_ROUND: usize = 4;
    rng.random_range(0..alive.max(1)) < DIALS_PER_ROUND * lost
}

/// Why a member is worth a dial, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DialReason {
    /// This node is probing the member.
    Probe,
    /// The member is in the active view.
    Neighbour,
    /// This node will declare the member down unless it responds.
    Suspect,
    /// The member is down or unknown, and may be beyond a partition.
    Lost,
    /// Any other message, such as an indirect probe on behalf of another node.
    Other,
}

/// A dial that the caller must start. It reports the result with `Engine::connected` or `Engine::dial_failed`.
#[derive(Clone, Debug)]
pub struct Dial {
    /// The member.
    pub node: NodeId,
    /// Its address.
    pub address: SocketAddr,
    /// Whether to try relays if TCP does not connect. Each relay dials, too, so the first attempt at an unknown member or a
    /// suspect uses no relay.
    pub seeks_relay: bool,
}

/// A dial that waits or runs, and the messages that wait for it.
struct PendingDial {
    address: SocketAddr,
    messages: Vec<Kind>,
    /// `None` while the dial waits for the budget.
    started_at: Option<MonotonicTime>,
}

struct Backoff {
    failures: u32,
    until: MonotonicTime,
}

#[derive(Default)]
pub(crate) struct Dials {
    pending: BTreeMap<NodeId, PendingDial>,
    /// The dials that occupy a slot of the budget, and until when.
    slots: BTreeMap<NodeId, MonotonicTime>,
    backoffs: BTreeMap<NodeId, Backoff>,
    /// Since when members have owed a response on an open stream.
    awaiting_response: BTreeMap<NodeId, MonotonicTime>,
}

impl Dials {
    /// Queues `message` for a dial. Unless a dial is pending anyway, drops the message if there is no `reason`, or if `node` is
    /// in its backoff and the reason is not urgent. Returns false only if the queue is full.
    pub(super) fn request(
        &mut self,
        now: MonotonicTime,
        node: NodeId,
        address: SocketAddr,
        reason: Option<DialReason>,
        message: Kind,
    ) -> bool {
        let is_wanted = match reason {
            // Silence will be evidence against the member, so the message must really be sent. Failure detection paces these
            // dials itself.
            Some(DialReason::Probe | DialReason::Suspect) => true,
            Some(DialReason::Neighbour | DialReason::Lost | DialReason::Other) => {
                self.backoffs.get(&node).is_none_or(|backoff| backoff.until <= now)
            }
            None => false,
        };
        if !is_wanted && !self.pending.contains_key(&node) {
            return true;
        }
        let messages = &mut self.entry(node, address).messages;
        if messages.len() >= MESSAGES_MAX {
            return false;
        }
        messages.push(message);
        true
    }

    /// The pending dial of `node`, created if need be, with `address` as its latest address.
    fn entry(&mut self, node: NodeId, address: SocketAddr) -> &mut PendingDial {
        let pending = self.pending.entry(node).or_insert(PendingDial {
            address,
            messages: Vec::new(),
            started_at: None,
        });
        pending.address = address;
        pending
    }

    /// Records a dial outside the budget.
    pub(crate) fn record_start(&mut self, now: MonotonicTime, node: NodeId, address: SocketAddr) {
        self.entry(node, address).started_at.get_or_insert(now);
    }

    /// Starts the most urgent dial if the budget has a free slot, and drops the waiting dials that no longer have a `reason`. A
    /// dial occupies its slot for `slot_time` at most, so that silent hosts cannot fill the budget.
    pub(super) fn next(
        &mut self,
        now: MonotonicTime,
        slot_time: Duration,
        reason: impl Fn(&NodeId) -> Option<DialReason>,
    ) -> Option<Dial> {
        self.slots.retain(|_, until| *until > now);
        if self.slots.len() >= MAX_CONCURRENT {
            return None;
        }
        self.pending.retain(|node, dial| dial.started_at.is_some() || reason(node).is_some());
        let waiting = self.pending.iter_mut().filter(|(_, dial)| dial.started_at.is_none());
        let (node, dial) = waiting.min_by_key(|(node, _)| reason(node))?;
        dial.started_at = Some(now);
        self.slots.insert(node.clone(), now + slot_time);
        // Relays are tried for the first stream to a neighbour or to a member that this node probes, and after a failed dial. A
        // member that owes a response has a stream already, so its dial is a replacement.
        let is_observed = matches!(reason(node), Some(DialReason::Probe | DialReason::Neighbour));
        let is_first_stream = is_observed && !self.awaiting_response.contains_key(node);
        let seeks_relay = is_first_stream || self.backoffs.contains_key(node);
        Some(Dial { node: node.clone(), address: dial.address, seeks_relay })
    }

    /// When a full budget has a free slot again at the latest.
    pub(crate) fn next_deadline(&self) -> Option<MonotonicTime> {
        if self.slots.len() < MAX_CONCURRENT {
            return None;
        }
        self.slots.values().min().copied()
    }

    /// Whether the messages for `node` wait for a dial that has not yet run for `time`. The node's silence then proves nothing.
    pub(super) fn awaits_dial(&self, now: MonotonicTime, node: &NodeId, time: Duration) -> bool {
        if self.awaiting_response.contains_key(node) {
            // The node got a request over an open stream.
            return false;
        }
        let Some(dial) = self.pending.get(node) else { return false };
        dial.started_at.is_none_or(|started_at| now.since(started_at) < time)
    }

    /// Records a new stream with `node`. Returns the messages that have waited for it.
    pub(crate) fn connected(&mut self, node: &NodeId) -> Vec<Kind> {
        self.backoffs.remove(node);
        self.finish(node)
    }

    /// Drops the messages of a dial that has failed, and starts or doubles the backoff of `node`.
    pub(crate) fn failed(&mut self, now: MonotonicTime, node: &NodeId, rng: &mut StdRng) {
        self.finish(node);
        let backoff = self.backoffs.entry(node.clone()).or_insert(Backoff { failures: 0, until: now });
        let delay = (BACKOFF_MIN * 2_u32.saturating_pow(backoff.failures)).min(BACKOFF_MAX);
        backoff.until = now + delay.mul_f64(rng.random_range(0.5..=1.0));
        backoff.failures += 1;
    }

    /// Forgets the dial of `node`, and any response that it owes. Returns the messages that have waited.
    fn finish(&mut self, node: &NodeId) -> Vec<Kind> {
        self.slots.remove(node);
        self.awaiting_response.remove(node);
        self.pending.remove(node).map(|dial| dial.messages).unwrap_or_default()
    }

    /// Ends the backoff of `node`. Call it when the member's state or records have changed, since a dial may work now.
    pub(crate) fn retry_soon(&mut self, node: &NodeId) {
        if let Some(backoff) = self.backoffs.get_mut(node) {
            backoff.until = MonotonicTime::default();
        }
    }

    /// Records that `node` was sent a request over an open stream.
    pub(super) fn record_request(&mut self, now: MonotonicTime, node: &NodeId) {
        self.awaiting_response.entry(node.clone()).or_insert(now);
    }

    /// Since when `node` has owed a response.
    pub(super) fn awaiting_response_since(&self, node: &NodeId) -> Option<MonotonicTime> {
        self.awaiting_response.get(node).copied()
    }

    /// Records that the stream with `node` works, so that it needs no replacement.
    pub(super) fn record_contact(&mut self, node: &NodeId) {
        if self.awaiting_response.remove(node).is_some()
            && self.pending.get(node).is_some_and(|dial| dial.started_at.is_none())
        {
            self.pending.remove(node);
        }
    }

    /// Forgets backoffs and outstanding responses after [`MEMORY`].
    pub(crate) fn prune(&mut self, now: MonotonicTime) {
        self.backoffs.retain(|_, backoff| now.since(backoff.until) < MEMORY);
        self.awaiting_response.retain(|_, since| now.since(*since) < MEMORY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{at_ms, node};
    use proptest::prelude::*;
    use rand::SeedableRng as _;

    const SLOT_TIME: Duration = Duration::from_secs(1);

    fn request(dials: &mut Dials, ms: u64, name: &str, reason: DialReason) -> bool {
        let message = Kind::Membership(Default::default());
        dials.request(at_ms(ms), node(name), ([10, 0, 0, 1], 1).into(), Some(reason), message)
    }

    fn started(dials: &mut Dials, ms: u64) -> Vec<NodeId> {
        let reason =
            |id: &NodeId| Some(if *id == node("probed") { DialReason::Probe } else { DialReason::Lost });
        std::iter::from_fn(|| dials.next(at_ms(ms), SLOT_TIME, reason)).map(|dial| dial.node).collect()
    }

    #[test]
    fn silent_hosts_delay_a_probe_by_one_slot_time_at_most() {
        let mut dials = Dials::default();
        assert!((0..100).all(|number| request(&mut dials, 0, &format!("n{number}"), DialReason::Lost)));
        assert_eq!(started(&mut dials, 0).len(), MAX_CONCURRENT);
        request(&mut dials, 1, "probed", DialReason::Probe);
        assert_eq!(started(&mut dials, 999), []);
        assert!(dials.awaits_dial(at_ms(999), &node("probed"), SLOT_TIME / 2));
        assert_eq!(dials.next_deadline(), Some(at_ms(1000)));
        assert_eq!(started(&mut dials, 1000)[0], node("probed"));
        assert!(!dials.awaits_dial(at_ms(1500), &node("probed"), SLOT_TIME / 2));
    }

    #[test]
    fn a_limited_number_of_messages_waits_for_a_stream() {
        let mut dials = Dials::default();
        assert_eq!((0..100).filter(|_| request(&mut dials, 0, "a", DialReason::Lost)).count(), MESSAGES_MAX);
        assert_eq!(dials.connected(&node("a")).len(), MESSAGES_MAX);
        assert_eq!(started(&mut dials, 0), []);
    }

    proptest! {
        #[test]
        fn the_backoff_grows_to_its_limit_but_spares_probes(seed: u64) {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut dials = Dials::default();
            let mut attempts = Vec::new();
            for ms in (0..600_000).step_by(250) {
                request(&mut dials, ms, "a", DialReason::Lost);
                for node in started(&mut dials, ms) {
                    dials.failed(at_ms(ms), &node, &mut rng);
                    attempts.push(ms);
                }
            }
            prop_assert_eq!(attempts[1], 250);
            prop_assert!(attempts.windows(2).skip(5).all(|pair| (4000..=8000).contains(&(pair[1] - pair[0]))));
            request(&mut dials, 600_000, "a", DialReason::Probe);
            prop_assert_eq!(started(&mut dials, 600_000).len(), 1);
        }
    }
}
