//! Probing: which members are probed, and what follows from their responses.
//!
//! One member of the active view is probed per [`PROBE_PERIOD`], each once before any twice. foca would probe random members: n
//! nodes would then hold n² connections open, each with its handshakes and pings, and everybody would dial everybody while a
//! cluster starts. Views are uniform samples, so each member is in about as many views as its own view has slots, and somebody
//! probes it every second, as in SWIM. As Rapid (Suresh et al. 2018) found, a few fixed observers notice a crash as well as
//! random observers. A member that is in nobody's view (one of 60,000 at 128 members, with log2(n) + 4 slots) is noticed when
//! views change, and by the connections that it had opened itself.
//!
//! The *active view* is the few members that this node has as neighbours. If a target misses its direct response, other members,
//! the *helpers*, probe it indirectly.
//!
//! The packets are those of foca, the SWIM library; foca responds to them and forwards indirect probes.

use super::{
    LifeId, PROBE_PERIOD,
    lag::Lag,
    outbox::Outbox,
    packet::Packet,
    settings::{HELPERS, PROBE_TIMEOUT_MAX, probe_period},
    swim::Swim,
};
use foca::{Header, Member, Message};
use p2p_types::{bucket::LeakyBucket, id::NodeId, time::MonotonicTime};
use rand::{
    RngExt as _,
    rngs::StdRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use std::{collections::BTreeMap, time::Duration};

/// The delay before a node's first probe after it has met the last newcomer, per tenfold of the cluster. It has connections to
/// open and records to check, and if many nodes start at once, the others are as busy. Refused dials are evidence from the start.
const WARM_UP: Duration = Duration::from_secs(3);
/// The longest time for which newcomers delay the first probe, from when the first member is met.
const WARM_UP_MAX: Duration = Duration::from_secs(120);

/// A node that wakes this late is busy, or its machine is. It then discards the probe in progress, since the response may be
/// waiting to be read.
pub(super) const PROBE_SLACK: Duration = Duration::from_millis(100);

/// A member that refutes more than one suspicion in this time is slow rather than gone. Each further suspicion would cause
/// gossip that slows it down more, so its probes get the longest timeout.
const REFUTATION_INTERVAL: Duration = Duration::from_secs(20);

/// How long [`Prober::spare`] suspends the probes of a member, for each other member that is no neighbour.
const SPARED_PER_REQUESTER: Duration = Duration::from_millis(500);
/// The limit on that time.
const SPARED_MAX: Duration = Duration::from_secs(30);

/// The probe in progress.
struct Probe {
    target: LifeId,
    /// The incarnation that was probed; a higher incarnation proves that the target was alive in the meantime.
    incarnation: u16,
    number: u8,
    sent_at: MonotonicTime,
    /// The time for a direct response.
    timeout: Duration,
    /// The members that probe the target indirectly; `None` until the time for a direct response has passed.
    helpers: Option<Vec<LifeId>>,
    is_acknowledged: bool,
}

impl Probe {
    /// A probe fails only if indirect probes were requested, too, and its target is still in the life and incarnation that was
    /// probed.
    fn result(self, swim: &Swim) -> ProbeResult {
        if self.is_acknowledged {
            return ProbeResult::Acknowledged;
        }
        let Some(helpers) = self.helpers else { return ProbeResult::Inconclusive };
        let Some(member) = swim.mirror.active(&self.target.node) else { return ProbeResult::Inconclusive };
        if *member.id() != self.target || member.incarnation() != self.incarnation {
            return ProbeResult::Inconclusive;
        }
        let helpers = helpers.iter().map(|helper| helper.node.clone()).collect();
        ProbeResult::Failed { member: member.clone(), helpers }
    }
}

/// The time before the first probe, in which this node gets to know its cluster.
struct WarmUp {
    /// When the first member was met.
    started_at: MonotonicTime,
    /// The number of members that are known.
    members: usize,
}

/// How a probe has ended.
pub(super) enum ProbeResult {
    Acknowledged,
    /// The `member` is still as it was probed, and has responded neither to this node nor to the `helpers`.
    Failed {
        member: Member<LifeId>,
        helpers: Vec<NodeId>,
    },
    Inconclusive,
}

/// The probe in progress, and the order of the next targets.
#[derive(Default)]
pub(super) struct Prober {
    /// The active view.
    neighbours: Vec<LifeId>,
    current: Option<Probe>,
    /// The members still to be probed in this round, last one first. It is refilled when it is empty.
    round: Vec<NodeId>,
    number: u8,
    /// When the present period ends and the next probe begins; `None` while probing is stopped.
    next_at: Option<MonotonicTime>,
    /// `None` from the first probe on.
    warming: Option<WarmUp>,
    /// The recent refutations of each member. A level above [`REFUTATION_INTERVAL`] means more than one.
    refutations: BTreeMap<NodeId, LeakyBucket>,
    /// The members that are not probed, and until when.
    spared: BTreeMap<NodeId, MonotonicTime>,
}

impl Prober {
    /// The time of the next step.
    pub(super) fn next(&self) -> Option<MonotonicTime> {
        [self.helpers_due(), self.next_at].into_iter().flatten().min()
    }

    /// When indirect probes are due, unless the probe in progress is acknowledged or has helpers already.
    fn helpers_due(&self) -> Option<MonotonicTime> {
        let probe = self.current.as_ref()?;
        if probe.is_acknowledged || probe.helpers.is_some() {
            return None;
        }
        Some(probe.sent_at + probe.timeout)
    }

    /// Processes the header of a received packet. Returns the round-trip time if it is the direct response.
    pub(super) fn received(&mut self, now: MonotonicTime, header: &Header<LifeId>) -> Option<Duration> {
        let current = self.current.as_mut()?;
        match &header.message {
            Message::Ack(number) if *number == current.number && header.src == current.target => {
                current.is_acknowledged = true;
                Some(now.since(current.sent_at))
            }
            Message::ForwardedAck { origin, probe_number } => {
                let is_from_helper = current.helpers.iter().flatten().any(|helper| *helper == header.src);
                current.is_acknowledged |=
                    is_from_helper && *probe_number == current.number && *origin == current.target;
                None
            }
            Message::Ack(_)
            | Message::Ping(_)
            | Message::PingReq { .. }
            | Message::IndirectPing { .. }
            | Message::IndirectAck { .. }
            | Message::Announce
            | Message::Feed
            | Message::Gossip
            | Message::Broadcast
            | Message::TurnUndead => None,
        }
    }

    /// Discards the probe in progress: silence proves nothing about its target.
    pub(super) fn discard_probe(&mut self) {
        self.current = None;
    }

    /// Stops probing until the next [`Self::schedule`].
    pub(super) fn stop(&mut self) {
        *self = Self { neighbours: std::mem::take(&mut self.neighbours), ..Self::default() };
    }

    pub(super) fn set_neighbours(&mut self, neighbours: Vec<LifeId>) {
        self.neighbours = neighbours;
    }

    /// Records that `node` has refuted a suspicion. The cap keeps a series of refutations from weighing more than two.
    pub(super) fn record_refutation(&mut self, now: MonotonicTime, node: &NodeId) {
        let recent = self.refutations.entry(node.clone()).or_default();
        recent.cap(now, REFUTATION_INTERVAL);
        recent.add(now, REFUTATION_INTERVAL);
    }

    /// Suspends the probes of a member that has just refuted the verdict that it is down, by taking a new generation. It still
    /// owes a response to each of the `members` that have queried it about that verdict. So a probe would fail, and start the
    /// next suspicion.
    pub(super) fn spare(&mut self, now: MonotonicTime, node: &NodeId, members: usize) {
        let requesters = u32::try_from(members.saturating_sub(self.neighbours.len())).unwrap_or(u32::MAX);
        self.spared.insert(node.clone(), now + (SPARED_PER_REQUESTER * requesters).min(SPARED_MAX));
    }

    /// Schedules the first probe among this many other `members`, at a random offset within the period.
    pub(super) fn schedule(&mut self, now: MonotonicTime, members: usize, lag: &Lag, rng: &mut StdRng) {
        if self.next_at.is_none() {
            self.warming = Some(WarmUp { started_at: now, members: 0 });
        }
        if self.members_while_warming_up().is_some_and(|known| members > known) {
            self.warm_up(now, members, lag, rng);
        }
    }

    /// Delays the first probe again, unless it was sent already or has been delayed for [`WARM_UP_MAX`].
    pub(super) fn warm_up(&mut self, now: MonotonicTime, members: usize, lag: &Lag, rng: &mut StdRng) {
        let Some(warming) = &mut self.warming else { return };
        if now.since(warming.started_at) >= WARM_UP_MAX {
            return;
        }
        warming.members = members;
        let delay = lag.stretch(WARM_UP) * members.max(10).ilog10() + PROBE_PERIOD.mul_f64(rng.random());
        self.next_at = Some(now + delay);
    }

    /// The number of members that are known, until the first probe.
    pub(super) fn members_while_warming_up(&self) -> Option<usize> {
        self.warming.as_ref().map(|warming| warming.members)
    }

    /// Takes the step that is due. At the end of a period, it returns the result, and [`Self::begin`] must follow.
    pub(super) fn step(
        &mut self,
        now: MonotonicTime,
        swim: &Swim,
        outbox: &mut Outbox,
        rng: &mut StdRng,
    ) -> Option<ProbeResult> {
        let has_period_ended = self.next_at.is_some_and(|at| at <= now);
        if !has_period_ended {
            if self.helpers_due().is_some_and(|due| due <= now) {
                self.request_indirect_probes(swim, outbox, rng);
            }
            return None;
        }
        self.next_at = Some(now + PROBE_PERIOD);
        self.warming = None;
        match self.current.take() {
            Some(probe) => Some(probe.result(swim)),
            None => Some(ProbeResult::Inconclusive),
        }
    }

    /// Starts the next probe.
    pub(super) fn begin(
        &mut self,
        now: MonotonicTime,
        timeout: Duration,
        swim: &Swim,
        outbox: &mut Outbox,
        rng: &mut StdRng,
    ) {
        self.spared.retain(|_, until| *until > now);
        let Some(target) = self.next_target(swim, rng) else { return };
        self.refutations.retain(|_, recent| !recent.level(now).is_zero());
        let is_slow = self
            .refutations
            .get(&target.id().node)
            .is_some_and(|bucket| bucket.level(now) > REFUTATION_INTERVAL);
        let timeout = if is_slow { PROBE_TIMEOUT_MAX } else { timeout };
        self.next_at = Some(now + probe_period(timeout));
        self.number = self.number.wrapping_add(1);
        outbox.send(Packet::new(swim.own(), target.id(), Message::Ping(self.number), Vec::new()));
        self.current = Some(Probe {
            target: target.id().clone(),
            incarnation: target.incarnation(),
            number: self.number,
            sent_at: now,
            timeout,
            helpers: None,
            is_acknowledged: false,
        });
    }

    /// The next member of this round that is still observed, active and not spared. An empty round is first refilled in random
    /// order.
    fn next_target<'a>(&mut self, swim: &'a Swim, rng: &mut StdRng) -> Option<&'a Member<LifeId>> {
        let observed = self.observed(swim);
        if self.round.is_empty() {
            self.round = observed.iter().map(|life| life.node.clone()).collect();
            self.round.shuffle(rng);
        }
        while let Some(node) = self.round.pop() {
            // Members that have left the view in the meantime are observed by others.
            let is_observed = observed.iter().any(|life| life.node == node);
            if is_observed
                && !self.spared.contains_key(&node)
                && let Some(member) = swim.mirror.active(&node)
            {
                return Some(member);
            }
        }
        None
    }

    /// The members that this node probes: its active view, or all members as long as it has none.
    pub(super) fn observed(&self, swim: &Swim) -> Vec<LifeId> {
        if self.neighbours.is_empty() {
            return swim.active().map(|member| member.id().clone()).collect();
        }
        self.neighbours.clone()
    }

    /// Whether an active `node` is among [`Self::observed`].
    pub(super) fn observes(&self, node: &NodeId) -> bool {
        self.neighbours.is_empty() || self.neighbours.iter().any(|life| life.node == *node)
    }

    /// Whether `node` has recently refuted a suspicion.
    pub(super) fn has_just_refuted(&self, node: &NodeId) -> bool {
        self.refutations.contains_key(node)
    }

    pub(super) fn is_probing(&self, node: &NodeId) -> bool {
        self.current.as_ref().is_some_and(|probe| probe.target.node == *node)
    }

    /// Requests indirect probes of the current target from a few other observed members.
    fn request_indirect_probes(&mut self, swim: &Swim, outbox: &mut Outbox, rng: &mut StdRng) {
        let mut others = self.observed(swim);
        let Some(probe) = &mut self.current else { return };
        others.retain(|life| life.node != probe.target.node);
        let helpers: Vec<LifeId> = others.sample(rng, HELPERS).cloned().collect();
        for helper in &helpers {
            let request = Message::PingReq { target: probe.target.clone(), probe_number: probe.number };
            outbox.send(Packet::new(swim.own(), helper, request, Vec::new()));
        }
        probe.helpers = Some(helpers);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng as _;

    #[test]
    fn endless_newcomers_delay_the_first_probe_only_for_a_while() {
        let (mut prober, mut rng) = (Prober::default(), StdRng::seed_from_u64(1));
        for second in 0..600_u16 {
            prober.schedule(
                MonotonicTime::at(Duration::from_secs(second.into())),
                second.into(),
                &Lag::default(),
                &mut rng,
            );
        }
        let first = prober.next().unwrap().elapsed();
        assert!((WARM_UP_MAX..WARM_UP_MAX + 3 * WARM_UP).contains(&first), "{first:?}");
    }
}
