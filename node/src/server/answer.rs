//! Response bodies: enforce the deadline, and account for the call when they end.

use super::{
    admission::Begun,
    boundary::Boundary,
    idle::Activity,
    in_flight::Registration,
    kind::{grpc_media_type, is_stream},
};
use crate::{
    audit::Act,
    auth::{CALL_ID, Withdrawn},
    error::{Fault, Reason},
    limit::Slot,
    registry::{Begun as Counted, Method, Part, code_word},
    router::{DeadlineSource, oversized},
    telemetry::trace::Span,
};
use bytes::Bytes;
use futures_util::stream;
use http::{HeaderMap, Response, header};
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::{BodyExt as _, StreamBody};
use p2p_core::{method::StreamingKind, outcome::CallOutcome};
use p2p_proxy::insight::Tracked;
use p2p_runtime::error::call_outcome;
use p2p_transport::head::{self, TooLarge};
use std::{
    fmt,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    sync::mpsc,
    time::{Instant, Sleep},
};
use tonic::{Code, Status, body::Body};

/// How long a stream may take beyond its deadline to complete a message. Clients report a partial one in place of the status.
const GRACE: Duration = Duration::from_millis(500);

/// A call in progress. Records its metrics when the response ends or the caller cancels.
#[derive(Debug)]
pub(super) struct Call {
    method: Arc<Method>,
    counted: Counted,
    started: Instant,
    code: Option<Code>,
    outcome: CallOutcome,
    timeout: Option<Duration>,
    act: Option<Box<Act>>,
    /// The call's span, if it is traced.
    span: Option<Box<Span>>,
    tracked: Option<Arc<Tracked>>,
}

impl Call {
    pub(super) fn start(method: Arc<Method>, part: Part) -> Self {
        let started = Instant::now();
        let counted = method.metrics.begin(part, started.into_std());
        Self {
            method,
            counted,
            started,
            code: None,
            outcome: CallOutcome::Cancelled,
            timeout: None,
            act: None,
            span: None,
            tracked: None,
        }
    }

    pub(super) fn set_deadline(&mut self, deadline: Option<Instant>) {
        self.timeout = deadline.map(|deadline| deadline - self.started);
    }

    /// Attaches an audited act, which is logged when the call ends, however it does.
    pub(super) fn audit(&mut self, act: Act) {
        self.act = Some(Box::new(act));
    }

    /// Keeps `tracked` until the call ends.
    pub(super) fn keep(&mut self, tracked: Option<Arc<Tracked>>) {
        self.tracked = tracked;
    }

    /// Records the gRPC status, if these headers or trailers contain one.
    pub(super) fn note(&mut self, headers: &HeaderMap) {
        if let Some(status) = p2p_transport::status::code(headers) {
            self.code = Some(Code::from_bytes(status.as_bytes()));
            self.outcome = call_outcome(headers).unwrap_or(self.outcome);
            if let Some(tracked) = &self.tracked {
                tracked.note(headers);
            }
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let code = self.code.unwrap_or(Code::Cancelled);
        if let Some(act) = &mut self.act {
            act.ended(code_word(code));
        }
        let is_stream =
            !matches!(self.method.info.streaming, StreamingKind::Unary | StreamingKind::Unspecified);
        let outcome = self
            .tracked
            .as_deref()
            .map_or(self.outcome.with_timeout(self.timeout, is_stream), Tracked::outcome);
        if let Some(span) = &mut self.span {
            span.finish(code, outcome);
        }
        self.method.metrics.finish(&self.counted, code, outcome, self.started.elapsed());
    }
}

/// The body of a response.
pub struct AnswerBody {
    inner: Body,
    call: Option<Call>,
    deadline: Option<Instant>,
    source: DeadlineSource,
    timer: Option<Pin<Box<Sleep>>>,
    /// Set for streams.
    boundary: Option<Boundary>,
    /// Whether the deadline has passed, and was moved by [`GRACE`].
    in_grace: bool,
    withdrawn: Option<Withdrawn>,
    /// Set if the deadline is that of a drain.
    drained: Option<Box<Fault>>,
    /// Set for streams of user services.
    activity: Option<Activity>,
    /// Counts the call as in flight.
    slot: Option<Slot>,
    _registration: Option<Registration>,
    /// Counts the call on its connection.
    begun: Option<Begun>,
    /// The size of trailers that the client accepts.
    header_limit: u32,
}

impl fmt::Debug for AnswerBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AnswerBody")
            .field("call", &self.call)
            .field("deadline", &self.deadline)
            .finish_non_exhaustive()
    }
}

