//! The caller's side: sends requests as frames, and turns frames into responses.
//!
//! A response arrives in one or more *parts*. The provider may send only as many bytes as it has *credit* for, and the caller
//! *grants* more credit as the response is read. A call that exceeds a limit of the stream (an `Excess`) has not failed: it is
//! sent as an HTTP/2 request of its own instead.

use super::{
    calls::{CALLS_MAX, Grants, HEADERS_MAX},
    frame::{self, Packed, RESPONSE_HEADERS_MAX, unpack},
    metrics::CallTransport,
    outbound::Excess,
    shared::SharedStream,
    tokens::TOKEN_MAX,
};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body::{Body as HttpBody, Frame, SizeHint};
use p2p_proto::v1::{PeerAnswer, PeerCancel, PeerRefusalReason, peer_frame::Kind};
use p2p_transport::{
    flow::{Budget, Charge, Loan, MERGED_BELOW, cost},
    liveness::Liveness,
    outgoing::REQUEST_MAX,
};
use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

/// How many headers and trailers a response usually has. Their maps start with that capacity.
const USUAL_HEADERS: usize = 6;
const USUAL_TRAILERS: usize = 3;

/// The stream ended while a call was in flight; the provider may have processed the call.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct StreamLost(Arc<str>);

impl StreamLost {
    pub(super) fn new(peer: &str, reason: &str) -> Self {
        Self(format!("the stream to {peer} ended: {reason}").into())
    }
}

/// A part of a response that waits for its reader.
#[derive(Debug)]
pub(super) struct QueuedPart {
    part: PeerAnswer,
    _charge: Option<Charge>,
}

impl QueuedPart {
    pub(super) fn new(mut part: PeerAnswer) -> Self {
        // Only the parts before the last are charged to the memory budget: a response has one last part, and most responses have
        // no other.
        let charge = (!part.end).then(|| Budget::global().charge(cost(part.body.len()) as usize));
        if !part.end && part.body.len() < MERGED_BELOW {
            // Uncopied, a small part would keep the whole buffer that it was decoded from.
            part.body = Bytes::copy_from_slice(&part.body);
        }
        Self { part, _charge: charge }
    }
}

/// The rest of a response as it arrives. The channel is bounded by the credit.
type PartReceiver = mpsc::UnboundedReceiver<Result<QueuedPart, StreamLost>>;

/// The caller that waits for a response.
#[derive(Debug)]
pub(super) enum Waiter {
    /// Waits for the first part.
    Head(oneshot::Sender<Reply>),
    /// Waits for further parts.
    Rest(mpsc::UnboundedSender<Result<QueuedPart, StreamLost>>),
}

/// The first reaction to a call.
#[derive(Debug)]
pub(super) enum Reply {
    /// The first part of the response, and the receiver of further parts unless it is also the last.
    Response(PeerAnswer, Option<PartReceiver>),
    Refused(PeerRefusalReason),
    Lost(StreamLost),
}

/// Why a call over a stream has no response.
#[derive(Debug)]
pub enum StreamCallError {
    /// The stream did not carry the call, and nothing was processed: send the call as a request of its own.
    NotCarried,
    /// The stream ended, and the call may have been processed.
    Lost(StreamLost),
}

/// An open stream to a node. Clones share it.
#[derive(Clone, Debug)]
pub struct PeerStream(pub(crate) Arc<SharedStream>);

impl PeerStream {
    /// Whether the peer still responds.
    pub fn liveness(&self) -> &Arc<Liveness> {
        self.0.liveness()
    }

    /// Whether the stream takes a call that may never end. Such calls leave half of the slots to unary calls, and need a
    /// connection that this side probes when the peer is suspected.
    pub fn takes_lasting_calls(&self) -> bool {
        !self.0.opened_by_peer && self.0.outbound.free_slots() > CALLS_MAX as usize / 2
    }

    /// Counts a call that was not offered to the stream because its request is too large or has trailers.
    pub fn count_oversized(&self) {
        self.0.metrics.excess(Excess::Body);
    }

    /// Makes a unary call over the stream, if the stream has capacity for it. Dropping this future or the response cancels the
    /// call.
    pub async fn call(&self, request: &Request<Bytes>) -> Result<Response<ResponseBody>, StreamCallError> {
        self.call_packed(&Packed::of(request)).await
    }

    /// Packs `request` for this stream only. `token` is the last value of its `authorization`, if that is an access token.
    pub fn pack(&self, request: &Request<Bytes>, token: Option<&HeaderValue>) -> Packed {
        match token {
            Some(token) if self.0.outbound.has_token_slots && token.len() <= TOKEN_MAX => {
                Packed::with_token_apart(request, Some(token))
            }
            Some(_) | None => Packed::of(request),
        }
    }

