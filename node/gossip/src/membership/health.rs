//! How well this node itself keeps up: the score by which Lifeguard (Dadgar et al. 2018, section IV-A) detects whether a node's
//! own host or network is the problem, and not the members that do not respond to it.
//!
//! The score is 0 for a healthy node. While it is higher, the node opens no connection on behalf of another member. `foca` is the
//! library that implements SWIM's probes and suspicions.

use super::LifeId;

/// The worst score, as in Lifeguard.
const WORST: u8 = 8;

/// The source of a packet that foca has sent.
struct SentHeader {
    life: LifeId,
    incarnation: u16,
}

/// The score, and what is needed to notice refutations.
#[derive(Default)]
pub(super) struct LocalHealth {
    score: u8,
    times_late: u64,
    /// The source of the last packet that foca has sent.
    last_sent: Option<SentHeader>,
}

impl LocalHealth {
    pub(super) fn score(&self) -> u8 {
        self.score
    }

    pub(super) fn times_late(&self) -> u64 {
        self.times_late
    }

    /// Counts a timer that has fired so late that the running probe was discarded. Without other members the score stays, since
    /// no acknowledged probe could improve it again.
    pub(super) fn record_late_tick(&mut self, has_members: bool) {
        self.times_late += 1;
        if has_members {
            self.worsen();
        }
    }

    /// Counts a sign that this node is fine: a probe was acknowledged.
    pub(super) fn improve(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// Counts a sign that this node does not keep up.
    pub(super) fn worsen(&mut self) {
        self.score = WORST.min(self.score + 1);
    }

    /// Records the incarnation of a packet that foca sends. foca raises it only to refute a suspicion about this node, and being
    /// suspected is a sign that this node does not keep up.
    pub(super) fn record_sent(&mut self, own: &LifeId, incarnation: u16) {
        if incarnation > self.incarnation(own) {
            self.worsen();
        }
        self.last_sent = Some(SentHeader { life: own.clone(), incarnation });
    }

    /// The incarnation of this node's life `own`, which foca does not expose.
    pub(super) fn incarnation(&self, own: &LifeId) -> u16 {
        match &self.last_sent {
            Some(header) if header.life == *own => header.incarnation,
            Some(_) | None => 0,
        }
    }

    /// Resets the score: without other members, there is nothing to conclude it from.
    pub(super) fn reset(&mut self) {
        self.score = 0;
    }
}
