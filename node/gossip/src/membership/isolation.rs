//! Whether this node may itself be cut off, and the verdicts that would then be wrong.
//!
//! A *verdict* is the statement that a member is down. To a node that is cut off, all members seem silent. If it gossiped its
//! verdicts on its return, living members would be declared down everywhere. So verdicts that it reaches while it hears nobody
//! stay local, and are dropped with the next message.

use super::LifeId;
use p2p_types::time::MonotonicTime;

#[derive(Default)]
pub(super) struct Isolation {
    /// When this node last received a message from any member.
    last_contact: MonotonicTime,
    /// Members declared down since `last_contact`, only because they were silent.
    presumed_down: Vec<LifeId>,
    /// Set on other evidence than silence: this node has lost all its relays.
    cut_off_until: MonotonicTime,
}

impl Isolation {
    /// When this node last heard from anybody.
    pub(super) fn last_contact(&self) -> MonotonicTime {
        self.last_contact
    }

    /// Records that a message has arrived. Returns the members whose verdicts must be dropped.
    pub(super) fn record_contact(&mut self, now: MonotonicTime) -> Vec<LifeId> {
        self.last_contact = now;
        std::mem::take(&mut self.presumed_down)
    }

    /// Records that `life`, which became suspect at `since`, is declared down. Returns whether that may be gossiped: only if a
    /// message has arrived during the suspicion, so that this node is not cut off.
    pub(super) fn record_verdict(&mut self, life: &LifeId, since: MonotonicTime) -> bool {
        let had_contact = self.last_contact >= since;
        if !had_contact {
            self.presumed_down.push(life.clone());
        }
        had_contact
    }

    /// Assumes that this node is cut off `until` then, so that failed probes are no evidence against their targets.
    pub(super) fn assume_until(&mut self, until: MonotonicTime) {
        self.cut_off_until = until;
    }

    /// Whether this node is assumed to be cut off.
    pub(super) fn is_assumed(&self, now: MonotonicTime) -> bool {
        now < self.cut_off_until
    }
}
