//! Passes calls to an upstream, and its responses back. Bodies are passed on as bytes, never decoded; the only check is that the
//! answer is gRPC at all.
//!
//! | file | what it holds |
//! |---|---|
//! | `mod` `status` | a gRPC call; its status if the process sent none |
//! | `http1` `exchange` `expect` `upload` | an HTTP request; its end; `Expect: 100-continue`; its body |
//! | `tcp` `hang_up` | a TCP connection; one that the server ends at once |
//! | `traffic` | the open calls of an instance, which outlive its definitions |

mod exchange;
mod expect;
pub(crate) mod hang_up;
mod http1;
mod status;
mod tcp;
pub(super) mod traffic;
mod upload;

pub use tcp::{Seat, TcpInstance};

use super::{
    Settings, UpstreamId,
    connection::channel::Channel,
    metrics::{ServiceMetrics, UpstreamMetrics},
};
use crate::{
    registry::{Handler, Refused},
    router::{AttemptError, CUT, request_cut_off},
};
use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use http_body::{Body as HttpBody, Frame};
use p2p_config::{SeedHost, UpstreamAddress};
use p2p_core::{Protocol, balancer::RetryReason};
use p2p_runtime::{
    error::{Fault, Reason, trailers_of},
    log::Throttle,
    telemetry::trace::Span,
};
use p2p_transport::{
    connection::{OutboundRequest, ResponseBody},
    error_chain,
    liveness::Liveness,
    pool::StreamPermit,
    replay::is_refusal,
};
use std::{
    convert::Infallible,
    pin::Pin,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, ready},
};
use tokio::sync::Notify;
use tonic::{Code, Status, body::Body};
use traffic::Traffic;

/// The prefix of headers that only nodes may set.
const OURS: &str = "p2p-";
/// How many of them a response gets: its node, its instance and its call id.
const ADDED: usize = 3;

/// A process that provides a service of this node.
#[derive(Debug)]
pub(crate) struct Upstream {
    pub(super) id: UpstreamId,
    pub(super) settings: Settings,
    pub(super) channel: Channel,
    pub(super) traffic: Arc<Traffic>,
    pub(super) metrics: ServiceMetrics,
    /// Notified when a call finds the process unreachable or lost, to trigger a check at once.
    pub(super) gone: Notify,
    instance: Option<HeaderValue>,
}

impl Upstream {
    /// Call it only for an upstream that is going to be hosted: it creates the metrics of its service.
    pub(super) fn new(
        id: UpstreamId,
        settings: Settings,
        channel: Channel,
        traffic: Arc<Traffic>,
        metrics: &UpstreamMetrics,
    ) -> Arc<Self> {
        Arc::new(Self {
            channel,
            traffic,
            metrics: metrics.of(&id),
            gone: Notify::new(),
            instance: HeaderValue::from_str(id.instance.as_str()).ok().filter(|name| !name.is_empty()),
            id,
            settings,
        })
    }

    pub(crate) fn name(&self) -> &UpstreamId {
        &self.id
    }

    /// The name of its instance, unless that is the default one.
    pub(crate) fn instance(&self) -> Option<&HeaderValue> {
        self.instance.as_ref()
    }

    /// Counts an attempt that has ended.
    pub(crate) fn count(&self, code: Code) {
        self.metrics.ended(code);
    }

    /// Calls that it has not answered completely.
    pub(super) fn in_flight(&self) -> u32 {
        self.traffic.in_flight.load(Ordering::Relaxed)
    }

    /// Triggers a check, after which its state is published.
    pub(crate) fn check_soon(&self) {
        self.gone.notify_one();
    }

    /// Resolves when the streams that are open now must end.
    fn stream_end(self: &Arc<Self>) -> StreamEnd {
        let upstream = self.clone();
        let ended = self.traffic.clone().stream_end();
        let ended = ended.map(move |is_fenced| match is_fenced {
            true => upstream.fault(Reason::NoProvider, "fails its health check; open the stream again"),
            false => upstream.fault(Reason::NoProvider, "is drained; open the stream again").planned("drain"),
        });
        StreamEnd(ended.boxed().shared())
    }

