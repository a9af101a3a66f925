//! Revocations: signed here in batches, enforced at once, and acknowledged only once they are on disk.
//!
//! Requests that arrive while a batch is being written are collected and become the next segment, so that a single fsync
//! serves all callers waiting for it.
//!
//! - A *segment* is a signed run of one coordinator's revocations. To *fold* is to replace many small segments with one.
//! - A *handover* gives a worker's id to a new holder, which voids the certificates of earlier holders.
//! - A *receipt* tells a peer that has sent segments whether they are enforced here, and how many connections that has closed.

use super::{
    admins::{RevokedAdmins, may_revoke_admins},
    clock::Clock,
};
use crate::gossip::{
    command::{Command, Commands, Enforced, RevokeRequest, RevokeResponder, respond},
    metrics::GossipMetrics,
    setup::{GossipSetup, RevocationSetup},
};
use bytes::Bytes;
use p2p_auth::{
    has_joined,
    revocation::{RevocationSnapshot, StoredRevocations},
};
use p2p_gossip::{
    engine::Engine,
    membership::LifeId,
    revocation::{MAX_ENTRIES, MAX_SEGMENTS},
};
use p2p_identity::{IdentityStore, UnixTime};
use p2p_peer::PeerPool;
use p2p_persist::PersistError;
use p2p_proto::v1::{NodeEviction, Revocation, RevocationSegment, revocation::What};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{MonotonicTime, NodeId, Role, unix::unix_ms};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::sync::{
    oneshot::{self, error::TryRecvError},
    watch,
};

/// Revocations that may wait while the previous batch is written to disk; more are refused.
const WAITING_MAX: usize = 8 * MAX_ENTRIES;

/// The number of batches after which the log's small segments are folded into larger segments early. Each batch is a segment, and
/// the log also needs capacity for the full segments of earlier folds, and for the segments that a peer gets before the fold.
const TIDY_AFTER: usize = MAX_SEGMENTS / 4;

/// The delay of a save that finds a batch being written.
const BUSY_DELAY: Duration = Duration::from_millis(100);

/// The requests that wait, and the state of writing.
#[derive(Debug, Default)]
struct Batches {
    /// The requests for the next batch.
    waiting: Vec<(RevokeRequest, RevokeResponder)>,
    /// Whether a batch is being written.
    writing: bool,
    /// Whether something was enforced or dropped since the last save.
    dirty: bool,
    /// The result of the last save, until it has been read.
    saving: Option<oneshot::Receiver<Result<(), PersistError>>>,
    /// When [`Enforcer::tidy`] is due; `None` for at once.
    tidy_at: Option<MonotonicTime>,
    /// Batches written since the last tidying.
    batches_since_tidy: usize,
    /// Connections closed since the last receipt.
    connections_closed: usize,
    receipts: Vec<PendingReceipt>,
}

/// A caller that waits for a receipt.
#[derive(Debug)]
struct PendingReceipt {
    done: oneshot::Sender<Enforced>,
    /// Whether all of the caller's segments were accepted.
    all_accepted: bool,
}

impl Batches {
    /// Takes the result of the last save, if that has ended. Returns whether it has failed.
    fn take_save_failure(&mut self) -> bool {
        let Some(saving) = &mut self.saving else { return false };
        let failed = match saving.try_recv() {
            Err(TryRecvError::Empty) => return false,
            Ok(saved) => saved.is_err(),
            // The writer's queue was full.
            Err(TryRecvError::Closed) => true,
        };
        self.saving = None;
        failed
    }
}

/// Signs, enforces and stores revocations for the gossip task.
pub(super) struct Enforcer {
    batches: Batches,
    admins: RevokedAdmins,
    /// Whether a peer has sent all its revocations since the start.
    compared: watch::Sender<bool>,
    /// Whether this node is a new member that has yet to receive the cluster's revocations.
    is_new_member: bool,
    revoking: RevocationSetup,
    /// This node's life at the start.
    own: LifeId,
    identity: Arc<IdentityStore>,
    pool: Arc<PeerPool>,
    clock: Clock,
    commands: Commands,
    metrics: GossipMetrics,
}

impl Enforcer {
    pub(super) fn new(setup: GossipSetup, clock: Clock, commands: Commands, metrics: GossipMetrics) -> Self {
        let is_new_member = is_new_member(&setup);
        let GossipSetup { revoking, own, identity, pool, .. } = setup;
        Self {
            batches: Batches::default(),
            admins: RevokedAdmins::default(),
            compared: watch::Sender::new(false),
            is_new_member,
            revoking,
            own,
            identity,
            pool,
            clock,
            commands,
            metrics,
        }
    }

    pub(super) fn compared(&self) -> watch::Receiver<bool> {
        self.compared.subscribe()
    }

