//! The calls of an entry node that wait for busy instances: which of them present a ticket, and to which provider.
//!
//! The order in which calls are served is up to the providers, which reserve each free slot for their oldest ticket.
//!
//! A call that was sent to a busy provider might have been processed, so a waiting call stays at its entry node. Only a small
//! *ticket* travels: its place in the provider's queue. The call follows once the provider has reserved a slot for it.

use p2p_types::{MonotonicTime, NodeId};
use rand::{Rng, RngExt as _, seq::IndexedRandom as _};
use std::{collections::BTreeMap, time::Duration};

/// How many of the oldest calls in a queue may present a ticket.
pub const TICKETS_MAX: usize = 64;
/// How long a ticket waits. Its call then chooses again, so that it does not stay behind a long stream.
pub const TICKET_LIFETIME: Duration = Duration::from_secs(1);
/// How long a reserved slot waits for its call, which includes a round trip.
pub const RESERVATION_LIFETIME: Duration = Duration::from_secs(2);
/// A queue that has waited for busy instances this long, without emptying, shows that they are overloaded.
pub const OVERLOADED_AFTER: Duration = Duration::from_secs(60);

/// A call without a ticket waits for about its age divided by this number.
const DELAY_DIVISOR: u32 = 4;
const DELAY_MIN: Duration = Duration::from_millis(2);
const DELAY_MAX: Duration = Duration::from_millis(100);

/// The position of a call in its queue, which it takes again if it is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Whether the call is a TCP connection whose client has closed without sending a byte. Such a client has probably left,
    /// so it comes after all others. It may also have closed only its sending side, so it is not dropped.
    pub has_closed: bool,
    /// When the call arrived at this node.
    pub arrived: MonotonicTime,
    /// Distinguishes calls that arrived at the same moment.
    pub number: u64,
}

/// What a provider has reported to a call or a ticket. Of two reports, the smaller is the better chance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QueueDepth {
    /// This many tickets wait there.
    Tickets(u32),
    /// The provider is busy, but offers no ticket: it drains, or its connections to the server are full.
    Busy,
    /// The provider cannot serve the call.
    Unavailable,
}

/// The calls that wait for the same instances. The queue holds a guard `C` for each call, and drops the guard to signal that the
/// call may present a ticket.
#[derive(Debug)]
pub struct WaitQueue<C> {
    /// The guard of each call; `None` once the call may present a ticket.
    calls: BTreeMap<Position, Option<C>>,
    reports: BTreeMap<NodeId, Report>,
    /// Since when the queue has not been empty.
    busy_since: MonotonicTime,
}

/// The latest report of a provider.
#[derive(Debug)]
struct Report {
    depth: QueueDepth,
    received_at: MonotonicTime,
}

impl<C> WaitQueue<C> {
    /// An empty queue that is opened `now`.
    pub fn new(now: MonotonicTime) -> Self {
        Self { calls: BTreeMap::new(), reports: BTreeMap::new(), busy_since: now }
    }

    /// Adds a call, and returns since when the queue has not been empty. A call that left only for another try passes that time
    /// back as `busy_since`, so that its absence does not interrupt an overload.
    pub fn join(&mut self, position: Position, call: C, busy_since: Option<MonotonicTime>) -> MonotonicTime {
        if let Some(earlier) = busy_since {
            self.busy_since = self.busy_since.min(earlier);
        }
        self.calls.insert(position, Some(call));
        self.admit_oldest();
        self.busy_since
    }

    /// Removes a call, which lets the next call move up.
    pub fn leave(&mut self, position: Position) {
        self.calls.remove(&position);
        self.admit_oldest();
    }

    fn admit_oldest(&mut self) {
        for call in self.calls.values_mut().take(TICKETS_MAX) {
            *call = None;
        }
    }

    /// Whether no call waits.
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// Records what `provider` has reported `now`.
    pub fn record_report(&mut self, provider: &NodeId, report: QueueDepth, now: MonotonicTime) {
        self.reports.insert(provider.clone(), Report { depth: report, received_at: now });
    }

    /// Chooses the provider with the fewest tickets, and counts one more ticket there. `None` if no provider offers tickets.
    pub fn choose<'a>(
        &mut self,
        providers: impl Iterator<Item = &'a NodeId>,
        now: MonotonicTime,
        rng: &mut impl Rng,
    ) -> Option<&'a NodeId> {
        let mut fewest = u32::MAX;
        let mut best = Vec::new();
        for provider in providers {
            // A provider without a recent report may be new or free, so it comes before a provider that has been busy.
            let tickets = match self.recent_report(provider, now) {
                None => 0,
                Some(QueueDepth::Tickets(waiting)) => waiting.saturating_add(1),
                Some(QueueDepth::Busy | QueueDepth::Unavailable) => continue,
            };
            if tickets < fewest {
                fewest = tickets;
                best.clear();
            }
            if tickets == fewest {
                best.push(provider);
            }
        }
        let chosen = *best.choose(rng)?;
        self.record_report(chosen, QueueDepth::Tickets(fewest.max(1)), now);
        Some(chosen)
    }

    fn recent_report(&self, provider: &NodeId, now: MonotonicTime) -> Option<QueueDepth> {
        let report = self.reports.get(provider)?;
        if now.since(report.received_at) < TICKET_LIFETIME { Some(report.depth) } else { None }
    }

    /// Whether calls have waited for [`OVERLOADED_AFTER`] without a break, and `provider` is one of the busy providers.
    pub fn is_overloaded(&self, provider: &NodeId, now: MonotonicTime) -> bool {
        let is_busy =
            self.reports.get(provider).is_some_and(|report| report.depth != QueueDepth::Unavailable);
        is_busy && now.since(self.busy_since) >= OVERLOADED_AFTER
    }
}