    /// Waits for a `response`, unless [`Traffic::end_streams`] finds it overdue, like that of a long poll.
    pub(crate) async fn unless_drained<F: Future>(
        &self,
        now: tokio::time::Instant,
        response: Pin<&mut F>,
    ) -> Result<F::Output, Fault> {
        tokio::select! {
            biased;
            response = response => Ok(response),
            () = self.traffic.request_end(now) => {
                let why = "is drained; the request was ended, and may have been processed";
                Err(self.fault(Reason::ProviderLost, why).planned("drain"))
            }
        }
    }

    fn take_slot(self: &Arc<Self>) -> Result<UpstreamCall, Box<AttemptError>> {
        if self.traffic.barred.load(Ordering::SeqCst) {
            let fault = self.fault(Reason::NotProvided, "fails its health check");
            return Err(AttemptError::new(RetryReason::Refused, fault));
        }
        UpstreamCall::take(self).map_err(|fault| self.refuse("busy", RetryReason::Refused, fault))
    }

    pub(crate) fn protocol(&self) -> Protocol {
        self.settings.protocol()
    }

    /// A single attempt as a function, for [`LocalHandler`](crate::registry::LocalHandler). The router does not use it.
    pub(crate) fn handler(self: &Arc<Self>) -> Handler {
        let upstream = self.clone();
        Arc::new(move |request| {
            let upstream = upstream.clone();
            Box::pin(async move {
                match upstream.connect(true).await {
                    Ok(permit) => Ok(match permit.send(OutboundRequest::Streaming(request)).await {
                        Ok(response) => response.map(Body::new),
                        Err(error) => error.result.unwrap_or_else(Fault::into_grpc),
                    }),
                    Err(error) => {
                        error.result.map_err(|fault| Box::new(Refused { fault, tried: false, request }))
                    }
                }
            })
        })
    }

    /// Adds the address of the process to the span of an attempt.
    pub(crate) fn describe(&self, span: Span) -> Span {
        let address = match &self.settings.upstream {
            UpstreamAddress::Tcp(url) => &url.address,
            UpstreamAddress::Unix(path) => return span.with("server.address", path.display().to_string()),
        };
        match &address.host {
            SeedHost::Name(name) => span.at(name.clone(), address.port),
            SeedHost::Ip(ip) => span.at(ip.to_string(), address.port),
        }
    }

    /// Reserves room for a call, which is an `upload` unless its request is small and complete. Sends nothing.
    pub(crate) async fn connect(self: &Arc<Self>, upload: bool) -> Result<CallPermit, Box<AttemptError>> {
        let busy = |fault| self.refuse("busy", RetryReason::Refused, fault);
        let slot = self.take_slot()?;
        match self.channel.reserve(upload).await {
            Ok(Some(stream)) => Ok(CallPermit { slot, stream }),
            Ok(None) => {
                let told = "takes no more concurrent calls over the connections that this node has to it";
                Err(busy(self.fault(Reason::ProviderBusy, told)))
            }
            Err(error) => {
                Err(self.refuse(error.word(), RetryReason::NotSent, self.unreachable(&error.to_string())))
            }
        }
    }

    fn refuse(&self, label: &'static str, reason: RetryReason, fault: Fault) -> Box<AttemptError> {
        self.metrics.call_failed(label);
        AttemptError::new(reason, fault)
    }

    /// A fault that names only the service. The address of the process and the cause are for the log.
    fn fault(&self, reason: Reason, told: &str) -> Fault {
        Fault::new(reason, format!("the process that provides {} {told}", self.name()))
    }

    fn unreachable(&self, why: &str) -> Fault {
        self.gone.notify_one();
        p2p_runtime::debug!(service = %self.name(), upstream = %self.channel.connector().url(), why, "upstream not reached");
        self.fault(Reason::ProviderUnreachable, "cannot be reached now; nothing was sent")
    }

    /// The status of a call whose stream or connection broke.
    fn broken(&self, error: &h2::Error) -> Status {
        if error.is_reset() && !error.is_remote() && !error.is_library() {
            // Its caller is gone, or has lost its access. That is not the process's fault.
            return request_cut_off();
        }
        if error.is_library() {
            return self.violated(error).to_status_with(Code::Unavailable);
        }
        let reset = error.reason().filter(|_| error.is_reset() && error.is_remote());
        let code = reset.map_or(Code::Unavailable, status::of_reset);
        if code == Code::Cancelled {
            // Servers do that at the deadline, which the caller has chosen.
            return Status::cancelled(format!(
                "the process that provides {} cancelled the call",
                self.name()
            ));
        }
        self.cut(error, code)
    }

