//! What ends a response before its service does: the deadline, a withdrawal such as a revoked token, or a drain.
//! The layer `stack::deadline` chooses them for each call, and enforces them until the response begins.

use crate::{auth::Withdrawn, error::Fault, router::DeadlineSource, server::body::boundary::Boundary};
use bytes::Bytes;
use futures_util::{FutureExt as _, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::{Status, body::Body};

/// How long a stream may take beyond its deadline to complete a message. Clients report a partial one in place of the status.
pub(super) const GRACE: Duration = Duration::from_millis(500);

/// When a call ends early, and with which fault.
#[derive(Default)]
pub(in crate::server) struct Cutoff {
    pub(in crate::server) deadline: Option<Instant>,
    pub(in crate::server) source: DeadlineSource,
    /// Ends the call at once.
    pub(in crate::server) withdrawn: Option<Withdrawn>,
    /// Ends it like a deadline, with time for the rest of a message.
    pub(in crate::server) drain: Option<Withdrawn>,
}

impl Cutoff {
    /// The fault of a withdrawal or a drain, for a call that has no response yet.
    pub(in crate::server) fn cancelled(&mut self, context: &mut Context<'_>) -> Option<Fault> {
        fired(&mut self.withdrawn, context).or_else(|| fired(&mut self.drain, context))
    }
}

fn fired(signal: &mut Option<Withdrawn>, context: &mut Context<'_>) -> Option<Fault> {
    let Poll::Ready(fault) = signal.as_mut()?.poll_unpin(context) else { return None };
    *signal = None;
    Some(fault)
}

/// Enforces a [`Cutoff`] on a response, between two messages if it is a stream.
#[derive(Default)]
pub(super) struct CutoffTimer {
    pub(super) cutoff: Cutoff,
    /// Set for streams, until their last data.
    pub(super) boundary: Option<Boundary>,
    timer: Option<Pin<Box<Sleep>>>,
    /// Whether a frame was checked.
    has_begun: bool,
    /// Whether the deadline has passed, and was moved by [`GRACE`].
    in_grace: bool,
    /// Set if the deadline is that of a drain.
    drained: Option<Box<Fault>>,
}

impl CutoffTimer {
    pub(super) fn new(cutoff: Cutoff) -> Self {
        Self { cutoff, ..Self::default() }
    }

    /// The fault that takes the place of `frame`. A response that never pauses is never pending, so it is checked here, too. And
    /// one that fails because its request was cut off ends with the reason for that.
    pub(super) fn check(
        &mut self,
        context: &mut Context<'_>,
        frame: &Result<Frame<Bytes>, Status>,
    ) -> Option<Fault> {
        if !frame.as_ref().is_ok_and(Frame::is_data) {
            self.boundary = None;
        }
        let trailers = frame.as_ref().ok().and_then(Frame::trailers_ref);
        let is_success = trailers.and_then(p2p_transport::status::code).is_some_and(|code| code == "0");
        // The deadline was checked for the headers, and a first message that comes with them is as timely.
        let follows_headers = !std::mem::replace(&mut self.has_begun, true) && self.timer.is_none();
        if follows_headers
            && frame.as_ref().is_ok_and(Frame::is_data)
            && self.boundary.is_none()
            && self.cutoff.drain.is_none()
        {
            return fired(&mut self.cutoff.withdrawn, context);
        }
        if is_success { None } else { self.overdue(context, false) }
    }

    /// Waits for the fault with which the response must end. It is `blocked` while its last data waits for window.
    pub(super) fn poll(&mut self, context: &mut Context<'_>, blocked: bool) -> Poll<Fault> {
        self.wake_at_deadline(context);
        self.overdue(context, blocked).map_or(Poll::Pending, Poll::Ready)
    }

    fn overdue(&mut self, context: &mut Context<'_>, blocked: bool) -> Option<Fault> {
        let Cutoff { deadline, source, withdrawn, drain } = &mut self.cutoff;
        if let Some(fault) = fired(withdrawn, context) {
            return Some(fault);
        }
        if let Some(fault) = fired(drain, context).filter(|_| !self.in_grace) {
            *deadline = Some(Instant::now());
            self.drained = Some(Box::new(fault));
        }
        // Data that waits has passed the boundary, but the client may have only a part of it.
        let is_within = self.boundary.as_ref().is_some_and(|it| blocked || it.is_within_message());
        let passed = (*deadline)? <= Instant::now() || (self.in_grace && !is_within);
        if passed && !self.in_grace && is_within {
            *deadline = Some(Instant::now() + GRACE);
            self.in_grace = true;
            self.timer = None;
            self.wake_at_deadline(context);
            return None;
        }
        passed.then(|| self.drained.take().map_or_else(|| source.exceeded(), |fault| *fault))
    }

    fn wake_at_deadline(&mut self, context: &mut Context<'_>) {
        if let Some(deadline) = self.cutoff.deadline {
            let _due = self.timer.get_or_insert_with(|| Box::pin(sleep_until(deadline))).poll_unpin(context);
        }
    }

    /// Follows the messages in `data`. After the deadline, only the rest of the current one passes, and nothing of the
    /// `rest` of the body.
    pub(super) fn pass(&mut self, mut data: Bytes, rest: &mut Body) -> Bytes {
        let Some(boundary) = &mut self.boundary else { return data };
        let mut passed = boundary.advance(&data);
        while !self.in_grace && passed < data.len() {
            passed += boundary.advance(&data[passed..]);
        }
        if self.in_grace && !boundary.is_within_message() {
            data.truncate(passed);
            // Messages may have been dropped, so the provider's status no longer counts.
            *rest = Body::new(StreamBody::new(stream::pending::<Result<Frame<Bytes>, Status>>()));
        }
        data
    }
}