    /// Restores the revocations from disk without verifying them again: only this user can write there.
    pub(super) fn load(&mut self, engine: &mut Engine) {
        let StoredRevocations { segments, positions, incomplete } = std::mem::take(&mut self.revoking.stored);
        engine.load_revocation_positions(&positions);
        if incomplete || self.is_new_member {
            engine.mark_revocations_incomplete();
        }
        let (entries, refused) = engine.load_revocations(segments);
        for refusal in refused {
            p2p_types::error!(error = %refusal, "skipped revocations on disk");
        }
        if !entries.is_empty() {
            p2p_types::info!(entries = entries.len(), "revocations loaded");
        }
        self.revoking.table.set_incomplete(incomplete);
        self.revoking.table.apply(&entries);
        for segment in engine.revocation_segments() {
            self.revoke_admins(&segment);
        }
        let banned = engine.banned().clone();
        self.enforce_bans(engine, banned);
        self.batches.dirty = true;
    }

    /// Queues a revocation for the next batch. `done` gets its response once the batch is on disk.
    pub(super) fn revoke(&mut self, engine: &mut Engine, request: RevokeRequest, done: RevokeResponder) {
        if let Err(fault) = self.check_request(engine, &request) {
            return respond(done, Err(fault));
        }
        self.batches.waiting.push((request, done));
        self.write_batch(engine);
    }

    /// Refuses a request if this node is no coordinator, if it hands over an evicted id that may be a coordinator's, or if too
    /// many requests wait already.
    fn check_request(&self, engine: &Engine, request: &RevokeRequest) -> Result<(), Fault> {
        let identity = self.identity.current();
        if identity.spiffe().role != Role::Coordinator {
            return Err(Fault::new(
                Reason::Precondition,
                format!("{} is not a coordinator", identity.spiffe().name),
            ));
        }
        if let RevokeRequest::HandOver { node, .. } = request
            && engine.is_banned(node)
            && !engine.bans().was_worker(node)
        {
            let message = format!(
                "{node} was evicted as a coordinator, or while unknown: certificates issued by its CA would be valid again. \
                 Choose another node_id; if it was never a coordinator, `p2pctl cluster readmit {node}` first"
            );
            return Err(Fault::new(Reason::Precondition, message));
        }
        if self.batches.waiting.len() >= WAITING_MAX {
            return Err(Fault::new(
                Reason::Overloaded,
                "too many revocations are waiting for the disk; retry",
            ));
        }
        Ok(())
    }

    /// Signs and writes the waiting requests, unless a batch is being written.
    fn write_batch(&mut self, engine: &mut Engine) {
        if self.batches.writing || self.batches.waiting.is_empty() {
            return;
        }
        let count = self.batches.waiting.len().min(MAX_ENTRIES);
        let (requests, waiters): (Vec<RevokeRequest>, Vec<RevokeResponder>) =
            self.batches.waiting.drain(..count).unzip();
        let now = unix_ms();
        let entries: Vec<Revocation> =
            requests.into_iter().map(|request| log_entry(engine, request, now)).collect();
        let chain = self.chain();
        let segments = match engine.revoke(now, entries.clone(), &chain) {
            Ok(segments) => segments,
            Err(refusal) => {
                let fault = Fault::new(Reason::InvalidArgument, refusal.to_string());
                for done in waiters {
                    respond(done, Err(fault.clone()));
                }
                return self.write_batch(engine);
            }
        };
        self.batches.connections_closed += self.revoking.table.apply(&entries);
        for segment in &segments {
            self.batches.connections_closed += self.revoke_admins(segment);
        }
        self.batches.writing = true;
        let stored = self.revoking.writer.append(segments.clone());
        let commands = self.commands.clone();
        tokio::spawn(async move {
            let result = match stored.await {
                Ok(result) => result.map_err(|error| not_stored(&error)),
                Err(_dropped) => Err(Fault::new(Reason::Internal, "the disk cannot keep up; retry")),
            };
            commands.send(Command::StoredRevocations { segments, waiters, result }).await;
        });
    }

    /// Handles the result of writing a batch. Even if that failed, the batch is enforced here and sent to others; the
    /// callers get the error.
    pub(super) fn batch_stored(
        &mut self,
        engine: &mut Engine,
        segments: Vec<Arc<RevocationSegment>>,
        waiters: Vec<RevokeResponder>,
        result: Result<(), Fault>,
    ) {
        self.batches.writing = false;
        self.batches.dirty = true;
        let now = self.clock.now();
        engine.push_revocations(now, segments.clone());
        let result = result.map(|()| segments);
        for done in waiters {
            respond(done, result.clone());
        }
        self.batches.batches_since_tidy += 1;
        if self.batches.batches_since_tidy >= TIDY_AFTER {
            self.tidy_soon();
        }
        // In a burst, this is the only moment at which no batch is being written.
        self.tidy(engine);
        self.write_batch(engine);
    }

