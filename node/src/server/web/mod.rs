//! gRPC-Web and Connect: each request becomes a gRPC request in front of the stack, and its response is turned back.
//!
//! ```text
//! headers to gRPC ─► the stack: authenticate, limit, authorize, deadline ─► `call`: messages to protobuf ─► router
//! ```
//!
//! Messages are read only after authorization, so a refused call costs no buffer, decompression or schema.
//!
//! | file | contents |
//! |---|---|
//! | `dialect` | the protocol, codec, compression and timeout of a request |
//! | `call` | the messages of an authorized call, in both directions |
//! | `connect` | a gRPC response as a Connect response |
//! | `origin` | CORS, and requests that other sites have caused |
//! | `csrf` | requests that any web page may have caused |
//! | `headers` | which headers of a response may reach a browser |

mod call;
mod connect;
mod csrf;
mod dialect;
mod headers;
mod origin;

pub(super) use call::call;
pub use csrf::may_come_from_a_page;
pub(super) use csrf::{check_endpoint_request, may_come_from_a_page_at, page_header};
pub(super) use dialect::Dialect;
pub(super) use origin::Origins;

use super::{
    ResponseBody, Stack,
    stack::{host, kind::is_grpc},
};
use crate::gateway::{Endpoint, options_of_all, secure};
use bytes::Bytes;
use dialect::Protocol;
use futures_util::{FutureExt as _, TryStreamExt as _, stream};
use headers::{is_safe_for_browsers, retain};
use http::{HeaderValue, Method, Request, Response, Uri, Version, header};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use p2p_auth::Connection;
use p2p_types::MethodPath;
use std::sync::Arc;
use tonic::{Status, body::Body};
use tonic_web::GrpcWebLayer;
use tower::{Layer as _, Service as _, service_fn};

impl Stack {
    /// Whether a browser may have sent `request` as a call, so that it needs [`Self::respond_web`].
    pub(super) fn is_browser_request(&self, connection: &Connection, request: &Request<Body>) -> bool {
        if is_grpc(request) {
            // A page that has passed a preflight can send native gRPC, too.
            self.origins.allowed(request.headers()).is_some() && connection.peer().is_none()
        } else {
            self.names_a_method(request.uri().path())
        }
    }

    /// Whether `path` names a method, not an endpoint. An unknown method without a package is not taken for a method: it is more
    /// likely a misspelt endpoint.
    pub(super) fn names_a_method(&self, path: &str) -> bool {
        if Endpoint::ALL.iter().any(|(known, _)| *known == path) {
            return false;
        }
        let Ok(method) = path.parse::<MethodPath>() else { return false };
        method.service().contains('.') || self.registry.find(path).is_some()
    }

    /// Handles a request that may come from a browser: a call by Connect or gRPC-Web, a preflight, or native gRPC of an allowed
    /// origin. Adds the headers of CORS.
    pub(super) async fn respond_web(
        &self,
        mut connection: Arc<Connection>,
        request: Box<Request<Body>>,
    ) -> Response<ResponseBody> {
        let cors = self.origins.cors(&request);
        // A request that another site may have caused loses the rights of its connection.
        let names_foreign_host = !is_grpc(&request) && host::check(&connection, &request).is_err();
        if origin::is_of_another_site(&request) || names_foreign_host {
            connection = Arc::new(connection.for_page(page_header(&request)));
        }
        // A request without a valid host is not translated, so that the stack refuses it.
        let dialect = Dialect::of(&request).filter(|_| host::check_single_host(&request).is_ok());
        let mut response = match dialect {
            Some(dialect) => self.translate(Arc::new(dialect), connection, *request).await,
            // A preflight cannot have the page's token, so in the stack it would use up the rate limit of anonymous callers.
            // Refusing it costs no less than this response.
            None if cors.is_allowed_preflight() => options_of_all().map(ResponseBody::new),
            // Native gRPC, another preflight, or an invalid request.
            None => self.respond_native(connection, request).await,
        };
        secure(response.headers_mut());
        response.headers_mut().entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
        cors.write(response.headers_mut());
        response
    }

    /// Runs `request` through the stack as a gRPC call, and returns the response in its `dialect`.
    async fn translate(
        &self,
        dialect: Arc<Dialect>,
        connection: Arc<Connection>,
        mut request: Request<Body>,
    ) -> Response<ResponseBody> {
        *request.uri_mut() = Uri::try_from(request.uri().path()).unwrap_or_default();
        *request.method_mut() = Method::POST;
        *request.version_mut() = Version::HTTP_2;
        request.extensions_mut().insert(dialect.clone());
        request.headers_mut().extend(dialect.timeout());
        let mut response = match dialect.protocol {
            Protocol::GrpcWeb { text } => self.translate_grpc_web(connection, request, text).await,
            Protocol::Unary | Protocol::Stream => {
                request.headers_mut().insert(header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
                let response = self.respond_native(connection, Box::new(request)).await;
                if dialect.protocol == Protocol::Unary {
                    connect::unary(&dialect, response).await
                } else {
                    connect::stream(response.map(ResponseBody::detach))
                }
            }
        };
        dialect.describe(response.headers_mut());
        response.map(ResponseBody::new)
    }

    /// Runs `request` through the stack inside tonic-web's layer, which moves the trailers into the body. With `is_text`, both
    /// bodies are in base64.
    async fn translate_grpc_web(
        &self,
        connection: Arc<Connection>,
        mut request: Request<Body>,
        is_text: bool,
    ) -> Response<Body> {
        // tonic-web knows no parameters or codecs, and would respond in binary to text without `Accept`.
        let media = if is_text { "application/grpc-web-text" } else { "application/grpc-web" };
        for name in [header::CONTENT_TYPE, header::ACCEPT] {
            request.headers_mut().insert(name, HeaderValue::from_static(media));
        }
        if is_text {
            request = request.map(split_at_padding);
        }
        let stack = service_fn(|request| {
            let response = self.respond_native(connection.clone(), Box::new(request));
            response.map(|response| Ok::<_, !>(response.map(ResponseBody::detach))).boxed()
        });
        let Ok(mut response) = GrpcWebLayer::new().layer(stack).call(request).await;
        retain(response.headers_mut(), |name, value| {
            name.as_str().starts_with("grpc-") || is_safe_for_browsers(name, value)
        });
        response
    }
}

/// Splits the frames of `body` after each run of `=`. Each chunk of gRPC-Web text may be padded, but tonic-web takes padding
/// only at the end of what it has read.
fn split_at_padding(body: Body) -> Body {
    let parts = |mut data: Bytes| {
        stream::iter(std::iter::from_fn(move || {
            // A part ends after the last `=` of a run, or with the frame.
            let last_padding = data.windows(2).position(|pair| pair[0] == b'=' && pair[1] != b'=');
            let end = last_padding.map_or(data.len(), |index| index + 1);
            if end == 0 { None } else { Some(Ok::<_, Status>(Frame::data(data.split_to(end)))) }
        }))
    };
    Body::new(StreamBody::new(body.into_data_stream().map_ok(parts).try_flatten()))
}
