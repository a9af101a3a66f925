//! How a call ended, and the one table by which metrics, statistics, traces and the balancer classify that outcome.

use std::time::Duration;

/// A healthy service may miss a shorter timeout: one new connection or a pause of the scheduler takes as long.
pub const MIN_TIMEOUT: Duration = Duration::from_millis(80);

/// gRPC libraries reject an oversized or undecodable request with the status of a failure. Only these messages tell them apart.
const BAD_REQUESTS: [&str; 8] = [
    "received message larger than max",     // C, Go, Node.js
    "received message exceeds the maximum", // .NET
    "grpc message exceeds maximum size",    // Java
    "metadata size exceeds",                // C
    "deserializing request",                // Python, Node.js
    "error unmarshalling request",          // Go
    "invalid protobuf byte sequence",       // Java
    "failed to decode protobuf message",    // tonic
];

/// gRPC's statuses by number, and what each means if a server sends it.
static STATUSES: [(&str, CallOutcome); 17] = [
    ("OK", CallOutcome::Success),
    ("CANCELLED", CallOutcome::Cancelled),
    ("UNKNOWN", CallOutcome::ServerError("UNKNOWN")),
    ("INVALID_ARGUMENT", CallOutcome::ClientError),
    ("DEADLINE_EXCEEDED", CallOutcome::Timeout),
    ("NOT_FOUND", CallOutcome::ClientError),
    ("ALREADY_EXISTS", CallOutcome::ClientError),
    ("PERMISSION_DENIED", CallOutcome::ClientError),
    ("RESOURCE_EXHAUSTED", CallOutcome::Overloaded),
    ("FAILED_PRECONDITION", CallOutcome::ClientError),
    ("ABORTED", CallOutcome::ClientError),
    ("OUT_OF_RANGE", CallOutcome::ClientError),
    ("UNIMPLEMENTED", CallOutcome::Unimplemented),
    ("INTERNAL", CallOutcome::ServerError("INTERNAL")),
    ("UNAVAILABLE", CallOutcome::ServerError("UNAVAILABLE")),
    ("DATA_LOSS", CallOutcome::ServerError("DATA_LOSS")),
    ("UNAUTHENTICATED", CallOutcome::ClientError),
];

/// The HTTP errors that statistics count apart. The others share a name per class, so that rows stay small.
static HTTP_ERRORS: [(u16, &str); 13] = [
    (400, "HTTP 400"),
    (401, "HTTP 401"),
    (403, "HTTP 403"),
    (404, "HTTP 404"),
    (405, "HTTP 405"),
    (409, "HTTP 409"),
    (413, "HTTP 413"),
    (422, "HTTP 422"),
    (429, "HTTP 429"),
    (500, "HTTP 500"),
    (502, "HTTP 502"),
    (503, "HTTP 503"),
    (504, "HTTP 504"),
];
const OTHER_4XX: &str = "HTTP 4xx";
const OTHER_5XX: &str = "HTTP 5xx";

/// The name under which statistics count an HTTP status; `None` if it is no error.
pub fn http_error_name(status: u16) -> Option<&'static str> {
    let class = match status {
        ..400 => return None,
        400..500 => OTHER_4XX,
        // RFC 9110 § 15: an invalid status is processed as a 5xx.
        500.. => OTHER_5XX,
    };
    Some(HTTP_ERRORS.iter().find(|(known, _)| *known == status).map_or(class, |(_, name)| name))
}

/// How a call, or one attempt of it, ended. The variants are ordered by cause: caller, server, network, and the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    /// OK.
    Success,
    /// A status that judges the request, such as NOT_FOUND.
    ClientError,
    /// The caller gave up.
    Cancelled,
    /// The call's deadline passed.
    Timeout,
    /// The server lacks the method.
    Unimplemented,
    /// The server had no capacity for the call.
    Overloaded,
    /// The server failed, with the status of this name.
    ServerError(&'static str),
    /// There was no connection, so nothing was sent.
    ConnectFailure,
    /// The connection or stream broke.
    Reset,
    /// The provider's node did not process the call, so another node may.
    Refused,
    /// A node rejected the call: for its policy, the caller's limits, or a malformed request.
    Denied,
    /// The call ended as planned, as by a drain, a shutdown, an idle timeout or a graceful close.
    Planned,
}

/// How an outcome is classified.
#[derive(Clone, Copy, Debug)]
pub struct OutcomeClass {
    /// Statistics, `p2p_requests_failed_total` and client spans count the call as failed.
    pub failed: bool,
    /// A server span is an error, as OpenTelemetry's conventions say.
    pub span_error: bool,
    /// The balancer counts the call against the endpoint. A caller may have cancelled because the endpoint hangs.
    pub endpoint_error: bool,
}

impl CallOutcome {
    /// The name and the outcome of each gRPC status, by number.
    pub fn statuses() -> impl Iterator<Item = (&'static str, Self)> {
        STATUSES.iter().copied()
    }

    /// The outcome of a gRPC status, if nothing else is known. Numbers that gRPC lacks mean UNKNOWN.
    pub fn of_status(code: impl Into<i32>) -> Self {
        let known = usize::try_from(code.into()).ok().and_then(|code| STATUSES.get(code));
        known.map_or(Self::ServerError("UNKNOWN"), |(_, outcome)| *outcome)
    }

