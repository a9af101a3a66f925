//! Revocations of coordinators that are gone. After a rotation, nodes that only know the new root cannot verify them unless
//! another coordinator signs them again.

use super::{Bans, MAX_OF_SIGNER, MAX_REVOCATIONS, Notice, Segments, has_expired, segment::read};
use p2p_proto::v1::{Revocation, revocation::What};
use p2p_types::NodeId;
use std::collections::HashSet;

/// The result of [`Segments::orphaned`].
#[derive(Debug, PartialEq)]
pub(crate) struct Orphaned {
    /// The revocations to sign again.
    pub(crate) entries: Vec<Revocation>,
    /// The number of further revocations, for which there is no capacity.
    pub(crate) left_out: usize,
}

impl Segments {
    /// What the coordinator `own` must revoke itself before a root is dropped: every revocation that still applies, unless its
    /// signer `stays` verifiable or it is already in `own`'s log. These revocations take at most half of `own`'s free capacity,
    /// so that `own` can still revoke afterwards.
    pub(crate) fn orphaned(
        &self,
        own: &NodeId,
        stays: &dyn Fn(&NodeId) -> bool,
        bans: &Bans,
        unix_s: u64,
    ) -> Orphaned {
        let signers = self.logs.keys().map(|(signer, _)| signer);
        let mut gone: Vec<&NodeId> = signers.filter(|signer| *signer != own && !stays(signer)).collect();
        gone.dedup();
        // Evicted coordinators come last: a thief may have filled their logs.
        gone.sort_by_key(|signer| bans.banned().contains(*signer));
        let mut known: HashSet<Revocation> = self.revoked_by(own).collect();
        let own_capacity = MAX_OF_SIGNER.saturating_sub(known.len());
        let shared_capacity = MAX_REVOCATIONS.saturating_sub(self.entries());
        let capacity = own_capacity.min(shared_capacity) / 2;
        let mut orphaned = Vec::new();
        for signer in gone {
            for entry in self.revoked_by(signer) {
                if is_inherited(&entry, signer, own, bans, unix_s) && known.insert(entry.clone()) {
                    orphaned.push(entry);
                }
            }
        }
        let left_out = orphaned.len().saturating_sub(capacity);
        orphaned.truncate(capacity);
        Orphaned { entries: orphaned, left_out }
    }

    fn revoked_by(&self, signer: &NodeId) -> impl Iterator<Item = Revocation> {
        let stored = self.logs_of(signer).flat_map(|(_, log)| log.segments.values());
        stored.filter_map(|stored| read(&stored.segment, &self.cluster).ok()).flat_map(|(_, entries)| entries)
    }
}

/// Whether `own` signs an `entry` of `signer` again: only if it still applies, and `own` may state it.
fn is_inherited(entry: &Revocation, signer: &NodeId, own: &NodeId, bans: &Bans, unix_s: u64) -> bool {
    match &entry.what {
        Some(What::Node(eviction)) => {
            // An eviction or readmission is dropped if either coordinator has made a newer statement about that node, if the
            // signer is evicted and so not trusted, or if it is about `own` itself.
            let is_overruled = bans.is_overruled(signer, eviction) || bans.is_overruled(own, eviction);
            !is_overruled && !bans.banned().contains(signer) && eviction.node_id != own.as_str()
        }
        // The signer may have had no right to revoke admins, and `own`'s signature would make its notice valid.
        Some(What::Token(_)) if matches!(Notice::of(entry), Some(Notice::RevokeAdmin(..))) => false,
        Some(What::Token(_) | What::Subject(_)) | None => !has_expired(entry.expires_at, unix_s),
    }
}
