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
//! | `dialect` | the protocol, codec, compression and timeout that a request asks for |
//! | `call` | the messages of an authorized call, in both directions |
//! | `connect` | a gRPC response as a Connect response |
//! | `origin` | CORS, and requests that other sites have caused |

mod call;
mod connect;
mod dialect;
mod origin;

pub(super) use call::call;
pub(super) use dialect::Dialect;
pub(super) use origin::Origins;

use super::{AnswerBody, Stack, host, kind::is_grpc};
use crate::{
    auth::Connection,
    gateway::{Endpoint, is_metadata, secure},
};
use dialect::Protocol;
use futures_util::FutureExt as _;
use http::{HeaderMap, HeaderValue, Method, Request, Response, Uri, Version, header};
use p2p_core::MethodPath;
use std::{convert::Infallible, sync::Arc};
use tonic::body::Body;
use tonic_web::GrpcWebLayer;
use tower::{Layer as _, Service as _, service_fn};

/// Headers by which a provider could instruct browsers in the name of this node's origin.
const NOT_FROM_SERVICES: [&str; 13] = [
    "access-control-",
    "alt-svc",
    "clear-site-data",
    "connect-",
    "cross-origin-",
    "link",
    "nel",
    "refresh",
    "report-to",
    "set-cookie",
    "strict-transport-security",
    "trailer-",
    "x-content-type-options",
];

impl Stack {
    /// Whether `request` needs [`Self::answer_web`].
    pub(super) fn is_of_web(&self, connection: &Connection, request: &Request<Body>) -> bool {
        match is_grpc(request) {
            // A page that has passed a preflight can send native gRPC, too.
            true => self.origins.allowed(request.headers()).is_some() && connection.peer().is_none(),
            false => self.names_a_method(request.uri().path()),
        }
    }

    /// Without a package, an unknown one is more likely a misspelt endpoint.
    pub(super) fn names_a_method(&self, path: &str) -> bool {
        let is_likely =
            |method: MethodPath| method.service().contains('.') || self.registry().find(path).is_some();
        Endpoint::ALL.iter().all(|(known, _)| *known != path) && path.parse().is_ok_and(is_likely)
    }

    pub(super) async fn answer_web(
        &self,
        mut connection: Arc<Connection>,
        request: Box<Request<Body>>,
    ) -> Response<AnswerBody> {
        let cors = self.origins.cors(&request);
        if origin::is_of_another_site(&request)
            || (!is_grpc(&request) && host::check(&connection, &request).is_err())
        {
            connection = Arc::new(connection.anonymous());
        }
        let mut response = match Dialect::of(&request).filter(|_| host::check_named(&request).is_ok()) {
            Some(dialect) => self.translate(Arc::new(dialect), connection, *request).await,
            // A preflight, or a mistake.
            None => self.answer_native(connection, request).await,
        };
        secure(response.headers_mut());
        response.headers_mut().entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
        cors.write(response.headers_mut());
        response
    }

    async fn translate(
        &self,
        dialect: Arc<Dialect>,
        connection: Arc<Connection>,
        mut request: Request<Body>,
    ) -> Response<AnswerBody> {
        *request.uri_mut() = Uri::try_from(request.uri().path()).unwrap_or_default();
        (*request.method_mut(), *request.version_mut()) = (Method::POST, Version::HTTP_2);
        request.extensions_mut().insert(dialect.clone());
        let headers = request.headers_mut();
        headers.extend(dialect.timeout());
        let mut response = match dialect.protocol {
            Protocol::GrpcWeb { text } => {
                // tonic-web knows no parameters or codecs, and would respond in binary to text without `Accept`.
                let media = if text { "application/grpc-web-text" } else { "application/grpc-web" };
                for name in [header::CONTENT_TYPE, header::ACCEPT] {
                    headers.insert(name, HeaderValue::from_static(media));
                }
                let stack = service_fn(|request| {
                    let response = self.answer_native(connection.clone(), Box::new(request));
                    response.map(|response| Ok::<_, Infallible>(response.map(AnswerBody::detach))).boxed()
                });
                let Ok(mut response) = GrpcWebLayer::new().layer(stack).call(request).await;
                retain(response.headers_mut(), |name, value| {
                    name.as_str().starts_with("grpc-") || is_shown(name, value)
                });
                response
            }
            Protocol::Unary | Protocol::Stream => {
                headers.insert(header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
                let response = self.answer_native(connection, Box::new(request)).await;
                match dialect.protocol == Protocol::Unary {
                    true => connect::unary(&dialect, response).await,
                    false => connect::stream(response.map(AnswerBody::detach)),
                }
            }
        };
        dialect.describe(response.headers_mut());
        response.map(|body| AnswerBody::new(body, None, None))
    }
}

/// Whether a web page may have caused `request`, which arrived without TLS.
pub fn may_come_from_a_page(request: &Request<Body>) -> bool {
    origin::is_of_another_site(request) || (!is_grpc(request) && host::site(request).is_some())
}

/// Whether a header or trailer of a response reaches the client.
fn is_shown(name: &header::HeaderName, value: &HeaderValue) -> bool {
    let is_named =
        |banned: &&str| name == *banned || (banned.ends_with('-') && name.as_str().starts_with(banned));
    name.as_str().starts_with("p2p-") || (is_metadata(name, value) && !NOT_FROM_SERVICES.iter().any(is_named))
}

fn retain(headers: &mut HeaderMap, keep: impl Fn(&header::HeaderName, &HeaderValue) -> bool) {
    let unwanted = headers.iter().filter(|(name, value)| !keep(name, value));
    for name in unwanted.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
        headers.remove(name);
    }
}
