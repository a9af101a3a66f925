//! Connections across renewals: the dialler exchanges proofs of the current certificates ([`Session`]) before either expires.
//!
//! A renewal therefore opens no connection and ends no stream. Where the exchange fails, the connection is
//! *superseded*: new calls take another connection, and calls in flight have [`LAST_CALLS`] after the expiry.

use crate::PeerConnection;
use p2p_auth::{
    revocation::LiveConnection,
    session::{Session, Side},
};
use p2p_identity::{IdentityStore, NodeIdentity, PeerCertificate, UnixTime, schedule};
use p2p_proto::v1::session_service_client::SessionServiceClient;
use p2p_transport::{connection::WeakConnection, liveness::with_background};
use p2p_types::NodeId;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// The maximum size of a proof, in bytes.
pub const PROOF_MAX: usize = 256 * 1024;

/// How long calls in flight may continue after their connection has expired.
pub const LAST_CALLS: Duration = Duration::from_secs(10);
/// Timeout of an exchange.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest delay after an exchange that has failed.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// The shortest delay between exchanges.
const DELAY_MIN: Duration = Duration::from_millis(250);

/// The session of a completed handshake in which a node or an admin has presented `certificate`.
///
/// # Errors
///
/// The handshake is not complete.
pub fn session<D>(
    tls: &rustls::ConnectionCommon<D>,
    side: Side,
    certificate: Arc<PeerCertificate>,
    live: LiveConnection,
) -> Result<Arc<Session>, rustls::Error> {
    // The `tls-exporter` channel binding (RFC 9266).
    let binding = tls.export_keying_material([0; 32], b"EXPORTER-Channel-Binding", Some(&[]))?;
    let chain = tls.peer_certificates().unwrap_or_default().to_vec();
    Ok(Arc::new(Session::new(side, binding, certificate, chain, live)))
}

/// Whether the certificates of a dialled connection allow new calls.
#[derive(Debug)]
pub(crate) struct Validity {
    /// The earlier end of the two certificates that were last proved, in Unix seconds.
    not_after: AtomicU64,
    /// Cancelled when new calls must take another connection.
    pub(crate) superseded: CancellationToken,
}

impl Validity {
    pub(crate) fn until(not_after: UnixTime) -> Arc<Self> {
        Arc::new(Self { not_after: not_after.as_secs().into(), superseded: CancellationToken::new() })
    }

    fn not_after(&self) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(self.not_after.load(Relaxed)))
    }

    /// Whether new calls may use the connection. Reads the clock, too, because timers are late after it has jumped.
    pub(crate) fn allows_new_calls(&self) -> bool {
        !self.superseded.is_cancelled() && UnixTime::now() <= self.not_after()
    }
}

/// Keeps a dialled connection authenticated, without keeping it open.
pub(crate) struct Reauthenticator {
    node: NodeId,
    connection: WeakConnection,
    session: Arc<Session>,
    validity: Arc<Validity>,
    identity: Arc<IdentityStore>,
}

impl Reauthenticator {
    pub(crate) fn new(dialled: &PeerConnection, identity: Arc<IdentityStore>) -> Self {
        Self {
            node: dialled.node.clone(),
            connection: dialled.as_ref().downgrade(),
            session: dialled.session.clone(),
            validity: dialled.validity.clone(),
            identity,
        }
    }

    /// Runs until the connection, which was dialled with the identity `proved`, must be closed.
    pub(crate) async fn run(self, proved: Arc<NodeIdentity>) {
        let renewing = async {
            self.renew(proved).await;
            self.validity.superseded.cancel();
        };
        with_background(renewing, self.session.monitor(&self.identity)).await;
        self.validity.superseded.cancel();
        sleep(LAST_CALLS).await;
    }

    /// Exchanges proofs when this node's identity changes, and whenever half of the remaining time has passed, which finds the
    /// peer's renewal without gossip. Returns when the connection cannot be renewed any more.
    async fn renew(&self, mut proved: Arc<NodeIdentity>) {
        let mut identities = self.identity.subscribe();
        if !Arc::ptr_eq(&proved, &self.identity.current()) {
            identities.mark_changed();
        }
        let mut has_failed = false;
        loop {
            let not_after = self.validity.not_after();
            tokio::select! {
                _ = identities.changed() => {}
                () = halfway_to(not_after) => {}
                () = sleep(RETRY_DELAY), if has_failed => {}
            }
            if not_after < UnixTime::now() {
                return;
            }
            let own = self.identity.current();
            // Boxed, so that the open connection does not keep its memory.
            let exchanged = Box::pin(self.exchange(&own)).await;
            has_failed = exchanged.is_err();
            let Err(status) = exchanged else {
                proved = own;
                continue;
            };
            p2p_types::debug!(peer.id = %self.node, error = %status, "connection not reauthenticated");
            // This node has a new identity that the peer has not accepted, so new calls take a new connection.
            if !Arc::ptr_eq(&proved, &own) {
                self.validity.superseded.cancel();
            }
        }
    }

    /// Proves `own` to the peer, verifies the peer's proof, and moves the end of the validity to that of the two certificates.
    async fn exchange(&self, own: &NodeIdentity) -> Result<(), Status> {
        let connection = self.connection.upgrade().ok_or_else(|| Status::unavailable("it is closing"))?;
        let mut client = SessionServiceClient::new(connection).max_decoding_message_size(PROOF_MAX);
        let response = timeout(EXCHANGE_TIMEOUT, client.reauthenticate(self.session.prove(own))).await;
        let proof = response.map_err(|_elapsed| Status::deadline_exceeded("no response"))??.into_inner();
        self.session
            .accept(&proof, own, UnixTime::now())
            .map_err(|error| Status::unauthenticated(error.to_string()))?;
        let not_after = own.not_after().min(self.session.certificate().not_after);
        self.validity.not_after.store(not_after.as_secs(), Relaxed);
        Ok(())
    }
}

/// Waits for half of the time until `end`, and at least for [`DELAY_MIN`].
async fn halfway_to(end: UnixTime) {
    let halfway = Duration::from_secs(UnixTime::now().as_secs().midpoint(end.as_secs()));
    tokio::join!(sleep(DELAY_MIN), schedule::sleep_until(UnixTime::since_unix_epoch(halfway)));
}