    /// The outcome of a complete response of an HTTP server. A 429 is the caller's: servers mostly limit each user apart.
    pub fn of_http(status: u16) -> Self {
        match http_error_name(status) {
            None => Self::Success,
            Some(_) if status < 500 => Self::ClientError,
            Some(name) => Self::ServerError(name),
        }
    }

    /// [`Self::statuses`], and the names of HTTP errors.
    pub fn named() -> impl Iterator<Item = (&'static str, Self)> {
        let http = HTTP_ERRORS.iter().map(|(status, name)| (*name, Self::of_http(*status)));
        let others = [(OTHER_4XX, Self::ClientError), (OTHER_5XX, Self::ServerError(OTHER_5XX))];
        http.chain(others).chain(Self::statuses())
    }

    /// Takes the percent-encoded `message` of a server's status into account: a failure that only rejects an oversized or
    /// undecodable request is the client's error.
    #[must_use]
    pub fn with_message(self, message: &str) -> Self {
        if !matches!(self, Self::Overloaded | Self::ServerError("INTERNAL")) {
            return self;
        }
        let message = message.replace("%20", " ").to_ascii_lowercase();
        if BAD_REQUESTS.iter().any(|text| message.contains(text)) { Self::ClientError } else { self }
    }

    /// Takes the call's `timeout` into account. A deadline is how many callers end their streams, and a healthy service may
    /// miss a very short deadline, so both are treated as cancelled.
    #[must_use]
    pub fn with_timeout(self, timeout: Option<Duration>, is_stream: bool) -> Self {
        let is_callers_choice = is_stream || timeout.is_some_and(|timeout| timeout < MIN_TIMEOUT);
        if self == Self::Timeout && is_callers_choice { Self::Cancelled } else { self }
    }

    /// Takes into account that the call has ended in the queue, after it had `waited` this long for an instance. A call that is
    /// cancelled or times out there is treated as refused, unless its wait was very short: no instance has served it, so it
    /// counts as failed, but against no endpoint.
    #[must_use]
    pub fn in_queue(self, waited: Duration) -> Self {
        let is_dropped = matches!(self, Self::Cancelled | Self::Timeout);
        if is_dropped && waited >= MIN_TIMEOUT { Self::Refused } else { self }
    }

    /// The classification of this outcome.
    pub fn class(self) -> OutcomeClass {
        match self {
            Self::Success | Self::ClientError | Self::Denied | Self::Planned => {
                OutcomeClass { failed: false, span_error: false, endpoint_error: false }
            }
            Self::Cancelled => OutcomeClass { failed: false, span_error: false, endpoint_error: true },
            Self::Unimplemented => OutcomeClass { failed: false, span_error: true, endpoint_error: true },
            Self::Overloaded => OutcomeClass { failed: true, span_error: false, endpoint_error: true },
            Self::Timeout | Self::ServerError(_) | Self::Reset => {
                OutcomeClass { failed: true, span_error: true, endpoint_error: true }
            }
            // Harmless while another endpoint takes the call.
            Self::ConnectFailure | Self::Refused => {
                OutcomeClass { failed: true, span_error: true, endpoint_error: false }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_a_failure_only_if_a_unary_call_had_enough_time() {
        let fails = |outcome: CallOutcome, millis: Option<u64>, is_stream| {
            outcome.with_timeout(millis.map(Duration::from_millis), is_stream).class().failed
        };
        assert!(fails(CallOutcome::Timeout, Some(100), false));
        assert!(fails(CallOutcome::Timeout, None, false));
        assert!(!fails(CallOutcome::Timeout, Some(50), false));
        assert!(!fails(CallOutcome::Timeout, Some(60_000), true));
        assert!(fails(CallOutcome::Reset, Some(1), true));
    }

    #[test]
    fn a_call_that_is_dropped_in_the_queue_fails_once_it_has_waited() {
        let fails =
            |outcome: CallOutcome, millis| outcome.in_queue(Duration::from_millis(millis)).class().failed;
        assert!(fails(CallOutcome::Cancelled, 80));
        assert!(!fails(CallOutcome::Cancelled, 79));
        assert!(!fails(CallOutcome::Denied, 5000));
    }

    #[test]
    fn every_http_error_has_a_known_name_and_only_a_5xx_is_a_failure() {
        for status in 100..1000 {
            let outcome = CallOutcome::of_http(status);
            assert_eq!(outcome.class().failed, status >= 500);
            let named = CallOutcome::named().find(|(name, _)| Some(*name) == http_error_name(status));
            assert_eq!(named.map(|row| row.1), (status >= 400).then_some(outcome));
        }
    }

    #[test]
    fn an_oversized_request_is_not_overload() {
        let fails = |message| CallOutcome::Overloaded.with_message(message).class().failed;
        assert!(!fails("SERVER: Received message larger than max (5000000 vs. 4194304)"));
        assert!(!fails("Received%20message%20larger%20than%20max"));
        assert!(fails("Sent message larger than max (5000000 vs. 4194304)"));
        assert!(fails(""));
    }
}
