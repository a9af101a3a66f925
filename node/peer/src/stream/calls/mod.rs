//! Bookkeeping for a peer stream: the calls in flight in each direction, and the credit of each response.
//!
//! A peer stream carries many calls between two nodes as frames of one gRPC stream. This module decides, without I/O, which
//! call a frame belongs to and whether the peer follows the rules. A peer that breaks one ([`Violation`]) is broken or
//! hostile, and the stream ends. Frames for calls that have ended are not violations, since they may have crossed with the
//! end.
//!
//! | file | contents |
//! |---|---|
//! | `window` `grants` | the credit of a response; how the caller renews and raises it |
//! | `outbound` | the calls that this side makes |
//! | `served` | the calls that this side serves |

mod grants;
mod outbound;
mod served;
#[cfg(test)]
mod tests;
mod window;

pub(crate) use grants::Grants;
pub(crate) use outbound::{Arrival, OutboundCalls, Part};
pub(crate) use served::Served;
pub(crate) use window::Window;

use p2p_transport::{outgoing::REQUEST_MAX, window::WINDOW_MAX};

/// The maximum number of body bytes in one part of a response.
pub(crate) const CHUNK_MAX: usize = 16 * 1024;
/// How many bytes of a response's body may be sent ahead of its reader, until the caller grants more.
pub(crate) const CREDIT: u32 = 64 * 1024;
/// The maximum size of a call's headers, and of its trailers, in bytes.
pub(crate) const HEADERS_MAX: usize = 32 * 1024;
/// How many concurrent calls one side accepts over a stream.
pub(crate) const CALLS_MAX: u32 = 1024;

/// A rule of the stream that the peer has broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Violation {
    /// A frame for a call that was never made.
    #[error("a frame for a call that was never made")]
    UnknownCall,
    /// Call numbers must increase.
    #[error("a call whose number is not higher than the previous one")]
    NumberReused,
    /// Only the first part of a response must contain its head.
    #[error("an answer with a missing or repeated head")]
    Head,
    /// Headers and trailers cost no credit, so each response has them once.
    #[error("headers after the first part of an answer, or trailers before the last")]
    Misplaced,
    /// A part of a response over [`CHUNK_MAX`].
    #[error("a part of an answer of more than {CHUNK_MAX} bytes")]
    Chunk,
    /// An empty part of a response.
    #[error("an empty part of an answer")]
    Empty,
    /// More of a response than the credit allows.
    #[error("more of an answer than its credit allows")]
    OverCredit,
    /// More credit than a response may have.
    #[error("credit beyond {WINDOW_MAX} bytes")]
    CreditOverflow,
    /// A request over [`REQUEST_MAX`].
    #[error("a request of more than {REQUEST_MAX} bytes")]
    Request,
    /// Headers over [`HEADERS_MAX`].
    #[error("headers of more than {HEADERS_MAX} bytes")]
    Headers,
    /// A header name, header value or path that HTTP does not allow.
    #[error("a malformed header or path")]
    Malformed,
    /// The first frame must be a hello, and no other may be.
    #[error("a missing or repeated hello")]
    Hello,
    /// A call after the peer announced that it would make no more.
    #[error("a call after the announced end of calls")]
    AfterClosing,
    /// Too many calls beyond the agreed number, without reading the refusals.
    #[error("more calls than agreed")]
    Flood,
}
