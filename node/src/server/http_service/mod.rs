//! Requests for HTTP services, at listeners and at the port of `p2pctl services connect`. Each becomes a call in front of the
//! stack, as `p2p_transport::http_call` describes.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | one request as a call |
//! | `ingress` | which requests at a listener are for an HTTP service |
//! | `guard` | foreign web pages and rebound names |
//! | `navigation` | typed addresses and foreign links, where their headers are the same |
//! | `refusal` | the node's own responses |
//! | `socket` | resets a connection whose clean end would complete a cut response |

pub(super) mod guard;
mod ingress;
mod navigation;
mod refusal;
mod socket;

pub use guard::{Initiator, service_in_host};
pub(super) use ingress::{Hosts, Ingress};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use http::{HeaderMap, Request, Response, StatusCode, Version, header};
use http_body::Body as HttpBody;
use p2p_transport::{http_call, lock};
use socket::ClientSocket;
use std::{
    ops::ControlFlow,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tonic::{Code, Status, body::Body};

/// The adapter for one HTTP/1 connection, which hyper must serve with upgrades.
pub struct Adapter {
    ends_with_connection: Arc<AtomicBool>,
    upgraded: Mutex<Option<BoxFuture<'static, ()>>>,
}

impl Adapter {
    /// Also returns the stream to serve in place of `stream`.
    pub fn new(stream: TcpStream) -> (Self, impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        let ends_with_connection = Arc::<AtomicBool>::default();
        let socket = ClientSocket::new(stream, ends_with_connection.clone());
        (Self { ends_with_connection, upgraded: Mutex::default() }, socket)
    }

    /// Lets `send` make the call of `service` for `request`, which may name this host or one of `hosts`. `overdue` is as in
    /// `p2p_transport::tcp::call`.
    pub async fn forward<B, F>(
        &self,
        service: &str,
        hosts: &[String],
        mut request: Request<Body>,
        send: impl FnOnce(Request<Body>, Initiator) -> F,
        overdue: fn(&mut B, &mut Context<'_>) -> Poll<HeaderMap>,
    ) -> Response<Body>
    where
        B: HttpBody<Data = Bytes, Error = Status> + Send + Unpin + 'static,
        F: Future<Output = Result<Response<B>, Status>>,
    {
        let forwarded = async {
            let initiator = match guard::check(&mut request, hosts).map_err(|fault| fault.to_status())? {
                ControlFlow::Continue(initiator) => initiator,
                ControlFlow::Break(redirect) => return Ok(redirect),
            };
            let verb = request.method().clone();
            let version = request.version();
            if version > Version::HTTP_11 {
                return Err(Status::invalid_argument("HTTP services are reached over HTTP/1.1"));
            }
            let (call, upgrade) = http_call::to_call(service, request)?;
            let response = send(call, initiator).await.and_then(http_call::from_call_response);
            let response = response.map_err(|status| {
                let is_for_origin =
                    initiator == Initiator::ForeignPage && status.code() == Code::Unauthenticated;
                if is_for_origin { Status::permission_denied(guard::FOREIGN_PAGE) } else { status }
            })?;
            if response.status().is_informational() {
                let upgrade = upgrade
                    .filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS)
                    .ok_or_else(|| Status::internal("the server sent no final response"))?;
                let (head, body) = response.into_parts();
                self.ends_with_connection.store(true, Ordering::Relaxed);
                // A failure resets the connection, and the call records why.
                *lock(&self.upgraded) = Some(upgrade.carry(body, overdue).map(drop).boxed());
                return Ok(Response::from_parts(head, Body::empty()));
            }
            drop(upgrade);
            let mut response = http_call::decode_body(&verb, response).await;
            if version == Version::HTTP_10 && !response.headers().contains_key(header::CONTENT_LENGTH) {
                // Otherwise hyper would promise to keep the connection alive.
                *response.version_mut() = version;
                self.ends_with_connection.store(true, Ordering::Relaxed);
            }
            Ok::<_, Status>(response)
        };
        forwarded.await.unwrap_or_else(|status| refusal::response(&status))
    }

    /// What carries the connection after hyper is done with it, if it was upgraded.
    pub fn take_upgraded(&self) -> Option<BoxFuture<'static, ()>> {
        lock(&self.upgraded).take()
    }
}
