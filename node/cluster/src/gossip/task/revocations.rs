//! Revocations: signed here in batches, enforced at once, and acknowledged only once they are on disk.
//!
//! Requests that arrive while a batch is being written are collected and become the next segment, so that a single fsync
//! serves all callers waiting for it.

use super::{Command, Task, unix_ms};
use crate::gossip::revoke::{Answer, Enforced, Revoke};
use bytes::Bytes;
use p2p_auth::revocation::{Everything, Kept};
use p2p_core::{Moment, NodeId, Role, revocation::MAX_ENTRIES};
use p2p_identity::UnixTime;
use p2p_persist::PersistError;
use p2p_proto::v1::{NodeEviction, Revocation, RevocationSegment, RevocationSegments, revocation::What};
use p2p_runtime::error::{Fault, Reason};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::sync::oneshot::{self, error::TryRecvError};

/// Revocations that may wait while the previous batch is written to disk; more are refused.
const WAITING_MAX: usize = 8 * MAX_ENTRIES;

/// Delay of a save that finds a batch being written.
const BUSY_PAUSE: Duration = Duration::from_millis(100);

/// The requests that wait, and the state of writing.
#[derive(Debug, Default)]
pub(super) struct Batches {
    waiting: Vec<(Revoke, Answer)>,
    writing: bool,
    /// Whether something was enforced or dropped since the last save.
    dirty: bool,
    /// The result of the last save, until it has been read.
    saving: Option<oneshot::Receiver<Result<(), PersistError>>>,
    tidy_at: Option<Moment>,
    /// Connections closed since the last receipt.
    closed: usize,
    /// Callers waiting for a receipt, and whether all their segments were accepted.
    receipts: Vec<(oneshot::Sender<Enforced>, bool)>,
}

impl Batches {
    /// Whether the last save has failed. A failure is reported only once.
    fn has_failed_to_save(&mut self) -> bool {
        let Some(saving) = &mut self.saving else { return false };
        let failed = match saving.try_recv() {
            Err(TryRecvError::Empty) => return false,
            Ok(saved) => saved.is_err(),
            // The keeper's queue was full.
            Err(TryRecvError::Closed) => true,
        };
        self.saving = None;
        failed
    }
}

impl Task {
    /// Restores the revocations from disk without verifying them again: only this user can write there.
    pub(super) fn load_revocations(&mut self) {
        let Kept { segments: kept, positions, incomplete } = std::mem::take(&mut self.setup.revoking.kept);
        self.engine.load_revocation_positions(&positions);
        if incomplete {
            self.engine.miss_revocations();
        }
        let (entries, refused) = self.engine.load_revocations(kept);
        for refusal in refused {
            p2p_runtime::error!(error = %refusal, "skipped revocations on disk");
        }
        if !entries.is_empty() {
            p2p_runtime::info!(entries = entries.len(), "revocations loaded");
        }
        self.setup.revoking.table.set_incomplete(incomplete);
        self.setup.revoking.table.apply(&entries);
        for segment in self.engine.revocation_segments() {
            self.revoke_admins(&segment);
        }
        self.banned(self.engine.banned().clone());
        self.batches.dirty = true;
    }

    pub(super) fn revoke(&mut self, what: Revoke, done: Answer) {
        let identity = self.setup.identity.current();
        if identity.spiffe().role != Role::Coordinator {
            let fault =
                Fault::new(Reason::Precondition, format!("{} is not a coordinator", identity.spiffe().name));
            return answer(done, Err(fault));
        }
        if let Revoke::HandOver { node, .. } = &what
            && self.engine.is_banned(node)
            && !self.engine.bans().was_worker(node)
        {
            let why = format!(
                "{node} was evicted as a coordinator, or while unknown: certificates issued by its CA would be valid again. \
                 Choose another node_id; if it was never a coordinator, `p2pctl cluster readmit {node}` first"
            );
            return answer(done, Err(Fault::new(Reason::Precondition, why)));
        }
        if self.batches.waiting.len() >= WAITING_MAX {
            return answer(
                done,
                Err(Fault::new(Reason::TooLarge, "too many revocations are waiting for the disk; retry")),
            );
        }
        self.batches.waiting.push((what, done));
        self.write_batch();
    }

