//! Running suspicions: their accusers, and the time until which they can be refuted.
//!
//! A suspect has the least time if it is *accused*: it has refused a connection. It has more if it has failed a probe of this
//! node, and the most if the suspicion is *hearsay*, known only from gossip. A *verdict* is the statement that a suspect is down.
//!
//! A suspicion ends in a verdict at `Suspicion::deadline`, which is computed in three steps:
//!
//! 1. The earlier of two limits applies: that of this node's own evidence, and the time at which another node's verdict is
//!    accepted. Until then that verdict is *deferred*, and a silent suspect is *queried*: it is sent the verdict, to refute it.
//! 2. The time in which this node could not listen is added, because it did not run or was busy.
//! 3. The deadline is never before the response to a final ping is due, or before the last accusation.

use super::{
    LifeId,
    settings::{PROBE_RTT, RefutationTimeout, refutation_timeout},
};
use foca::{Member, State};
use p2p_types::{id::NodeId, time::MonotonicTime};
use rand::{rngs::StdRng, seq::IteratorRandom as _};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// A timer that fires this late means that this node did not run: its process was stopped or starved.
pub(super) const OVERSLEPT: Duration = Duration::from_millis(500);
/// A node that suspects somebody and hears nothing at all for this long is cut off, since others probe it and respond to it every
/// second.
const SILENCE: Duration = Duration::from_secs(3);
/// The least time that a suspect has to respond to a node that has started to ping it.
const MIN_RESPONSE_TIME: Duration = Duration::from_secs(2);
/// The most time that a silent suspect gains because this node is busy.
const BUSY_MAX: Duration = Duration::from_secs(30);

/// The maximum number of suspects that are notified at once: as many as a node probes.
const MAX_NOTIFIED_SUSPECTS: usize = 16;

/// Another node's verdict, which has come before the suspect had time to refute it here.
pub(super) struct DeferredVerdict {
    /// The node that has reported the verdict.
    pub(super) reporter: NodeId,
    /// When the suspect was last queried about the verdict: on its arrival, and again with a dial.
    queried_at: MonotonicTime,
}

/// The suspicion of one incarnation of a life. Its time runs from `since`.
pub(super) struct Suspicion {
    pub(super) identity: LifeId,
    pub(super) incarnation: u16,
    pub(super) since: MonotonicTime,
    /// The members whose connections it refused, including this node, each by its own report.
    pub(super) accusers: BTreeSet<NodeId>,
    /// When the last accusation arrived. It may end the suspicion at once, but must not move the deadline into the past.
    accused_at: MonotonicTime,
    /// When the suspect first failed a probe of this node. Without that or an accuser, the suspicion is hearsay.
    probe_failed_at: Option<MonotonicTime>,
    /// When the suspect got a final ping because this node hears nobody, or when its dial was last found unfinished. The
    /// suspicion lasts for at least one round trip after that.
    final_ping_at: Option<MonotonicTime>,
    pub(super) verdict: Option<DeferredVerdict>,
    /// Whether the suspect was queried about that verdict with a dial.
    is_queried_with_dial: bool,
    refutation_timeout: RefutationTimeout,
    /// Time during which this node did not run, and so could not hear a refutation.
    slept: Duration,
    /// Time that the suspect has gained because this node is busy, and so probably its host or the whole cluster.
    gained: Duration,
}

impl Suspicion {
    /// When the suspect is declared down.
    fn deadline(&self) -> MonotonicTime {
        let mut end = self.own_deadline();
        if let Some(verdict) = &self.verdict {
            end = end.min(self.verdict_accepted_at(verdict));
        }
        end = end + self.extra_time();
        if let Some(pinged) = self.final_ping_at {
            end = end.max(pinged + PROBE_RTT);
        }
        end.max(self.accused_at)
    }

    /// When the time runs out by this node's own evidence.
    fn own_deadline(&self) -> MonotonicTime {
        let time = self.refutation_timeout.of(self.accusers.len());
        if self.is_accused() {
            return self.since + time;
        }
        match self.probe_failed_at {
            Some(at) => (self.since + time).max(at + MIN_RESPONSE_TIME),
            // Hearsay gets twice the time, so that a node whose probe has failed decides first. Of many nodes, some always miss a
            // refutation, and a single verdict applies to all.
            None => self.since + 2 * time,
        }
    }