    /// Responds to `done` with the next [`Self::give_receipts`]. `all_accepted` is passed on in the receipt.
    pub(super) fn owe_receipt(&mut self, done: oneshot::Sender<Enforced>, all_accepted: bool) {
        self.batches.receipts.push(PendingReceipt { done, all_accepted });
    }

    /// Enforces another coordinator's revocations at once; they are written to disk soon after.
    pub(super) fn enforce_segment(
        &mut self,
        segment: Arc<RevocationSegment>,
        entries: &[Revocation],
        signed_at: u64,
    ) {
        self.batches.connections_closed += self.revoking.table.apply(entries) + self.revoke_admins(&segment);
        // Revocations signed before this start could not arrive sooner. The epoch is the time of the start, or later.
        if !entries.is_empty() && signed_at.saturating_mul(1000) >= self.own.epoch.0 {
            self.metrics
                .revocation_delay
                .observe(Duration::from_secs((unix_ms() / 1000).saturating_sub(signed_at)));
        }
        self.batches.dirty = true;
        self.revoking.writer.append_in_background(vec![segment]);
    }

    /// Enforces the new set of `banned` nodes and the handovers of ids: refuses their certificates, closes their connections,
    /// and has the records of each reassigned id verified again.
    pub(super) fn enforce_bans(&mut self, engine: &mut Engine, banned: BTreeSet<NodeId>) {
        for node in &banned {
            self.pool.drop_connections_to(node);
        }
        // Handshakes and certificate chains are refused first, so that the connections closed below cannot come back.
        self.identity.bans().set(banned.clone());
        let held_since = engine.bans().held_since().clone();
        let before = self.identity.bans().hand_over(held_since.clone());
        self.batches.connections_closed += self.revoking.table.set_banned(banned);
        self.batches.connections_closed += self.revoking.table.close_former_holders(&held_since);
        for (node, since) in &held_since {
            if before.get(node) != Some(since) {
                engine.verify_again(node);
            }
        }
    }

    /// Responds to the callers that wait for their segments to be enforced.
    pub(super) fn give_receipts(&mut self) {
        if self.batches.receipts.is_empty() {
            return;
        }
        let connections_closed =
            u32::try_from(std::mem::take(&mut self.batches.connections_closed)).unwrap_or(u32::MAX);
        for PendingReceipt { done, all_accepted } in self.batches.receipts.drain(..) {
            respond(done, Enforced { all_accepted, connections_closed });
        }
    }

    /// Periodically drops expired revocations, folds small segments and saves.
    pub(super) fn tidy(&mut self, engine: &mut Engine) {
        let now = self.clock.now();
        if self.batches.tidy_at.is_some_and(|at| now < at) {
            return;
        }
        // Tidying waits for the batch that is being written.
        if self.batches.writing {
            self.batches.tidy_at = Some(now + BUSY_DELAY);
            return;
        }
        self.batches.tidy_at = Some(now + self.revoking.autosave);
        self.batches.batches_since_tidy = 0;
        let unix_ms = unix_ms();
        let identity = self.identity.current();
        // The wall clock may have been ahead from the start, and must not expire revocations until a peer confirms it. Only the
        // first call has an effect.
        engine.doubt_clock(now, unix_ms / 1000);
        // If the clock lies outside the validity of the node's own certificate, it is likely wrong and expires nothing.
        let is_clock_plausible = identity.certificate().is_valid_at(UnixTime::now());
        let chain = if identity.spiffe().role == Role::Coordinator { Some(self.chain()) } else { None };

        // 1. Drop expired revocations, and fold small segments.
        let changed = is_clock_plausible && engine.prune_revocations(now, unix_ms, chain.as_deref());

        // 2. Save. A failed save is retried even if nothing has changed since.
        let failed = self.batches.take_save_failure();
        if changed || self.batches.dirty || failed {
            if is_clock_plausible {
                self.revoking.table.expire(engine.expiry_time(now, unix_ms / 1000));
            }
            self.batches.dirty = false;
            self.batches.saving = Some(self.revoking.writer.save(self.snapshot(engine)));
        }

        // 3. Countersign the revocations of admins.
        if is_clock_plausible {
            self.countersign_admins(engine, unix_ms / 1000);
        }
    }

    /// Tidies at the next opportunity. After a change of roots, this node's revocations must be re-signed for nodes that know
    /// only the new root.
    pub(super) fn tidy_soon(&mut self) {
        self.batches.tidy_at = None;
    }

    /// When [`Self::tidy`] is due.
    pub(super) fn next_deadline(&self) -> Option<MonotonicTime> {
        self.batches.tidy_at
    }

