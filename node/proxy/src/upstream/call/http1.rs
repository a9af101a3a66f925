//! Passes a call of an HTTP service to its server, as one HTTP/1.1 request.
//!
//! Between nodes, an HTTP request travels as a gRPC call (`http_call`). Here that call becomes a request again, and the server's
//! response becomes the call's response.
//!
//! A connection to the server carries only the requests of its *owner*: one caller at one entry node and, unless the service has
//! `share_connections`, one connection of that client. A `CallSlot` counts the request as a call in flight at the upstream.

use super::{
    CallSlot, Upstream,
    exchange::{Exchange, RestOfUpload},
    hold::Hold,
    traffic::AwaitedResponse,
    upload::{Upload, UploadEnd, status_of_failure},
};
use crate::{
    router::AttemptError,
    upstream::connection::http_client::{KEEPS_CONNECTION, KEEPS_VALUE, Owner, SendError, ServerConnection},
};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use p2p_transport::{
    error::{Fault, Reason, trailers_of},
    http_call,
    http_call::Upgrade,
};
use p2p_types::{NodeId, error_chain, log::Throttle};
use std::{
    error::Error,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};
use tonic::{Code, Status, body::Body};

/// How long a body that looks like a request waits after its head. A server that ignores the body responds meanwhile.
const SUSPICIOUS_BODY_DELAY: Duration = Duration::from_millis(250);

/// Why a request has no response.
enum NoResponse {
    /// A drain has ended the wait for the server.
    Drained(Fault),
    Failed(SendError),
}

/// The body of a request on its way to the server, which may respond before it has read all of it.
struct RequestBody {
    upload: Upload,
    /// Holds the body back, if it is suspicious or the request has `Expect: 100-continue`.
    hold: Option<Hold>,
    /// Whether the body begins with a request line, so that a server which ignores it could run it as a request.
    is_suspicious: bool,
    /// Whether the method is safe, like GET, so that the server has no use for a body.
    has_safe_method: bool,
}

impl RequestBody {
    /// Follows the body of `request`, whose `length` may be known.
    fn watch(request: &mut Request<Body>, length: Option<u64>, is_suspicious: bool) -> Self {
        let has_safe_method = request.method().is_safe();
        let upload = Upload::watch(request.body_mut(), length);
        let hold = if is_suspicious {
            Some(Hold::for_delay(request, SUSPICIOUS_BODY_DELAY))
        } else {
            Hold::until_continue(request)
        };
        Self { upload, hold, is_suspicious, has_safe_method }
    }

    /// Whether the client must not get the response with `status`: it would believe that its body was stored, although the server
    /// has not received the whole body.
    fn is_accepted_unread(&self, status: StatusCode) -> bool {
        let is_sent = matches!(self.upload.end(), Some(UploadEnd::Complete));
        self.is_suspicious && !is_sent && status < StatusCode::BAD_REQUEST
    }

    /// Releases or withholds a body that was held back, and returns what the response's `status` means for the unsent rest.
    fn settle(&self, status: StatusCode) -> RestOfUpload {
        // 1. The server does not get a body that stays held back.
        if let Some(hold) = &self.hold {
            // After a success, the server may be reading while it responds.
            if status.is_success() {
                hold.release();
            } else {
                hold.withhold();
            }
            if !hold.is_released() {
                return RestOfUpload::Refused;
            }
        }
        // 2. An error refuses the rest of any body.
        if status >= StatusCode::BAD_REQUEST {
            return RestOfUpload::Refused;
        }
        // 3. A safe method needs no body. Clients such as curl stop sending at a redirect, so no server can rely on the rest.
        if self.has_safe_method || status.is_redirection() {
            return RestOfUpload::Optional;
        }
        RestOfUpload::Required
    }
}

