//! Generic calls: unary calls that this node makes for callers without stubs, by `RpcService` and `POST /rpc`.

use super::{
    RouteSettings, Router,
    endpoints::Endpoints,
    messages::{Encoding, PREFIX, envelope},
    retry::{Call, UNBALANCED_KEY},
    with_deadline,
};
use crate::{
    insight::StatsGuard,
    registry::{Endpoint, Method},
};
use bytes::Bytes;
use futures_util::{FutureExt as _, future::OptionFuture};
use http::{HeaderMap, HeaderName, HeaderValue, Request, header};
use http_body_util::{BodyExt as _, Full, Limited};
use p2p_auth::{Auth, CALL_ID, Caller, Recheck, TARGET_NODE, audit::AuditNote};
use p2p_schema::{decode_json, encode_json};
use p2p_telemetry::trace::TraceHeaders;
use p2p_transport::{
    error::{Fault, Reason},
    status,
};
use p2p_types::{MethodPath, NodeId, lock, method::StreamingKind};
use prost_reflect::MethodDescriptor;
use std::sync::Arc;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status, body::Body};

const GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const GRPC_ACCEPT_ENCODING: HeaderName = HeaderName::from_static("grpc-accept-encoding");

/// The response of the called method.
#[derive(Debug)]
pub struct UnaryResponse {
    /// The node that served the call.
    pub node: NodeId,
    /// The message, or the method's error.
    pub result: Result<Bytes, Status>,
}

/// Who may serve a call.
#[derive(Clone, Copy, Debug)]
pub enum Target<'a> {
    /// Any provider.
    Any,
    /// Only this node.
    Node(&'a NodeId),
    /// Only this provider, even if it is suspect.
    Provider(&'a Arc<Endpoint>),
}

/// What calls take over from the request for which they are made: its id, which the service then sees as the caller does, and
/// its trace.
#[derive(Clone, Debug)]
pub struct InheritedContext {
    call_id: Option<HeaderValue>,
    trace: TraceHeaders,
    metadata: HeaderMap,
}

impl InheritedContext {
    /// Copies it from the `headers` of the original request.
    pub fn of(headers: &HeaderMap) -> Self {
        Self {
            call_id: headers.get(CALL_ID).cloned(),
            trace: TraceHeaders::of(headers),
            metadata: HeaderMap::new(),
        }
    }

    /// Adds `metadata` for the service.
    pub fn with_metadata(self, metadata: HeaderMap) -> Self {
        Self { metadata, ..self }
    }

    fn write(&self, headers: &mut HeaderMap) {
        headers.extend(self.metadata.clone());
        if let Some(id) = &self.call_id {
            headers.insert(CALL_ID, id.clone());
        }
        self.trace.write(headers);
    }
}

/// A call to be made.
#[derive(Clone, Copy, Debug)]
pub struct UnaryCall<'a> {
    /// The method.
    pub method: &'a Method,
    /// The caller on whose behalf it is made.
    pub caller: &'a Arc<Caller>,
    /// Who may serve it.
    pub target: Target<'a>,
    /// When it must have its response.
    pub deadline: Option<Instant>,
    /// The largest response accepted.
    pub limit: ResponseLimit,
    /// The id and the trace of the original request.
    pub inherited: &'a InheritedContext,
    /// Where the service records whom the call concerned, if the call is audited.
    pub audit_note: Option<&'a AuditNote>,
}

/// A method whose messages travel as JSON.
#[derive(Clone, Debug)]
pub struct JsonMethod(pub(super) MethodDescriptor);

/// The largest response accepted, both encoded and as JSON.
#[derive(Clone, Copy, Debug)]
pub struct ResponseLimit {
    /// In bytes.
    pub bytes: usize,
    /// The source of the limit, for error messages.
    pub name: &'static str,
}

impl ResponseLimit {
    fn exceeded(self) -> Fault {
        let Self { bytes, name } = self;
        Fault::new(Reason::TooLarge, format!("the answer is larger than {bytes} bytes ({name})"))
    }
}

impl JsonMethod {
    /// Encodes a request from JSON.
    pub fn encode(&self, json: &str) -> Result<Bytes, Fault> {
        encode_json(&self.0.input(), json)
    }

    /// Decodes a response to JSON.
    pub fn decode(&self, message: Bytes, limit: ResponseLimit) -> Result<String, Fault> {
        decode_json(&self.0.output(), message, limit.bytes)?.ok_or_else(|| limit.exceeded())
    }
}