impl AnswerBody {
    /// The body of a response. That of a gRPC call ends with DEADLINE_EXCEEDED if it is not complete by `deadline`, and with the fault
    /// of `withdrawn` when that fires.
    pub(super) fn new(inner: Body, deadline: Option<Instant>, withdrawn: Option<Withdrawn>) -> Self {
        Self {
            inner,
            call: None,
            deadline,
            source: DeadlineSource::Caller,
            timer: None,
            boundary: None,
            in_grace: false,
            withdrawn,
            drained: None,
            activity: None,
            slot: None,
            _registration: None,
            begun: None,
            header_limit: u32::MAX,
        }
    }

    /// Records `call` and frees `slot` when the body ends.
    pub(super) fn account(&mut self, call: Option<Call>, slot: Option<Slot>) {
        let stream = call.as_ref().is_some_and(|call| is_stream(call.method.info.streaming));
        self.boundary = stream.then(Boundary::default);
        (self.call, self.slot) = (call, slot);
    }

    /// Adds who chose the deadline of a call, and the activity counter of a stream.
    pub(super) fn of_call(self, source: DeadlineSource, activity: Option<Activity>) -> Self {
        Self { source, activity, ..self }
    }

    /// Lets a stopping node wait for the call until this body is dropped.
    pub(super) fn registered(self, registration: Option<Registration>) -> Self {
        Self { _registration: registration, ..self }
    }

    /// Attaches `span`, which then ends with the call; returns it if there is no call.
    pub(super) fn end_with(&mut self, span: Span) -> Option<Span> {
        let Some(call) = &mut self.call else { return Some(span) };
        call.span = Some(Box::new(span));
        None
    }

    /// Wraps the inner body.
    pub(super) fn map(self, wrap: impl FnOnce(Body) -> Body) -> Self {
        Self { inner: wrap(self.inner), ..self }
    }

    /// Attaches the call to its connection.
    pub(super) fn of_connection(self, mut begun: Begun) -> Self {
        if self.is_end_stream() {
            begun.answered();
        }
        Self { begun: Some(begun), ..self }
    }

    /// The reason why the response must end now, if there is one. It is `blocked` while its last data waits for window.
    fn overdue(&mut self, context: &mut Context<'_>, blocked: bool) -> Option<Fault> {
        if let Some(Poll::Ready(fault)) = self.withdrawn.as_mut().map(|it| it.as_mut().poll(context)) {
            if fault.reason != Reason::NoProvider {
                return Some(fault);
            }
            // Unlike a revocation, a drain has time for the rest of a message.
            (self.withdrawn, self.drained, self.deadline) =
                (None, Some(Box::new(fault)), Some(Instant::now()));
        }
        // Data that waits has passed the boundary, but the client may have only a part of it.
        let is_within = self.boundary.as_ref().is_some_and(|it| blocked || it.is_within_message());
        let passed = self.deadline? <= Instant::now() || (self.in_grace && !is_within);
        if passed && !self.in_grace && is_within {
            (self.in_grace, self.deadline, self.timer) = (true, Some(Instant::now() + GRACE), None);
            let _due = self.poll_deadline(context);
            return None;
        }
        passed.then(|| self.drained.take().map_or_else(|| self.source.exceeded(), |fault| *fault))
    }

    /// Ends the response when it is overdue, and returns its trailers. For a sender that waits for window, and so does not poll
    /// the body.
    pub(super) fn poll_overdue(&mut self, context: &mut Context<'_>) -> Poll<HeaderMap> {
        let _due = self.poll_deadline(context);
        match self.overdue(context, true) {
            Some(fault) => Poll::Ready(self.end(&fault).into_trailers().unwrap_or_default()),
            None => Poll::Pending,
        }
    }

