//! What ends a response before its service does: the deadline, a withdrawal such as a revoked token, or a drain.
//! The layer `stack::deadline` chooses them for each call, and enforces them until the response begins.
//!
//! A *withdrawal* takes the call away from its caller: its token is revoked, a new policy denies it, or it is idle. A *drain*
//! ends a stream because its node, relay or instance is stopping.

use crate::server::body::boundary::Boundary;
use bytes::Bytes;
use futures_util::{FutureExt as _, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use p2p_auth::CancellationFuture;
use p2p_proxy::router::DeadlineSource;
use p2p_transport::error::Fault;
use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::{Status, body::Body};

/// How long a stream may take beyond its deadline to complete a message. Clients report a partial message in place of the status.
pub(super) const GRACE: Duration = Duration::from_millis(500);

/// The `grpc-status` of a call that has succeeded.
pub(in crate::server) const GRPC_OK: &str = "0";

/// When a call ends early, and with which fault.
#[derive(Default)]
pub(in crate::server) struct Cutoff {
    pub(in crate::server) deadline: Option<Instant>,
    pub(in crate::server) source: DeadlineSource,
    /// Ends the call at once.
    pub(in crate::server) withdrawn: Option<CancellationFuture>,
    /// Ends the call like a deadline, with time for the rest of a message.
    pub(in crate::server) drain: Option<CancellationFuture>,
}

impl Cutoff {
    /// The fault of a withdrawal or a drain, for a call that has no response yet.
    pub(in crate::server) fn take_cancellation(&mut self, context: &mut Context<'_>) -> Option<Fault> {
        take_if_fired(&mut self.withdrawn, context).or_else(|| take_if_fired(&mut self.drain, context))
    }
}

/// Polls `signal`, and returns its fault if it has resolved. The signal is then removed, so it fires only once.
fn take_if_fired(signal: &mut Option<CancellationFuture>, context: &mut Context<'_>) -> Option<Fault> {
    let Poll::Ready(fault) = signal.as_mut()?.poll_unpin(context) else { return None };
    *signal = None;
    Some(fault)
}

/// Whether flow control lets the response's data leave.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Window {
    Open,
    /// The last data waits for the client to read.
    Exhausted,
}

/// Enforces a [`Cutoff`] on a response.
///
/// A withdrawal ends the response at once. So does the deadline, unless a stream is within a message: then a grace period
/// begins, and the stream ends with that message or with the period. A drain is treated as a deadline that passes right now.
#[derive(Default)]
pub(super) struct CutoffTimer {
    pub(super) cutoff: Cutoff,
    /// The position within the current message. Set for streams, until their last data.
    pub(super) boundary: Option<Boundary>,
    /// Wakes the task at the deadline. Set once the response has had to wait.
    timer: Option<Pin<Box<Sleep>>>,
    /// Whether a frame was checked.
    has_checked_frame: bool,
    /// Whether the deadline has passed, and was moved by [`GRACE`].
    in_grace: bool,
    /// The fault of a drain, if the drain has set the deadline.
    drained: Option<Box<Fault>>,
}

impl CutoffTimer {
    pub(super) fn new(cutoff: Cutoff) -> Self {
        Self { cutoff, ..Self::default() }
    }

    /// The fault that replaces `frame`, if the response must end. Each frame is checked, because a response that always has data
    /// is never pending. A failure is checked, too: if a cut-off request has caused it, the response ends with the reason for the
    /// cutoff.
    pub(super) fn check(
        &mut self,
        context: &mut Context<'_>,
        frame: &Result<Frame<Bytes>, Status>,
    ) -> Option<Fault> {
        let is_first = !self.has_checked_frame;
        self.has_checked_frame = true;
        let is_data = frame.as_ref().is_ok_and(Frame::is_data);
        if !is_data {
            // No more data follows, so there is no message to complete.
            self.boundary = None;
            if is_success(frame) {
                return None;
            }
        } else if is_first && self.is_prompt_unary() {
            // The deadline was checked for the headers, and a message that comes with them is as timely.
            return take_if_fired(&mut self.cutoff.withdrawn, context);
        }
        self.enforce(context, Window::Open)
    }

    /// Whether the response is a stream that may send more data. Only then are its messages followed.
    pub(super) fn is_stream(&self) -> bool {
        self.boundary.is_some()
    }

