//! Relays calls to an upstream, and its answers back. Bodies are passed on as bytes, never decoded; the only check is that the
//! answer is gRPC at all.

use super::{
    channel::Channel,
    connection::Place,
    metrics::{ServiceMetrics, UpstreamMetrics},
    spec::Spec,
};
use crate::registry::{Handler, Refused};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header};
use http_body::{Body as HttpBody, Frame, SizeHint};
use hyper::body::Incoming;
use p2p_client::{Replay, is_reset_here, is_unprocessed};
use p2p_config::SeedHost;
use p2p_core::ServiceName;
use p2p_peer::{SendError, error_chain};
use p2p_runtime::{
    error::{Fault, Reason, trailers_of},
    telemetry::trace::Tracer,
};
use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    task::{Context, Poll, ready},
};
use tokio::sync::Notify;
use tonic::{Status, body::Body};

/// Connections tried for a call that could not be sent: the open one, and a new one.
const TRIES: usize = 2;
/// The prefix of headers that only nodes may set.
const OURS: &str = "p2p-";

/// A process that provides a service of this node.
#[derive(Debug)]
pub(super) struct Upstream {
    pub(super) spec: Spec,
    pub(super) channel: Channel,
    in_flight: AtomicU32,
    pub(super) metrics: ServiceMetrics,
    tracer: Tracer,
    /// Notified when a call finds the process unreachable or lost, to trigger a check at once.
    pub(super) gone: Notify,
}

impl Upstream {
    /// Call it only for an upstream that is going to be hosted: it creates the metrics of its service.
    pub(super) fn new(spec: Spec, channel: Channel, metrics: &UpstreamMetrics, tracer: &Tracer) -> Arc<Self> {
        Arc::new(Self {
            channel,
            in_flight: AtomicU32::new(0),
            metrics: metrics.of(&spec.name),
            tracer: tracer.clone(),
            gone: Notify::new(),
            spec,
        })
    }

    pub(super) fn name(&self) -> &ServiceName {
        &self.spec.name
    }

    /// Calls that it has not answered completely.
    pub(super) fn in_flight(&self) -> u32 {
        self.in_flight.load(Ordering::Relaxed)
    }

    /// The handler for the registry.
    pub(super) fn handler(self: &Arc<Self>) -> Handler {
        let upstream = self.clone();
        Arc::new(move |request| {
            let upstream = upstream.clone();
            Box::pin(async move { upstream.traced_call(request).await })
        })
    }

    /// Makes a call, in a separate span if it is traced.
    async fn traced_call(
        self: Arc<Self>,
        mut request: Box<Request<Body>>,
    ) -> Result<Response<Body>, Box<Refused>> {
        let Some(span) = self.tracer.call(request.headers_mut()) else { return self.call(request).await };
        let address = &self.spec.url.address;
        let host = match &address.host {
            SeedHost::Name(name) => name.clone(),
            SeedHost::Ip(ip) => ip.to_string(),
        };
        let mut span = span.of_method(request.uri().path().strip_prefix('/')).at(host, address.port);
        match self.call(request).await {
            Ok(answer) => Ok(span.follow(answer)),
            Err(mut refused) => {
                span.give_back(refused.request.headers_mut());
                span.failed(refused.fault.reason.row().word, &refused.fault.message);
                Err(refused)
            }
        }
    }

    async fn call(self: &Arc<Self>, mut request: Box<Request<Body>>) -> Result<Response<Body>, Box<Refused>> {
        let slot = match Slot::take(self) {
            Ok(slot) => slot,
            Err(fault) => return Err(self.refuse("busy", fault, request)),
        };
        prepare(&mut request);
        let replay = Replay::of(&mut request);
        for _ in 0..TRIES {
            let (mut connection, place) = match self.channel.take().await {
                Ok(taken) => taken,
                Err(error) => {
                    let fault = self.unreachable(&error.to_string());
                    return Err(self.refuse(error.word(), fault, request));
                }
            };
            let Some(place) = place else {
                let told = "takes no more concurrent calls over the connections that this node has to it";
                return Err(self.refuse("busy", self.fault(Reason::ProviderBusy, told), request));
            };
            match connection.send(request).await {
                Ok(response) => return Ok(self.answer(response, slot, place)),
                Err(SendError::Unsent(whole)) => {
                    self.channel.forget(&connection);
                    request = whole;
                }
                // The process says that it has not processed the call.
                Err(SendError::Broken(error))
                    if is_unprocessed(&error)
                        && let Some(whole) = replay.again() =>
                {
                    self.channel.forget(&connection);
                    request = whole;
                }
                Err(SendError::Broken(error)) if is_reset_here(&error) => return Ok(cut_off().into_http()),
                Err(SendError::Broken(error)) => return Ok(self.lost(&error_chain(&error)).into_grpc()),
            }
        }
        let fault = self.unreachable("it closes connections before calls are sent");
        Err(self.refuse("closed", fault, request))
    }

    fn refuse(&self, reason: &'static str, fault: Fault, request: Box<Request<Body>>) -> Box<Refused> {
        self.metrics.call_failed(reason);
        Box::new(Refused { fault, tried: false, request })
    }

    /// A fault that names only the service. The address of the process and the cause are for the log.
    fn fault(&self, reason: Reason, told: &str) -> Fault {
        Fault::new(reason, format!("the process that provides {} {told}", self.name()))
    }

