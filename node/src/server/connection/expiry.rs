//! Closes connections whose certificate has expired.
//!
//! A handshake proves a certificate for one moment, but a connection may stay open for months. Nodes prove their renewed
//! certificates on it ([`reauth`]). When the last proved certificate expires, a GOAWAY sends new calls to a new connection, and
//! the calls in flight get a moment to finish.

use crate::server::{Security, Server};
use p2p_auth::Connection;
use p2p_peer::reauth;
use std::sync::Arc;

/// Decides when a connection must end.
pub(super) struct Expiry {
    pub(super) connection: Arc<Connection>,
    pub(super) server: Arc<Server>,
}

impl Expiry {
    /// Waits until the certificate has expired or lost its root. Waits for ever on a connection without a certificate.
    pub(super) async fn passed(&self) {
        match (self.connection.session(), &self.server.security) {
            // `monitor` follows the renewals, and marks the session as expired when it returns. Boxed, so that the connections
            // without a certificate do not pay for it.
            (Some(session), Security::Tls(identity)) => Box::pin(session.monitor(identity)).await,
            (None, _) | (_, Security::Plain(_)) => self.connection.expired().await,
        }
    }

    /// After [`Self::passed`]: waits until calls in flight must end as well.
    pub(super) async fn grace_period(&self) {
        tokio::time::sleep(reauth::LAST_CALLS).await;
    }
}
