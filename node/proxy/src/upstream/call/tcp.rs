//! The connections of a TCP service: new connections, and connections that resume after a restart.
//!
//! A *hang-up* is a connection that the server ends at once, as a port forwarder does while the server behind it is down. A
//! *fenced* instance has failed a binding `health_url`, and gets no call.

use super::{
    CallSlot, StreamEnd, Upstream, hang_up,
    traffic::Traffic,
    watched::{POSTGRES_LOGIN, WatchedConnection},
};
use crate::{database::Routine, router::AttemptError};
use http::{HeaderValue, Response};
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
        let watched = self.watch(WatchedConnection::opened);
        let upstream = self.clone();
        Ok(move |request| {
            let request = watch_client(watched.as_ref(), request);
            let mut response = tcp::serve(socket.clone(), request, slot);
            if upstream.settings.checked_database() == Some(Database::Postgres) {
                response.headers_mut().insert(POSTGRES_LOGIN, HeaderValue::from_static("1"));
            }
            upstream.annotate(response, watched, socket, end)
        })
    }

    /// Counts a connection that was admitted before, so `max_concurrent` does not apply.
    pub(crate) fn connection_guard(self: &Arc<Self>) -> ConnectionGuard {
        self.traffic.in_flight.fetch_add(1, Ordering::Relaxed);
        ConnectionGuard { slot: CallSlot::counted(self), end: self.stream_end() }
    }

    /// Calls `start` to watch a connection, if the instance is a database whose routine health check tests only the port.
    fn watch(&self, start: fn(Arc<Traffic>) -> WatchedConnection) -> Option<WatchedConnection> {
        let database = self.settings.checked_database()?;
        if Routine::of(database) == Routine::Port { Some(start(self.traffic.clone())) } else { None }
    }

    /// Adds to the `response` of a connection its watch, the mark of a hang-up, the `end` of its stream, and its instance.
    fn annotate(
        &self,
        mut response: Response<Body>,
        watched: Option<WatchedConnection>,
        socket: Socket,
        end: StreamEnd,
    ) -> Response<Body> {
        if let Some(watched) = watched {
            response = response.map(|body| watched.watch_server(body));
        }
        response = response.map(|body| hang_up::mark(body, socket, self.traffic.clone()));
        response.extensions_mut().insert(end);
        response.extensions_mut().insert(self.as_tcp_instance());
        response
    }
}

fn watch_client(watched: Option<&WatchedConnection>, request: Body) -> Body {
    match watched {
        Some(watched) => watched.watch_client(request),
        None => request,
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
        let watched = upstream.watch(WatchedConnection::resumed);
        let (response, socket) = tcp::resume(parked, watch_client(watched.as_ref(), request), self.slot)
            .map_err(|_| upstream.fault(Reason::NotFound, "has reset the connection"))?;
        Ok(upstream.annotate(response, watched, socket, self.end))
    }
}