/// Checks that `caller` may call `method`, and that the method supports generic calls.
pub(super) fn check(auth: &Auth, method: &Method, caller: &Caller) -> Result<(), Fault> {
    refuse_asserted(caller)?;
    let path = &method.info.path;
    auth.authorize(caller, method.access, path.as_str(), path.as_str())?;
    refuse_itself(path)?;
    if method.is_described() && method.info.streaming != StreamingKind::Unary {
        let kind = method.info.streaming.as_str();
        return Err(Fault::new(
            Reason::InvalidArgument,
            format!("{path} is {kind}; generic calls are unary. Use `p2pctl rpc call` or generated stubs"),
        ));
    }
    Ok(())
}

/// A call that the statistics track. Its request is still empty.
pub(super) struct TrackedRequest {
    request: Box<Request<Body>>,
    stats_guard: Option<StatsGuard>,
}

/// The result of [`UnaryCall::admit`]. Both fields are `None` for a call that did not have to wait.
pub(super) struct Admission {
    /// The method as the registry has it after a successful wait.
    pub(super) current_method: Option<Arc<Method>>,
    /// The request of a call that has waited, and is therefore in the statistics already.
    pub(super) tracked: Option<TrackedRequest>,
}

/// Records the fault of `result`, if any, in the statistics, and returns `result`.
fn record_fault<T>(stats_guard: Option<&StatsGuard>, result: Result<T, Fault>) -> Result<T, Fault> {
    if let Err(fault) = &result
        && let Some(stats_guard) = stats_guard
    {
        stats_guard.fail(fault);
    }
    result
}