    /// [`Self::call`] for a request that is already packed.
    pub async fn call_packed(&self, request: &Packed) -> Result<Response<ResponseBody>, StreamCallError> {
        let shared = &self.0;
        let reason = match send(shared, request) {
            Err(reason) => reason,
            Ok((in_flight, reply)) => match reply.await {
                Ok(Reply::Response(response, rest)) => {
                    let rest = rest.map(|parts| Box::new(Remainder::new(parts, request.call.path.clone())));
                    return build_response(in_flight, response, rest);
                }
                Ok(Reply::Lost(lost)) => return Err(StreamCallError::Lost(lost)),
                Ok(Reply::Refused(reason)) => Excess::Refused(reason),
                Err(_) => {
                    return Err(StreamCallError::Lost(StreamLost::new(
                        &shared.outbound.peer,
                        "its reader has ended",
                    )));
                }
            },
        };
        shared.metrics.excess(reason);
        Err(StreamCallError::NotCarried)
    }
}

/// Sends a call, if it is within every limit of the stream. Returns the call in flight, and the receiver of the first reply.
fn send(
    shared: &Arc<SharedStream>,
    Packed { call, token, head_size }: &Packed,
) -> Result<(InFlight, oneshot::Receiver<Reply>), Excess> {
    let outbound = &shared.outbound;
    // 1. The limits of a single request.
    if call.body.len() > REQUEST_MAX {
        return Err(Excess::Body);
    }
    if *head_size > HEADERS_MAX {
        return Err(Excess::Headers);
    }
    // 2. The capacity of the stream: a slot for the call, and space in the queue. An early return releases both.
    let slot = outbound.call_slots.clone().try_acquire_owned().map_err(|_| Excess::Calls)?;
    let token_size = token.as_ref().map_or(0, HeaderValue::len);
    let size = frame::queued_size(call.headers.len() + token_size + call.body.len());
    let queue_permit =
        outbound.queue_capacity().clone().try_acquire_many_owned(size).map_err(|_| Excess::Bytes)?;
    let (waiter, reply) = oneshot::channel();
    let mut state = outbound.lock_state();
    // 3. The state of the stream: it is still open, and the method is not known for large responses, which would delay others.
    if state.closed {
        return Err(Excess::Closing);
    }
    if state.has_large_responses(&call.path) {
        return Err(Excess::Body);
    }
    let number = state.calls.open(Waiter::Head(waiter));
    let mut call = call.clone();
    if let Some(token) = token {
        state.tokens.assign(token, &mut call);
    }
    // Queued under the lock, so that calls leave in the order of their numbers and tokens, and none after the closing frame.
    outbound.queue.send(number, Kind::Request(call), Some(queue_permit));
    drop(state);
    shared.metrics.sent(CallTransport::Stream);
    Ok((InFlight { shared: shared.clone(), number, slot: Some(slot) }, reply))
}

/// A call that the provider may be processing. If it is dropped before the response is complete, it is cancelled there.
#[derive(Debug)]
struct InFlight {
    shared: Arc<SharedStream>,
    number: u64,
    slot: Option<OwnedSemaphorePermit>,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let outbound = &self.shared.outbound;
        let cancelled = outbound.lock_state().calls.forget(self.number);
        if cancelled {
            // Its slot becomes free when the cancellation has been sent.
            outbound.queue.send(self.number, Kind::Cancel(PeerCancel {}), self.slot.take());
            self.shared.end_if_idle();
        }
    }
}

/// The response whose first part is `reply`. With malformed headers or trailers, the call is treated as lost.
fn build_response(
    in_flight: InFlight,
    mut reply: PeerAnswer,
    rest: Option<Box<Remainder>>,
) -> Result<Response<ResponseBody>, StreamCallError> {
    let garbled = || StreamLost::new(&in_flight.shared.outbound.peer, "it sent malformed response headers");
    let status = match reply.http_status {
        // The provider leaves the field unset for 200.
        0 => Some(StatusCode::OK),
        status => u16::try_from(status).ok().and_then(|status| StatusCode::from_u16(status).ok()),
    };
    let headers = unpack(std::mem::take(&mut reply.headers), RESPONSE_HEADERS_MAX, USUAL_HEADERS);
    let (Ok(headers), Some(status)) = (headers, status) else {
        return Err(StreamCallError::Lost(garbled()));
    };
    let mut body =
        ResponseBody { data: None, trailers: None, ended: false, rest, in_flight: Some(in_flight) };
    body.load_part(reply).map_err(StreamCallError::Lost)?;
    let mut response = Response::new(body);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    Ok(response)
}