impl Upstream {
    /// Makes the request that `call` carries. An error means that nothing was sent. Once the server may have seen the request,
    /// failures are responses: the entry node decides about a retry.
    ///
    /// `is_repetition` means that a server may have processed an earlier attempt. `is_long_poll` means that a caller who stops
    /// waiting for the response is no sign that the server hangs.
    pub(crate) async fn send_http(
        self: &Arc<Self>,
        slot: CallSlot,
        call: Box<Request<Body>>,
        is_repetition: bool,
        is_long_poll: bool,
    ) -> Result<Response<Body>, Box<AttemptError>> {
        // Decode the request. Its metadata is read first, since decoding consumes the call.
        let owner = Owner::of(call.headers(), self.settings.share_connections);
        let is_last_of_client = http_call::is_last(call.headers());
        let length = http_call::upload_length(call.headers());
        let (mut request, upgrade) = match http_call::from_call(*call) {
            Ok(decoded) => decoded,
            Err(status) => return Ok(status.into_http()),
        };

        let open_request = self.open_request(is_long_poll);

        // Get a connection before the body is read, so that a request of any size can still go to another instance.
        let pool = &self.channel.connector().http;
        if is_repetition {
            // An idle connection may be stale, and a request that is cut a second time fails.
            pool.close_idle(&owner);
        }
        let connection = match self.http_connection(owner, request.headers()).await {
            Ok(connection) => connection,
            Err(failure) => return self.without_response(failure, &Upload::default()),
        };

        // Guard against a body that the server could read as another request (request smuggling).
        let mut is_suspicious = false;
        if self.settings.check_bodies {
            match http_call::begins_with_request_line(&mut request).await {
                Ok(begins_like_request) => is_suspicious = begins_like_request,
                Err(error) => return Ok(status_of_failure(&error).into_http()),
            }
        }
        if is_suspicious {
            request.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }

        // Send the request, and wait for the head of the response.
        let body = RequestBody::watch(&mut request, length, is_suspicious);
        let awaited = self.traffic.hang_detector.start_wait().unless_long_poll(is_long_poll);
        let responded = self.wait_for_server(awaited, pin!(pool.send(connection, request))).await;
        let (response, mut connection) = match responded {
            Ok(responded) => responded,
            Err(failure) => return self.without_response(failure, &body.upload),
        };
        // Any response shows that the server does not hang.
        self.traffic.hang_detector.reset();
        if let Some(open_request) = open_request {
            open_request.begin_response();
        }
        if is_last_of_client {
            connection.client_is_done();
        }
        if is_suspicious {
            connection.retire();
        }
        if body.is_accepted_unread(response.status()) {
            return Ok(self.report_early_response(response.status()).into_http());
        }

        // Pass the response on.
        let rest = body.settle(response.status());
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(self.pass_on_upgrade(response, upgrade, slot).await);
        }
        let exchange = Exchange { slot, connection, upload: body.upload, rest, _hold: body.hold };
        Ok(self.pass_on_response(response, exchange))
    }

    /// An idle connection of `owner` that can carry a request with `headers`, or else a new connection.
    async fn http_connection(
        &self,
        owner: Owner,
        headers: &HeaderMap,
    ) -> Result<ServerConnection, NoResponse> {
        let pool = &self.channel.connector().http;
        let awaited = self.traffic.hang_detector.start_wait();
        self.wait_for_server(awaited, pin!(pool.checkout(owner, headers))).await
    }

    /// Waits for `step`, unless a drain ends the wait. If the caller gives up first, `awaited` is dropped before its end, which
    /// is recorded as a sign that the server hangs.
    async fn wait_for_server<T>(
        &self,
        awaited: AwaitedResponse<'_>,
        step: Pin<&mut impl Future<Output = Result<T, SendError>>>,
    ) -> Result<T, NoResponse> {
        let waited = self.unless_drained(tokio::time::Instant::now(), awaited.is_long_poll, step).await;
        awaited.end();
        match waited {
            Ok(result) => result.map_err(NoResponse::Failed),
            Err(fault) => Err(NoResponse::Drained(fault)),
        }
    }

    /// Turns a `101 Switching Protocols` into a stream of the connection's bytes. `upgrade` is the client's side of that stream,
    /// if the client has requested an upgrade.
    async fn pass_on_upgrade(
        self: &Arc<Self>,
        mut response: Response<Incoming>,
        upgrade: Option<Upgrade>,
        slot: CallSlot,
    ) -> Response<Body> {
        let stream_end = self.stream_end();
        let Some(upgrade) = upgrade else {
            return self.report_not_http("an upgrade that was not requested").into_http();
        };
        let connection = match hyper::upgrade::on(&mut response).await {
            Ok(connection) => TokioIo::new(connection),
            Err(error) => return self.report_cut(&error, Code::Unavailable).into_http(),
        };
        let (head, _) = response.into_parts();
        let mut response = upgrade.serve(head, connection).map(|body| keep_slot_with(body, slot));
        response.extensions_mut().insert(stream_end);
        response
    }

    /// Turns an ordinary `response` into the call's response, whose body keeps `exchange` until both bodies have ended.
    fn pass_on_response(
        self: &Arc<Self>,
        response: Response<Incoming>,
        mut exchange: Exchange,
    ) -> Response<Body> {
        // A response of known length ends by itself, so a drain lets it finish.
        let has_length = response.body().size_hint().exact().is_some();
        let stream_end = if has_length { None } else { Some(self.stream_end()) };

        // A server that announces its close need not read the upload to its end (RFC 9112 § 9.5).
        let server_closes = http_call::closes(response.version(), response.headers());
        if server_closes && exchange.rest == RestOfUpload::Required {
            exchange.rest = RestOfUpload::Optional;
        }

        let upload = exchange.upload.clone();
        let upstream = self.clone();
        let trailers_if_cut =
            move |error: hyper::Error| trailers_of(upstream.report_disconnect(&error, &upload));
        let mut response = http_call::to_call_response(response, trailers_if_cut);
        if exchange.connection.awaits_close_notice() && !server_closes {
            // The connection is kept for this client, so the entry node must report when the client closes its own connection.
            response.headers_mut().insert(KEEPS_CONNECTION, KEEPS_VALUE);
        }
        if let Some(stream_end) = stream_end {
            response.extensions_mut().insert(stream_end);
        }
        response.map(|messages| exchange.attach(messages))
    }

    /// Closes the idle server connections of the client connections with these `ids` at `entry_node`.
    pub(crate) fn close_connections(&self, entry_node: &NodeId, ids: &[u64]) {
        self.channel.connector().http.close(entry_node.as_str().as_bytes(), ids);
    }

    /// The result of a request that the server has not responded to: an error if nothing was sent, otherwise a status.
    fn without_response(
        &self,
        failure: NoResponse,
        upload: &Upload,
    ) -> Result<Response<Body>, Box<AttemptError>> {
        match failure {
            NoResponse::Drained(fault) => Ok(fault.into_grpc()),
            NoResponse::Failed(SendError::Dial(error)) => {
                Err(self.report_not_sent(error.as_str(), &error.to_string()))
            }
            NoResponse::Failed(SendError::Unsent(error)) => {
                Err(self.report_not_sent("closed", &error_chain(&error)))
            }
            NoResponse::Failed(SendError::Sent(error)) if error.is_parse() => {
                Ok(self.report_not_http(&error.to_string()).into_http())
            }
            NoResponse::Failed(SendError::Sent(error)) => {
                Ok(self.report_disconnect(&error, upload).into_http())
            }
        }
    }

    /// The status of a request whose connection has ended with `error`. If its own body has failed, the server is not to blame.
    fn report_disconnect(&self, error: &dyn Error, upload: &Upload) -> Status {
        match upload.end() {
            Some(UploadEnd::Failed(status)) => {
                if status.code() == Code::InvalidArgument {
                    self.log_refused_body(status.message());
                }
                status.clone()
            }
            Some(UploadEnd::Complete | UploadEnd::ServerClosed) | None => {
                self.report_cut(error, Code::Unavailable)
            }
        }
    }

    /// The status of a request whose suspicious body the server has not awaited before its response with `status`.
    fn report_early_response(&self, status: StatusCode) -> Status {
        let message = format!(
            "responded with {} before it had read a body that begins with an HTTP request line, so it did not get the whole \
             body; if the server never takes an unread body for a second request, give the service `check_bodies: false` \
             (--no-check-bodies)",
            status.as_u16()
        );
        let fault = self.fault(Reason::UpstreamInvalid, &message);
        self.log_refused_body(&fault.message);
        fault.to_status()
    }

    /// Logs why a body has not reached the server, because only this node's operator can allow such bodies.
    fn log_refused_body(&self, message: &str) {
        static WARNINGS: Throttle = Throttle::new();
        if let Some(count) = WARNINGS.admit(self.name().to_string()) {
            p2p_types::warn!(service = %self.name(), count, why = message, "refused the body of a request");
        }
    }

    /// The status of a request to which the server has sent no valid response. `mismatch` describes what it has sent.
    fn report_not_http(&self, mismatch: &str) -> Status {
        self.metrics.call_failed("no_status");
        self.fault(Reason::UpstreamInvalid, &format!("sent no valid HTTP/1 response: {mismatch}")).to_status()
    }
}

/// `body`, which keeps `slot` until it is dropped, so that an upgraded connection stays a call in flight.
fn keep_slot_with(body: Body, slot: CallSlot) -> Body {
    Body::new(body.map_frame(move |frame| {
        let _captured = &slot;
        frame
    }))
}
