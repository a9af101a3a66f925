//! A connection to a database whose routine check tests only the port. What passes is recorded as the instance's
//! [`Symptoms`](crate::database::Symptoms) and [`Logins`](crate::database::Logins), and never changed.

use super::traffic::{Traffic, now};
use crate::database::LoginResponse;
use http::HeaderName;
use http_body_util::BodyExt as _;
use p2p_transport::tcp;
use p2p_types::{MonotonicTime, lock};
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use tonic::body::Body;

/// The header of a response whose first bytes are PostgreSQL's response to a login. Each node that has chosen the instance reads
/// them.
pub(crate) const POSTGRES_LOGIN: HeaderName = HeaderName::from_static("p2p-tcp-postgres-login");

/// A denied login has at most this many round trips: the request for TLS, two for the handshake, the login, and the close. A
/// connection with more has got in, however brief it is.
const DENIAL_ROUND_TRIPS_MAX: u32 = 5;

/// Records the server's side of a connection, and its end when this is dropped.
#[derive(Debug)]
pub(super) struct WatchedConnection {
    traffic: Arc<Traffic>,
    number: u64,
    /// `None` if the connection was resumed.
    opened_at: Option<MonotonicTime>,
    /// Whether the client was the last to send.
    client_waits: Arc<AtomicBool>,
    has_response: bool,
    round_trips: u32,
    /// Whether the client is known to have got past `pg_hba.conf`.
    is_admitted: bool,
}

impl WatchedConnection {
    /// A connection that was just opened.
    pub(super) fn opened(traffic: Arc<Traffic>) -> Self {
        let connection = Self::new(traffic, Some(now()));
        connection.traffic.symptoms.record_connect(connection.number);
        connection
    }

    /// A connection that an earlier call has opened.
    pub(super) fn resumed(traffic: Arc<Traffic>) -> Self {
        let mut connection = Self::new(traffic, None);
        connection.record_first_bytes();
        connection.is_admitted = true;
        connection
    }

    fn new(traffic: Arc<Traffic>, opened_at: Option<MonotonicTime>) -> Self {
        Self {
            number: traffic.symptoms.number_connection(),
            traffic,
            opened_at,
            client_waits: Arc::default(),
            has_response: false,
            round_trips: 0,
            is_admitted: false,
        }
    }

    /// Records when the client of `request` sends bytes.
    pub(super) fn watch_client(&self, request: Body) -> Body {
        let traffic = self.traffic.clone();
        let number = self.number;
        let client_waits = self.client_waits.clone();
        Body::new(request.map_frame(move |frame| {
            if frame.data_ref().is_some_and(|data| tcp::has_payload(data.len())) {
                traffic.symptoms.record_client_bytes(number);
                client_waits.store(true, Ordering::Relaxed);
            }
            frame
        }))
    }

    /// Records when the server of `response` sends bytes, or closes. A close is the only response to a client's last message.
    pub(super) fn watch_server(self, response: Body) -> Body {
        let mut open = Some(self);
        Body::new(response.map_frame(move |frame| {
            if let Some(data) = frame.data_ref()
                && let Some(connection) = &mut open
            {
                connection.traffic.symptoms.record_response(!connection.has_response);
                if tcp::has_payload(data.len()) {
                    connection.record_server_bytes(tcp::payload(data));
                } else {
                    // The server's close is the end. A client's pool may keep its own side open for much longer.
                    drop(open.take());
                }
            }
            frame
        }))
    }

    fn record_server_bytes(&mut self, bytes: &[u8]) {
        if !self.has_response {
            self.record_first_bytes();
        }
        if !self.is_admitted && self.client_waits.swap(false, Ordering::Relaxed) {
            self.round_trips += 1;
            self.is_admitted = self.round_trips > DENIAL_ROUND_TRIPS_MAX
                || LoginResponse::of(bytes) == LoginResponse::Admitted;
        }
    }

    fn record_first_bytes(&mut self) {
        self.has_response = true;
        lock(&self.traffic.logins).record_response(self.number, now());
    }
}

impl Drop for WatchedConnection {
    fn drop(&mut self) {
        let now = now();
        if let Some(opened_at) = self.opened_at {
            self.traffic.symptoms.record_end(now.since(opened_at));
        }
        lock(&self.traffic.logins).record_end(self.number, self.is_admitted, now);
    }
}