impl UnaryCall<'_> {
    /// Starts to count the call in the statistics, and makes the request in which the router records its attempts.
    fn begin(self, router: &Router) -> TrackedRequest {
        let call_id = self.inherited.call_id.as_ref();
        let stats_guard = router.insight.track(
            &self.method.info.path,
            StreamingKind::Unary,
            call_id,
            std::time::Instant::now(),
        );
        let mut request = Box::default();
        if let Some(stats_guard) = &stats_guard {
            stats_guard.record_caller(self.caller);
            stats_guard.attach_to(&mut request, self.deadline);
        }
        TrackedRequest { request, stats_guard }
    }

    /// Checks the call, and waits for a provider if its method has no provider now.
    pub(super) async fn admit(self, router: &Router) -> Result<Admission, Fault> {
        check(&router.auth, self.method, self.caller)?;
        if router.can_route(self.method) {
            return Ok(Admission { current_method: None, tracked: None });
        }
        let mut tracked = self.begin(router);
        let wait = Box::pin(router.await_provider(self.method, self.caller, &mut tracked.request));
        let wait_result = with_deadline(self.deadline, wait).await.flatten();
        let current_method = record_fault(tracked.stats_guard.as_ref(), wait_result)?;
        Ok(Admission { current_method, tracked: Some(tracked) })
    }

    /// Resolves when a long poll must end, as a stream would: at its idle timeout, or when its caller loses access.
    async fn end_of_long_poll(self, router: &Router) -> Fault {
        let Self { method, caller, .. } = self;
        let limit = method.idle_timeout(*lock(&router.deadlines.stream_idle));
        let idle =
            limit.map(|(timeout, setting)| sleep(timeout).map(move |()| Fault::idle(timeout, setting)));
        tokio::select! {
            Some(fault) = OptionFuture::from(idle) => fault,
            Some(fault) = OptionFuture::from(router.auth.cancellation(caller)) => fault,
            Some(fault) = OptionFuture::from(router.active_instance_end(method, caller)) => fault,
            // A gRPC call outlasts a reload of `access`.
            fault = router.auth.wait_for_denial(caller, &method.info.path, Recheck::OnNewPolicy) => fault,
        }
    }

    /// Sends the call with a message in proto3 JSON, and returns the response as JSON.
    pub(super) async fn send_json(
        self,
        router: &Router,
        json: &str,
        tracked: Option<TrackedRequest>,
    ) -> Result<(NodeId, Result<String, Status>), Fault> {
        // A provider with other descriptors might interpret the message differently.
        let method = match self.target {
            Target::Any => self.method.described(),
            Target::Node(node) => self.method.described_by(node),
            Target::Provider(provider) => self.method.described_by(&provider.node),
        };
        let stats_guard = tracked.as_ref().and_then(|tracked| tracked.stats_guard.as_ref());
        let codec = record_fault(
            stats_guard,
            with_deadline(self.deadline, router.json_method(method)).await.flatten(),
        )?;
        let message = record_fault(stats_guard, codec.encode(json))?;
        let response = UnaryCall { method, ..self }.send(router, &message, tracked).await?;
        let result = match response.result {
            Ok(bytes) => Ok(codec.decode(bytes, self.limit)?),
            Err(status) => Err(status),
        };
        Ok((response.node, result))
    }

    /// Sends the call with an encoded message, and counts it in the statistics.
    pub(super) async fn send(
        self,
        router: &Router,
        message: &[u8],
        tracked: Option<TrackedRequest>,
    ) -> Result<UnaryResponse, Fault> {
        let TrackedRequest { request, stats_guard } = tracked.unwrap_or_else(|| self.begin(router));
        let caller =
            router.auth.on_behalf_of(self.caller, self.method.access, self.method.info.path.as_str());
        let call = UnaryCall { caller: &caller, ..self };
        let response = tokio::select! {
            biased;
            response = call.send_tracked(router, message, request, stats_guard.as_ref()) => response,
            fault = call.end_of_long_poll(router), if RouteSettings::of(router, self.method).is_long_poll => Err(fault),
        };
        record_fault(stats_guard.as_ref(), response)
    }

    /// Fills the empty `request` with `message` and the headers of gRPC, sends it to the target, and reads the response.
    async fn send_tracked(
        self,
        router: &Router,
        message: &[u8],
        mut request: Box<Request<Body>>,
        stats_guard: Option<&StatsGuard>,
    ) -> Result<UnaryResponse, Fault> {
        let UnaryCall { method, caller, target, deadline, limit, inherited, audit_note } = self;
        *request.body_mut() = Body::new(Full::new(framed(message)?));
        if let Some(audit_note) = audit_note {
            request.extensions_mut().insert(audit_note.clone());
        }
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = method.info.path.as_wire().parse().map_err(Fault::internal)?;
        let headers = request.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        headers.insert(GRPC_ACCEPT_ENCODING, HeaderValue::from_static("gzip,deflate"));
        inherited.write(headers);
        let (response, node) = match target {
            // Another node is called at the given endpoint, even if it is suspect. So the call bypasses the choice of endpoints
            // and the queue, and `UNBALANCED_KEY` tells the balancer that it has not picked this endpoint.
            Target::Provider(provider) if provider.node != *router.registry.node() => {
                let route = RouteSettings::of(router, method);
                let call = Call {
                    router,
                    method,
                    caller,
                    deadline,
                    endpoints: Endpoints::only(provider),
                    idempotent: route.is_idempotent(method),
                    is_long_poll: route.is_long_poll,
                    has_queue: false,
                    queue_context: None,
                    affinity_key: Some(UNBALANCED_KEY),
                };
                with_deadline(deadline, Box::pin(call.run(request))).await??
            }
            Target::Any => router.route(method, caller, deadline, request).await?,
            Target::Provider(here) => {
                router.route(method, caller, deadline, with_target_node(&here.node, request)?).await?
            }
            Target::Node(node) => {
                router.route(method, caller, deadline, with_target_node(node, request)?).await?
            }
        };
        let result = with_deadline(deadline, read_response(response, limit, stats_guard)).await??;
        Ok(UnaryResponse { node, result })
    }
}

/// Lets only `node` serve `request`.
fn with_target_node(node: &NodeId, mut request: Box<Request<Body>>) -> Result<Box<Request<Body>>, Fault> {
    request.headers_mut().insert(TARGET_NODE, HeaderValue::from_str(node.as_str()).map_err(Fault::internal)?);
    Ok(request)
}

/// Reads a unary response. The inner result is the message or the provider's error; a fault says that the response was too large
/// or was cut off.
async fn read_response(
    response: http::Response<Body>,
    limit: ResponseLimit,
    stats_guard: Option<&StatsGuard>,
) -> Result<Result<Bytes, Status>, Fault> {
    let head = response.headers().clone();
    if response.status() != http::StatusCode::OK {
        return Ok(Err(Status::unknown(format!("the provider answered HTTP {}", response.status()))));
    }
    let body = Limited::new(response.into_body(), limit.bytes.saturating_add(PREFIX));
    let body = body.collect().await.map_err(|error| {
        if error.downcast_ref::<http_body_util::LengthLimitError>().is_some() {
            limit.exceeded()
        } else {
            Fault::new(Reason::ProviderLost, format!("the answer was cut off: {error}"))
        }
    })?;
    let trailers = body.trailers().cloned().unwrap_or_default();
    if let Some(stats_guard) = stats_guard {
        stats_guard.record_status(&head);
        stats_guard.record_status(&trailers);
    }
    let status = status::read(&trailers).or_else(|| status::read(&head));
    match status {
        Some(status) if status.code() != Code::Ok => Ok(Err(status)),
        Some(_) => message_in(body.to_bytes(), head.get(GRPC_ENCODING), limit),
        None => Ok(Err(Status::internal("the provider's answer has no gRPC status"))),
    }
}

