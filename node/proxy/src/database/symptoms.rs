//! What in the traffic of a server calls for a check in its protocol.
//!
//! PostgreSQL and MySQL can log each such check, so the routine check tests only their port. An open port does not show that a
//! server hangs or refuses clients; the connections of its real clients do. A *symptom* is a connection that is brief, or gets no
//! response. It proves nothing: a good session, a cancel and `nc -z` are brief, too, and TLS hides the difference. So a symptom
//! only asks for a check, and such checks are spaced.

use super::silence::{Silence, Waiting};
use p2p_types::{MonotonicTime, lock};
use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

/// A connection that ends within this time is brief.
pub(crate) const BRIEF: Duration = Duration::from_secs(1);
/// The least time between two checks that symptoms ask for.
const SPACING: Duration = Duration::from_secs(10);
/// The same if the only symptom is one silent established connection, as after a long query or MySQL's `COM_STMT_CLOSE`.
const LONE_SILENCE_SPACING: Duration = Duration::from_secs(60);

/// Shared by all connections of an instance.
#[derive(Debug, Default)]
pub struct Symptoms {
    /// How many connections have been numbered.
    connections: AtomicU64,
    /// Whether any client gets a response.
    towards_all: Silence,
    /// Whether new connections get a response. The sessions of a pool may go on while the process that accepts new sessions
    /// hangs.
    towards_new: Silence,
    /// Whether a connection has been brief since symptoms last asked for a check.
    has_brief_connection: AtomicBool,
    next_check: Mutex<NextCheck>,
}

/// From when on symptoms may ask for a check again.
#[derive(Debug, Default)]
struct NextCheck {
    for_any: MonotonicTime,
    for_lone_silence: MonotonicTime,
}

impl Symptoms {
    /// A number that no other connection of the instance has, and that is not 0.
    pub(crate) fn number_connection(&self) -> u64 {
        self.connections.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// A client has opened `connection`.
    pub(crate) fn record_connect(&self, connection: u64) {
        self.towards_new.record_wait(connection);
    }

    /// A client has sent bytes on `connection`.
    pub(crate) fn record_client_bytes(&self, connection: u64) {
        self.towards_all.record_wait(connection);
    }

    /// The server has sent bytes, or closed a connection. `is_first` if it has done nothing on that connection before.
    pub(crate) fn record_response(&self, is_first: bool) {
        self.towards_all.clear();
        if is_first {
            self.towards_new.clear();
        }
    }

    /// A connection has ended after `lifetime`.
    pub(crate) fn record_end(&self, lifetime: Duration) {
        if lifetime < BRIEF {
            self.has_brief_connection.store(true, Ordering::Relaxed);
        }
    }

    /// Call this once per health check. Returns whether that check must speak the protocol. A symptom waits until it may ask for
    /// a check, and asks once.
    pub(crate) fn take(&self, now: MonotonicTime) -> bool {
        let established = self.towards_all.advance();
        let new = self.towards_new.advance();
        let mut next_check = lock(&self.next_check);
        if now < next_check.for_any {
            return false;
        }
        let has_other_symptom = established == Waiting::Several
            || new != Waiting::Nobody
            || self.has_brief_connection.load(Ordering::Relaxed);
        if !has_other_symptom {
            if established == Waiting::Nobody || now < next_check.for_lone_silence {
                return false;
            }
            next_check.for_lone_silence = now + LONE_SILENCE_SPACING;
        }
        next_check.for_any = now + SPACING;
        self.towards_all.clear();
        self.towards_new.clear();
        self.has_brief_connection.store(false, Ordering::Relaxed);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};

    /// The seconds at which a check is asked for, if `traffic` precedes each of the routine checks, which are 5 s apart.
    fn checks(traffic: impl Fn(&Symptoms, u64)) -> Vec<u64> {
        let symptoms = Symptoms::default();
        let mut checks = Vec::new();
        for second in (0..=70).step_by(5) {
            traffic(&symptoms, second);
            if symptoms.take(MonotonicTime::at(Duration::from_secs(second))) {
                checks.push(second);
            }
        }
        checks
    }

    #[test]
    fn a_busy_pool_does_not_hide_a_new_client_that_gets_no_response() {
        let traffic = |symptoms: &Symptoms, second: u64| {
            if second == 0 {
                symptoms.record_connect(1);
            }
            symptoms.record_response(false);
        };
        assert_eq!(checks(traffic), [5]);
    }

    #[test]
    fn one_silent_connection_asks_once_a_minute_and_a_second_one_does_not_wait_for_that() {
        assert_eq!(checks(|symptoms, _| symptoms.record_client_bytes(1)), [5, 65]);
        let traffic = |symptoms: &Symptoms, second: u64| {
            if second <= 20 {
                symptoms.record_client_bytes(if second == 20 { 2 } else { 1 });
            }
        };
        assert_eq!(checks(traffic), [5, 20]);
    }

    #[test]
    fn a_brief_connection_asks_within_ten_seconds_and_a_lasting_one_never() {
        let traffic = |symptoms: &Symptoms, second: u64| {
            symptoms.record_end(if second <= 5 { Duration::ZERO } else { BRIEF });
        };
        assert_eq!(checks(traffic), [0, 10]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn no_traffic_brings_checks_closer_than_their_spacing(events in any::<[u8; 15]>()) {
            let checks = checks(|symptoms, second| match events[usize::try_from(second / 5).unwrap()] % 5 {
                0 => symptoms.record_connect(1),
                1 => symptoms.record_response(true),
                2 => symptoms.record_end(Duration::ZERO),
                connection => symptoms.record_client_bytes(connection.into()),
            });
            prop_assert!(checks.is_sorted_by(|earlier, later| later - earlier >= SPACING.as_secs()));
        }
    }
}