    /// Whether the response is no stream, has never had to wait, and cannot be drained.
    fn is_prompt_unary(&self) -> bool {
        !self.is_stream() && self.timer.is_none() && self.cutoff.drain.is_none()
    }

    /// Waits for the fault with which the response must end.
    pub(super) fn poll(&mut self, context: &mut Context<'_>, window: Window) -> Poll<Fault> {
        self.wake_at_deadline(context);
        match self.enforce(context, window) {
            Some(fault) => Poll::Ready(fault),
            None => Poll::Pending,
        }
    }

    /// Returns the fault if the response must end now. Begins the grace period if it must end after its current message.
    fn enforce(&mut self, context: &mut Context<'_>, window: Window) -> Option<Fault> {
        // 1. A withdrawal ends the response at once.
        if let Some(fault) = take_if_fired(&mut self.cutoff.withdrawn, context) {
            return Some(fault);
        }
        // 2. A drain moves the deadline to now, but does not shorten a grace period that has begun.
        if let Some(fault) = take_if_fired(&mut self.cutoff.drain, context)
            && !self.in_grace
        {
            self.cutoff.deadline = Some(Instant::now());
            self.drained = Some(Box::new(fault));
        }

        let deadline = self.cutoff.deadline?;
        let is_time_left = Instant::now() < deadline;
        let is_within_message = self.is_within_message(window);
        // 3. In the grace period, `deadline` is the end of that period. The response ends then, or with its current message.
        if self.in_grace {
            if is_time_left && is_within_message {
                return None;
            }
            return Some(self.take_fault());
        }
        // 4. Otherwise the response ends at the deadline, unless it is within a message: then the grace period begins.
        if is_time_left {
            return None;
        }
        if is_within_message {
            self.begin_grace(context);
            return None;
        }
        Some(self.take_fault())
    }

    /// Whether the client of a stream may have received only a part of a message.
    fn is_within_message(&self, window: Window) -> bool {
        let Some(boundary) = &self.boundary else { return false };
        // Data that waits for window has passed the boundary, but has not reached the client in whole.
        window == Window::Exhausted || boundary.is_within_message()
    }

    /// Moves the deadline to the end of the grace period.
    fn begin_grace(&mut self, context: &mut Context<'_>) {
        self.cutoff.deadline = Some(Instant::now() + GRACE);
        self.in_grace = true;
        self.timer = None;
        self.wake_at_deadline(context);
    }

    /// The fault for a deadline that has passed: the drain's fault if a drain has set the deadline, or else a timeout.
    fn take_fault(&mut self) -> Fault {
        match self.drained.take() {
            Some(fault) => *fault,
            None => self.cutoff.source.exceeded(),
        }
    }

    fn wake_at_deadline(&mut self, context: &mut Context<'_>) {
        let Some(deadline) = self.cutoff.deadline else { return };
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        // Polled only to register the waker: `enforce` reads the clock itself.
        let _due = timer.poll_unpin(context);
    }

    /// Follows the messages in `data`, and returns what the client gets of it. In the grace period, that is only the remainder
    /// of the current message, and nothing of the `rest` of the body.
    pub(super) fn pass(&mut self, mut data: Bytes, rest: &mut Body) -> Bytes {
        let Some(boundary) = &mut self.boundary else { return data };
        // Each advance stops at the end of a message.
        let mut passed = boundary.advance(&data);
        if !self.in_grace {
            while passed < data.len() {
                passed += boundary.advance(&data[passed..]);
            }
            return data;
        }
        if !boundary.is_within_message() {
            data.truncate(passed);
            // Messages may have been dropped, so the provider's status is no longer valid. The next poll ends the response.
            *rest = Body::new(StreamBody::new(stream::pending::<Result<Frame<Bytes>, Status>>()));
        }
        data
    }
}

/// Whether `frame` is the trailers of a call that has succeeded, which no cutoff turns into a failure.
fn is_success(frame: &Result<Frame<Bytes>, Status>) -> bool {
    let Ok(frame) = frame else { return false };
    let Some(trailers) = frame.trailers_ref() else { return false };
    p2p_transport::status::code(trailers).is_some_and(|code| code == GRPC_OK)
}
