//! Signing and verification with this node's identity, for the gossip engine, which has no cryptography of its own.
//!
//! `verify` is for records, whose certificate must be valid now. `verify_at` is for revocations and the policy, which outlive
//! their signer's certificate. Each makes one exception to the bans. `Banned` is reported before the issuer's authority, the
//! signature and the validity period are checked, so both then verify again without the bans.

use bytes::Bytes;
use p2p_gossip::record::{Keyring, Signer};
use p2p_identity::{IdentityStore, NodeIdentity, PeerCertificate, Trust, TrustError, bans::Bans};
use p2p_schema::sha256;
use rustls_pki_types::UnixTime;
use std::{sync::Arc, time::Duration};

/// Signs with the node's current key and verifies against its current trust roots.
#[derive(Clone, Debug)]
pub struct NodeKeyring(pub Arc<IdentityStore>);

impl Keyring for NodeKeyring {
    fn digest(&self, bytes: &[u8]) -> [u8; 32] {
        sha256(bytes)
    }

    fn sign(&self, message: &[u8]) -> Vec<u8> {
        self.0.current().sign(message)
    }

    fn verify(&self, chain: &[Bytes], message: &[u8], signature: &[u8]) -> Result<Signer, String> {
        let identity = self.0.current();
        let now = UnixTime::now();
        let trust = identity.trust();
        let verified = match trust.verify_signed(chain, message, signature, now) {
            // A banned node goes on running, and returns to the cluster with its current records once it is readmitted.
            Err(TrustError::Banned(_)) if is_own(chain, &identity) => {
                without_bans(&trust)?.verify_signed(chain, message, signature, now)
            }
            verified => verified,
        };
        to_signer(verified)
    }

    fn verify_at(
        &self,
        chain: &[Bytes],
        message: &[u8],
        signature: &[u8],
        unix_s: u64,
    ) -> Result<Signer, String> {
        let trust = self.0.current().trust();
        let at = UnixTime::since_unix_epoch(Duration::from_secs(unix_s));
        let verified = match trust.verify_signed(chain, message, signature, at) {
            // Which statements of an evicted coordinator are valid is decided from all statements together, so that every node
            // agrees in whatever order they arrive. Statements by others under certificates that its CA issued stay refused.
            Err(TrustError::Banned(_)) if has_no_other_banned_voucher(chain, trust.bans()) => {
                without_bans(&trust)?.verify_signed(chain, message, signature, at)
            }
            verified => verified,
        };
        to_signer(verified)
    }
}

/// Whether a chain (leaf first, DER) is this node's own chain.
fn is_own(chain: &[Bytes], identity: &NodeIdentity) -> bool {
    chain.iter().map(AsRef::as_ref).eq(identity.chain_der().iter().map(AsRef::<[u8]>::as_ref))
}

/// A copy of `trust` that accepts banned nodes, too.
fn without_bans(trust: &Trust) -> Result<Trust, String> {
    Trust::new(trust.cluster_id().clone(), trust.roots().to_vec()).map_err(|error| error.to_string())
}

fn to_signer(verified: Result<PeerCertificate, TrustError>) -> Result<Signer, String> {
    let certificate = verified.map_err(|error| error.to_string())?;
    Ok(Signer {
        expires_at: i64::try_from(certificate.not_after.as_secs()).unwrap_or(i64::MAX),
        id: certificate.spiffe,
        grant: certificate.grant,
    })
}

/// Whether a chain depends on no banned coordinator other than the holder of its leaf. The `vouchers` are the coordinators whose
/// CAs issued the leaf or its predecessors. Also true if no voucher is banned: the ban then concerns the holder alone.
fn has_no_other_banned_voucher(chain: &[Bytes], bans: &Bans) -> bool {
    PeerCertificate::parse_chain(chain).is_ok_and(|certificate| {
        let mut banned = certificate.vouchers.iter().filter(|voucher| bans.contains(voucher));
        banned.all(|voucher| *voucher == certificate.spiffe.name)
    })
}
