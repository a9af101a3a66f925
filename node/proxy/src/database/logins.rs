//! Whether PostgreSQL's `pg_hba.conf` denies the node's clients.
//!
//! The server *denies* a login with the code 28000, before it asks for a password. It does so to the check if the file lacks a
//! line for the node's address, but also if that line names only the application's user. The connections of clients tell the two
//! apart.

use super::symptoms::BRIEF;
use p2p_types::MonotonicTime;
use std::{collections::BTreeMap, time::Duration};

/// How long a connection that has ended is evidence.
const RECENT: Duration = Duration::from_secs(60);

/// What one of PostgreSQL's first responses says about a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoginResponse {
    /// The server has declined encryption, and its next response decides.
    Undecided,
    Denied,
    /// `pg_hba.conf` has a line for the client.
    Admitted,
    /// The start of TLS, or another error.
    Other,
}

impl LoginResponse {
    pub(crate) fn of(response: &[u8]) -> Self {
        match response {
            b"N" => Self::Undecided,
            [b'R', ..] => Self::Admitted,
            // After the length, each field of an error is a letter and a text.
            [b'E', _, _, _, _, fields @ ..]
                if fields.split(|byte| *byte == 0).any(|field| field == b"C28000") =>
            {
                Self::Denied
            }
            _ => Self::Other,
        }
    }
}

/// The evidence of one instance. Only connections on which the server has sent bytes count, so a port check does not.
#[derive(Debug, Default)]
pub(crate) struct Logins {
    /// When the server first responded on each open connection. Connections are numbered in the order in which they open.
    open: BTreeMap<u64, MonotonicTime>,
    /// When the last connection ended that had lasted, or was seen to get in.
    worked_at: Option<MonotonicTime>,
    /// When the last of the other connections ended.
    failed_at: Option<MonotonicTime>,
}

impl Logins {
    /// The server has sent bytes on `connection` for the first time.
    pub(crate) fn record_response(&mut self, connection: u64, now: MonotonicTime) {
        self.open.insert(connection, now);
    }

    /// `connection` has ended. `is_admitted` if its bytes have shown that it got past `pg_hba.conf`.
    pub(crate) fn record_end(&mut self, connection: u64, is_admitted: bool, now: MonotonicTime) {
        let Some(since) = self.open.remove(&connection) else { return };
        if is_admitted || now.since(since) >= BRIEF {
            self.worked_at = Some(now);
        } else {
            self.failed_at = Some(now);
        }
    }

    /// Whether clients have tried recently, and none of them seems to have got in.
    pub(crate) fn seem_denied(&self, now: MonotonicTime) -> bool {
        let is_recent = |at: Option<MonotonicTime>| at.is_some_and(|at| now.since(at) < RECENT);
        let has_session = self.open.values().any(|since| now.since(*since) >= BRIEF);
        is_recent(self.failed_at) && !is_recent(self.worked_at) && !has_session
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    fn at(second: u64) -> MonotonicTime {
        MonotonicTime::at(Duration::from_secs(second))
    }

    #[test]
    fn only_the_code_28000_is_a_denial() {
        assert_eq!(LoginResponse::of(b"E\0\0\0\x13SFATAL\0C28000\0\0"), LoginResponse::Denied);
        assert_eq!(LoginResponse::of(b"E\0\0\0\x13SFATAL\0C53300\0\0"), LoginResponse::Other);
        assert_eq!(LoginResponse::of(b"R\0\0\0\x08\0\0\0\0E\0C28000\0"), LoginResponse::Admitted);
        assert_eq!(LoginResponse::of(b"N"), LoginResponse::Undecided);
        assert_eq!(LoginResponse::of(b"S"), LoginResponse::Other);
    }

    #[test]
    fn a_port_check_is_no_evidence_and_an_idle_pool_outweighs_a_wrong_user() {
        let mut logins = Logins::default();
        logins.record_end(1, false, at(0));
        assert!(!logins.seem_denied(at(0)));
        logins.record_response(2, at(0));
        logins.record_response(3, at(600));
        logins.record_end(3, false, at(600));
        assert!(!logins.seem_denied(at(600)));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn logins_seem_denied_if_all_of_the_last_minute_were_brief(
            connections in vec((0..90_u64, 0..2_u64, any::<bool>()), 1..20),
            pause in 0..90_u64,
        ) {
            let mut logins = Logins::default();
            let mut now = 0;
            let mut ends = Vec::new();
            for (gap, lifetime, is_admitted) in connections {
                logins.record_response(1, at(now + gap));
                now += gap + lifetime;
                logins.record_end(1, is_admitted, at(now));
                ends.push((now, is_admitted || lifetime > 0));
            }
            now += pause;
            ends.retain(|(end, _)| now - end < 60);
            let expected = !ends.is_empty() && ends.iter().all(|(_, has_worked)| !has_worked);
            prop_assert_eq!(logins.seem_denied(at(now)), expected);
        }
    }
}
