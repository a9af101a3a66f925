//! What in the traffic of a server calls for a check in its protocol.
//!
//! PostgreSQL and MySQL can log each such check, so the routine check tests only their port. An open port does not show that a
//! server hangs or refuses clients; the connections of its real clients do.

use super::{CheckResult, CheckStep, Database, next_step, silence::Silence};
use std::sync::atomic::{AtomicBool, Ordering};

/// How many responses of a connection may be a refusal. PostgreSQL first declines TLS, and then refuses the client.
const FIRST_RESPONSES: usize = 2;

/// Shared by all connections of an instance.
#[derive(Debug, Default)]
pub struct Symptoms {
    /// Whether any client gets a response.
    towards_all: Silence,
    /// Whether new connections get a response. The sessions of a pool may go on while the process that accepts new sessions
    /// hangs.
    towards_new: Silence,
    /// Whether the server has refused a client since the last check.
    has_refused: AtomicBool,
}

impl Symptoms {
    /// A client has connected.
    pub fn client_connected(&self) {
        self.towards_all.record_client_bytes();
        self.towards_new.record_client_bytes();
    }

    /// A client has sent bytes.
    pub fn record_client_bytes(&self) {
        self.towards_all.record_client_bytes();
    }

    /// The server has sent `bytes` on a connection after this many `earlier` responses, or has closed the connection if `bytes`
    /// is empty.
    pub fn record_server_bytes(&self, database: Database, earlier: usize, bytes: &[u8]) {
        self.towards_all.record_server_bytes();
        if earlier >= FIRST_RESPONSES {
            return;
        }
        self.towards_new.record_server_bytes();
        if let CheckStep::End(CheckResult::NotReady(_) | CheckResult::RefusesAddress(_)) =
            next_step(database, bytes)
        {
            self.has_refused.store(true, Ordering::Relaxed);
        }
    }

    /// Call this once per health check. Returns whether that check must speak the protocol; each symptom is reported once.
    pub fn take(&self) -> bool {
        // Each of the three advances or resets its state, so all must be evaluated.
        let is_silent_to_all = self.towards_all.take_overdue();
        let is_silent_to_new = self.towards_new.take_overdue();
        let has_refused = self.has_refused.swap(false, Ordering::Relaxed);
        is_silent_to_all || is_silent_to_new || has_refused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_pool_does_not_hide_a_new_client_that_gets_no_response() {
        let symptoms = Symptoms::default();
        symptoms.client_connected();
        let ticks = [(); 3].map(|()| {
            symptoms.record_server_bytes(Database::Postgres, 9, b"a row");
            symptoms.take()
        });
        assert_eq!(ticks, [false, true, false]);
    }

    #[test]
    fn a_refusal_of_the_host_calls_for_a_check_and_a_wrong_password_does_not() {
        for (code, is_symptom) in [(1129_u16, true), (1045, false)] {
            let symptoms = Symptoms::default();
            let [low, high] = code.to_le_bytes();
            symptoms.client_connected();
            symptoms.record_server_bytes(Database::MySql, 0, &[3, 0, 0, 0, 0xff, low, high]);
            symptoms.record_server_bytes(Database::MySql, 1, &[]);
            assert_eq!([symptoms.take(), symptoms.take()], [is_symptom, false]);
        }
    }
}
