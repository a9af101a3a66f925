//! Whether this node takes part in failure detection. A suspension silences it for a while, and leaving does so for good.
//!
//! A node is suspended while another process holds its id. Others respond to that process, so their silence would mean nothing
//! here.

use p2p_types::time::MonotonicTime;

#[derive(Default)]
pub(super) struct Participation {
    /// The end of a suspension. The value stays after that time, until [`Self::end_suspension`].
    suspended_until: Option<MonotonicTime>,
    has_left: bool,
}

impl Participation {
    pub(super) fn has_left(&self) -> bool {
        self.has_left
    }

    /// Whether this node neither sends nor accepts anything.
    pub(super) fn is_inactive(&self, now: MonotonicTime) -> bool {
        self.has_left || self.suspended_until.is_some_and(|until| now < until)
    }

    /// When a timer that is `due` fires: not before the end of a suspension.
    pub(super) fn fires_at(&self, due: MonotonicTime) -> MonotonicTime {
        match self.suspended_until {
            Some(until) => due.max(until),
            None => due,
        }
    }

    pub(super) fn suspend(&mut self, until: MonotonicTime) {
        self.suspended_until = Some(until);
    }

    /// Ends the suspension. Returns whether there was one.
    pub(super) fn end_suspension(&mut self) -> bool {
        self.suspended_until.take().is_some()
    }

    pub(super) fn leave(&mut self) {
        self.has_left = true;
    }
}
