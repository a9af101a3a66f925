//! Detects connections that have fallen silent.
//!
//! Silence is evidence about a connection, never about a call: a slow method on a live connection is not penalised, because
//! probes get responses beside it. Time is counted in ticks, so that a node that was paused itself blames no connection.

use std::time::Duration;

/// The interval at which [`SilenceDetector::tick`] is called.
pub const TICK: Duration = Duration::from_millis(100);
/// Quiet ticks after which a probe is sent.
const PROBE_AFTER: u32 = 4;
/// Quiet ticks after which the probe is overdue: longer than a pause of 1 s, and than two round trips around the world.
const SILENT_AFTER: u32 = 12;
/// How long a connection, or a dial, may be quiet before calls avoid it.
pub const SILENCE_TIMEOUT: Duration = TICK.saturating_mul(SILENT_AFTER);

/// What is known about a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionState {
    /// Nothing is overdue.
    Live,
    /// Requests have waited for a while: send one probe.
    Probing,
    /// The probe is overdue, too: send new calls elsewhere, and dial a second connection.
    Silent,
}

/// The detector of one connection.
#[derive(Clone, Debug, Default)]
pub struct SilenceDetector {
    quiet_ticks: u32,
}

impl SilenceDetector {
    /// Advances by one [`TICK`], in which something was `received` or not, and after which a response is `expected` or not.
    pub fn tick(&mut self, received: bool, expected: bool) -> ConnectionState {
        if received {
            self.quiet_ticks = 0;
        } else if expected || !self.is_idle() {
            // Goes on after the callers have given up: short deadlines must not hide a dead connection.
            self.quiet_ticks = self.quiet_ticks.saturating_add(1);
        }
        match self.quiet_ticks {
            ..PROBE_AFTER => ConnectionState::Live,
            PROBE_AFTER..SILENT_AFTER => ConnectionState::Probing,
            SILENT_AFTER.. => ConnectionState::Silent,
        }
    }

    /// Whether ticks can be skipped until a response is expected.
    pub fn is_idle(&self) -> bool {
        self.quiet_ticks == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_of_a_second_is_no_silence_and_one_of_two_is_whatever_the_deadlines() {
        for deadline in 1..50 {
            let mut detector = SilenceDetector::default();
            let states: Vec<_> = (0..20).map(|tick| detector.tick(false, tick < deadline)).collect();
            assert_eq!([states[9], states[19]], [ConnectionState::Probing, ConnectionState::Silent]);
            assert_eq!(detector.tick(true, true), ConnectionState::Live);
            assert!((0..100).all(|_| detector.tick(false, false) == ConnectionState::Live));
        }
    }
}
