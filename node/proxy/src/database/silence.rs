//! Whether a server leaves its clients without a response, judged by the bytes that pass.

use std::sync::atomic::{AtomicU8, Ordering};

/// The server was the last to send, or has been checked since a client did.
const NOBODY_WAITS: u8 = 0;
/// A client has connected or sent bytes since then.
const CLIENT_WAITS: u8 = 1;
/// A client was waiting at the last health check already.
const OVERDUE: u8 = 2;

/// Shared by all connections of an instance. Each method writes only on a change, because threads share the cache line.
#[derive(Debug, Default)]
pub(super) struct Silence(AtomicU8);

impl Silence {
    /// A client has connected, or sent bytes.
    pub(super) fn record_client_bytes(&self) {
        if self.0.load(Ordering::Relaxed) == NOBODY_WAITS {
            self.0.store(CLIENT_WAITS, Ordering::Relaxed);
        }
    }

    /// The server has sent bytes to any client, or closed a connection.
    pub(super) fn record_server_bytes(&self) {
        if self.0.load(Ordering::Relaxed) != NOBODY_WAITS {
            self.0.store(NOBODY_WAITS, Ordering::Relaxed);
        }
    }

    /// Call this once per health check. Returns whether a client has had no response since before the previous call. That is
    /// reported once, so a long query costs one check.
    pub(super) fn take_overdue(&self) -> bool {
        let advance = |state| Some(if state == CLIENT_WAITS { OVERDUE } else { NOBODY_WAITS });
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, advance) == Ok(OVERDUE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        /// The events are c for a client, s for the server, and t for the tick of a health check.
        #[test]
        fn a_silence_lasts_from_a_clients_bytes_through_a_whole_interval(events in "[cstt]{0,40}") {
            let silence = Silence::default();
            // The events since the server has last spoken, or was last checked.
            let mut since = String::new();
            for event in events.chars() {
                since.push(event);
                if event == 'c' {
                    silence.record_client_bytes();
                } else if event == 's' {
                    silence.record_server_bytes();
                    since.clear();
                } else {
                    let ticks = since.trim_start_matches('t').matches('t').count();
                    prop_assert_eq!(silence.take_overdue(), ticks == 2);
                    if ticks == 2 {
                        since.clear();
                    }
                }
            }
        }
    }
}
