//! Relays a call of an HTTP service to its server, as one HTTP/1.1 request.

use super::{Upstream, expect::Expectation, request_cut_off};
use crate::{router::AttemptError, upstream::dial::DialError};
use http::{Request, Response, StatusCode};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use hyper_util::{client::legacy, rt::TokioIo};
use p2p_core::balancer::RetryReason;
use p2p_runtime::error::{Reason, trailers_of};
use p2p_transport::{error_chain, http_call};
use std::{
    error::Error,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};
use tonic::{Status, body::Body};

/// Whether the body of a request has failed. hyper then closes the connection, which must not count against the server.
struct Upload(Option<Arc<AtomicBool>>);

impl Upload {
    fn watch(body: &mut Body) -> Self {
        if body.is_end_stream() {
            return Self(None);
        }
        let failed = Arc::<AtomicBool>::default();
        let upload = Self(Some(failed.clone()));
        *body = Body::new(std::mem::take(body).map_err(move |status| {
            failed.store(true, Ordering::Release);
            status
        }));
        upload
    }

    /// The status of a request whose connection has ended with `error`.
    fn status(&self, upstream: &Upstream, error: &dyn Error) -> Status {
        match self.0.as_ref().is_some_and(|failed| failed.load(Ordering::Acquire)) {
            true => request_cut_off(),
            false => upstream.lost(error).to_status(),
        }
    }
}

impl Upstream {
    /// Makes the request. Once the server may have seen it, failures are responses: the entry node decides about a retry.
    pub(crate) async fn send_http(
        self: &Arc<Self>,
        call: Box<Request<Body>>,
    ) -> Result<Response<Body>, Box<AttemptError>> {
        let slot = self.take_slot()?;
        let (mut request, upgrade) = match http_call::from_call(*call) {
            Ok(decoded) => decoded,
            Err(status) => return Ok(status.into_http()),
        };
        http_call::close_after_ambiguous_body(&mut request).await;
        let upload = Upload::watch(request.body_mut());
        let expectation = Expectation::of(&mut request);
        let mut response = match self.channel.connector().http.send(request).await {
            Ok(response) => response,
            Err(error) => return self.no_response(&error, &upload).map(Status::into_http),
        };
        if let Some(expectation) = &expectation {
            expectation.respond(response.status());
        }
        let is_upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        // Any other response ends by itself, so a drain lets it finish.
        let end = (is_upgraded || response.body().size_hint().exact().is_none()).then(|| self.stream_end());
        let mut response = if is_upgraded {
            let Some(upgrade) = upgrade else {
                return Ok(self.not_http("an upgrade that was not requested").into_http());
            };
            let connection = match hyper::upgrade::on(&mut response).await {
                Ok(connection) => TokioIo::new(connection),
                Err(error) => return Ok(self.lost(&error).into_grpc()),
            };
            upgrade.serve(response.into_parts().0, connection).map(|body| {
                Body::new(body.map_frame(move |frame| {
                    let _held = &slot;
                    frame
                }))
            })
        } else {
            http_call::to_call_response(response, move |error| {
                drop(expectation);
                let held = slot;
                trailers_of(upload.status(&held.0, &error))
            })
        };
        if let Some(end) = end {
            response.extensions_mut().insert(end);
        }
        Ok(response)
    }

    /// The status of a request without a response, or an error if nothing of it was sent.
    fn no_response(&self, error: &legacy::Error, upload: &Upload) -> Result<Status, Box<AttemptError>> {
        let unsent = |label, reason| Err(self.refuse(label, reason, self.unreachable(&error_chain(error))));
        if error.is_connect() {
            let dial = error.source().and_then(|cause| cause.downcast_ref::<DialError>());
            return unsent(dial.map_or("network", DialError::word), RetryReason::NotSent);
        }
        match error.source().and_then(|cause| cause.downcast_ref::<hyper::Error>()) {
            // A new connection closed at once, as that of a port forwarder whose process is gone.
            Some(cause) if cause.is_canceled() => unsent("closed", RetryReason::NotSent),
            Some(cause) if cause.is_parse() => Ok(self.not_http(&cause.to_string())),
            Some(_) | None => Ok(upload.status(self, error)),
        }
    }

    fn not_http(&self, what: &str) -> Status {
        self.metrics.call_failed("no_status");
        self.fault(Reason::UpstreamInvalid, &format!("sent no valid HTTP/1 response: {what}")).to_status()
    }
}
