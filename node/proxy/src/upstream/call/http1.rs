//! Passes a call of an HTTP service to its server, as one HTTP/1.1 request.

use super::{
    Upstream,
    exchange::{Exchange, RestOfUpload},
    expect::Expectation,
    upload::{Upload, UploadEnd, status_of_failure},
};
use crate::{
    router::AttemptError,
    upstream::connection::http_client::{KEEPS_CONNECTION, Owner, READS_CLOSED, SendError},
};
use http::{Request, Response, StatusCode};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use hyper_util::rt::TokioIo;
use p2p_core::{NodeId, balancer::RetryReason};
use p2p_runtime::{
    error::{Reason, trailers_of},
    log::Throttle,
};
use p2p_transport::{error_chain, http_call};
use std::{error::Error, pin::pin, sync::Arc};
use tonic::{Code, Status, body::Body};

impl Upstream {
    /// Makes the request. Once the server may have seen it, failures are responses: the entry node decides about a retry.
    pub(crate) async fn send_http(
        self: &Arc<Self>,
        call: Box<Request<Body>>,
        is_repetition: bool,
        is_long_poll: bool,
    ) -> Result<Response<Body>, Box<AttemptError>> {
        let slot = self.take_slot()?;
        let owner = Owner::of(call.headers(), self.settings.share_connections);
        let is_last = http_call::is_last(call.headers());
        let length = http_call::upload_length(call.headers());
        let (mut request, upgrade) = match http_call::from_call_unguarded(*call) {
            Ok(decoded) => decoded,
            Err(status) => return Ok(status.into_http()),
        };
        let pool = &self.channel.connector().http;
        // A kept connection may be stale, and a request that is cut a second time fails.
        if is_repetition {
            pool.close_idle(&owner);
        }
        // Before the body is read, so that a request of any size can still go to another instance.
        let awaited = self.traffic.responses.await_one();
        let connection = self
            .unless_drained(tokio::time::Instant::now(), pin!(pool.checkout(owner, request.headers())))
            .await;
        awaited.end();
        let connection = match connection {
            Ok(Ok(connection)) => connection,
            Ok(Err(error)) => return self.no_response(&error, &Upload::default()).map(Status::into_http),
            Err(drained) => return Ok(drained.into_grpc()),
        };
        if self.settings.check_bodies
            && let Err(error) = http_call::check_body(&mut request).await
        {
            return Ok(self.body_failed(status_of_failure(&error)).into_http());
        }
        let is_safe = request.method().is_safe();
        let upload = Upload::watch(request.body_mut(), length);
        let expectation = Expectation::of(&mut request);
        let awaited = self.traffic.responses.await_one().unless(is_long_poll);
        let sent =
            self.unless_drained(tokio::time::Instant::now(), pin!(pool.send(connection, request))).await;
        awaited.end();
        let (mut response, mut connection) = match sent {
            Ok(Ok(responded)) => responded,
            Ok(Err(error)) => return self.no_response(&error, &upload).map(Status::into_http),
            Err(drained) => return Ok(drained.into_grpc()),
        };
        self.traffic.responses.reset();
        if is_last {
            connection.client_is_done();
        }
        let is_body_sent = expectation.as_ref().is_none_or(|it| it.respond(response.status()));
        let is_upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        // Any other response ends by itself, so a drain lets it finish.
        let end = (is_upgraded || response.body().size_hint().exact().is_none()).then(|| self.stream_end());
        let mut response = if is_upgraded {
            let Some(upgrade) = upgrade else {
                return Ok(self.not_http("an upgrade that was not requested").into_http());
            };
            let connection = match hyper::upgrade::on(&mut response).await {
                Ok(connection) => TokioIo::new(connection),
                Err(error) => return Ok(self.cut(&error, Code::Unavailable).into_http()),
            };
            upgrade.serve(response.into_parts().0, connection).map(|body| {
                Body::new(body.map_frame(move |frame| {
                    let _held = &slot;
                    frame
                }))
            })
        } else {
            let server_closes = http_call::closes(response.version(), response.headers());
            // Clients such as curl stop sending at a redirect, so no server can count on the rest.
            let is_redirect = response.status().is_redirection();
            let rest = if !is_body_sent || response.status() >= StatusCode::BAD_REQUEST {
                RestOfUpload::Refused
            } else if is_safe || is_redirect || server_closes {
                RestOfUpload::Optional
            } else {
                RestOfUpload::Required
            };
            let exchange =
                Exchange { slot, connection, upload: upload.clone(), rest, _expectation: expectation };
            let upstream = self.clone();
            let cut = move |error: hyper::Error| trailers_of(upstream.disconnected(&error, &upload));
            let mut response = http_call::to_call_response(response, cut);
            if exchange.connection.awaits_notice() && !server_closes {
                response.headers_mut().insert(KEEPS_CONNECTION, READS_CLOSED);
            }
            response.map(|messages| exchange.attach(messages))
        };
        if let Some(end) = end {
            response.extensions_mut().insert(end);
        }
        Ok(response)
    }

    /// Closes the idle server connections of the client connections with these `ids` at `entry_node`.
    pub(crate) fn close_connections(&self, entry_node: &NodeId, ids: &[u64]) {
        self.channel.connector().http.close(entry_node.as_str().as_bytes(), ids);
    }

    /// The status of a request without a response, or an error if nothing of it was sent.
    fn no_response(&self, error: &SendError, upload: &Upload) -> Result<Status, Box<AttemptError>> {
        let unsent =
            |label, why: String| Err(self.refuse(label, RetryReason::NotSent, self.unreachable(&why)));
        match error {
            SendError::Dial(error) => unsent(error.word(), error.to_string()),
            SendError::Unsent(error) => unsent("closed", error_chain(error)),
            SendError::Sent(error) if error.is_parse() => Ok(self.not_http(&error.to_string())),
            SendError::Sent(error) => Ok(self.disconnected(error, upload)),
        }
    }

    /// The status of a request whose connection has ended with `error`.
    fn disconnected(&self, error: &dyn Error, upload: &Upload) -> Status {
        match upload.end() {
            Some(UploadEnd::Failed(status)) => self.body_failed(status.clone()),
            Some(UploadEnd::Complete | UploadEnd::ServerClosed) | None => self.cut(error, Code::Unavailable),
        }
    }

    /// Logs a `status` that refuses the body of a request, because only this node's operator can allow it.
    fn body_failed(&self, status: Status) -> Status {
        static WARNINGS: Throttle = Throttle::new();
        if status.code() == Code::InvalidArgument
            && let Some(count) = WARNINGS.admit(self.name().to_string())
        {
            p2p_runtime::warn!(service = %self.name(), count, why = status.message(), "refused the body of a request");
        }
        status
    }

    fn not_http(&self, what: &str) -> Status {
        self.metrics.call_failed("no_status");
        self.fault(Reason::UpstreamInvalid, &format!("sent no valid HTTP/1 response: {what}")).to_status()
    }
}