    /// Another node's verdict is accepted once the suspicion could have run out there, and a silent suspect has had time to
    /// respond to the query about it.
    fn verdict_accepted_at(&self, verdict: &DeferredVerdict) -> MonotonicTime {
        let has_run_out = self.since + self.timeout_elsewhere();
        if self.is_accused() {
            return has_run_out;
        }
        has_run_out.max(verdict.queried_at + self.refutation_timeout.least())
    }

    /// Every suspect gains the time in which this node did not run. Only a silent suspect also gains when this node is busy.
    fn extra_time(&self) -> Duration {
        if self.is_accused() { self.slept } else { self.slept + self.gained }
    }

    /// The time to refute that a suspect has without any accuser.
    fn unaccused_timeout(&self) -> Duration {
        self.refutation_timeout.of(0)
    }

    /// Whether the suspect has refused a connection. Otherwise it is merely silent.
    fn is_accused(&self) -> bool {
        !self.accusers.is_empty()
    }

    /// Whether this node pings a silent suspect itself: because its own probe has failed, or because the nodes whose probes have
    /// failed should have decided by now.
    pub(super) fn needs_ping(&self, now: MonotonicTime) -> bool {
        if self.is_accused() {
            return false;
        }
        let is_overdue = now >= self.since + self.unaccused_timeout() + self.extra_time() + MIN_RESPONSE_TIME;
        self.probe_failed_at.is_some() || is_overdue
    }

    /// Whether this node contacts the suspect even if that takes a new connection.
    pub(super) fn is_worth_a_dial(&self, now: MonotonicTime) -> bool {
        self.needs_ping(now) || (self.is_queried_with_dial && !self.is_accused())
    }

    /// Whether a verdict on a silent member has come too early to be accepted, so that the member must be queried. A timely
    /// verdict waits only because this node is busy. The other nodes are then busy, too, and all their queries would keep the
    /// member down.
    fn must_query_about_verdict(&self) -> bool {
        let Some(verdict) = &self.verdict else { return false };
        !self.is_accused() && verdict.queried_at < self.since + self.timeout_elsewhere() + self.slept
    }

    /// When to dial the subject of another node's verdict. Before that time, not even a refused dial could confirm the verdict,
    /// and a living member has usually refuted it by then.
    fn query_with_dial_at(&self) -> Option<MonotonicTime> {
        let verdict = self.verdict.as_ref()?;
        if self.is_queried_with_dial || !self.must_query_about_verdict() {
            return None;
        }
        let earliest = self.since + self.refutation_timeout.least() + self.extra_time();
        Some(earliest.max(verdict.queried_at))
    }

    /// About how long a suspicion must have lasted at a node that declares its member down.
    fn timeout_elsewhere(&self) -> Duration {
        if self.is_accused() {
            self.refutation_timeout.least()
        } else {
            self.unaccused_timeout() - MIN_RESPONSE_TIME
        }
    }

    /// Whether this suspicion has lasted so long that it may have run out at another node.
    pub(super) fn has_run_out_elsewhere(&self, now: MonotonicTime) -> bool {
        now >= self.since + self.timeout_elsewhere() + self.extra_time()
    }

    /// Gives the suspect its full time again.
    fn restart(&mut self, now: MonotonicTime) {
        self.since = now;
        self.slept = Duration::ZERO;
    }

    /// The update that says that its member is in `state`.
    pub(super) fn update(&self, state: State) -> Member<LifeId> {
        Member::new(self.identity.clone(), self.incarnation, state)
    }

    fn is_of(&self, member: &Member<LifeId>) -> bool {
        self.identity == *member.id() && self.incarnation == member.incarnation()
    }
}

/// The running suspicions, one per node.
#[derive(Default)]
pub(super) struct Suspicions {
    pub(super) by_node: BTreeMap<NodeId, Suspicion>,
}

impl Suspicions {
    pub(super) fn clear(&mut self) {
        self.by_node.clear();
    }