/// What a response of several parts needs.
#[derive(Debug)]
struct Remainder {
    parts: PartReceiver,
    grants: Grants,
    /// The share of the node's memory budget that the window beyond the initial credit takes.
    loan: Loan,
    /// The path of the method, until the response has turned out to be large.
    path: Option<Bytes>,
}

impl Remainder {
    fn new(parts: PartReceiver, path: Bytes) -> Self {
        Self { parts, grants: Grants::default(), loan: Budget::global().loan(), path: Some(path) }
    }
}

/// The body of a response, fed by its frames.
#[derive(Debug)]
pub struct ResponseBody {
    data: Option<Bytes>,
    trailers: Option<HeaderMap>,
    /// Whether no further part will be loaded. `data` and `trailers` may still wait to be read.
    ended: bool,
    /// `None` for a response of a single part.
    rest: Option<Box<Remainder>>,
    /// The call, until its last part is loaded or it is abandoned.
    in_flight: Option<InFlight>,
}

impl ResponseBody {
    /// Makes a part of the response the next thing to be read. The last part also ends the call.
    fn load_part(&mut self, response: PeerAnswer) -> Result<(), StreamLost> {
        self.data = Some(response.body).filter(|body| !body.is_empty());
        if response.end {
            self.ended = true;
            let trailers = unpack(response.trailers, RESPONSE_HEADERS_MAX, USUAL_TRAILERS);
            let trailers = trailers.map_err(|_| self.lost("it sent malformed trailers"))?;
            self.trailers = Some(trailers).filter(|trailers| !trailers.is_empty());
            self.in_flight = None;
        }
        Ok(())
    }

    fn lost(&self, reason: &str) -> StreamLost {
        match &self.in_flight {
            Some(call) => StreamLost::new(&call.shared.outbound.peer, reason),
            None => StreamLost(reason.into()),
        }
    }

    /// Abandons the rest of the response, and passes `reason` on.
    fn abandon(&mut self, reason: StreamLost) -> StreamLost {
        self.ended = true;
        self.data = None;
        self.in_flight = None;
        reason
    }

    /// Records that `part` was read, and grants the provider new credit once enough was read.
    fn grant(&mut self, part: &[u8]) -> Result<(), StreamLost> {
        let (Some(InFlight { shared, number, .. }), Some(rest)) = (&self.in_flight, &mut self.rest) else {
            return Ok(());
        };
        let Some(wanted) = rest.grants.read(part) else { return Ok(()) };
        let outbound = &shared.outbound;
        let granted = rest.grants.grant(wanted.min(rest.loan.limit()));
        rest.loan.set(rest.grants.extra());
        // A response that needs a grant is treated as large, so later calls of its method avoid the stream for a while.
        if let Some(path) = rest.path.take() {
            outbound.lock_state().record_large_response(&path);
        }
        if granted > 0 && outbound.lock_state().calls.record_consumed(*number, granted) {
            // Each credit frame in the send queue holds a permit. If none is left, the provider sends on without reading those
            // frames, so the call is given up.
            let Ok(permit) = outbound.grants.clone().try_acquire_owned() else {
                return Err(self.lost("it sends without reading"));
            };
            outbound.queue.send(*number, Kind::Credit(granted), Some(permit));
        }
        Ok(())
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = StreamLost;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StreamLost>>> {
        let this = self.get_mut();
        loop {
            if let Some(data) = this.data.take() {
                if let Err(lost) = this.grant(&data) {
                    return Poll::Ready(Some(Err(this.abandon(lost))));
                }
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            if let Some(trailers) = this.trailers.take() {
                return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
            }
            if this.ended {
                return Poll::Ready(None);
            }
            let Some(rest) = this.rest.as_mut() else { return Poll::Ready(None) };
            let part = ready!(rest.parts.poll_recv(context));
            let part = part.unwrap_or_else(|| Err(this.lost("its reader has ended")));
            if let Err(lost) = part.and_then(|queued| this.load_part(queued.part)) {
                return Poll::Ready(Some(Err(this.abandon(lost))));
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.ended && self.data.is_none() && self.trailers.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        match (&self.data, self.ended) {
            (data, true) => SizeHint::with_exact(data.as_ref().map_or(0, |data| data.len() as u64)),
            (_, false) => SizeHint::default(),
        }
    }
}
