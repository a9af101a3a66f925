//! Size limits of headers and trailers, for clients and nodes.
//!
//! h2 reports headers beyond a connection's limit poorly: it answers a request without a gRPC status, drops fields from
//! trailers, and above four times the limit closes the connection with all its calls. So connections accept more than calls may
//! have, and nodes refuse oversized headers before sending them.

use http::{HeaderMap, HeaderName, HeaderValue};

/// Maximum size of a request's headers, and of the headers or trailers of a service's response, in bytes.
pub const HEAD_MAX: usize = 64 * 1024;
/// The limit of connections, which leaves room for headers that nodes add.
pub const HEAD_TAKEN: u32 = 128 * 1024;
/// The overhead of a header beyond its name and value, as HTTP/2 counts it (RFC 9113 § 6.5.2).
pub(crate) const OVERHEAD: usize = 32;

/// The size of headers, as HTTP/2 counts it.
pub fn size(headers: &HeaderMap) -> usize {
    let size = |(name, value): (&HeaderName, &HeaderValue)| name.as_str().len() + value.len() + OVERHEAD;
    headers.iter().map(size).sum()
}