    /// The time when the next suspicion runs out, or its suspect is dialled.
    pub(super) fn next(&self) -> Option<MonotonicTime> {
        self.by_node
            .values()
            .flat_map(|suspicion| suspicion.query_with_dial_at().into_iter().chain([suspicion.deadline()]))
            .min()
    }

    /// The suspicion of exactly this life.
    pub(super) fn of(&self, life: &LifeId) -> Option<&Suspicion> {
        self.by_node.get(&life.node).filter(|known| known.identity == *life)
    }

    /// As many of the `wanted` suspicions as are notified at once.
    pub(super) fn sample(&self, wanted: impl Fn(&Suspicion) -> bool, rng: &mut StdRng) -> Vec<&Suspicion> {
        self.by_node.values().filter(|suspicion| wanted(suspicion)).sample(rng, MAX_NOTIFIED_SUSPECTS)
    }

    /// Gives one more round trip to the silent suspects whose time has run out while this node has heard nobody since
    /// `last_contact`: its own link may have returned since its last ping. Returns the suspects to ping.
    pub(super) fn take_final_pings(
        &mut self,
        now: MonotonicTime,
        last_contact: MonotonicTime,
    ) -> BTreeSet<NodeId> {
        let mut pinged = BTreeSet::new();
        for (node, suspicion) in &mut self.by_node {
            let is_unheard = suspicion.since > last_contact && !suspicion.is_accused();
            let was_pinged = suspicion.final_ping_at.is_some_and(|at| at >= suspicion.since);
            if is_unheard && !was_pinged && suspicion.deadline() <= now {
                suspicion.final_ping_at = Some(now);
                pinged.insert(node.clone());
            }
        }
        pinged
    }

    /// Takes the verdicts whose subjects must now be queried, by a dial if need be.
    pub(super) fn take_unrefuted_verdicts(&mut self, now: MonotonicTime) -> Vec<Member<LifeId>> {
        let mut verdicts = Vec::new();
        for suspicion in self.by_node.values_mut() {
            let is_due = suspicion.query_with_dial_at().is_some_and(|at| at <= now);
            if is_due && let Some(verdict) = &mut suspicion.verdict {
                verdict.queried_at = now;
                suspicion.is_queried_with_dial = true;
                verdicts.push(suspicion.update(State::Down));
            }
        }
        verdicts
    }

    /// Gives more time to the suspects that would be declared down on hearsay while the ping to them `is_unsent`.
    pub(super) fn postpone_hearsay(&mut self, now: MonotonicTime, is_unsent: impl Fn(&NodeId) -> bool) {
        for (node, suspicion) in &mut self.by_node {
            let is_hearsay = suspicion.probe_failed_at.is_none() && !suspicion.is_accused();
            if is_hearsay && suspicion.deadline() <= now && is_unsent(node) {
                suspicion.final_ping_at = Some(now);
            }
        }
    }

    /// Takes the suspicions that have run out without a refutation.
    pub(super) fn take_due(&mut self, now: MonotonicTime) -> Vec<Suspicion> {
        self.by_node
            .extract_if(.., |_, suspicion| suspicion.deadline() <= now)
            .map(|(_, suspicion)| suspicion)
            .collect()
    }

    /// Adds `late`, at least [`OVERSLEPT`], by which this node woke too late, to the time of all suspects, since their
    /// refutations may be waiting to be read.
    pub(super) fn add_slept_time(&mut self, late: Duration) {
        for suspicion in self.by_node.values_mut() {
            suspicion.slept += late;
        }
    }

    /// Gives all suspects this much more `time`, because this node is busy.
    pub(super) fn add_busy_time(&mut self, time: Duration) {
        for suspicion in self.by_node.values_mut() {
            suspicion.gained = (suspicion.gained + time).min(BUSY_MAX);
        }
    }

    /// Handles the first message since `previous_contact`. Suspicions that began long ago, but within that silence, start again
    /// with the full time. Returns whether there were any.
    pub(super) fn restart_after_silence(
        &mut self,
        now: MonotonicTime,
        previous_contact: MonotonicTime,
    ) -> bool {
        let mut has_restarted = false;
        for suspicion in self.by_node.values_mut().filter(|suspicion| suspicion.since > previous_contact) {
            if now.since(suspicion.since) >= SILENCE {
                suspicion.restart(now);
                has_restarted = true;
            }
        }
        has_restarted
    }

