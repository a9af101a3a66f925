//! Buffers for bulk data that do not begin at a page.
//!
//! On AMD's Zen 3, glibc's `memcpy` is twenty times slower if its target lies 1 to 31 bytes after its source, modulo the size
//! of a page. Large allocations begin at a page, and each layer puts a few bytes before the data, so most copies would.

use bytes::{Buf as _, BytesMut};

/// How many bytes of such a buffer stay unused.
pub(crate) const SKEW: usize = 512;

/// An empty buffer for `capacity` bytes, which begins [`SKEW`] bytes into its allocation.
pub(crate) fn buffer(capacity: usize) -> BytesMut {
    let mut buffer = BytesMut::with_capacity(SKEW + capacity);
    buffer.resize(SKEW, 0);
    buffer.advance(SKEW);
    buffer
}