/// Refuses forwarded generic calls whose caller is only asserted by the forwarding node: this node would repeat that claim in
/// its own name. A token, in contrast, proves the caller to whoever serves the call.
fn refuse_asserted(caller: &Caller) -> Result<(), Fault> {
    match &caller.forwarded_by {
        Some(node) if caller.token().is_none() => Err(Fault::new(
            Reason::Denied,
            format!(
                "a generic call forwarded by {node} requires an access token; ask this node directly, or let {node} make the call"
            ),
        )),
        Some(_) | None => Ok(()),
    }
}

/// Refuses generic calls of generic calls, which could be nested until the stack overflows.
fn refuse_itself(path: &MethodPath) -> Result<(), Fault> {
    if path.service() == "p2p.v1.RpcService" {
        return Err(Fault::new(
            Reason::InvalidArgument,
            format!("a generic call cannot call {path}; call the method itself"),
        ));
    }
    Ok(())
}

/// Puts `message` into an uncompressed envelope, if its length fits.
fn framed(message: &[u8]) -> Result<Bytes, Fault> {
    u32::try_from(message.len())
        .map_err(|_| Fault::new(Reason::TooLarge, "the message is larger than 4 GiB"))?;
    Ok(envelope(0, message))
}

/// The message of a unary response, decompressed by its `encoding`.
fn message_in(
    mut body: Bytes,
    encoding: Option<&HeaderValue>,
    limit: ResponseLimit,
) -> Result<Result<Bytes, Status>, Fault> {
    let malformed = |problem: &str| Ok(Err(Status::internal(format!("the provider's answer {problem}"))));
    let Some(&[compressed, length @ ..]) = body.first_chunk::<PREFIX>() else {
        return malformed("is not a single gRPC message");
    };
    let message = body.split_off(PREFIX);
    // The flag must be 0 for a plain message or 1 for a compressed one, and no second message may follow.
    if compressed > 1 || message.len() != u32::from_be_bytes(length) as usize {
        return malformed("is not a single gRPC message");
    }
    let encoding = match Encoding::named(encoding.map(HeaderValue::as_bytes)) {
        _ if compressed == 0 => return Ok(Ok(message)),
        Ok(Encoding::Identity) | Err(_) => return malformed("is compressed with neither gzip nor deflate"),
        Ok(encoding) => encoding,
    };
    match encoding.decompress(message, limit.bytes) {
        Ok(plain) => Ok(Ok(plain)),
        Err(fault) if fault.reason == Reason::TooLarge => Err(limit.exceeded()),
        Err(fault) => malformed(&format!("is invalid: {fault}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::{
        Compression,
        read::{GzEncoder, ZlibEncoder},
    };
    use std::io::Read;

    fn read(mut compressed: impl Read, encoding: &'static str) -> Result<Result<Bytes, Status>, Fault> {
        let mut message = Vec::new();
        compressed.read_to_end(&mut message).unwrap();
        let mut frame = framed(&message).unwrap().to_vec();
        frame[0] = 1;
        message_in(
            frame.into(),
            Some(&HeaderValue::from_static(encoding)),
            ResponseLimit { bytes: 1000, name: "a test" },
        )
    }

    #[test]
    fn a_compressed_response_is_read_up_to_the_limit() {
        let (fits, bomb, level) = (&[7; 1000][..], &[7; 1001][..], Compression::default());
        assert_eq!(read(GzEncoder::new(fits, level), "gzip").unwrap().unwrap(), fits);
        assert_eq!(read(ZlibEncoder::new(fits, level), "deflate").unwrap().unwrap(), fits);
        let members = GzEncoder::new(&fits[..1], level).chain(GzEncoder::new(&fits[1..], level));
        assert_eq!(read(members, "gzip").unwrap().unwrap(), fits);
        assert_eq!(read(GzEncoder::new(bomb, level), "gzip").unwrap_err().reason, Reason::TooLarge);
        assert_eq!(read(ZlibEncoder::new(bomb, level), "deflate").unwrap_err().reason, Reason::TooLarge);
        for encoding in ["gzip", "snappy"] {
            assert_eq!(read(fits, encoding).unwrap().unwrap_err().code(), Code::Internal);
        }
    }
}
