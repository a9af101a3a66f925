//! How a call ended, and the one table of what metrics, statistics, traces and the balancer make of that.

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

/// How a call, or one attempt of it, ended. The variants are ordered by cause: caller, server, network, and the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CallOutcome {
    /// OK.
    Success,
    /// A status that judges the request, such as NOT_FOUND.
    ClientError,
    /// The caller gave up.
    Cancelled,
    /// Its deadline passed.
    Timeout,
    /// The server lacks the method.
    Unimplemented,
    /// The server had no room for it.
    Overloaded,
    /// The server failed, with the status of this name.
    ServerError(&'static str),
    /// There was no connection, so nothing was sent.
    ConnectFailure,
    /// The connection or stream broke.
    Reset,
    /// The provider's node did not process it, so another may.
    Refused,
    /// A node's policy or limits kept it from every endpoint.
    Denied,
    /// It ended as planned, as by an idle timeout or a graceful close.
    Planned,
}

/// What an outcome counts as.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Class {
    /// Statistics count it as failed, and an upstream's metrics name its status.
    pub failed: bool,
    /// `p2p_requests_failed_total` and the alerts count it.
    pub fault: bool,
    /// A server span is an error, as OpenTelemetry's conventions say.
    pub span_error: bool,
    /// The balancer counts it against the endpoint. A caller may have cancelled because the endpoint hangs.
    pub(crate) endpoint_error: bool,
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

    /// Its row of the table.
    pub fn class(self) -> Class {
        let [failed, fault, span_error, endpoint_error] = match self {
            Self::Success | Self::ClientError | Self::Denied | Self::Planned => [false; 4],
            Self::Cancelled => [false, false, false, true],
            Self::Unimplemented => [false, false, true, true],
            Self::Overloaded => [true, false, false, true],
            Self::Timeout | Self::ServerError(_) | Self::Reset => [true; 4],
            // Harmless while another endpoint takes the call.
            Self::ConnectFailure | Self::Refused => [true, true, true, false],
        };
        Class { failed, fault, span_error, endpoint_error }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_recording_rules_count_the_same_statuses_as_faults() {
        let faults = CallOutcome::statuses().filter(|(_, outcome)| outcome.class().fault);
        let names: Vec<_> = faults.map(|(name, _)| name).collect();
        let rules = include_str!("../../../deploy/prometheus/rules.yml");
        assert!(rules.contains(&format!("code!~\"{}\"", names.join("|"))), "{names:?}");
    }
}
