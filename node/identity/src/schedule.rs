//! Renewal times, retry delays, and waiting by the wall clock.

use super::{ca::BACKDATE, certificate::PeerCertificate};
use aws_lc_rs::digest::{SHA256, digest};
use rustls_pki_types::UnixTime;
use std::time::Duration;

/// The share of its lifetime after which a certificate is renewed, in percent: two thirds, as in ACME clients and step-ca.
const RENEW_AFTER_PERCENT: f64 = 200.0 / 3.0;
/// The maximum deviation from that share for each certificate, in percent, so that nodes that joined together do not renew
/// together.
const JITTER_PERCENT: f64 = 5.0;
/// The share of the remaining lifetime to wait after a failed attempt: one in this many.
const RETRY_DIVISOR: u32 = 60;
/// The minimum wait after a failed attempt.
const RETRY_MIN: Duration = Duration::from_secs(1);
/// The maximum wait after a failed attempt.
const RETRY_MAX: Duration = Duration::from_secs(60 * 60);
/// The maximum time to sleep before checking the wall clock again, which may be changed, or advance while the host is
/// suspended.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// When a certificate was issued. Its validity begins `BACKDATE` earlier, so that peers with slow clocks accept it at once. A
/// certificate whose whole validity is no longer than `BACKDATE` is taken as not backdated.
fn issued_at(certificate: &PeerCertificate) -> u64 {
    let issued = certificate.not_before.as_secs().saturating_add(BACKDATE.as_secs());
    if issued < certificate.not_after.as_secs() { issued } else { certificate.not_before.as_secs() }
}

/// The certificate's lifetime since it was issued.
pub(super) fn lifetime(certificate: &PeerCertificate) -> Duration {
    Duration::from_secs(certificate.not_after.as_secs().saturating_sub(issued_at(certificate)))
}

/// When the certificate `der` is due for renewal: after two thirds of its lifetime, ±5 %. The deviation is derived from
/// its bytes, so that a restart does not change it.
pub(crate) fn renewal_time(certificate: &PeerCertificate, der: &[u8]) -> UnixTime {
    let hash = digest(&SHA256, der);
    let bits = hash.as_ref().iter().take(4).fold(0_u32, |bits, byte| bits << 8 | u32::from(*byte));
    // Maps the first 32 bits of the hash to the range from -JITTER_PERCENT to +JITTER_PERCENT.
    let jitter = JITTER_PERCENT * (2.0 * f64::from(bits) / f64::from(u32::MAX) - 1.0);
    let after = lifetime(certificate).mul_f64((RENEW_AFTER_PERCENT + jitter) / 100.0);
    UnixTime::since_unix_epoch(Duration::from_secs(issued_at(certificate)) + after)
}

/// How long to wait after a failed attempt, when the certificate expires in `left`. `jitter` (0 to 1) spreads nodes that failed
/// together.
pub fn retry_delay(left: Duration, jitter: f64) -> Duration {
    (left / RETRY_DIVISOR).mul_f64(0.75 + jitter.clamp(0.0, 1.0) / 2.0).clamp(RETRY_MIN, RETRY_MAX)
}

/// The time from `now` until `at`; zero if it has passed.
pub fn time_left(at: UnixTime, now: UnixTime) -> Duration {
    Duration::from_secs(at.as_secs().saturating_sub(now.as_secs()))
}

/// Waits until the wall clock reaches `at`.
pub async fn sleep_until(at: UnixTime) {
    reached_by(UnixTime::now, at).await;
}

/// [`sleep_until`] with a `clock` that tests can replace.
async fn reached_by(clock: impl Fn() -> UnixTime, at: UnixTime) {
    loop {
        let left = time_left(at, clock());
        if left.is_zero() {
            return;
        }
        tokio::time::sleep(left.min(CLOCK_CHECK_INTERVAL)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::instant::from_seconds;
    use proptest::prelude::*;

    fn certificate(not_before: i64, not_after: i64) -> PeerCertificate {
        PeerCertificate {
            spiffe: "spiffe://c/worker/w".parse().unwrap(),
            names: vec![],
            not_before: from_seconds(not_before),
            not_after: from_seconds(not_after),
            grant: None,
            vouchers: vec![],
            held_since: from_seconds(not_before),
            public_key: vec![],
        }
    }

    proptest! {
        #[test]
        fn it_is_two_thirds_of_the_life_since_the_issue_and_the_same_at_each_look(
            lifetime in 10..1_000_000_000_i64,
            der in any::<[u8; 8]>(),
        ) {
            // Backdated by an hour, as by the CA.
            let certificate = certificate(1_000_000, 1_000_000 + 3600 + lifetime);
            let at = renewal_time(&certificate, &der);
            let part = (at.as_secs() as f64 - 1_003_600.0) / lifetime as f64;
            // Rounding down loses up to one second.
            prop_assert!((0.6166 - 1.0 / lifetime as f64..=0.7167).contains(&part), "{part}");
            prop_assert_eq!(renewal_time(&certificate, &der), at);
        }
    }

    #[test]
    fn certificates_of_one_moment_are_renewed_at_different_ones() {
        let certificate = certificate(0, 30 * 86_400);
        let times: std::collections::BTreeSet<u64> =
            (0..100_u8).map(|n| renewal_time(&certificate, &[n]).as_secs()).collect();
        assert!(times.len() > 90);
    }

    #[test]
    fn a_certificate_that_is_not_backdated_has_its_time_too() {
        let at = renewal_time(&certificate(1_000, 1_060), b"x").as_secs();
        assert!((1_036..=1_044).contains(&at), "{at}");
    }

    #[test]
    fn retries_come_faster_as_the_end_comes_nearer_and_are_bounded() {
        let delay = |left: u64, jitter: f64| retry_delay(Duration::from_secs(left), jitter);
        assert_eq!(delay(0, 0.5), RETRY_MIN);
        assert_eq!(delay(600, 0.5), Duration::from_secs(10));
        assert_eq!(delay(30 * 86_400, 0.5), RETRY_MAX);
        assert!(delay(600, 0.0) < delay(600, 1.0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_wait_follows_the_wall_clock() {
        let month = Duration::from_hours(30 * 24);
        for (suspended, expected) in [(Duration::ZERO, month), (month, CLOCK_CHECK_INTERVAL)] {
            let start = tokio::time::Instant::now();
            let clock = || {
                let skipped = if start.elapsed().is_zero() { Duration::ZERO } else { suspended };
                UnixTime::since_unix_epoch(start.elapsed() + skipped)
            };
            reached_by(clock, UnixTime::since_unix_epoch(month)).await;
            assert_eq!(start.elapsed(), expected);
        }
    }
}
