//! A signed run of a coordinator's log.
//!
//! A coordinator numbers its revocations in a log, and signs a run of them as one *segment*, which any node can then pass on. A
//! log's own number is the time at which it was opened, in Unix milliseconds. That is why it is checked against the clock like an
//! epoch.

use super::{
    MAX_BODY_BYTES, MAX_COUNTER, MAX_ENTRIES, MAX_SKEW, MAX_SUBJECT_BYTES, MAX_TOKEN_ID_BYTES,
    SIGNATURE_CONTEXT,
};
use crate::record::Keyring;
use bytes::Bytes;
use p2p_proto::v1::{Revocation, RevocationBody, RevocationSegment, revocation::What};
use p2p_types::{ClusterId, Epoch, NodeId, Role};
use prost::Message as _;

/// Why a segment was refused. The store is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SegmentRefusal {
    /// The segment cannot be decoded, or its contents are invalid.
    #[error("malformed revocations: {0}")]
    Malformed(&'static str),
    /// The revocations belong to another cluster.
    #[error("revocations of cluster {theirs:?}, this is {ours}")]
    Cluster {
        /// The segment's cluster.
        theirs: String,
        /// This node's cluster.
        ours: ClusterId,
    },
    /// The signer is not the coordinator that the segment names.
    #[error(
        "revocations in the name of {named} are signed by {signer}; only coordinators revoke, each for itself"
    )]
    Signer {
        /// The coordinator that the segment names.
        named: NodeId,
        /// The SPIFFE id of the signer.
        signer: String,
    },
    /// The certificate or the signature is invalid.
    #[error("revocations by {named} are not trusted: {reason}")]
    Untrusted {
        /// The coordinator that the segment names.
        named: NodeId,
        /// The reason.
        reason: String,
    },
    /// Signed more than [`MAX_SKEW`] ahead of our clock.
    #[error("revocations by {named} were signed in the future; check both clocks")]
    Ahead {
        /// The coordinator that the segment names.
        named: NodeId,
    },
    /// A limit is exceeded.
    #[error("no room for more revocations by {named}: {limit}")]
    Full {
        /// The coordinator that the segment names.
        named: NodeId,
        /// The exceeded limit.
        limit: &'static str,
    },
}

impl SegmentRefusal {
    /// The reason as a label for metrics.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Malformed(_) => "malformed",
            Self::Cluster { .. } => "cluster",
            Self::Signer { .. } => "signer",
            Self::Untrusted { .. } => "untrusted",
            Self::Ahead { .. } => "ahead",
            Self::Full { .. } => "full",
        }
    }
}

/// The position of a segment: the numbers that it holds, and in which log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SegmentHeading {
    /// The coordinator that signed the segment.
    pub signer: NodeId,
    /// The number of the log among the coordinator's logs.
    pub log: u64,
    /// The first number.
    pub first: u64,
    /// The last number.
    pub last: u64,
    /// The time of signing, in Unix seconds.
    pub issued_at: u64,
}

/// What all segments signed in one go have in common.
pub(super) struct Author<'a> {
    pub(super) cluster: &'a ClusterId,
    pub(super) signer: &'a NodeId,
    pub(super) keyring: &'a dyn Keyring,
    /// The certificate chain of the keyring's key.
    pub(super) chain: &'a [Bytes],
    pub(super) unix_s: u64,
}

impl Author<'_> {
    /// Signs `entries` as the numbers from `first` to `last` of the log with the number `log`.
    pub(super) fn seal(
        &self,
        log: u64,
        first: u64,
        last: u64,
        entries: Vec<Revocation>,
    ) -> RevocationSegment {
        let body = RevocationBody {
            cluster_id: self.cluster.to_string(),
            signer: self.signer.to_string(),
            log,
            first,
            last,
            issued_at: self.unix_s,
            entries,
        }
        .encode_to_vec();
        let signature = self.keyring.sign(&signed_bytes(&body)).into();
        RevocationSegment { body: body.into(), signature, certificate_chain: self.chain.to_vec() }
    }
}

fn signed_bytes(body: &[u8]) -> Vec<u8> {
    [SIGNATURE_CONTEXT, body].concat()
}

/// Decodes a segment without verifying its signature: enough to drop what is already known.
pub(super) fn read(
    segment: &RevocationSegment,
    cluster: &ClusterId,
) -> Result<(SegmentHeading, Vec<Revocation>), SegmentRefusal> {
    if segment.body.len() > MAX_BODY_BYTES {
        return Err(SegmentRefusal::Malformed("too large"));
    }
    let body = RevocationBody::decode(&*segment.body).map_err(|_| SegmentRefusal::Malformed("body"))?;
    if body.cluster_id != cluster.as_str() {
        return Err(SegmentRefusal::Cluster { theirs: body.cluster_id, ours: cluster.clone() });
    }
    let signer = body.signer.parse().map_err(|_| SegmentRefusal::Malformed("signer"))?;
    if body.first == 0 || body.first > body.last || body.last == u64::MAX {
        return Err(SegmentRefusal::Malformed("range"));
    }
    if body.entries.len() > MAX_ENTRIES {
        return Err(SegmentRefusal::Malformed("more than 1,024 entries"));
    }
    body.entries.iter().try_for_each(check_entry)?;
    let heading = SegmentHeading {
        signer,
        log: body.log,
        first: body.first,
        last: body.last,
        issued_at: body.issued_at,
    };
    Ok((heading, body.entries))
}

/// Checks the sizes and ids in `entry`. Entries of unknown kinds, from newer releases, are stored but not interpreted.
fn check_entry(entry: &Revocation) -> Result<(), SegmentRefusal> {
    match &entry.what {
        Some(What::Token(id)) if id.is_empty() || id.len() > MAX_TOKEN_ID_BYTES => {
            Err(SegmentRefusal::Malformed("token id"))
        }
        Some(What::Subject(subject))
            if subject.subject.is_empty() || subject.subject.len() > MAX_SUBJECT_BYTES =>
        {
            Err(SegmentRefusal::Malformed("subject"))
        }
        Some(What::Node(node)) if node.node_id.parse::<NodeId>().is_err() => {
            Err(SegmentRefusal::Malformed("node id"))
        }
        Some(What::Node(node)) if node.counter > MAX_COUNTER => Err(SegmentRefusal::Malformed("counter")),
        Some(What::Token(_) | What::Subject(_) | What::Node(_)) | None => Ok(()),
    }
}

/// Verifies that the coordinator named in the segment has signed it.
pub(super) fn verify(
    segment: &RevocationSegment,
    heading: &SegmentHeading,
    unix_s: u64,
    keyring: &dyn Keyring,
) -> Result<(), SegmentRefusal> {
    let named = || heading.signer.clone();
    if heading.issued_at > unix_s.saturating_add(MAX_SKEW.as_secs())
        || Epoch(heading.log).is_too_far_ahead(unix_s.saturating_mul(1000))
    {
        return Err(SegmentRefusal::Ahead { named: named() });
    }
    let message = signed_bytes(&segment.body);
    let signer = keyring
        .verify_at(&segment.certificate_chain, &message, &segment.signature, heading.issued_at)
        .map_err(|reason| SegmentRefusal::Untrusted { named: named(), reason })?;
    if signer.id.role != Role::Coordinator || signer.id.name != heading.signer {
        return Err(SegmentRefusal::Signer { named: named(), signer: signer.id.to_string() });
    }
    Ok(())
}
