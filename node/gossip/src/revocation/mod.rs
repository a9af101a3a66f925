//! Revocations by coordinators: of access tokens, of all tokens of a subject, and of nodes (eviction).
//!
//! | file | contents |
//! |---|---|
//! | `segment` | a signed run of a coordinator's log: signing, verifying, reasons for refusal |
//! | `ranges` | sets of numbers |
//! | `store` | all known segments, merged; which of them others lack |
//! | `log` | this coordinator's own log: appending, folding |
//! | `orphan` | revocations of other coordinators that this one must sign before a root is dropped |
//! | `notice` | entries about lost hosts and admins |
//! | `ban` | who is evicted, from all evictions and readmissions |
//!
//! A coordinator numbers its revocations in a *log*, and signs runs of them as *segments*. To *fold* is to replace many small
//! segments with one. A coordinator that finds its numbers reused, as after a restored backup, begins a new log, so it may have
//! several. Each eviction or readmission of a node has a *counter*, which orders it among those of that node.
//!
//! [`Segments`] enforces these rules:
//!
//! - A segment is accepted only if a coordinator has signed it for itself, with a certificate that was valid at that time. It
//!   does not matter who delivers it.
//! - A segment replaces exactly the segments of the same log that lie within its range. Of two segments with the same range, the
//!   later signature wins. Merging is therefore commutative, associative and idempotent: all nodes that have seen the same
//!   segments store the same segments.
//! - Expired segments are dropped when the caller says what time it is, not while merging. Their numbers stay
//!   covered, so that an old copy is not taken for news.
//! - What a revocation forbids only grows until it expires: two revocations of one token or subject together
//!   forbid what either does, and for nodes the higher counter decides. The order of arrival does not matter.
//!
//! Token lookup tables, the disk and the clock are the caller's responsibility.

mod ban;
mod log;
mod notice;
mod orphan;
mod ranges;
mod segment;
mod store;
#[cfg(test)]
mod tests;

pub use ban::Bans;
pub use notice::Notice;
pub(crate) use orphan::Orphaned;
pub(crate) use ranges::Ranges;
pub(crate) use segment::{SegmentHeading, SegmentRefusal};
pub(crate) use store::NewSegment;
pub use store::Segments;

use std::time::Duration;

/// Prepended to a body before signing, so that no other signature by the same key can pass for a segment's.
pub(crate) const SIGNATURE_CONTEXT: &[u8] = b"p2p.v1.Revocations\0";
/// The maximum number of revocations in a segment.
pub const MAX_ENTRIES: usize = 1024;
/// The maximum size of a segment's body, in bytes.
pub(crate) const MAX_BODY_BYTES: usize = 512 * 1024;
/// The maximum number of revocations that are stored.
pub const MAX_REVOCATIONS: usize = 1_000_000;
/// The maximum number of revocations of one coordinator, so that a stolen coordinator cannot use up the capacity that others need
/// to evict it.
pub(crate) const MAX_OF_SIGNER: usize = MAX_REVOCATIONS / 2;
/// How many evictions and readmissions one coordinator may add beyond [`MAX_OF_SIGNER`].
pub(crate) const RESERVED: usize = 16_384;
/// The maximum number of segments stored of one log. Its owner folds them long before.
pub const MAX_SEGMENTS: usize = 4096;
/// The maximum number of logs stored of one coordinator.
pub(crate) const MAX_LOGS: usize = 16;
/// The maximum number of coordinators whose logs are stored.
pub(crate) const MAX_SIGNERS: usize = 256;
/// How long the numbers of another coordinator's log are retained after its last segment has expired: longer than any token
/// lives.
pub(crate) const EMPTY_LOG_RETENTION: Duration = Duration::from_secs(31 * 24 * 60 * 60);
/// The maximum length of a `jti`, in bytes.
pub(crate) const MAX_TOKEN_ID_BYTES: usize = 128;
/// The maximum length of a subject, in bytes.
pub(crate) const MAX_SUBJECT_BYTES: usize = 256;
/// The highest counter of an eviction or readmission. Regular counting never reaches it, and nobody may
/// exhaust the counters.
pub(crate) const MAX_COUNTER: u64 = 1 << 32;
/// How far ahead of our clock a segment's signing time may lie.
pub const MAX_SKEW: Duration = Duration::from_secs(5 * 60);
/// The key of the error detail by which a refusal says that its node waits for revocations that it has lost.
pub const STATE_LOST: &str = "state_lost";

/// How long a revocation is retained after it has expired.
pub const EXPIRY_GRACE: Duration = Duration::from_secs(10 * 60);

/// Whether a revocation that expires at `expires_at` (0: never) can be dropped at `unix_s`.
pub fn has_expired(expires_at: u64, unix_s: u64) -> bool {
    expires_at != 0 && expires_at.saturating_add(EXPIRY_GRACE.as_secs()) <= unix_s
}