/// How long a call of this `age` waits before its next try, if no provider offers a ticket. The delays are random, or calls that
/// were refused together would miss the same free slots.
pub fn delay_without_ticket(age: Duration, rng: &mut impl Rng) -> Duration {
    (age / DELAY_DIVISOR).clamp(DELAY_MIN, DELAY_MAX).mul_f64(rng.random_range(0.5..1.5))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};
    use rand::{SeedableRng as _, rngs::StdRng};
    use std::{collections::BTreeSet, rc::Rc};

    fn at(millis: u64) -> MonotonicTime {
        MonotonicTime::at(Duration::from_millis(millis))
    }

    fn position(call: u64) -> Position {
        Position { has_closed: false, arrived: at(0), number: call }
    }

    fn nodes<const N: usize>() -> [NodeId; N] {
        std::array::from_fn(|index| format!("w{index}").parse().unwrap())
    }

    #[test]
    fn a_provider_that_offers_no_ticket_is_passed_over_until_its_report_is_old() {
        let providers = nodes::<2>();
        let mut rng = StdRng::seed_from_u64(1);
        for report in [QueueDepth::Busy, QueueDepth::Unavailable] {
            let mut queue = WaitQueue::<()>::new(at(0));
            queue.record_report(&providers[0], report, at(0));
            assert_eq!(queue.choose(providers[..1].iter(), at(0), &mut rng), None);
            queue.record_report(&providers[1], QueueDepth::Tickets(0), at(500));
            assert_eq!(queue.choose(providers.iter(), at(999), &mut rng), Some(&providers[1]));
            assert_eq!(queue.choose(providers.iter(), at(1000), &mut rng), Some(&providers[0]));
        }
    }

    #[test]
    fn a_call_that_tries_again_is_no_break_in_an_overload() {
        let [busy, away, other] = nodes();
        let since = WaitQueue::new(at(0)).join(position(0), (), None);
        let mut queue = WaitQueue::new(at(59_000));
        queue.record_report(&busy, QueueDepth::Tickets(0), at(59_000));
        queue.record_report(&away, QueueDepth::Unavailable, at(59_000));
        assert!(!queue.is_overloaded(&busy, at(60_000)));
        queue.join(position(0), (), Some(since));
        assert!(!queue.is_overloaded(&busy, at(59_999)));
        assert!(queue.is_overloaded(&busy, at(60_000)));
        assert!(!queue.is_overloaded(&away, at(60_000)));
        assert!(!queue.is_overloaded(&other, at(60_000)));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        /// Each step lets a call join, or leave if it is in the queue.
        #[test]
        fn a_call_is_admitted_when_it_is_among_the_oldest(steps in prop::collection::vec(0..200_u64, 1..600)) {
            let mut queue = WaitQueue::new(at(0));
            let mut holds = BTreeMap::new();
            let mut admitted = BTreeSet::<u64>::new();
            for call in steps {
                if holds.remove(&call).is_some() {
                    admitted.remove(&call);
                    queue.leave(position(call));
                } else {
                    let hold = Rc::new(());
                    holds.insert(call, Rc::downgrade(&hold));
                    queue.join(position(call), hold, None);
                }
                admitted.extend(holds.keys().take(TICKETS_MAX));
                for (call, hold) in &holds {
                    prop_assert_eq!(hold.strong_count() == 0, admitted.contains(call));
                }
                prop_assert_eq!(queue.is_empty(), holds.is_empty());
            }
        }

        #[test]
        fn a_burst_of_tickets_levels_the_providers(mut waiting: [u8; 3], burst in 0..200_u32, seed: u64) {
            let providers = nodes::<3>();
            let mut queue = WaitQueue::<()>::new(at(0));
            let mut rng = StdRng::seed_from_u64(seed);
            waiting = waiting.map(|tickets| tickets % 50);
            for (provider, tickets) in providers.iter().zip(waiting) {
                queue.record_report(provider, QueueDepth::Tickets(tickets.into()), at(0));
            }
            for _ in 0..burst {
                let chosen = queue.choose(providers.iter(), at(0), &mut rng);
                let index = providers.iter().position(|provider| Some(provider) == chosen).unwrap();
                prop_assert_eq!(Some(&waiting[index]), waiting.iter().min());
                waiting[index] += 1;
            }
        }

        #[test]
        fn a_delay_is_short_beside_the_age_of_its_call(millis in 0..100_000_u64, seed: u64) {
            let age = Duration::from_millis(millis);
            let delay = delay_without_ticket(age, &mut StdRng::seed_from_u64(seed));
            prop_assert!(delay >= DELAY_MIN / 2 && delay <= DELAY_MAX * 3 / 2);
            prop_assert!(delay <= (age / 2).max(2 * DELAY_MIN));
        }
    }
}
