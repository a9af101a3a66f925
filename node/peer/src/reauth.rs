//! Keeps a dialled connection authenticated when its two nodes renew their certificates.
//!
//! TLS 1.3 cannot renegotiate, and a stream cannot move to another connection. So before either certificate expires, the nodes
//! exchange *proofs*: each signs the connection's TLS channel binding with its current key (`Session`). The dialler starts the
//! exchange. A renewal therefore opens no connection and ends no stream.
//!
//! If exchanges fail, the connection ends in two steps:
//!
//! - It is *superseded*: new calls take another connection, and calls in flight go on. That happens when an exchange fails after
//!   this node's identity has changed, and at the latest when either certificate expires or the peer's is no longer trusted.
//! - It is closed `LAST_CALLS` after a certificate has expired or lost trust. Each node does that for the other's certificate.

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

    /// Runs until the connection, which was dialled with the identity `proved`, must be closed. The caller then closes it.
    pub(crate) async fn run(self, proved: Arc<NodeIdentity>) {
        let renewing = async {
            self.renew(proved).await;
            // One of the certificates has expired. If it is this node's own, `monitor` does not notice: the peer will close the
            // connection, and new calls must avoid it until then.
            self.validity.superseded.cancel();
        };
        // Only `monitor` ends this wait: when the peer's last proved certificate has expired, or this node no longer trusts it.
        with_background(renewing, self.session.monitor(&self.identity)).await;
        // `renewing` may have been dropped before it got that far, as after a loss of trust. Cancelling twice is harmless.
        self.validity.superseded.cancel();
        sleep(LAST_CALLS).await;
    }

    /// Exchanges proofs when this node's identity changes, and whenever half of the remaining time has passed, which finds the
    /// peer's renewal without gossip. Returns once a certificate has expired without a renewal. `proved` is the last identity
    /// that the peer has accepted.
    async fn renew(&self, mut proved: Arc<NodeIdentity>) {
        let mut identities = self.identity.subscribe();
        // The identity may have changed during the handshake, before this subscription.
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
