//! Reads bulk data with few system calls. rustls and h2 read one record or frame at a time, or less.

use crate::{
    flow::{Budget, Charge},
    settings::BULK,
    tap::{ReadHook, Tap},
};
use bytes::{Buf as _, BytesMut};
use std::{
    cell::Cell,
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, ReadBuf};
use tokio_util::io::poll_read_buf;

/// A read of this many bytes suggests that more will follow. It is the least that rustls reads at a time.
const LARGE_READ: usize = 4096;

thread_local! {
    /// The last buffer that was emptied on this thread.
    static SPARE: Cell<Option<BytesMut>> = const { Cell::new(None) };
}

/// A read buffer that its connection holds only while it has data, and only after a large read. Small calls are not copied.
#[derive(Debug, Default)]
pub struct ReadAhead {
    unread: Option<Unread>,
    was_large: bool,
}

/// Data that was read ahead, and is charged to the budget until all of it is delivered.
#[derive(Debug)]
struct Unread {
    bytes: BytesMut,
    _charge: Charge,
}

/// A buffer for [`BULK`] bytes: the thread's spare buffer if that is usable, and otherwise a new one.
fn take_buffer() -> BytesMut {
    if let Some(mut spare) = SPARE.take()
        && spare.try_reclaim(BULK)
    {
        return spare;
    }
    BytesMut::with_capacity(BULK)
}

impl ReadAhead {
    /// Reads `stream` ahead.
    pub fn of<S>(stream: S) -> Tap<S, Self> {
        Tap::through(stream, Self::default())
    }
}

impl ReadHook for ReadAhead {
    fn poll_read<S: AsyncRead>(
        &mut self,
        mut stream: Pin<&mut S>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // After a large read, more data is likely. A caller with a large buffer of its own gains nothing from ours.
        if self.unread.is_none()
            && self.was_large
            && buffer.remaining() < BULK / 2
            && let Some(charge) = Budget::global().try_charge(BULK)
        {
            let mut bytes = take_buffer();
            let Poll::Ready(read) = poll_read_buf(stream.as_mut(), context, &mut bytes)? else {
                SPARE.set(Some(bytes));
                return Poll::Pending;
            };
            self.was_large = read >= LARGE_READ;
            self.unread = Some(Unread { bytes, _charge: charge });
        }
        let Some(Unread { bytes, .. }) = &mut self.unread else {
            let capacity = buffer.remaining();
            ready!(stream.poll_read(context, buffer))?;
            self.was_large = capacity - buffer.remaining() >= LARGE_READ;
            return Poll::Ready(Ok(()));
        };
        let length = bytes.len().min(buffer.remaining());
        buffer.put_slice(&bytes[..length]);
        bytes.advance(length);
        if let Some(Unread { bytes, .. }) = self.unread.take_if(|unread| unread.bytes.is_empty()) {
            SPARE.set(Some(bytes));
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use proptest::prelude::*;
    use tokio::io::AsyncReadExt as _;

    proptest! {
        #[test]
        fn all_bytes_pass_in_order(blocks in 0..1500_usize, reads in prop::collection::vec(100..BULK, 1..9)) {
            let sent = Vec::from_iter(0..251_u8).repeat(blocks);
            let mut stream = ReadAhead::of(&sent[..]);
            let mut received = Vec::new();
            for capacity in reads.into_iter().cycle() {
                let mut buffer = vec![0; capacity];
                match stream.read(&mut buffer).now_or_never().unwrap().unwrap() {
                    0 => break,
                    length => received.extend_from_slice(&buffer[..length]),
                }
            }
            prop_assert!(received == sent);
            prop_assert!(stream.reading().unread.is_none());
        }
    }
}
