//! The reasons why requests fail, and the single table of what each means in gRPC and in HTTP.

use http::StatusCode;
use tonic::Code;

/// Who is at fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultSource {
    /// The caller. Retrying the same call is pointless, unless the row's `retry` says otherwise, as for a rate limit.
    Caller,
    /// This node.
    Us,
    /// The node or process that provides the method.
    Provider,
}

/// Whether a retry may help.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// No.
    No,
    /// Yes, later.
    Later,
    /// Yes, at another provider; nothing was processed.
    Elsewhere,
}

/// Why a request failed: the closed set shared by responses, logs and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reason {
    /// No node in the cluster knows the method or path.
    Unknown,
    /// The method is known, but none of its providers is alive.
    NoProvider,
    /// A call was forwarded to a node that does not provide the method.
    NotProvided,
    /// The provider could not be reached; nothing was processed.
    ProviderUnreachable,
    /// The connection to the provider broke after the call had been sent.
    ProviderLost,
    /// The process behind a node is at its limit of concurrent calls; nothing was processed.
    ProviderBusy,
    /// The process behind a node did not respond with gRPC.
    UpstreamInvalid,
    /// The provider's descriptors or response cannot be parsed.
    ProviderGarbled,
    /// The caller has not proven who it is.
    Unauthenticated,
    /// The caller may not do this.
    Denied,
    /// The caller has exceeded its rate limit.
    RateLimited,
    /// The caller has reached its limit of concurrent calls.
    TooManyCalls,
    /// This node has reached its limit of concurrent calls; nothing was processed.
    Overloaded,
    /// Malformed input.
    InvalidArgument,
    /// The current state does not allow the request; the message says what to change first.
    Precondition,
    /// Only coordinators can do this; the fault names them.
    NotCoordinator,
    /// The named object does not exist.
    NotFound,
    /// A message exceeds its size limit.
    TooLarge,
    /// Headers or trailers exceed their size limit.
    HeadersTooLarge,
    /// The deadline passed.
    DeadlineExceeded,
    /// The caller did not send its whole request in time.
    RequestLate,
    /// The path does not support the HTTP method.
    MethodNotAllowed,
    /// The request's media type is not supported.
    UnsupportedMediaType,
    /// The caller accepts none of the available media types.
    NotAcceptable,
    /// This node is shutting down.
    ShuttingDown,
    /// A bug in this node.
    Internal,
}

/// What a reason means in gRPC and in HTTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReasonRow {
    /// Upper-case reason in `google.rpc.ErrorInfo` and in HTTP problem documents.
    pub label: &'static str,
    /// gRPC status.
    pub code: Code,
    /// HTTP status.
    pub http: StatusCode,
    /// Who is at fault.
    pub source: FaultSource,
    /// Whether a retry may help.
    pub retry: Retry,
}

const fn row(
    label: &'static str,
    code: Code,
    http: StatusCode,
    source: FaultSource,
    retry: Retry,
) -> ReasonRow {
    ReasonRow { label, code, http, source, retry }
}

impl Reason {
    /// All reasons, in the order of their discriminants.
    pub const ALL: [Self; 26] = [
        Self::Unknown,
        Self::NoProvider,
        Self::NotProvided,
        Self::ProviderUnreachable,
        Self::ProviderLost,
        Self::ProviderBusy,
        Self::UpstreamInvalid,
        Self::ProviderGarbled,
        Self::Unauthenticated,
        Self::Denied,
        Self::RateLimited,
        Self::TooManyCalls,
        Self::Overloaded,
        Self::InvalidArgument,
        Self::Precondition,
        Self::NotCoordinator,
        Self::NotFound,
        Self::TooLarge,
        Self::HeadersTooLarge,
        Self::DeadlineExceeded,
        Self::RequestLate,
        Self::MethodNotAllowed,
        Self::UnsupportedMediaType,
        Self::NotAcceptable,
        Self::ShuttingDown,
        Self::Internal,
    ];

