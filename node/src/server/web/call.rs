//! An authorized web call, that is, a call by Connect or gRPC-Web. Providers speak only gRPC, so its messages travel through the
//! cluster as uncompressed protobuf.

use super::{
    dialect::{Dialect, Protocol},
    retain,
};
use crate::{gateway::is_metadata, server::stack::kind::has_request_stream};
use bytes::Bytes;
use futures_util::stream::{try_unfold, unfold};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use p2p_auth::{Access, Caller, TARGET_NODE};
use p2p_proxy::{
    registry::Method,
    router::{
        GRPC_TIMEOUT, JsonMethod, ResponseLimit, RouteSettings, Router,
        messages::{Encoding, Messages, compressed_envelope, envelope},
    },
};
use p2p_transport::error::{Fault, Reason};
use p2p_types::method::{Idempotency, StreamingKind};
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{Status, body::Body};

/// The largest request to a method that needs no credentials, such as a health check.
const PUBLIC_REQUEST_MAX: usize = 64 * 1024;

/// Translates the messages of one call.
#[derive(Clone)]
struct Codec {
    dialect: Arc<Dialect>,
    json: Option<JsonMethod>,
    limit: ResponseLimit,
    request_limit: usize,
}

/// Translates a web request to gRPC, routes it, and translates the messages of its response. The request is borrowed until it
/// is sent, so that the stack can drain a refused request.
pub(in crate::server) async fn call(
    router: &Router,
    mut method: &Method,
    caller: &Arc<Caller>,
    deadline: Option<Instant>,
    dialect: Arc<Dialect>,
    request: &mut Request<Body>,
) -> Result<Response<Body>, Fault> {
    check_request(&dialect, method)?;
    let limit = router.response_limit();
    let request_limit =
        if method.access == Access::Public { limit.bytes.min(PUBLIC_REQUEST_MAX) } else { limit.bytes };
    let mut codec = Codec { dialect: dialect.clone(), json: None, limit, request_limit };
    if dialect.json {
        method = described_for(method, request.headers());
        codec.json = Some(router.json_method(method).await?);
    }

    let is_request_stream = dialect.protocol != Protocol::Unary && has_request_stream(method.info.streaming);
    *request.body_mut() = if is_request_stream {
        codec.clone().translate_request_stream(std::mem::take(request.body_mut()))
    } else {
        Body::new(Full::new(codec.read_single_request(request.body_mut()).await?))
    };
    make_grpc_headers(request.headers_mut());

    let route = RouteSettings::of(router, method);
    let routed = router.dispatch(method, &route, caller, deadline, Box::new(std::mem::take(request)))?.await;
    // An invalid later message of the request is the cause of whatever the provider has responded.
    if let Some(validation_error) = dialect.validation_error.get() {
        return Err(validation_error.clone());
    }
    let (response, _) = routed?;
    translate_response(codec, response)
}

/// Refuses a request that is invalid, or whose protocol does not fit `method`. The dialect stores the error for the response.
fn check_request(dialect: &Dialect, method: &Method) -> Result<(), Fault> {
    if let Some(validation_error) = dialect.validation_error.get() {
        return Err(validation_error.clone());
    }
    if let Some(validation_error) = protocol_mismatch(dialect, method) {
        return Err(dialect.validation_error.get_or_init(|| validation_error).clone());
    }
    Ok(())
}

/// `method` with only the providers that share one schema: the schema of the node that the request names, if any. A provider
/// with other descriptors might interpret the message differently.
fn described_for<'a>(method: &'a Method, headers: &HeaderMap) -> &'a Method {
    if let Some(value) = headers.get(TARGET_NODE)
        && let Ok(name) = value.to_str()
        && let Ok(node) = name.parse()
    {
        return method.described_by(&node);
    }
    method.described()
}

