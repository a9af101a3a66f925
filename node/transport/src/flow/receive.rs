//! The receiving half of a stream.
//!
//! h2 buffers what a slow reader has not taken, and the memory budget must count that data. So a stream that stays open has an
//! `Inbox`, which the connection's task can reach while the reader does not poll.

use super::{Shared, budget::Charge};
use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use http::HeaderMap;
use http_body::{Body, Frame};
use p2p_types::lock;
use std::{
    collections::VecDeque,
    pin::Pin,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    task::{Context, Poll, Waker, ready},
};

/// Smaller frames are copied together while they wait. Each would keep its whole read buffer alive, and a slot in h2.
pub const MERGED_BELOW: usize = 8 * 1024;

/// The data of a stream that its reader has not taken yet.
#[derive(Debug)]
pub(super) struct Inbox {
    stream: RecvStream,
    /// What was taken out of h2, followed by `merged`. Its window is returned only when the reader takes it.
    parts: VecDeque<Bytes>,
    merged: BytesMut,
    /// The waker of the body's reader. h2 stores one waker per stream, so [`Self::charge_unread`] must poll with this one.
    reader: Waker,
    charge: Charge,
}

impl Inbox {
    /// Merges the small frames that have arrived, and charges all unread data to the budget.
    pub(super) fn charge_unread(&mut self, connection: &Shared) {
        let reader = self.reader.clone();
        // If the reader waits, h2 has already woken it for these frames. An error or the end will be reported again.
        while let Poll::Ready(Some(Ok(data))) = self.stream.poll_data(&mut Context::from_waker(&reader)) {
            if !self.merged.is_empty() && self.merged.len() + data.len() > MERGED_BELOW {
                // A copy has no spare capacity.
                self.parts.push_back(Bytes::copy_from_slice(&std::mem::take(&mut self.merged)));
            }
            if data.len() < MERGED_BELOW {
                self.merged.extend_from_slice(&data);
            } else {
                self.parts.push_back(data);
            }
        }
        let unread = self.stream.flow_control().used_capacity();
        self.set_buffered(unread, connection);
    }

    /// Sets how many `bytes` this stream has buffered, in the budget and in the total of its `connection`.
    fn set_buffered(&mut self, bytes: usize, connection: &Shared) {
        if bytes != self.charge.bytes() {
            // If the charge shrinks, the difference wraps around, and adding it subtracts.
            connection.buffered.fetch_add(bytes.wrapping_sub(self.charge.bytes()), Relaxed);
            self.charge.set(bytes);
        }
    }

    fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        if let Some(data) = self.parts.pop_front() {
            return Poll::Ready(Some(Ok(data)));
        }
        if !self.merged.is_empty() {
            return Poll::Ready(Some(Ok(std::mem::take(&mut self.merged).freeze())));
        }
        self.reader.clone_from(context.waker());
        self.stream.poll_data(context)
    }

    fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
        connection: &Shared,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        while let Some(data) = ready!(self.poll_data(context)?) {
            // Passing empty frames on would make the next node close its connection at the 101st empty frame without END_STREAM.
            if !data.is_empty() {
                // The error is ignored: it means that the stream has ended, and needs no more window.
                self.stream.flow_control().release_capacity(data.len()).ok();
                self.set_buffered(self.charge.bytes().saturating_sub(data.len()), connection);
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
        }
        let trailers = ready!(self.stream.poll_trailers(context)?);
        Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))))
    }
}

/// A stream that the connection's task can reach, even if its reader never polls it.
#[derive(Debug)]
struct RegisteredInbox {
    inbox: Arc<Mutex<Inbox>>,
    id: u32,
    connection: Arc<Shared>,
}

impl Drop for RegisteredInbox {
    fn drop(&mut self) {
        lock(&self.connection.inboxes).remove(&self.id);
        lock(&self.inbox).set_buffered(0, &self.connection);
    }
}

/// What follows the first frame of a body.
#[derive(Debug)]
enum Remainder {
    /// Nothing follows but these trailers.
    Ended(Option<HeaderMap>),
    Open(RegisteredInbox),
}

/// The body of a request or response. It yields no empty frames.
#[derive(Debug)]
pub struct RecvBody {
    /// The data frame that had already arrived when the body was created.
    first: Option<Bytes>,
    rest: Remainder,
}

impl RecvBody {
    pub(super) fn new(mut stream: RecvStream, connection: &Arc<Shared>) -> Self {
        // Most bodies are one frame that has arrived with the headers, and need no bookkeeping.
        let no_wait = &mut Context::from_waker(Waker::noop());
        let first = match stream.poll_data(no_wait) {
            Poll::Ready(Some(Ok(data))) if !data.is_empty() => Some(data),
            Poll::Ready(_) | Poll::Pending => None,
        };
        if let Some(data) = &first {
            // The error is ignored: it means that the stream has ended, and needs no more window.
            stream.flow_control().release_capacity(data.len()).ok();
        }
        if let Poll::Ready(Ok(trailers)) = stream.poll_trailers(no_wait) {
            return Self { first, rest: Remainder::Ended(trailers) };
        }
        let id = stream.stream_id().as_u32();
        let mut inbox = Inbox {
            stream,
            parts: VecDeque::new(),
            merged: BytesMut::new(),
            reader: Waker::noop().clone(),
            charge: connection.budget.charge(0),
        };
        // Under the lock, so that the connection's task cannot miss data between charging and registering.
        let mut inboxes = lock(&connection.inboxes);
        inbox.charge_unread(connection);
        let inbox = Arc::new(Mutex::new(inbox));
        inboxes.insert(id, inbox.clone());
        Self { first, rest: Remainder::Open(RegisteredInbox { inbox, id, connection: connection.clone() }) }
    }
}

impl Body for RecvBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        if let Some(data) = self.first.take() {
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        match &mut self.rest {
            Remainder::Ended(trailers) => {
                Poll::Ready(trailers.take().map(|trailers| Ok(Frame::trailers(trailers))))
            }
            Remainder::Open(open) => lock(&open.inbox).poll_frame(context, &open.connection),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_none()
            && match &self.rest {
                Remainder::Ended(trailers) => trailers.is_none(),
                Remainder::Open(open) => {
                    let inbox = lock(&open.inbox);
                    inbox.parts.is_empty() && inbox.merged.is_empty() && inbox.stream.is_end_stream()
                }
            }
    }
}