    /// Records that `node` has failed a probe of this node.
    pub(super) fn record_failed_probe(&mut self, now: MonotonicTime, node: &NodeId) {
        if let Some(suspicion) = self.by_node.get_mut(node) {
            suspicion.probe_failed_at.get_or_insert(now);
        }
    }

    /// Records that `reporter` reports a verdict on `node`. Returns whether the suspect must be queried: the verdict is new, and
    /// the suspect has refused nobody.
    pub(super) fn defer(&mut self, now: MonotonicTime, node: &NodeId, reporter: &NodeId) -> bool {
        let Some(suspicion) = self.by_node.get_mut(node) else { return false };
        if suspicion.verdict.is_some() {
            return false;
        }
        suspicion.verdict = Some(DeferredVerdict { reporter: reporter.clone(), queried_at: now });
        suspicion.must_query_about_verdict()
    }

    /// Records that `life` has acknowledged a probe, however late. It is busy rather than gone, so its time starts again.
    pub(super) fn record_ack(&mut self, now: MonotonicTime, life: &LifeId) {
        if let Some(suspicion) = self.by_node.get_mut(&life.node)
            && suspicion.identity == *life
        {
            suspicion.restart(now);
        }
    }

    /// Records at `now` that `life` has refused `reporter`. Returns whether that is new. Accusers beyond the useful number are
    /// not recorded.
    pub(super) fn accuse(
        &mut self,
        now: MonotonicTime,
        life: &LifeId,
        incarnation: u16,
        reporter: &NodeId,
    ) -> bool {
        let Some(suspicion) = self.by_node.get_mut(&life.node) else { return false };
        let is_of_accused = suspicion.identity == *life && suspicion.incarnation == incarnation;
        if !is_of_accused || suspicion.accusers.len() >= suspicion.refutation_timeout.accusers() {
            return false;
        }
        let is_new = suspicion.accusers.insert(reporter.clone());
        if is_new {
            suspicion.accused_at = now;
        }
        is_new
    }

    /// Like [`Self::sync_all`], for a single member that has changed, active or not.
    pub(super) fn sync_one(&mut self, now: MonotonicTime, active_count: usize, member: &Member<LifeId>) {
        let node = &member.id().node;
        let is_suspect = member.state() == State::Suspect;
        if !is_suspect || self.by_node.get(node).is_some_and(|known| !known.is_of(member)) {
            self.by_node.remove(node);
        }
        if is_suspect {
            self.begin(now, active_count, member);
        }
    }

    /// Starts the suspicion of `member`, unless one is running. `active_count` is the number of active members without this node.
    fn begin(&mut self, now: MonotonicTime, active_count: usize, member: &Member<LifeId>) {
        self.by_node.entry(member.id().node.clone()).or_insert_with(|| Suspicion {
            identity: member.id().clone(),
            incarnation: member.incarnation(),
            since: now,
            accusers: BTreeSet::new(),
            accused_at: now,
            probe_failed_at: None,
            final_ping_at: None,
            verdict: None,
            is_queried_with_dial: false,
            refutation_timeout: refutation_timeout(active_count + 1),
            slept: Duration::ZERO,
            gained: Duration::ZERO,
        });
    }

    /// Starts the time of new suspicions and drops the suspicions that were refuted. `members` are all active members except this
    /// node, and `active_count` is their number.
    pub(super) fn sync_all<'a>(
        &mut self,
        now: MonotonicTime,
        active_count: usize,
        members: impl Iterator<Item = &'a Member<LifeId>>,
    ) {
        let suspects: BTreeMap<&NodeId, &Member<LifeId>> = members
            .filter(|member| member.state() == State::Suspect)
            .map(|member| (&member.id().node, member))
            .collect();
        self.by_node
            .retain(|node, suspicion| suspects.get(node).is_some_and(|member| suspicion.is_of(member)));
        for member in suspects.into_values() {
            self.begin(now, active_count, member);
        }
    }
}
