//! How well this node itself keeps up: the score by which Lifeguard (Dadgar et al. 2018, section IV-A) tells whether a node's
//! own host or network is the problem, and not the members that do not answer it.
//!
//! The score only informs. Lifeguard also lengthens the delays of a node's own probes by it; the documentation of `membership`
//! says why that is left out.

/// The worst score, as in Lifeguard.
const WORST: u8 = 8;

/// The score, and what is needed to notice refutations.
#[derive(Default)]
pub(super) struct LocalHealth {
    score: u8,
    times_late: u64,
    /// The incarnation in the last packet that foca has sent.
    incarnation: u16,
}

impl LocalHealth {
    pub(super) fn score(&self) -> u8 {
        self.score
    }

    pub(super) fn times_late(&self) -> u64 {
        self.times_late
    }

    /// Counts a tick that came too late to judge others.
    pub(super) fn was_late(&mut self, has_members: bool) {
        self.times_late += 1;
        if has_members {
            self.worse();
        }
    }

    /// Counts a sign that this node is fine: a probe was answered.
    pub(super) fn better(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// Counts a sign that this node does not keep up.
    pub(super) fn worse(&mut self) {
        self.score = WORST.min(self.score + 1);
    }

    /// Looks at the incarnation of a packet that foca sends. foca raises it only to refute a suspicion about this node.
    pub(super) fn sent(&mut self, incarnation: u16) {
        if incarnation > self.incarnation {
            self.worse();
        }
        self.incarnation = incarnation;
    }

    /// Forgets the score: without other members, there is nothing to conclude it from.
    pub(super) fn forget(&mut self) {
        self.score = 0;
    }
}
