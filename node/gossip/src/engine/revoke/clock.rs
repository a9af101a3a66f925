//! The time by which revocations expire.
//!
//! Revocations that expired by a clock that is corrected later would be lost for good: here, and everywhere once a coordinator
//! has merged the segments of its log and signed the result. So this clock never advances faster than the monotonic clock.
//!
//! The wall clock may also have been ahead from the start. So a node *doubts* it once the stored revocations are restored, until
//! another host's clock *confirms* it.

use p2p_types::MonotonicTime;

/// A monotonic time, and the Unix seconds that it stands for.
#[derive(Clone, Copy, Debug)]
struct Origin {
    at: MonotonicTime,
    unix_s: u64,
}

/// Whether the wall clock is trusted to have been right when this node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum WallClockTrust {
    #[default]
    Assumed,
    Doubted,
    /// Another host's clock has agreed with it.
    Confirmed,
}

#[derive(Debug, Default)]
pub(in crate::engine) struct ExpiryClock {
    /// The point from which elapsed time is measured: the first reading, unless the wall clock was doubted.
    origin: Option<Origin>,
    trust: WallClockTrust,
    expiry_s: u64,
    wall_s: u64,
}

impl ExpiryClock {
    /// The wall clock's `unix_s`, but no later than the origin plus the monotonic time since then.
    pub(in crate::engine) fn expiry_time(&mut self, now: MonotonicTime, unix_s: u64) -> u64 {
        let origin = *self.origin.get_or_insert(Origin { at: now, unix_s });
        unix_s.min(origin.unix_s.saturating_add(now.since(origin.at).as_secs()))
    }

    /// Sets this clock back to `signed_at`, the time of the newest stored segment's signature, if that is earlier. Time is
    /// measured from there until [`Self::confirm`]. Has no effect once the wall clock was doubted or confirmed.
    pub(super) fn doubt(&mut self, now: MonotonicTime, unix_s: u64, signed_at: Option<u64>) {
        if self.trust == WallClockTrust::Assumed {
            let earliest = self.expiry_time(now, unix_s).min(signed_at.unwrap_or(unix_s));
            self.trust = WallClockTrust::Doubted;
            self.origin = Some(Origin { at: now, unix_s: earliest });
        }
    }

    /// Records that another host's clock agrees with `unix_s`. If the wall clock was doubted, it becomes the origin again.
    pub(in crate::engine) fn confirm(&mut self, now: MonotonicTime, unix_s: u64) {
        if self.trust == WallClockTrust::Doubted {
            self.origin = Some(Origin { at: now, unix_s });
        }
        self.trust = WallClockTrust::Confirmed;
    }

    /// Records the present time, for the steps that do not get it as an argument.
    pub(in crate::engine) fn advance(&mut self, now: MonotonicTime, unix_s: u64) {
        self.wall_s = unix_s;
        self.expiry_s = self.expiry_time(now, unix_s);
    }

    /// [`Self::expiry_time`] at the last [`Self::advance`].
    pub(super) fn expiry_s(&self) -> u64 {
        self.expiry_s
    }

    /// The wall clock at the last [`Self::advance`].
    pub(super) fn wall_s(&self) -> u64 {
        self.wall_s
    }
}
