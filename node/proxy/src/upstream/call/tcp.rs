//! The connections of a TCP service: new connections, and connections that resume after a restart.
//!
//! A *hang-up* is a connection that the server ends at once, as a port forwarder does while the server behind it is down. A
//! *fenced* instance has failed a binding `health_url`, and gets no call.

use super::{CallSlot, StreamEnd, Upstream, hang_up};
use crate::{database::Routine, router::AttemptError};
use http::Response;
use http_body_util::BodyExt as _;
use p2p_balancer::RetryReason;
use p2p_transport::{
    error::{Fault, Reason},
    tcp::{self, Parked, Socket},
};
use p2p_types::Database;
use std::sync::{Arc, atomic::Ordering};
use tonic::body::Body;

/// Names the server of a TCP connection, also for another process of this node. It is an extension of the response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TcpInstance {
    /// The name of the service.
    pub service: String,
    /// Empty for the default instance.
    pub name: String,
    /// The setting `upstream` of the instance.
    pub address: String,
}

/// Keeps a resumed connection counted as a call in flight at its instance.
#[derive(Debug)]
pub struct ConnectionGuard {
    slot: CallSlot,
    end: StreamEnd,
}

impl Upstream {
    pub(crate) fn as_tcp_instance(&self) -> TcpInstance {
        TcpInstance {
            service: self.id.name.to_string(),
            name: self.id.instance.as_str().to_owned(),
            address: self.settings.upstream.to_string(),
        }
    }

    /// Dials a TCP service for a call of `method`. Returns a function that takes the call's request body, joins it to the
    /// connection, and returns the call's response.
    pub(crate) async fn connect_tcp(
        self: &Arc<Self>,
        slot: CallSlot,
        method: &str,
    ) -> Result<impl FnOnce(Body) -> Response<Body> + use<>, Box<AttemptError>> {
        if method != tcp::METHOD {
            let fault =
                self.fault(Reason::Unknown, "is a TCP service; reach it through a listener with `service`");
            return Err(AttemptError::new(RetryReason::Refused, fault));
        }
        let failed = |label, cause: String| self.report_not_sent(label, &cause);
        let end = self.stream_end();
        let stream = self
            .channel
            .connector()
            .dial_tcp()
            .await
            .map_err(|error| failed(error.as_str(), error.to_string()))?;
        let socket = Socket::new(stream).map_err(|error| failed("network", error.to_string()))?;
        // Otherwise the port checks of one host would make the server block the address that all clients share.
        if self.settings.checked_database() == Some(Database::MySql) {
            let logins = self.channel.connector().mysql_logins.clone();
            socket.take_back_if_unused(move |stream, received| logins.take_over(stream, received));
        }
        if self.watched_database().is_some() {
            self.traffic.symptoms.client_connected();
        }
        let upstream = self.clone();
        Ok(move |request| {
            let request = upstream.watch_client(request);
            upstream.annotate(tcp::serve(socket.clone(), request, slot), socket, end)
        })
    }

    /// Counts a connection that was admitted before, so `max_concurrent` does not apply.
    pub(crate) fn connection_guard(self: &Arc<Self>) -> ConnectionGuard {
        self.traffic.in_flight.fetch_add(1, Ordering::Relaxed);
        ConnectionGuard { slot: CallSlot::counted(self), end: self.stream_end() }
    }

    /// The kind of database, if its routine health check tests only the port. An open port does not show that the server hangs or
    /// refuses clients, so its traffic is watched for such *symptoms*, which cause a check in the database's protocol.
    fn watched_database(&self) -> Option<Database> {
        self.settings.checked_database().filter(|database| Routine::of(*database) == Routine::Port)
    }

    /// Records when the client of `request` sends bytes.
    fn watch_client(&self, request: Body) -> Body {
        if self.watched_database().is_none() {
            return request;
        }
        let traffic = self.traffic.clone();
        Body::new(request.map_frame(move |frame| {
            if frame.data_ref().is_some_and(|data| tcp::has_payload(data.len())) {
                traffic.symptoms.record_client_bytes();
            }
            frame
        }))
    }

    /// Records when the server of `response` sends bytes, or closes. A close is the only response to a client's last message.
    fn watch_server(&self, response: Body) -> Body {
        let Some(database) = self.watched_database() else { return response };
        let mut responses = 0;
        let traffic = self.traffic.clone();
        Body::new(response.map_frame(move |frame| {
            if let Some(data) = frame.data_ref() {
                traffic.symptoms.record_server_bytes(database, responses, tcp::payload(data));
                responses += 1;
            }
            frame
        }))
    }

    /// Adds to the `response` of a connection the mark of a hang-up, the `end` of its stream, and its instance.
    fn annotate(&self, response: Response<Body>, socket: Socket, end: StreamEnd) -> Response<Body> {
        let mut response =
            response.map(|body| hang_up::mark(self.watch_server(body), socket, self.traffic.clone()));
        response.extensions_mut().insert(end);
        response.extensions_mut().insert(self.as_tcp_instance());
        response
    }
}

impl ConnectionGuard {
    /// Resolves when the instance is fenced, or a drain ends its streams.
    pub fn ended(&self) -> impl Future<Output = Fault> + use<> {
        self.end.0.clone()
    }

    /// Whether the instance has yet to pass the check of its `health_url`.
    pub fn refuses_calls(&self) -> bool {
        self.slot.upstream.traffic.refuses_calls.load(Ordering::SeqCst)
    }

    /// The response to the `request` that has claimed `parked`.
    pub(crate) fn resume(self, parked: Parked, request: Body) -> Result<Response<Body>, Fault> {
        if let Some(fault) = futures_util::FutureExt::now_or_never(self.ended()) {
            return Err(Fault::new(Reason::NotFound, fault.message));
        }
        let upstream = self.slot.upstream.clone();
        let (response, socket) = tcp::resume(parked, upstream.watch_client(request), self.slot)
            .map_err(|_| upstream.fault(Reason::NotFound, "has reset the connection"))?;
        Ok(upstream.annotate(response, socket, self.end))
    }
}