    /// Moves a stream into a task of its own, where it ends in time even if nobody polls the returned body. For protocols that
    /// carry the status in the body: their client finds it when it reads on.
    pub(super) fn detach(mut self) -> Self {
        if self.boundary.is_none() || self.is_end_stream() {
            return self;
        }
        let (sender, mut frames) = mpsc::channel(1);
        tokio::spawn(async move {
            loop {
                let permit = tokio::select! {
                    biased;
                    permit = sender.reserve() => permit,
                    trailers = poll_fn(|context| self.poll_overdue(context)) => {
                        let _client_left = sender.send(Ok(Frame::trailers(trailers))).await;
                        return;
                    }
                };
                let Ok(permit) = permit else { return };
                tokio::select! {
                    frame = self.frame() => match frame {
                        Some(frame) => permit.send(frame),
                        None => return,
                    },
                    () = sender.closed() => return,
                }
            }
        });
        let frames = stream::poll_fn(move |context| frames.poll_recv(context));
        Self::new(Body::new(StreamBody::new(frames)), None, None)
    }

    /// Follows the messages in `data`. After the deadline, only the rest of the current one passes.
    fn pass(&mut self, mut data: Bytes) -> Bytes {
        let Some(boundary) = &mut self.boundary else { return data };
        let mut passed = boundary.advance(&data);
        while !self.in_grace && passed < data.len() {
            passed += boundary.advance(&data[passed..]);
        }
        if self.in_grace && !boundary.is_within_message() {
            data.truncate(passed);
            // Messages may have been dropped, so the provider's status no longer counts.
            self.inner = Body::new(StreamBody::new(stream::pending::<Result<Frame<Bytes>, Status>>()));
        }
        data
    }

    /// Polls the deadline timer.
    fn poll_deadline(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(deadline) = self.deadline else { return Poll::Pending };
        self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline))).as_mut().poll(context)
    }

    /// Tracks data on its way to the client. Streams are exempt: their flow control lets clients wait as long as they like.
    fn hands_over(&self, frame: Frame<Bytes>) -> Frame<Bytes> {
        let stream = self.call.as_ref().is_some_and(|call| is_stream(call.method.info.streaming));
        match self.begun.as_ref().filter(|_| !stream) {
            Some(begun) => frame.map_data(|part| begun.hands_over(part)),
            None => frame,
        }
    }

    /// Ends the response, and with it the call.
    fn end(&mut self, fault: &Fault) -> Frame<Bytes> {
        self.inner = Body::empty();
        if let Some(begun) = &mut self.begun {
            begun.answered();
        }
        (self.deadline, self.withdrawn, self.slot, self.begun) = (None, None, None, None);
        let frame = Frame::trailers(fault.to_trailers());
        if let (Some(mut call), Some(trailers)) = (self.call.take(), frame.trailers_ref()) {
            call.note(trailers);
        }
        frame
    }
}

/// Whether the call succeeds with this frame.
fn is_success<E>(frame: &Result<Frame<Bytes>, E>) -> bool {
    let trailers = frame.as_ref().ok().and_then(Frame::trailers_ref);
    trailers.and_then(p2p_transport::status::code).is_some_and(|code| code == "0")
}

/// In a stream that has begun, a message over the size limit shows in the trailers.
fn refuse_oversized(frame: Frame<Bytes>, header_limit: u32) -> Frame<Bytes> {
    let Some(trailers) = frame.trailers_ref() else { return frame };
    match oversized(trailers)
        .or_else(|| head::check(&[], trailers, header_limit as usize).err().map(too_large))
    {
        Some(fault) => Frame::trailers(fault.to_trailers()),
        None => frame,
    }
}

fn too_large(excess: TooLarge) -> Fault {
    Fault::new(Reason::HeadersTooLarge, format!("the response was dropped: the client {excess}"))
}

