//! Versions of the policy: how they are signed, and which of two wins.
//!
//! Coordinators elect no leader, so two of them may each apply a version during a partition. All nodes keep the version with the
//! greater *stamp*. Each version names the digests of its *ancestors*, by which a node can tell whether the loser was succeeded
//! or overwritten unseen.

use crate::record::Keyring;
use bytes::Bytes;
use p2p_proto::v1::{PolicyContent, PolicyStamp, SignedPolicy};
use p2p_types::{ClusterId, Epoch, MAX_POLICY_BYTES, NodeId, Role};
use prost::Message as _;

/// How many earlier versions a version names.
const ANCESTORS: usize = 64;
const DIGEST_BYTES: usize = 16;
/// Keeps other signatures of the same key from passing for that of a policy.
const SIGNATURE_CONTEXT: &[u8] = b"p2p.v1.Policy\0";

/// Why a signed policy was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyRefusal {
    /// The policy cannot be decoded, or is too large.
    #[error("it is malformed")]
    Malformed,
    /// The certificate or the signature is invalid.
    #[error("it is not trusted: {0}")]
    Untrusted(String),
    /// Its signer is no coordinator of this cluster.
    #[error("it is signed by {0}, which is no coordinator of this cluster")]
    Signer(String),
    /// Its signer is evicted.
    #[error("its signer {0} is evicted")]
    Evicted(NodeId),
    /// Its version or time is so high that no later version could replace it.
    #[error("its version or time lies too far ahead of this node's clock")]
    Ahead,
}

/// One version of the policy with one signature.
#[derive(Clone, Debug, PartialEq)]
pub struct Revision {
    /// The policy with its signature, as it is sent and stored.
    pub signed: SignedPolicy,
    /// The decoded content that the signature covers.
    pub content: PolicyContent,
    /// The values that identify this revision, and order it among others.
    pub stamp: PolicyStamp,
}

impl Revision {
    /// Decodes a signed policy without verifying it.
    pub fn decode(signed: SignedPolicy, keyring: &dyn Keyring) -> Result<Self, PolicyRefusal> {
        // The content has the previous document, too.
        if signed.content.len() > 2 * MAX_POLICY_BYTES + 4096 {
            return Err(PolicyRefusal::Malformed);
        }
        let content = PolicyContent::decode(signed.content.clone()).map_err(|_| PolicyRefusal::Malformed)?;
        let stamp = PolicyStamp {
            version: content.version,
            applied_at_ms: content.applied_at_ms,
            digest: Bytes::copy_from_slice(&keyring.digest(&signed.content)[..DIGEST_BYTES]),
            signed_at_ms: signed.signed_at_ms,
        };
        Ok(Self { signed, content, stamp })
    }

    /// Signs `content`, an encoded [`PolicyContent`], with the key of `chain`.
    pub fn sign(
        content: Bytes,
        unix_ms: u64,
        chain: Vec<Bytes>,
        keyring: &dyn Keyring,
    ) -> Result<Self, PolicyRefusal> {
        let signature = keyring.sign(&signed_bytes(&content, unix_ms)).into();
        Self::decode(
            SignedPolicy { content, signed_at_ms: unix_ms, certificate_chain: chain, signature },
            keyring,
        )
    }

    /// `content` as the version that follows this revision.
    pub fn followed_by(&self, content: PolicyContent) -> PolicyContent {
        let mut ancestors = [&self.stamp.digest[..], &self.content.ancestors].concat();
        ancestors.truncate(ANCESTORS * DIGEST_BYTES);
        PolicyContent {
            previous_document: self.content.document.clone(),
            ancestors: ancestors.into(),
            ..content
        }
    }

    /// Checks that the signer is a coordinator of `cluster` and is not evicted. Returns the signer's name.
    pub fn verify(
        &self,
        cluster: &ClusterId,
        unix_ms: u64,
        keyring: &dyn Keyring,
        is_evicted: impl Fn(&NodeId) -> bool,
    ) -> Result<NodeId, PolicyRefusal> {
        let SignedPolicy { content, signed_at_ms, certificate_chain, signature } = &self.signed;
        let latest = Epoch(self.content.applied_at_ms.max(*signed_at_ms));
        if self.content.version > Self::max_version(unix_ms) || latest.is_too_far_ahead(unix_ms) {
            return Err(PolicyRefusal::Ahead);
        }
        let message = signed_bytes(content, *signed_at_ms);
        let signer = keyring.verify_at(certificate_chain, &message, signature, signed_at_ms / 1000);
        let signer = signer.map_err(PolicyRefusal::Untrusted)?.id;
        if signer.role != Role::Coordinator
            || signer.cluster != *cluster
            || self.content.cluster_id != cluster.as_str()
        {
            return Err(PolicyRefusal::Signer(signer.to_string()));
        }
        if is_evicted(&signer.name) { Err(PolicyRefusal::Evicted(signer.name)) } else { Ok(signer.name) }
    }

    /// The highest version that is accepted. It grows with the time, so a stolen coordinator cannot use up the numbers.
    pub(crate) fn max_version(unix_ms: u64) -> u64 {
        unix_ms / 1000
    }

    /// Whether a peer's claim to have this version is plausible: all nodes would still accept a higher version, even if their
    /// clocks are a day behind.
    pub fn is_credible(version: u64, unix_ms: u64) -> bool {
        version < Self::max_version(unix_ms).saturating_sub(24 * 60 * 60)
    }

    /// The key by which the greater of two stamps wins.
    pub fn order(stamp: &PolicyStamp) -> (u64, u64, &[u8], u64) {
        (stamp.version, stamp.applied_at_ms, &stamp.digest, stamp.signed_at_ms)
    }

    /// This revision's digest, and the digests of the versions that it follows, newest first.
    pub fn lineage(&self) -> impl Iterator<Item = &[u8]> {
        [&self.stamp.digest[..]].into_iter().chain(self.content.ancestors.chunks(DIGEST_BYTES))
    }

    /// Whether this version is known to have been written without knowledge of `older`. That cannot be known if `older` lies
    /// further back than the ancestors that it names.
    pub(crate) fn conflicts_with(&self, older: &Self) -> bool {
        let ancestors = self.content.ancestors.chunks(DIGEST_BYTES).len();
        let is_within_lineage =
            ancestors < ANCESTORS || self.content.version - older.content.version <= ANCESTORS as u64;
        is_within_lineage && !self.lineage().any(|digest| *digest == older.stamp.digest)
    }
}

fn signed_bytes(content: &[u8], signed_at_ms: u64) -> Vec<u8> {
    [SIGNATURE_CONTEXT, &signed_at_ms.to_be_bytes(), content].concat()
}