    fn unreachable(&self, why: &str) -> Fault {
        self.gone.notify_one();
        p2p_runtime::debug!(service = %self.name(), upstream = %self.channel.url(), why, "upstream not reached");
        self.fault(Reason::ProviderUnreachable, "cannot be reached now; nothing was sent")
    }

    fn lost(&self, why: &str) -> Fault {
        self.gone.notify_one();
        self.metrics.call_failed("lost");
        p2p_runtime::debug!(service = %self.name(), upstream = %self.channel.url(), why, "upstream lost");
        self.fault(Reason::ProviderLost, "failed during the call, which may have been processed")
    }

    fn answer(self: &Arc<Self>, response: Response<Incoming>, slot: Slot, place: Place) -> Response<Body> {
        let (mut head, body) = response.into_parts();
        if let Some(what) = not_grpc(head.status, &head.headers) {
            self.metrics.call_failed("not_grpc");
            return self.fault(Reason::UpstreamInvalid, &what).into_grpc();
        }
        strip(&mut head.headers);
        let has_status = head.headers.contains_key(GRPC_STATUS);
        if !has_status && body.is_end_stream() {
            return self.no_status().into_grpc();
        }
        let relayed = Relayed { body, slot, _place: place, ended: has_status };
        Response::from_parts(head, Body::new(relayed))
    }

    fn no_status(&self) -> Fault {
        self.metrics.call_failed("no_status");
        self.fault(Reason::UpstreamInvalid, "ended its answer without a gRPC status")
    }
}

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// The status of a call whose request was cut off: its caller is gone, or has lost its access. That is not the process's fault.
fn cut_off() -> Status {
    Status::cancelled("the request was cut off")
}

/// Removes what belongs to the previous hop. The router has already set the headers that identify the caller.
fn prepare(request: &mut Request<Body>) {
    request.extensions_mut().clear();
    let headers = request.headers_mut();
    for name in [header::HOST, header::CONNECTION, header::TRANSFER_ENCODING, header::UPGRADE] {
        headers.remove(name);
    }
    headers.insert(header::TE, HeaderValue::from_static("trailers"));
}

/// Removes headers that only nodes may set, so that an upstream cannot impersonate one.
fn strip(headers: &mut HeaderMap) {
    let ours: Vec<HeaderName> =
        headers.keys().filter(|name| name.as_str().starts_with(OURS)).cloned().collect();
    for name in ours {
        headers.remove(name);
    }
}

/// Why this is not a gRPC answer; `None` if it is (gRPC over HTTP/2, "Responses").
fn not_grpc(status: StatusCode, headers: &HeaderMap) -> Option<String> {
    if status != StatusCode::OK {
        return Some(format!("answered HTTP {} instead of gRPC", status.as_u16()));
    }
    let content_type = headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    let rest = content_type.strip_prefix(b"application/grpc");
    let is_grpc =
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(b"+") || rest.starts_with(b";"));
    let shown = || String::from_utf8_lossy(&content_type[..content_type.len().min(64)]).into_owned();
    (!is_grpc).then(|| format!("answered {:?} instead of application/grpc", shown()))
}

/// A call in flight at the upstream, counted until its answer has been read or dropped.
#[derive(Debug)]
struct Slot(Arc<Upstream>);

impl Slot {
    fn take(upstream: &Arc<Upstream>) -> Result<Self, Fault> {
        let most = upstream.spec.max_concurrent.map_or(u32::MAX, std::num::NonZeroU32::get);
        let taken = upstream
            .in_flight
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |calls| (calls < most).then_some(calls + 1));
        match taken {
            Ok(_) => {
                upstream.metrics.in_flight.inc();
                Ok(Self(upstream.clone()))
            }
            Err(_) => {
                let what = format!("takes no more than {most} calls at a time (max_concurrent)");
                Err(upstream.fault(Reason::ProviderBusy, &what))
            }
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
        self.0.metrics.in_flight.dec();
    }
}

pin_project_lite::pin_project! {
    /// Passes on an upstream's body as it arrives. If it breaks or ends without a status, the caller gets trailers that say so: a
    /// reset stream would look like a defect of this node.
    struct Relayed {
        #[pin]
        body: Incoming,
        slot: Slot,
        _place: Place,
        // Whether the status has been sent.
        ended: bool,
    }
}

impl HttpBody for Relayed {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let mut this = self.project();
        let upstream = &this.slot.0;
        let next = loop {
            match ready!(this.body.as_mut().poll_frame(context)) {
                // The end of an answer without a status, to which this node adds trailers. Passing such frames on would make the
                // next node close its connection at the 101st empty frame that ends nothing.
                Some(Ok(frame)) if frame.data_ref().is_some_and(Bytes::is_empty) => {}
                next => break next,
            }
        };
        let trailers = match next {
            Some(Ok(frame)) => match frame.into_trailers() {
                Err(frame) => return Poll::Ready(Some(Ok(frame))),
                Ok(mut trailers) if trailers.contains_key(GRPC_STATUS) => {
                    strip(&mut trailers);
                    trailers
                }
                Ok(_) => upstream.no_status().to_trailers(),
            },
            _ if *this.ended => return Poll::Ready(None),
            Some(Err(error)) if is_reset_here(&error) => trailers_of(cut_off()),
            Some(Err(error)) => upstream.lost(&error_chain(&error)).to_trailers(),
            None => upstream.no_status().to_trailers(),
        };
        *this.ended = true;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.ended && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests;