    /// Saves everything before shutdown.
    pub(super) async fn save(&mut self, engine: &mut Engine) {
        if self.revoking.writer.save(self.snapshot(engine)).await.is_err() {
            p2p_types::warn!("could not save revocations; the next start reads them from the journal");
        }
    }

    fn snapshot(&self, engine: &Engine) -> RevocationSnapshot {
        RevocationSnapshot {
            segments: engine.revocation_segments(),
            positions: engine.revocation_positions(),
            incomplete: self.revoking.table.is_incomplete(),
        }
    }

    /// Publishes whether a peer has sent all its revocations. They replace any revocations that were lost on disk, so the table
    /// is complete again.
    pub(super) fn record_comparison(&mut self, engine: &Engine) {
        let compared = engine.has_compared_revocations();
        self.compared.send_if_modified(|published| std::mem::replace(published, compared) != compared);
        if self.is_new_member && compared {
            // Saved at once: after a crash, this node would still take itself for new, and could not help a restored coordinator.
            self.is_new_member = false;
            self.batches.dirty = true;
            self.batches.tidy_at = Some(self.clock.now());
        }
        let table = &self.revoking.table;
        if table.is_incomplete() && compared {
            table.set_incomplete(false);
            self.batches.dirty = true;
            p2p_types::info!(
                "another node has sent all revocations; admin certificates and access tokens are accepted again"
            );
        }
    }

    /// Enforces the revocations of admins in `segment`. Returns the number of connections closed.
    fn revoke_admins(&mut self, segment: &RevocationSegment) -> usize {
        if !self.admins.add(segment, &self.own.node) {
            return 0;
        }
        // Handshakes are refused first, so that closed connections cannot come back.
        self.identity.bans().set_revoked_admins(self.admins.all().clone());
        self.revoking.table.close_admins(self.admins.all())
    }

    /// Signs the revocations of admins that only other coordinators have signed. Such a signature becomes invalid when its root
    /// is dropped, or its signer's name goes to a coordinator that joins.
    fn countersign_admins(&mut self, engine: &mut Engine, unix_s: u64) {
        let unsigned = self.admins.unsigned(unix_s);
        if !unsigned.is_empty() && may_revoke_admins(self.identity.current().chain_der()) {
            for notice in unsigned {
                // Nobody waits for the result.
                let (done, _) = oneshot::channel();
                self.revoke(engine, RevokeRequest::Entry(notice.entry(unix_s)), done);
            }
        }
    }

    fn chain(&self) -> Vec<Bytes> {
        let identity = self.identity.current();
        identity.chain_der().iter().map(|der| Bytes::copy_from_slice(der)).collect()
    }
}

/// Whether this node has never received the cluster's revocations. Its list then says nothing about what is revoked, and must not
/// end the wait of a node that has lost revocations.
fn is_new_member(setup: &GossipSetup) -> bool {
    let positions = &setup.revoking.stored.positions;
    // An earlier start was new, and has met no member that had the list.
    if positions.incomplete {
        return true;
    }
    // A cluster begins with the empty list of a coordinator that has not joined.
    let identity = setup.identity.current();
    let may_be_founder = identity.spiffe().role == Role::Coordinator && !has_joined(identity.certificate());
    !may_be_founder && positions.logs.is_empty() && setup.file.members().is_empty()
}

/// The log entry for a request at `now`, in Unix ms. A handover is a readmission that also has `held_since`.
fn log_entry(engine: &Engine, request: RevokeRequest, now: u64) -> Revocation {
    let (node, readmitted, held_since) = match request {
        RevokeRequest::Entry(entry) => return entry,
        RevokeRequest::Node { node, readmit } => (node, readmit, 0),
        RevokeRequest::HandOver { node, held_since } => (node, true, held_since),
    };
    let member = engine.members().get(&node);
    let eviction = NodeEviction {
        node_id: node.to_string(),
        counter: engine.next_ban_counter(&node),
        readmitted,
        at: now / 1000,
        held_since,
        worker: member.is_some_and(|member| member.role() == Role::Worker),
    };
    Revocation { expires_at: 0, what: Some(What::Node(eviction)) }
}

fn not_stored(error: &PersistError) -> Fault {
    Fault::new(
        Reason::Internal,
        format!(
            "in force on this node, but it would not survive a restart: {error}; retry once that is fixed"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise an idle node would keep rewriting all revocations to disk.
    #[test]
    fn only_a_failed_save_is_repeated() {
        let (done, saving) = oneshot::channel();
        let mut batches = Batches { saving: Some(saving), ..Batches::default() };
        assert!(!batches.take_save_failure(), "it is under way");
        done.send(Ok(())).expect("the receiver exists");
        assert!(!batches.take_save_failure() && !batches.take_save_failure());
        let (refused, saving) = oneshot::channel();
        batches.saving = Some(saving);
        drop(refused);
        assert!(batches.take_save_failure() && !batches.take_save_failure());
    }
}