    /// Signs and writes the waiting requests, unless a batch is being written.
    fn write_batch(&mut self) {
        if self.batches.writing || self.batches.waiting.is_empty() {
            return;
        }
        let count = self.batches.waiting.len().min(MAX_ENTRIES);
        let (asked, waiters): (Vec<Revoke>, Vec<Answer>) = self.batches.waiting.drain(..count).unzip();
        let now = unix_ms();
        let entries: Vec<Revocation> = asked.into_iter().map(|what| self.entry(what, now)).collect();
        let chain = self.chain();
        let made = match self.engine.revoke(now, entries.clone(), &chain) {
            Ok(made) => made,
            Err(refusal) => {
                let fault = Fault::new(Reason::InvalidArgument, refusal.to_string());
                waiters.into_iter().for_each(|done| answer(done, Err(fault.clone())));
                return self.write_batch();
            }
        };
        self.batches.closed += self.setup.revoking.table.apply(&entries);
        for segment in &made {
            self.batches.closed += self.revoke_admins(segment);
        }
        self.batches.writing = true;
        let kept = self.setup.revoking.keeper.keep(made.clone());
        let commands = self.commands.clone();
        tokio::spawn(async move {
            let result = match kept.await {
                Ok(result) => result.map_err(|error| not_kept(&error)),
                Err(_dropped) => Err(Fault::new(Reason::Internal, "the disk cannot keep up; retry")),
            };
            if commands.send(Command::Kept { made, waiters, result }).await.is_err() {
                p2p_runtime::debug!("gossip has stopped while a revocation was written");
            }
        });
    }

    fn entry(&self, what: Revoke, now: u64) -> Revocation {
        let (node, readmitted, held_since) = match what {
            Revoke::Entry(entry) => return entry,
            Revoke::Node { node, readmit } => (node, readmit, 0),
            Revoke::HandOver { node, held_since } => (node, true, held_since),
        };
        let member = self.engine.members().get(&node);
        let eviction = NodeEviction {
            node_id: node.to_string(),
            counter: self.engine.next_ban_counter(&node),
            readmitted,
            at: now / 1000,
            held_since,
            worker: member.is_some_and(|member| member.role() == Role::Worker),
        };
        Revocation { expires_at: 0, what: Some(What::Node(eviction)) }
    }

    /// Handles the result of writing a batch. Even if that failed, the batch is in force here and sent to others; the
    /// callers get the error.
    pub(super) fn kept(
        &mut self,
        made: Vec<Arc<RevocationSegment>>,
        waiters: Vec<Answer>,
        result: Result<(), Fault>,
    ) {
        self.batches.writing = false;
        self.batches.dirty = true;
        let now = self.now();
        self.engine.push_revocations(now, made.clone());
        let result = result.map(|()| made);
        waiters.into_iter().for_each(|done| answer(done, result.clone()));
        self.write_batch();
    }

    pub(super) fn enforce(
        &mut self,
        peer: &NodeId,
        segments: RevocationSegments,
        done: oneshot::Sender<Enforced>,
    ) {
        let enforced = self.engine.enforce(self.now(), unix_ms(), peer, segments);
        let all = enforced.unwrap_or_else(|error| {
            self.refused(peer, &error);
            false
        });
        self.batches.receipts.push((done, all));
    }

    /// Enforces another coordinator's revocations at once; they are written to disk soon after.
    pub(super) fn revoked(
        &mut self,
        segment: Arc<RevocationSegment>,
        entries: &[Revocation],
        signed_at: u64,
    ) {
        self.batches.closed += self.setup.revoking.table.apply(entries) + self.revoke_admins(&segment);
        // Revocations signed before this start could not arrive sooner. The epoch is the time of the start, or later.
        if !entries.is_empty() && signed_at.saturating_mul(1000) >= self.setup.own.epoch.0 {
            self.metrics
                .revocation_delay
                .observe(Duration::from_secs((unix_ms() / 1000).saturating_sub(signed_at)));
        }
        self.batches.dirty = true;
        self.setup.revoking.keeper.keep_later(vec![segment]);
    }

    pub(super) fn banned(&mut self, banned: BTreeSet<NodeId>) {
        for node in &banned {
            self.hang_up(node);
            self.setup.pool.let_go(node);
        }
        // First for handshakes and certificate chains, so that connections closed below cannot come back.
        self.setup.identity.bans().set(banned.clone());
        let held_since = self.engine.bans().held_since().clone();
        let before = self.setup.identity.bans().hand_over(held_since.clone());
        self.batches.closed += self.setup.revoking.table.set_banned(banned);
        self.batches.closed += self.setup.revoking.table.close_former(&held_since);
        for (node, _) in held_since.iter().filter(|(node, since)| before.get(*node) != Some(*since)) {
            self.engine.verify_again(node);
        }
    }