    /// The reason's row in the table.
    pub const fn row(self) -> ReasonRow {
        use FaultSource::{Caller, Provider, Us};
        match self {
            Self::Unknown => {
                row("UNKNOWN_METHOD", Code::Unimplemented, StatusCode::NOT_FOUND, Caller, Retry::No)
            }
            Self::NoProvider => {
                row("NO_PROVIDER", Code::Unavailable, StatusCode::SERVICE_UNAVAILABLE, Provider, Retry::Later)
            }
            Self::NotProvided => {
                row("NOT_PROVIDED", Code::Unavailable, StatusCode::SERVICE_UNAVAILABLE, Us, Retry::Elsewhere)
            }
            Self::ProviderUnreachable => row(
                "PROVIDER_UNREACHABLE",
                Code::Unavailable,
                StatusCode::BAD_GATEWAY,
                Provider,
                Retry::Elsewhere,
            ),
            Self::ProviderLost => {
                row("PROVIDER_LOST", Code::Unavailable, StatusCode::BAD_GATEWAY, Provider, Retry::No)
            }
            Self::ProviderBusy => row(
                "PROVIDER_BUSY",
                Code::ResourceExhausted,
                StatusCode::SERVICE_UNAVAILABLE,
                Provider,
                Retry::Elsewhere,
            ),
            Self::UpstreamInvalid => {
                row("UPSTREAM_INVALID", Code::Internal, StatusCode::BAD_GATEWAY, Provider, Retry::No)
            }
            Self::ProviderGarbled => {
                row("PROVIDER_GARBLED", Code::Internal, StatusCode::BAD_GATEWAY, Provider, Retry::No)
            }
            Self::Unauthenticated => {
                row("UNAUTHENTICATED", Code::Unauthenticated, StatusCode::UNAUTHORIZED, Caller, Retry::No)
            }
            Self::Denied => {
                row("PERMISSION_DENIED", Code::PermissionDenied, StatusCode::FORBIDDEN, Caller, Retry::No)
            }
            Self::RateLimited => row(
                "RATE_LIMITED",
                Code::ResourceExhausted,
                StatusCode::TOO_MANY_REQUESTS,
                Caller,
                Retry::Later,
            ),
            Self::TooManyCalls => row(
                "TOO_MANY_CALLS",
                Code::ResourceExhausted,
                StatusCode::TOO_MANY_REQUESTS,
                Caller,
                Retry::Later,
            ),
            Self::Overloaded => {
                row("OVERLOADED", Code::Unavailable, StatusCode::SERVICE_UNAVAILABLE, Us, Retry::Elsewhere)
            }
            Self::InvalidArgument => {
                row("INVALID_ARGUMENT", Code::InvalidArgument, StatusCode::BAD_REQUEST, Caller, Retry::No)
            }
            Self::Precondition => {
                row("FAILED_PRECONDITION", Code::FailedPrecondition, StatusCode::CONFLICT, Caller, Retry::No)
            }
            Self::NotCoordinator => row(
                "NOT_COORDINATOR",
                Code::FailedPrecondition,
                StatusCode::CONFLICT,
                Caller,
                Retry::Elsewhere,
            ),
            Self::NotFound => row("NOT_FOUND", Code::NotFound, StatusCode::NOT_FOUND, Caller, Retry::No),
            Self::TooLarge => {
                row("TOO_LARGE", Code::ResourceExhausted, StatusCode::PAYLOAD_TOO_LARGE, Caller, Retry::No)
            }
            Self::HeadersTooLarge => row(
                "HEADERS_TOO_LARGE",
                Code::ResourceExhausted,
                StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
                Caller,
                Retry::No,
            ),
            Self::DeadlineExceeded => row(
                "DEADLINE_EXCEEDED",
                Code::DeadlineExceeded,
                StatusCode::GATEWAY_TIMEOUT,
                Provider,
                Retry::No,
            ),
            Self::RequestLate => row(
                "REQUEST_TIMEOUT",
                Code::DeadlineExceeded,
                StatusCode::REQUEST_TIMEOUT,
                Caller,
                Retry::Later,
            ),
            Self::MethodNotAllowed => row(
                "METHOD_NOT_ALLOWED",
                Code::Unimplemented,
                StatusCode::METHOD_NOT_ALLOWED,
                Caller,
                Retry::No,
            ),
            Self::UnsupportedMediaType => row(
                "UNSUPPORTED_MEDIA_TYPE",
                Code::InvalidArgument,
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                Caller,
                Retry::No,
            ),
            Self::NotAcceptable => {
                row("NOT_ACCEPTABLE", Code::InvalidArgument, StatusCode::NOT_ACCEPTABLE, Caller, Retry::No)
            }
            Self::ShuttingDown => {
                row("SHUTTING_DOWN", Code::Unavailable, StatusCode::SERVICE_UNAVAILABLE, Us, Retry::Elsewhere)
            }
            Self::Internal => {
                row("INTERNAL", Code::Internal, StatusCode::INTERNAL_SERVER_ERROR, Us, Retry::No)
            }
        }
    }
}
