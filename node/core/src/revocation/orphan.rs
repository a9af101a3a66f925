//! Revocations of coordinators that are gone. After a rotation, nodes that only know the new root cannot verify them unless
//! another coordinator signs them again.

use super::{Bans, MAX_OF_SIGNER, MAX_REVOCATIONS, Notice, Segments, has_expired, segment::read};
use crate::NodeId;
use p2p_proto::v1::{Revocation, revocation::What};
use std::collections::HashSet;

impl Segments {
    /// What `own` must revoke itself before a root is dropped: every revocation still in force of coordinators that do not
    /// stay, unless it is already in `own`'s log. Also returns how many do not fit: half of `own`'s room stays free.
    pub fn orphaned(
        &self,
        own: &NodeId,
        stays: &dyn Fn(&NodeId) -> bool,
        bans: &Bans,
        unix_s: u64,
    ) -> (Vec<Revocation>, usize) {
        let signers = self.logs.keys().map(|(signer, _)| signer);
        let mut gone: Vec<&NodeId> = signers.filter(|signer| *signer != own && !stays(signer)).collect();
        gone.dedup();
        // Evicted coordinators come last: a thief may have filled their logs.
        gone.sort_by_key(|signer| bans.banned().contains(*signer));
        let mut known: HashSet<Revocation> = self.revoked_by(own).collect();
        let room = (MAX_OF_SIGNER.saturating_sub(known.len()))
            .min(MAX_REVOCATIONS.saturating_sub(self.entries()))
            / 2;
        let mut orphaned = Vec::new();
        for signer in gone {
            let counts = |entry: &Revocation| match &entry.what {
                Some(What::Node(node)) => {
                    let overruled = bans.is_overruled(signer, node) || bans.is_overruled(own, node);
                    !overruled && !bans.banned().contains(signer) && node.node_id != own.as_str()
                }
                // This signature would give weight to those of a coordinator that may not revoke admins.
                Some(What::Token(_)) if matches!(Notice::of(entry), Some(Notice::RevokeAdmin(..))) => false,
                Some(What::Token(_) | What::Subject(_)) | None => !has_expired(entry.expires_at, unix_s),
            };
            let entries = self.revoked_by(signer).filter(counts);
            orphaned.extend(entries.filter(|entry| known.insert(entry.clone())));
        }
        let over = orphaned.len().saturating_sub(room);
        orphaned.truncate(room);
        (orphaned, over)
    }

    fn revoked_by(&self, signer: &NodeId) -> impl Iterator<Item = Revocation> {
        let logs = self.logs.iter().filter(move |((other, _), _)| other == signer);
        let read = logs.flat_map(|(_, log)| log.held.values()).map(|held| read(&held.segment, &self.cluster));
        read.filter_map(Result::ok).flat_map(|(_, entries)| entries)
    }
}
