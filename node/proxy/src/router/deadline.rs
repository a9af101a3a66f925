//! The `grpc-timeout` header (gRPC over HTTP/2, "Requests").

use http::{HeaderMap, HeaderName, HeaderValue};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;

/// The header with the caller's timeout.
pub const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// The largest number that the header can carry: 8 digits.
const COUNT_MAX: u128 = 99_999_999;

/// How much too early a process may find its time over: [`timeout_header`] rounds down, to milliseconds above 100 s.
const ROUNDED_OFF: Duration = Duration::from_millis(1);

/// Parses `grpc-timeout`: at most 8 digits and a unit.
pub fn grpc_timeout(value: &HeaderValue) -> Option<Duration> {
    let text = value.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(count * 3600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

/// The time left until `deadline`, for the next hop.
pub fn timeout_header(deadline: Instant) -> HeaderValue {
    encode_timeout(deadline.saturating_duration_since(Instant::now()))
}

/// Whether a response is a failure that came when its time was over. A process may enforce `grpc-timeout` itself and respond
/// just before this node's timer fires; tonic's server responds with CANCELLED.
pub(super) fn timed_out(response: &HeaderMap, deadline: Option<Instant>) -> bool {
    let code = p2p_transport::status::code(response).map(|code| Code::from_bytes(code.as_bytes()));
    let tolerance = if matches!(code, Some(Code::Cancelled | Code::DeadlineExceeded)) {
        ROUNDED_OFF
    } else {
        Duration::ZERO
    };
    let failed = code.is_some_and(|code| code != Code::Ok);
    failed && deadline.is_some_and(|deadline| Instant::now() + tolerance >= deadline)
}

/// Formats `left`, rounded down, in the smallest unit from microseconds up for which [`COUNT_MAX`] is enough.
pub(super) fn encode_timeout(left: Duration) -> HeaderValue {
    let seconds = u128::from(left.as_secs());
    let counts = [
        (left.as_micros(), "u"),
        (left.as_millis(), "m"),
        (seconds, "S"),
        (seconds / 60, "M"),
        (seconds / 3600, "H"),
    ];
    let fitting = counts.into_iter().find(|(count, _)| *count <= COUNT_MAX);
    let (count, unit) = fitting.unwrap_or((COUNT_MAX, "H"));
    let value =
        p2p_transport::arena::header_value(&[itoa::Buffer::new().format(count).as_bytes(), unit.as_bytes()]);
    let mut value = value.unwrap_or(HeaderValue::from_static("0n"));
    // A sensitive value stays out of HTTP/2's header table (RFC 7541 § 6.2.3). Each timeout differs, so it would only evict
    // headers that do repeat.
    value.set_sensitive(true);
    value
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Status;

    #[test]
    fn a_timeout_reads_in_every_unit_and_refuses_the_rest() {
        let read = |text| grpc_timeout(&HeaderValue::from_static(text));
        assert_eq!(read("2H"), Some(Duration::from_secs(7200)));
        assert_eq!(read("99999999n"), Some(Duration::from_nanos(99_999_999)));
        assert_eq!(read("250m"), Some(Duration::from_millis(250)));
        for bad in ["", "S", "5", "-1S", "+1S", "1s", "123456789S", "1.5S", " 1S"] {
            assert_eq!(read(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn a_forwarded_timeout_never_grows() {
        let deadline = Instant::now() + Duration::from_millis(1500);
        let left = grpc_timeout(&timeout_header(deadline)).expect("reads back");
        assert!(left <= Duration::from_millis(1500) && left > Duration::from_millis(1000));
        let far =
            grpc_timeout(&timeout_header(Instant::now() + Duration::from_secs(3600))).expect("reads back");
        assert!(far <= Duration::from_secs(3600) && far > Duration::from_secs(3590));
    }

    #[test]
    fn only_a_failure_at_the_end_of_the_time_is_due_to_the_deadline() {
        let response = |status: Status| status.into_http::<()>().into_parts().0.headers;
        let cancelled = response(Status::cancelled("Timeout expired"));
        let (now, later) = (Instant::now(), Instant::now() + Duration::from_secs(3600));
        assert!(timed_out(&cancelled, Some(Instant::now() + Duration::from_micros(900))));
        assert!(timed_out(&response(Status::unavailable("cut off")), Some(now)));
        assert!(!timed_out(&cancelled, Some(later)) && !timed_out(&cancelled, None));
        assert!(!timed_out(&response(Status::ok("")), Some(now)));
        assert!(!timed_out(&HeaderMap::new(), Some(now)), "the status follows in the trailers");
    }

    #[test]
    fn a_long_timeout_is_written_in_larger_units() {
        let hours = |hours: u64| Duration::from_secs(hours * 3600);
        for (left, text) in [
            (Duration::ZERO, "0u"),
            (Duration::from_micros(99_999_999), "99999999u"),
            (Duration::from_secs(100), "100000m"),
            (hours(27), "97200000m"),
            (hours(28), "100800S"),
            (hours(30_000), "1800000M"),
            (hours(2_000_000), "2000000H"),
            (Duration::MAX, "99999999H"),
        ] {
            assert_eq!(encode_timeout(left), text);
        }
    }
}