/// Fails a response whose headers or trailers exceed the `limit` of its client, which might close the connection otherwise.
pub(super) fn limit_headers(mut response: Response<AnswerBody>, limit: usize) -> Response<AnswerBody> {
    response.body_mut().header_limit = u32::try_from(limit).unwrap_or(u32::MAX);
    let Err(excess) = head::check(&[(":status", response.status().as_str())], response.headers(), limit)
    else {
        return response;
    };
    let fault = too_large(excess);
    response.body_mut().end(&fault);
    let is_grpc = grpc_media_type(response.headers()).is_some();
    let mut refusal = if is_grpc { fault.into_grpc() } else { fault.into_http() };
    refusal.headers_mut().extend(response.headers_mut().remove(CALL_ID).map(|id| (CALL_ID, id)));
    refusal.map(|body| AnswerBody::new(body, None, None))
}

impl HttpBody for AnswerBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.inner).poll_frame(context);
        if let (Poll::Ready(_), Some(begun)) = (&polled, &mut this.begun) {
            begun.answered();
        }
        if matches!(&polled, Poll::Ready(Some(frame)) if !frame.as_ref().is_ok_and(Frame::is_data)) {
            this.boundary = None;
        }
        match polled {
            // A response that never pauses does not reach `Pending`, so the deadline is checked here, too. And one that
            // fails because its request was cut off ends with the reason for that.
            Poll::Ready(Some(frame))
                if !is_success(&frame)
                    && let Some(fault) = this.overdue(context, false) =>
            {
                Poll::Ready(Some(Ok(this.end(&fault))))
            }
            Poll::Ready(frame) => {
                if let Some(activity) = &this.activity {
                    activity.note();
                }
                let frame = frame.map(|frame| frame.map(|it| it.map_data(|data| this.pass(data))));
                let frame = frame.map(|frame| {
                    frame.map(|it| refuse_oversized(it, this.header_limit)).map(|it| this.hands_over(it))
                });
                let ended = match &frame {
                    Some(Ok(frame)) => match (frame.trailers_ref(), &mut this.call) {
                        (Some(trailers), Some(call)) => {
                            call.note(trailers);
                            true
                        }
                        // The body may not be polled again before the client has taken this, so check for its end.
                        (Some(_), None) | (None, _) => this.inner.is_end_stream(),
                    },
                    Some(Err(status)) => {
                        if let Some(call) = &mut this.call {
                            call.note(&crate::error::trailers_of(status.clone()));
                        }
                        true
                    }
                    None => true,
                };
                if ended {
                    (this.call, this.slot, this.begun) = (None, None, None);
                }
                Poll::Ready(frame)
            }
            Poll::Pending => {
                let _due = this.poll_deadline(context);
                match this.overdue(context, false) {
                    Some(fault) => Poll::Ready(Some(Ok(this.end(&fault)))),
                    None => Poll::Pending,
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// The response to HEAD: with the body's length, but without the body, which hyper omits in HTTP/1 only.
pub(super) fn without_body(answer: Response<AnswerBody>) -> Response<AnswerBody> {
    let (mut head, body) = answer.into_parts();
    if let Some(length) = HttpBody::size_hint(&body).exact() {
        head.headers.insert(header::CONTENT_LENGTH, length.into());
    }
    Response::from_parts(head, body.map(|_| Body::empty()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::ready;

    /// The final status of a response whose body ends with `last`.
    async fn code(last: HeaderMap, withdrawn: Option<Withdrawn>) -> Code {
        let inner = Body::new(StreamBody::new(tokio_stream::iter([Ok::<_, Status>(Frame::trailers(last))])));
        let mut answer = AnswerBody::new(inner, None, withdrawn);
        let frame = answer.frame().await.expect("more").expect("a frame");
        Code::from_bytes(frame.trailers_ref().expect("trailers")[Status::GRPC_STATUS].as_bytes())
    }

    #[tokio::test(start_paused = true)]
    async fn a_deadline_ends_a_stream_between_messages() {
        let sent = Bytes::from([&[0, 0, 0, 1, 2][..], &[7; 258]].concat().repeat(3));
        for (before, stalls) in (0..=526).flat_map(|before| [(before, false), (before, true)]) {
            let (sender, frames) = tokio::sync::mpsc::unbounded_channel::<Result<_, Status>>();
            let inner = StreamBody::new(tokio_stream::wrappers::UnboundedReceiverStream::new(frames));
            let deadline = Instant::now() + Duration::from_secs(1);
            let mut answer = AnswerBody::new(Body::new(inner), Some(deadline), None);
            answer.boundary = Some(Boundary::default());
            sender.send(Ok(Frame::data(sent.slice(..before)))).unwrap();
            answer.frame().await.unwrap().unwrap();
            tokio::time::sleep_until(deadline).await;
            if !stalls {
                sender.send(Ok(Frame::data(sent.slice(before..)))).unwrap();
                sender.send(Ok(Frame::trailers(crate::error::trailers_of(Status::ok(""))))).unwrap();
            }
            let rest = answer.collect().await.unwrap();
            assert_eq!(rest.trailers().unwrap()[Status::GRPC_STATUS], "4");
            assert_eq!(
                before + rest.to_bytes().len(),
                if stalls { before } else { before.next_multiple_of(263) }
            );
            assert_eq!(deadline.elapsed() >= GRACE, stalls && before % 263 != 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn data_that_waits_for_window_has_the_grace_period() {
        let sent = Bytes::from([0, 0, 0, 0, 2, 7, 7].repeat(3));
        for (before, window_opens) in [(3, true), (3, false), (7, true), (7, false)] {
            let parts = [sent.slice(..before), sent.slice(before..)].map(Frame::data).map(Ok::<_, Status>);
            let deadline = Instant::now() + Duration::from_secs(1);
            let mut answer =
                AnswerBody::new(Body::new(StreamBody::new(stream::iter(parts))), Some(deadline), None);
            answer.boundary = Some(Boundary::default());
            answer.frame().await.unwrap().unwrap();
            tokio::time::sleep_until(deadline).await;
            if before == 3 {
                assert_eq!(answer.frame().await.unwrap().unwrap().into_data().unwrap(), sent.slice(3..7));
            }
            let blocked =
                tokio::time::timeout(GRACE / 2, poll_fn(|context| answer.poll_overdue(context))).await;
            assert!(blocked.is_err(), "cut after {before} bytes");
            let trailers = match window_opens {
                true => answer.frame().await.unwrap().unwrap().into_trailers().unwrap(),
                false => poll_fn(|context| answer.poll_overdue(context)).await,
            };
            assert_eq!(trailers[Status::GRPC_STATUS], "4");
            assert_eq!(deadline.elapsed() < GRACE, window_opens);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_drain_ends_a_stream_between_messages() {
        let sent = Bytes::from([0, 0, 0, 0, 2, 7, 7].repeat(3));
        let parts = [sent.slice(..3), sent.slice(3..)].map(|part| Ok::<_, Status>(Frame::data(part)));
        let mut answer = AnswerBody::new(Body::new(StreamBody::new(stream::iter(parts))), None, None);
        answer.boundary = Some(Boundary::default());
        answer.frame().await.unwrap().unwrap();
        answer.withdrawn = Some(Box::pin(ready(Fault::new(Reason::NoProvider, "drained"))));
        let rest = answer.collect().await.unwrap();
        assert_eq!(rest.trailers().unwrap()[Status::GRPC_STATUS], "14");
        assert_eq!(rest.to_bytes(), sent.slice(3..7));
    }

    #[tokio::test]
    async fn what_fails_because_its_request_was_cut_off_ends_with_why_it_was() {
        let lost = || Fault::new(Reason::ProviderLost, "broke off").to_trailers();
        let idle = || -> Option<Withdrawn> {
            Some(Box::pin(ready(Fault::new(Reason::DeadlineExceeded, "nothing has passed"))))
        };
        assert_eq!(code(lost(), None).await, Code::Unavailable);
        assert_eq!(code(lost(), idle()).await, Code::DeadlineExceeded);
        // A success stays a success.
        let mut well = HeaderMap::new();
        well.insert(Status::GRPC_STATUS, http::HeaderValue::from_static("0"));
        assert_eq!(code(well, idle()).await, Code::Ok);
    }
}
