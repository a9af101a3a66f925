//! Whether a server leaves its clients without a response, judged by the bytes that pass.

use std::sync::atomic::{AtomicU64, Ordering};

/// The bit that is set once a client has waited at a health check. The other bits say who waits.
const OVERDUE: u64 = 1 << 63;
const NOBODY: u64 = 0;
const SEVERAL: u64 = !OVERDUE;

/// The connections that have had no response for a whole interval between health checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Waiting {
    Nobody,
    One,
    /// One has, and others wait, too.
    Several,
}

/// Shared by all connections of an instance. Each method writes only on a change, because threads share the cache line.
#[derive(Debug, Default)]
pub(super) struct Silence(AtomicU64);

impl Silence {
    /// The client of `connection`, which is not 0, awaits a response.
    pub(super) fn record_wait(&self, connection: u64) {
        let add_waiter = |state: u64| match state & !OVERDUE {
            NOBODY => Some(connection),
            waiter if waiter == connection || waiter == SEVERAL => None,
            _ => Some(state | SEVERAL),
        };
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, add_waiter).ok();
    }

    /// The server has responded to any client, or is being checked.
    pub(super) fn clear(&self) {
        if self.0.load(Ordering::Relaxed) != NOBODY {
            self.0.store(NOBODY, Ordering::Relaxed);
        }
    }

    /// Call this once per health check. Returns who has had no response since before the previous call.
    pub(super) fn advance(&self) -> Waiting {
        let mark = |state| if state == NOBODY { None } else { Some(state | OVERDUE) };
        match self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, mark) {
            Ok(state) if state == OVERDUE | SEVERAL => Waiting::Several,
            Ok(state) if state >= OVERDUE => Waiting::One,
            Ok(_) | Err(_) => Waiting::Nobody,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        /// The events are a and b for two clients, s for the server, and t for the tick of a health check.
        #[test]
        fn a_silence_lasts_from_a_clients_bytes_through_a_whole_interval(events in "[abstt]{0,40}") {
            let silence = Silence::default();
            // The events since the server has last spoken.
            let mut since = String::new();
            for event in events.chars() {
                if event == 's' {
                    silence.clear();
                    since.clear();
                    continue;
                }
                if event == 't' {
                    let is_overdue = since.trim_start_matches('t').contains('t');
                    let expected = match (is_overdue, since.contains('a') && since.contains('b')) {
                        (false, _) => Waiting::Nobody,
                        (true, false) => Waiting::One,
                        (true, true) => Waiting::Several,
                    };
                    prop_assert_eq!(silence.advance(), expected);
                } else {
                    silence.record_wait(u64::from(event));
                }
                since.push(event);
            }
        }
    }
}
