//! The sending half of a stream.

use super::{Budget, budget::Charge};
use crate::{
    head,
    settings::{BULK, SEND_BUFFER},
    window::WINDOW_MIN,
};
use bytes::Bytes;
use h2::{Reason, SendStream};
use http::HeaderMap;
use http_body::Body;
use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

/// Copies a body into a stream. Except for a small first frame, h2 gets only what the window allows, so that trailers do not
/// queue behind data.
///
/// Dropped before the body's end, it resets the stream: the receiver must not take a part for the whole.
#[derive(Debug)]
pub struct BodySender {
    stream: SendStream<Bytes>,
    /// Data that waits for window.
    unsent: Bytes,
    /// The size of the frame that `unsent` was cut from. Any part of it keeps the whole frame alive.
    frame_length: usize,
    /// Charges the buffered data to the budget while data waits for window.
    blocked_charge: Option<Charge>,
    sent: usize,
    /// Whether the stream was ended or reset.
    is_complete: bool,
    trailers_limit: Option<usize>,
}

impl BodySender {
    /// A sender that has sent nothing yet.
    pub fn new(stream: SendStream<Bytes>) -> Self {
        Self {
            stream,
            unsent: Bytes::new(),
            frame_length: 0,
            blocked_charge: None,
            sent: 0,
            is_complete: false,
            trailers_limit: None,
        }
    }

    /// Makes trailers of more than `limit` bytes fail the stream.
    pub(crate) fn with_trailers_limit(mut self, limit: usize) -> Self {
        self.trailers_limit = Some(limit);
        self
    }

    /// Sends as much of `body` as possible.
    ///
    /// # Errors
    ///
    /// The body has failed, its trailers exceed the limit, or the stream was reset.
    pub fn poll_send<B: Body<Data = Bytes> + Unpin>(
        &mut self,
        context: &mut Context<'_>,
        body: &mut B,
    ) -> Poll<Result<(), h2::Error>> {
        while !self.is_complete {
            if !self.unsent.is_empty() {
                let length = ready!(self.poll_window(context))?;
                let part = self.unsent.split_to(length);
                let is_last = self.unsent.is_empty() && body.is_end_stream();
                self.stream.send_data(part, is_last)?;
                self.sent += length;
                self.is_complete = is_last;
                continue;
            }
            let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(context) else {
                // While the body has nothing to send, only a reset by the receiver can end the wait.
                return self.stream.poll_reset(context).map(|reason| Err(reason?.into()));
            };
            let frame = frame.transpose().map_err(|_| Reason::INTERNAL_ERROR)?;
            match frame.map(|frame| frame.into_data()) {
                Some(Ok(data)) => {
                    self.frame_length = data.len();
                    self.unsent = data;
                }
                // `into_data` hands back a frame that is not data: the trailers.
                Some(Err(frame)) => self.end(frame.into_trailers().unwrap_or_default())?,
                None => {
                    self.stream.send_data(Bytes::new(), true)?;
                    self.is_complete = true;
                }
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Waits until some of the data can be sent, and returns how much.
    fn poll_window(&mut self, context: &mut Context<'_>) -> Poll<Result<usize, h2::Error>> {
        let length = self.unsent.len();
        // A first frame no larger than the smallest window goes to h2 as it is, which spares small calls the reservation.
        if self.sent == 0 && length <= WINDOW_MIN as usize {
            return Poll::Ready(Ok(length));
        }
        self.stream.reserve_capacity(length);
        loop {
            if let capacity @ 1.. = self.stream.capacity() {
                self.blocked_charge = None;
                return Poll::Ready(Ok(capacity.min(length)));
            }
            // Waiting data counts against the memory budget of all connections, whose windows shrink as it fills. The charge is
            // the waiting frame, up to `BULK` (one step of a large transfer), but at least the `SEND_BUFFER` that h2 may hold.
            self.blocked_charge
                .get_or_insert_with(|| Budget::global().charge(self.frame_length.clamp(SEND_BUFFER, BULK)));
            ready!(self.stream.poll_capacity(context)).ok_or(Reason::CANCEL)??;
        }
    }

    /// The number of bytes sent so far.
    pub(crate) fn sent(&self) -> usize {
        self.sent
    }

    /// Whether data waits for window. The body is not polled meanwhile.
    pub fn is_blocked(&self) -> bool {
        self.blocked_charge.is_some()
    }

    /// Ends the stream with `trailers`, and drops the data that waits.
    ///
    /// # Errors
    ///
    /// The trailers exceed the limit, or the stream was reset.
    pub fn end(&mut self, trailers: HeaderMap) -> Result<(), h2::Error> {
        if self.trailers_limit.is_some_and(|limit| head::size(&trailers) > limit) {
            return Err(Reason::CANCEL.into());
        }
        self.stream.send_trailers(trailers)?;
        self.is_complete = true;
        Ok(())
    }

    /// Resets the stream.
    pub fn reset(&mut self, reason: Reason) {
        self.stream.send_reset(reason);
        self.is_complete = true;
    }
}

impl Drop for BodySender {
    fn drop(&mut self) {
        if !self.is_complete {
            self.reset(Reason::CANCEL);
        }
    }
}