    /// Answers the callers that wait for their segments to be in force.
    pub(super) fn give_receipts(&mut self) {
        if self.batches.receipts.is_empty() {
            return;
        }
        let connections_closed = u32::try_from(std::mem::take(&mut self.batches.closed)).unwrap_or(u32::MAX);
        for (done, all) in self.batches.receipts.drain(..) {
            if done.send(Enforced { all, connections_closed }).is_err() {
                p2p_runtime::debug!("nobody is waiting for the receipt any more");
            }
        }
    }

    /// Periodically drops expired revocations, folds small segments and saves.
    pub(super) fn tidy_revocations(&mut self) {
        let now = self.now();
        if self.batches.tidy_at.is_some_and(|at| now < at) {
            return;
        }
        if self.batches.writing {
            self.batches.tidy_at = Some(now + BUSY_PAUSE);
            return;
        }
        self.batches.tidy_at = Some(now + self.setup.revoking.autosave);
        let (unix_ms, identity) = (unix_ms(), self.setup.identity.current());
        self.engine.doubt_clock(now, unix_ms / 1000);
        // If the clock lies outside the validity of the node's own certificate, it is likely wrong and expires nothing.
        let in_time = identity.certificate().is_in_time(UnixTime::now());
        let chain = (identity.spiffe().role == Role::Coordinator).then(|| self.chain());
        let changed = in_time && self.engine.tidy_revocations(now, unix_ms, chain.as_deref());
        // A failed save is retried even if nothing has changed since.
        let failed = self.batches.has_failed_to_save();
        if changed || self.batches.dirty || failed {
            if in_time {
                self.setup.revoking.table.expire(self.engine.lived_until(now, unix_ms / 1000));
            }
            self.batches.dirty = false;
            self.batches.saving = Some(self.setup.revoking.keeper.save(self.everything()));
        }
        if in_time {
            self.countersign_admins(unix_ms / 1000);
        }
    }

    /// Tidies at the next opportunity. After a change of roots, this node's revocations must be re-signed for nodes that know
    /// only the new root.
    pub(super) fn tidy_soon(&mut self) {
        self.batches.tidy_at = None;
    }

    /// When [`Self::tidy_revocations`] is due.
    pub(super) fn tidy_deadline(&self) -> Option<Moment> {
        self.batches.tidy_at
    }

    /// Saves everything before shutdown.
    pub(super) async fn save_revocations(&mut self) {
        if self.setup.revoking.keeper.save(self.everything()).await.is_err() {
            p2p_runtime::warn!("could not save revocations; the next start reads them from the journal");
        }
    }

    fn everything(&self) -> Everything {
        Everything {
            segments: self.engine.revocation_segments(),
            positions: self.engine.revocation_positions(),
            incomplete: self.setup.revoking.table.is_incomplete(),
        }
    }

    /// Clears the incomplete state once a peer has sent all its revocations, which replaces those lost on disk.
    pub(super) fn make_good(&mut self) {
        let compared = self.engine.has_compared_revocations();
        self.revocations_compared.send_if_modified(|shown| std::mem::replace(shown, compared) != compared);
        let table = &self.setup.revoking.table;
        if table.is_incomplete() && compared {
            table.set_incomplete(false);
            self.batches.dirty = true;
            p2p_runtime::info!("another node has sent all revocations; access tokens are accepted again");
        }
    }

    fn chain(&self) -> Vec<Bytes> {
        let identity = self.setup.identity.current();
        identity.chain_der().iter().map(|der| Bytes::copy_from_slice(der)).collect()
    }
}

fn not_kept(error: &PersistError) -> Fault {
    Fault::new(
        Reason::Internal,
        format!(
            "in force on this node, but it would not survive a restart: {error}; retry once that is fixed"
        ),
    )
}

fn answer<T>(done: oneshot::Sender<T>, result: T) {
    if done.send(result).is_err() {
        p2p_runtime::debug!("nobody is waiting for the revocation any more");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise an idle node would keep rewriting all revocations to disk.
    #[test]
    fn what_is_on_disk_is_not_saved_again() {
        let (done, saving) = oneshot::channel();
        let mut batches = Batches { saving: Some(saving), ..Batches::default() };
        assert!(!batches.has_failed_to_save(), "it is under way");
        done.send(Ok(())).expect("heard");
        assert!(!batches.has_failed_to_save() && !batches.has_failed_to_save());
        let (refused, saving) = oneshot::channel();
        batches.saving = Some(saving);
        drop(refused);
        assert!(batches.has_failed_to_save() && !batches.has_failed_to_save());
    }
}