    /// The fault of a call that this node has reset, because the process violates HTTP/2.
    fn violated(&self, error: &h2::Error) -> Fault {
        static WARNINGS: Throttle = Throttle::new();
        self.gone.notify_one();
        self.metrics.call_failed("protocol");
        if let Some(count) = WARNINGS.admit(self.name().to_string()) {
            p2p_runtime::warn!(service = %self.name(), %error, count, "reset a stream whose server violates HTTP/2");
        }
        self.fault(Reason::ProviderLost, "violated HTTP/2 during the call, which may have been processed")
    }

    /// The status of a call that the process has closed or reset.
    fn cut(&self, error: &dyn std::error::Error, code: Code) -> Status {
        self.gone.notify_one();
        self.metrics.call_failed("lost");
        p2p_runtime::debug!(service = %self.name(), upstream = %self.channel.connector().url(), why = error_chain(error), "upstream lost");
        let fault = self.fault(Reason::ProviderLost, "failed during the call, which may have been processed");
        let mut status = fault.to_status_with(code);
        status.metadata_mut().as_mut().insert(CUT, HeaderValue::from_static("1"));
        status
    }

    /// The status of a call whose response is `what` instead of gRPC.
    fn invalid(&self, http: StatusCode, what: &str) -> Status {
        self.metrics.call_failed("not_grpc");
        // Other statuses may be due to the request, and one caller must not be able to eject the process.
        let failed = http.is_server_error() || http == StatusCode::TOO_MANY_REQUESTS;
        let reason = if failed { Reason::ProviderLost } else { Reason::UpstreamInvalid };
        self.fault(reason, what).to_status_with(status::of_http(http))
    }

