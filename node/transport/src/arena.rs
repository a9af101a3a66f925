//! Short byte strings, such as the headers of a call, cut from a buffer of their thread. A string with a buffer of its
//! own would take two allocations once it is shared.

use bytes::{Bytes, BytesMut};
use http::{HeaderValue, header::InvalidHeaderValue};
use std::cell::Cell;

/// The size of a buffer. It is small, because one long-lived string keeps the whole buffer alive.
const CHUNK: usize = 2048;

thread_local! {
    /// The rest of the current buffer, from which the next string is cut.
    static UNUSED: Cell<BytesMut> = Cell::default();
    /// Empty between two calls of [`gathered`].
    static SCRATCH: Cell<Vec<u8>> = Cell::default();
}

/// Reserves `length` bytes in the thread's buffer, and returns the string that `write` appends there.
fn allocate(length: usize, write: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut unused = UNUSED.take();
    if unused.capacity() < length {
        unused = BytesMut::with_capacity(length.max(CHUNK));
    }
    write(&mut unused);
    let bytes = unused.split().freeze();
    UNUSED.set(unused);
    bytes
}

/// Returns the string that `write` appends in many small pieces. They gather in a `Vec` first: appending to a `Vec` costs a third
/// of what it costs to a `BytesMut`, which pays for the copy.
pub fn gathered(write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut scratch = SCRATCH.take();
    write(&mut scratch);
    let bytes = allocate(scratch.len(), |buffer| buffer.extend_from_slice(&scratch));
    scratch.clear();
    scratch.shrink_to(CHUNK);
    SCRATCH.set(scratch);
    bytes
}

/// The header value that consists of `parts`.
pub fn header_value(parts: &[&[u8]]) -> Result<HeaderValue, InvalidHeaderValue> {
    let length = parts.iter().map(|part| part.len()).sum();
    HeaderValue::from_maybe_shared(allocate(length, |value| {
        parts.iter().for_each(|part| value.extend_from_slice(part))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_strings_leave_earlier_ones_intact() {
        let texts: Vec<_> = (0..=255).map(|byte| vec![byte; usize::from(byte) * 37 % (2 * CHUNK)]).collect();
        let cut: Vec<_> =
            texts.iter().map(|text| gathered(|buffer| buffer.extend_from_slice(text))).collect();
        assert_eq!(cut, texts);
    }
}