/// Turns the headers of a web request into the headers of a gRPC call.
fn make_grpc_headers(headers: &mut HeaderMap) {
    retain(headers, is_passed_on);
    headers.insert(header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    headers.insert(header::TE, HeaderValue::from_static("trailers"));
}

/// The trace, the timeout, the cluster's own headers and metadata travel on; the headers of the web protocols do not.
fn is_passed_on(name: &HeaderName, value: &HeaderValue) -> bool {
    match name.as_str() {
        "traceparent" | "tracestate" => true,
        "x-grpc-web" => false,
        text if text.starts_with("connect-") => false,
        text if text.starts_with("p2p-") => true,
        _ => name == GRPC_TIMEOUT || is_metadata(name, value),
    }
}

/// Translates the messages of the provider's response. A response with the status in its headers has no messages.
fn translate_response(codec: Codec, response: Response<Body>) -> Result<Response<Body>, Fault> {
    let (mut head, body) = response.into_parts();
    if head.headers.contains_key(Status::GRPC_STATUS) {
        return Ok(Response::from_parts(head, Body::empty()));
    }
    let named = head.headers.remove("grpc-encoding");
    let encoding = Encoding::named(named.as_ref().map(HeaderValue::as_bytes))
        .map_err(|fault| blame_provider(&fault, Reason::ProviderGarbled))?;
    Ok(Response::from_parts(head, codec.translate_response_stream(body, encoding)))
}

/// Why `method` cannot be called in this `dialect`, if it cannot.
fn protocol_mismatch(dialect: &Dialect, method: &Method) -> Option<Fault> {
    let path = &method.info.path;
    let (reason, message) = match (dialect.protocol, method.info.streaming) {
        (Protocol::Unary, StreamingKind::Server | StreamingKind::Client | StreamingKind::Bidi) => (
            Reason::UnsupportedMediaType,
            "streams; use application/connect+json or application/connect+proto",
        ),
        (Protocol::Stream, StreamingKind::Unary) => {
            (Reason::UnsupportedMediaType, "is unary; use application/json or application/proto")
        }
        (_, StreamingKind::Bidi) if !dialect.http2 => {
            (Reason::Unknown, "streams in both directions, which needs HTTP/2")
        }
        _ if dialect.query.is_some() && method.info.idempotency != Idempotency::NoSideEffects => (
            Reason::MethodNotAllowed,
            "needs POST; GET is for methods with idempotency_level = NO_SIDE_EFFECTS",
        ),
        _ => return None,
    };
    Some(Fault::new(reason, format!("{path} {message}")))
}

/// Blames the provider for a `fault` in its response, with `reason` unless a message was too large.
fn blame_provider(fault: &Fault, reason: Reason) -> Fault {
    let reason = if fault.reason == Reason::TooLarge { Reason::TooLarge } else { reason };
    Fault::new(reason, format!("the provider's response: {fault}"))
}

impl Codec {
    /// Turns a `message` of the client into protobuf, in gRPC's envelope.
    fn encode_request(&self, message: &[u8]) -> Result<Bytes, Fault> {
        let Some(json) = &self.json else { return Ok(envelope(0, message)) };
        // `curl --json @FILE` sends a file as it was saved.
        let text = String::from_utf8(p2p_types::text::decode(message));
        let text = text.map_err(|_| Fault::new(Reason::InvalidArgument, "the JSON message is not UTF-8"))?;
        Ok(envelope(0, &json.encode(&text)?))
    }

    /// Reads and translates the single message of a request. That happens before the call is sent, so that a bad request
    /// reaches no provider.
    async fn read_single_request(&self, body: &mut Body) -> Result<Bytes, Fault> {
        let dialect = &self.dialect;
        let limit = self.request_limit;
        let mut messages = Messages::new(body, dialect.encoding, limit);
        let message = match (&dialect.query, dialect.protocol) {
            (Some(message), _) => dialect.encoding.decompress(message.clone(), limit)?,
            (None, Protocol::Unary) => messages.read_unenveloped().await?,
            (None, _) => match messages.next().await? {
                Some(message) if messages.next().await?.is_none() => message,
                // UNIMPLEMENTED is gRPC's code for a wrong number of messages.
                _ => return Err(Fault::new(Reason::Unknown, "the method takes exactly one message")),
            },
        };
        self.encode_request(&message)
    }

    /// Translates the messages of a request stream as they arrive. An invalid message fails the stream, and becomes the dialect's
    /// validation error.
    fn translate_request_stream(self, body: Body) -> Body {
        let messages = Messages::new(body, self.dialect.encoding, self.request_limit);
        Body::new(StreamBody::new(try_unfold((self, messages), |(codec, mut messages)| async move {
            let next = match messages.next().await {
                Ok(Some(message)) => codec.encode_request(&message),
                Ok(None) => return Ok(None),
                Err(fault) => Err(fault),
            };
            match next {
                Ok(message) => Ok(Some((Frame::data(message), (codec, messages)))),
                Err(fault) => Err(codec.dialect.validation_error.get_or_init(|| fault).to_status()),
            }
        })))
    }

    /// Turns a `message` of the provider into the client's codec and compression, in an envelope.
    fn decode_response(&self, message: Bytes) -> Result<Bytes, Fault> {
        Ok(match &self.json {
            Some(json) => {
                compressed_envelope(json.decode(message, self.limit)?.as_bytes(), self.dialect.takes_gzip)
            }
            None => compressed_envelope(&message, self.dialect.takes_gzip),
        })
    }

    /// Translates the provider's response: one frame for each message, then trailers.
    fn translate_response_stream(self, body: Body, encoding: Encoding) -> Body {
        let messages = Messages::new(body, encoding, self.limit.bytes);
        Body::new(StreamBody::new(unfold(Some((self, messages)), |state| async move {
            // The state is `None` after the trailers.
            let (codec, mut messages) = state?;
            let trailers = match messages.next().await {
                Ok(Some(message)) => match codec.decode_response(message) {
                    Ok(message) => {
                        return Some((Ok::<_, Status>(Frame::data(message)), Some((codec, messages))));
                    }
                    Err(fault) => Err(fault),
                },
                Ok(None) => messages
                    .trailers
                    .ok_or_else(|| Fault::new(Reason::ProviderLost, "the provider sent no status")),
                Err(fault) => {
                    let reason =
                        if messages.has_ended { Reason::ProviderLost } else { Reason::ProviderGarbled };
                    Err(blame_provider(&fault, reason))
                }
            };
            // An invalid request replaces whatever has ended the response.
            let trailers = match codec.dialect.validation_error.get() {
                Some(fault) => fault.to_trailers(),
                None => trailers.unwrap_or_else(|fault| fault.to_trailers()),
            };
            Some((Ok(Frame::trailers(trailers)), None))
        })))
    }
}
