//! The TLS session of two nodes, which outlives the certificates of its handshake.
//!
//! TLS 1.3 cannot renegotiate, and a stream cannot move to another connection. So each end proves its renewed certificate inside
//! the session, by signing the channel binding. Somebody who has only an old key cannot do that.

use super::Connection;
use crate::revocation::LiveConnection;
use p2p_identity::{IdentityStore, NodeIdentity, PeerCertificate, TrustError, Usage, schedule};
use p2p_proto::v1::CertificateProof;
use p2p_types::SpiffeId;
use rustls_pki_types::{CertificateDer, UnixTime};
use std::{sync::Arc, time::Duration};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// How long a peer has to prove another certificate after the root of its last certificate was dropped. A rotation of the root CA
/// ends by dropping the old root.
const ROOT_GRACE: Duration = Duration::from_secs(10);

/// A value that both ends derive from a TLS session, and that no other session has (RFC 9266).
pub(crate) type ChannelBinding = [u8; 32];

/// An end of a TLS session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The end that has dialled.
    Client,
    /// The end that has accepted.
    Server,
}

/// Why a proof was refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProofError {
    /// The certificate or the signature is invalid.
    #[error(transparent)]
    Untrusted(#[from] TrustError),
    /// The certificate names another holder than the handshake did.
    #[error("this connection was not opened with a certificate of {0}")]
    OtherHolder(SpiffeId),
}

/// The certificate that the peer has last proved, and its chain.
#[derive(Debug)]
struct Credentials {
    certificate: Arc<PeerCertificate>,
    chain: Vec<CertificateDer<'static>>,
}

/// What the other end of a connection has proved. An admin proves no further certificate, so its session ends with the
/// certificate of the handshake.
#[derive(Debug)]
pub struct Session {
    side: Side,
    binding: ChannelBinding,
    peer: watch::Sender<Credentials>,
    live: LiveConnection,
    expired: CancellationToken,
}

impl PartialEq for Session {
    fn eq(&self, other: &Self) -> bool {
        self.live == other.live
    }
}

impl Eq for Session {}

impl Session {
    /// This node's `side` of a session whose handshake has verified `certificate`, the leaf of `chain`.
    pub fn new(
        side: Side,
        binding: ChannelBinding,
        certificate: Arc<PeerCertificate>,
        chain: Vec<CertificateDer<'static>>,
        live: LiveConnection,
    ) -> Self {
        let peer = watch::Sender::new(Credentials { certificate, chain });
        Self { side, binding, peer, live, expired: CancellationToken::new() }
    }

    /// The certificate that the peer has last proved.
    pub fn certificate(&self) -> Arc<PeerCertificate> {
        self.peer.borrow().certificate.clone()
    }

    /// What `signer` signs to prove a certificate. The side is part of it, so that one end's proof cannot pass for the other's.
    fn message(&self, signer: Side) -> Vec<u8> {
        let signer = match signer {
            Side::Client => "client",
            Side::Server => "server",
        };
        [b"p2p.v1.CertificateProof\0", signer.as_bytes(), &self.binding].concat()
    }

    /// This node's proof for the peer.
    pub fn prove(&self, own: &NodeIdentity) -> CertificateProof {
        CertificateProof {
            certificate_chain: own.chain_der().iter().map(|der| der.to_vec().into()).collect(),
            signature: own.sign(&self.message(self.side)).into(),
        }
    }

    /// Verifies the peer's proof. From then on, the session depends on that certificate.
    ///
    /// # Errors
    ///
    /// The proof is refused, and the earlier certificate stays valid.
    pub fn accept(
        &self,
        proof: &CertificateProof,
        own: &NodeIdentity,
        now: UnixTime,
    ) -> Result<(), ProofError> {
        let message = self.message(match self.side {
            Side::Client => Side::Server,
            Side::Server => Side::Client,
        });
        let trust = own.trust();
        let certificate =
            Arc::new(trust.verify_signed(&proof.certificate_chain, &message, &proof.signature, now)?);
        if certificate.spiffe != self.certificate().spiffe {
            return Err(ProofError::OtherHolder(certificate.spiffe.clone()));
        }
        let chain = proof.certificate_chain.iter().map(|der| der.to_vec().into()).collect();
        // Under one lock, so that concurrent proofs cannot pair one's certificate with the other's vouchers.
        self.peer.send_modify(|peer| {
            self.live.set_vouchers(certificate.vouchers.clone());
            *peer = Credentials { certificate: certificate.clone(), chain };
        });
        // Checked again, because an eviction in between did not find this connection.
        if trust.bans().banned_node_of(&certificate).is_some() {
            self.live.close();
        }
        Ok(())
    }

    /// Runs until the peer's last certificate has expired or `own` no longer trusts it, and then marks the session as expired
    /// for good. The owner of the connection must run it.
    pub async fn monitor(&self, own: &IdentityStore) {
        // Each new proof restarts the wait, with the expiry of the new certificate.
        let mut proofs = self.peer.subscribe();
        let certificate_expired = async {
            loop {
                tokio::select! {
                    biased;
                    Ok(()) = proofs.changed() => {}
                    () = wait_until_after(self.certificate().not_after) => return,
                }
            }
        };
        // This node's trusted roots change with its identity. The second check sees a certificate that was proved meanwhile.
        let mut identities = own.subscribe();
        let certificate_distrusted = async {
            while identities.changed().await.is_ok() {
                if self.is_trusted_by(&own.current()) {
                    continue;
                }
                tokio::time::sleep(ROOT_GRACE).await;
                if !self.is_trusted_by(&own.current()) {
                    return;
                }
            }
        };
        tokio::select! {
            () = certificate_expired => {}
            () = certificate_distrusted => {}
        }
        self.expired.cancel();
    }

    /// Whether the trust bundle of `own` still accepts the peer's chain.
    fn is_trusted_by(&self, own: &NodeIdentity) -> bool {
        own.trust().verify(&self.peer.borrow().chain, Usage::Client, UnixTime::now()).is_ok()
    }
}

impl Connection {
    /// Whether the certificate last proved on the connection no longer allows new calls.
    pub fn is_expired(&self) -> bool {
        let is_over = |certificate: &PeerCertificate| certificate.not_after < UnixTime::now();
        match self.session() {
            Some(session) => session.expired.is_cancelled() || is_over(&session.certificate()),
            None => self.certificate().is_some_and(|certificate| is_over(certificate)),
        }
    }

    /// Waits until the connection [is expired](Self::is_expired); for ever if the client has no certificate.
    pub async fn expired(&self) {
        match (self.session(), self.certificate()) {
            (Some(session), _) => session.expired.cancelled().await,
            (None, Some(certificate)) => wait_until_after(certificate.not_after).await,
            (None, None) => std::future::pending().await,
        }
    }
}

/// Waits until the second `not_after`, in which a certificate is still valid, is over.
async fn wait_until_after(not_after: UnixTime) {
    schedule::sleep_until(UnixTime::since_unix_epoch(Duration::from_secs(
        not_after.as_secs().saturating_add(1),
    )))
    .await;
}