    fn no_status(&self) -> Fault {
        self.metrics.call_failed("no_status");
        self.fault(Reason::UpstreamInvalid, "ended its answer without a gRPC status")
    }
}

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// An extension of a response: the fault with which its stream must end. The server awaits it, since it does not poll a body
/// that waits for window.
#[derive(Clone, Debug)]
pub struct StreamEnd(pub Shared<BoxFuture<'static, Fault>>);

/// Room for one call at an upstream.
#[derive(Debug)]
pub(crate) struct CallPermit {
    slot: UpstreamCall,
    stream: StreamPermit,
}

impl CallPermit {
    pub(crate) fn liveness(&self) -> &Arc<Liveness> {
        self.stream.connection().liveness()
    }

    /// [`Self::send`] for a call that may last, until [`Traffic::end_streams`].
    pub(crate) async fn send_stream(
        self,
        request: OutboundRequest,
    ) -> Result<Response<UpstreamBody>, Box<AttemptError>> {
        let StreamEnd(mut ended) = self.slot.0.stream_end();
        tokio::select! {
            biased;
            fault = &mut ended => Ok(fault.to_status().into_http()),
            response = self.send(request) => response.map(|mut response| {
                response.extensions_mut().insert(StreamEnd(ended));
                response
            }),
        }
    }

    /// Makes the call. Once the process may have seen it, failures are responses: the entry node decides about a retry.
    pub(crate) async fn send(
        self,
        mut request: OutboundRequest,
    ) -> Result<Response<UpstreamBody>, Box<AttemptError>> {
        let (upstream, connection) = (&self.slot.0, self.stream.connection());
        if let Some(namespace) = &upstream.settings.namespace {
            let uri = request.uri_mut();
            let own = namespace.strip(uri.path().trim_start_matches('/')).map(|path| format!("/{path}"));
            *uri = own.and_then(|path| path.parse().ok()).unwrap_or_default();
        }
        if let Err(excess) = connection.check_headers(&mut request) {
            return Ok(upstream.fault(Reason::HeadersTooLarge, &excess.to_string()).to_status().into_http());
        }
        let unprocessed = |error: h2::Error| {
            upstream.channel.remove(connection);
            upstream.refuse("closed", RetryReason::Closed, upstream.unreachable(&error.to_string()))
        };
        let (mut head, body) = match connection.send(request).map_err(unprocessed)?.await {
            Ok(response) => response.into_parts(),
            Err(error) if is_refusal(&error) => return Err(unprocessed(error)),
            Err(error) => return Ok(upstream.broken(&error).into_http()),
        };
        strip(&mut head.headers);
        // Fails only for headers that the router refuses as too large.
        head.headers.try_reserve(ADDED).ok();
        let has_status = p2p_transport::status::code(&head.headers).is_some();
        match not_grpc(head.status, &head.headers) {
            // A gRPC status takes precedence over that of HTTP.
            Some(_) if has_status => {
                head.status = StatusCode::OK;
                head.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
                head.headers.remove(header::CONTENT_LENGTH);
                Ok(Response::from_parts(head, UpstreamBody(None)))
            }
            Some(what) => Ok(upstream.invalid(head.status, &what).into_http()),
            None if !body.is_end_stream() => {
                let take = |name: HeaderName| head.headers.remove(&name).map(|value| (name, value));
                let names = [GRPC_STATUS, Status::GRPC_MESSAGE, Status::GRPC_STATUS_DETAILS];
                let early = has_status.then(|| Box::new(names.into_iter().filter_map(take).collect()));
                Ok(Response::from_parts(head, UpstreamBody(Some(Open { body, permit: self, early }))))
            }
            None if has_status => Ok(Response::from_parts(head, UpstreamBody(None))),
            None => Ok(upstream.no_status().to_status().into_http()),
        }
    }
}

/// Removes headers that only nodes may set, so that an upstream cannot impersonate one.
fn strip(headers: &mut HeaderMap) {
    let names: Vec<HeaderName> =
        headers.keys().filter(|name| name.as_str().starts_with(OURS)).cloned().collect();
    for name in names {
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
struct UpstreamCall(Arc<Upstream>);

impl UpstreamCall {
    /// For a call that was just added to `in_flight`.
    fn counted(upstream: &Arc<Upstream>) -> Self {
        upstream.metrics.in_flight.inc();
        Self(upstream.clone())
    }

    fn take(upstream: &Arc<Upstream>) -> Result<Self, Fault> {
        let most = upstream.settings.max_concurrent.map_or(u32::MAX, std::num::NonZeroU32::get);
        let taken = upstream
            .traffic
            .in_flight
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |calls| (calls < most).then_some(calls + 1));
        match taken {
            Ok(_) => Ok(Self::counted(upstream)),
            Err(_) => {
                let what = format!("takes no more than {most} calls at a time (max_concurrent)");
                Err(upstream.fault(Reason::ProviderBusy, &what))
            }
        }
    }
}

impl Drop for UpstreamCall {
    fn drop(&mut self) {
        self.0.traffic.in_flight.fetch_sub(1, Ordering::Relaxed);
        self.0.metrics.in_flight.dec();
    }
}

/// Passes on an upstream's body as it arrives. If it breaks or ends without a status, the caller gets trailers that say so: a
/// reset stream would look like a defect of this node.
#[derive(Debug, Default)]
pub(crate) struct UpstreamBody(Option<Open>);

#[derive(Debug)]
struct Open {
    body: ResponseBody,
    permit: CallPermit,
    /// A status in the headers, which counts only if nothing follows.
    early: Option<Box<HeaderMap>>,
}

impl HttpBody for UpstreamBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Some(Open { body, permit, early }) = &mut self.0 else { return Poll::Ready(None) };
        let upstream = &permit.slot.0;
        let trailers =
            match ready!(Pin::new(body).poll_frame(context)).map(|frame| frame.map(Frame::into_trailers)) {
                Some(Ok(Err(data))) => {
                    early.take_if(|_| data.data_ref().is_some_and(|data| !data.is_empty()));
                    return Poll::Ready(Some(Ok(data)));
                }
                Some(Ok(Ok(mut trailers))) if p2p_transport::status::code(&trailers).is_some() => {
                    strip(&mut trailers);
                    Some(trailers)
                }
                Some(Err(_)) | None if early.is_some() => early.take().map(|status| *status),
                Some(Err(error)) => Some(trailers_of(upstream.broken(&error))),
                Some(Ok(Ok(_))) | None => Some(upstream.no_status().to_trailers()),
            };
        self.0 = None;
        Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_none()
    }
}

#[cfg(test)]
mod tests;
