//! The gRPC status of a call for which the upstream has sent no status.

use http::StatusCode;
use tonic::Code;

/// The gRPC code for an HTTP status (gRPC, "HTTP to gRPC Status Code Mapping").
pub(crate) fn of_http(status: StatusCode) -> Code {
    match status.as_u16() {
        400 => Code::Internal,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::Unimplemented,
        429 | 502..=504 => Code::Unavailable,
        _ => Code::Unknown,
    }
}

/// Why the stream of a call has broken.
pub(super) enum StreamBreak {
    /// The process has violated HTTP/2.
    ProtocolViolation,
    /// This node has reset the stream: the caller is gone, or has lost its access. The process is not at fault.
    ResetByNode,
    /// The process has cancelled the call. Servers do so at the deadline, which the caller has chosen.
    CancelledByProcess,
    /// The process has reset the stream, or its connection is lost. The caller gets this code.
    Cut(Code),
}

impl StreamBreak {
    pub(super) fn of(error: &h2::Error) -> Self {
        // The HTTP/2 library itself raises an error only if the other side violates the protocol.
        if error.is_library() {
            return Self::ProtocolViolation;
        }
        if error.is_reset() && !error.is_remote() {
            return Self::ResetByNode;
        }
        let code = match error.reason() {
            Some(reason) if error.is_reset() => of_reset(reason),
            Some(_) | None => Code::Unavailable,
        };
        if code == Code::Cancelled { Self::CancelledByProcess } else { Self::Cut(code) }
    }
}

/// The gRPC code for the error code of RST_STREAM (gRPC over HTTP/2, "Errors").
fn of_reset(reason: h2::Reason) -> Code {
    match reason {
        h2::Reason::REFUSED_STREAM => Code::Unavailable,
        h2::Reason::CANCEL => Code::Cancelled,
        h2::Reason::ENHANCE_YOUR_CALM => Code::ResourceExhausted,
        h2::Reason::INADEQUATE_SECURITY => Code::PermissionDenied,
        _ => Code::Internal,
    }
}
