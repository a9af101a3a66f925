//! Revocations at this node: restored from disk, signed in its name, and dropped once they have expired. [`exchange`]
//! spreads them.

mod exchange;

use super::{Effect, Engine, Event};
use crate::{
    Moment, NodeId,
    revocation::{SegmentRefusal, has_expired},
};
use bytes::Bytes;
use p2p_proto::v1::{Revocation, RevocationPositions, RevocationSegment, revocation::What};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The state of spreading revocations.
#[derive(Debug, Default)]
pub(super) struct Spread {
    /// Segments still to be pushed, with the peer that sent them.
    unpushed: Vec<(Arc<RevocationSegment>, Option<NodeId>)>,
    push_at: Option<Moment>,
    /// The signatures of this coordinator's own segments that are not on its disk yet. They are not sent to anybody: after a
    /// crash, their numbers would be used again.
    unkept: BTreeSet<Bytes>,
    extra_at: Option<Moment>,
    /// The monotonic time and the wall clock (Unix seconds) when they were first read.
    clock: Option<(Moment, u64)>,
    /// Whether another host has confirmed the wall clock; `None` while that is not in question.
    is_confirmed: Option<bool>,
    /// The time that had verifiably passed when the engine was last settled, in Unix seconds.
    unix_s: u64,
    /// The wall-clock time when the engine was last settled, in Unix seconds.
    wall_s: u64,
    /// Members that have not confirmed yet that they hold what they were sent: when to ask next, and how often they were
    /// asked.
    unanswered: BTreeMap<NodeId, (Moment, u32)>,
    /// Peers that were asked for everything that they hold. Cleared once one has answered.
    comparing: BTreeSet<NodeId>,
    /// Whether one has answered.
    compared: bool,
    /// Whether this node had lost revocations when it started.
    lost: bool,
    /// The number of peers that were asked for all revocations in this node's name.
    own_asked: u32,
    /// Refusals that were reported: the hash of the signature, and the reason.
    refused: BTreeSet<([u8; 32], &'static str)>,
    /// Whether a segment of the last message was refused.
    refusing: bool,
}

impl Spread {
    pub(super) fn next_deadline(&self) -> Option<Moment> {
        let asked = self.unanswered.values().map(|(at, _)| *at).min();
        [self.push_at, self.extra_at, asked].into_iter().flatten().min()
    }
}

impl Engine {
    /// All segments, to be saved on disk.
    pub fn revocation_segments(&self) -> Vec<Arc<RevocationSegment>> {
        self.revocations.iter().cloned().collect()
    }

    /// The number of stored revocations.
    pub fn revocation_count(&self) -> usize {
        self.revocations.entries()
    }

    /// What this node has seen of every log, to be saved on disk.
    pub fn revocation_positions(&self) -> RevocationPositions {
        self.positions(false)
    }

    /// Whether a peer that lacks nothing has sent everything that it holds since this node started, and all of it was
    /// accepted.
    pub fn has_compared_revocations(&self) -> bool {
        self.spread.compared
    }

    /// Restores what [`Self::revocation_positions`] returned. Call it before loading the segments.
    pub fn load_revocation_positions(&mut self, positions: &RevocationPositions) {
        self.revocations.load_positions(positions);
    }

    /// Restores segments that this node had verified and saved. Returns what they revoke, and why some were skipped.
    pub fn load_revocations(
        &mut self,
        segments: Vec<RevocationSegment>,
    ) -> (Vec<Revocation>, Vec<SegmentRefusal>) {
        let (mut loaded, mut refused) = (Vec::new(), Vec::new());
        for segment in segments {
            let signer = self.signer(&segment);
            match self.revocations.load(segment) {
                Ok(entries) => {
                    let entries = entries.unwrap_or_default();
                    if let Some(signer) = signer {
                        self.hear_bans(&signer, &entries);
                    }
                    loaded.extend(entries);
                }
                Err(refusal) => refused.push(refusal),
            }
        }
        self.decide_bans();
        (loaded, refused)
    }

    /// Notes that revocations were lost from the disk. Until a peer that lacks nothing has sent everything, this node keeps
    /// asking, and proves nothing to others that have also lost some.
    pub fn miss_revocations(&mut self) {
        self.spread.lost = true;
    }

    /// Whether lost revocations are still missing.
    pub(super) fn misses_revocations(&self) -> bool {
        self.spread.lost && !self.spread.compared
    }

    /// What this coordinator must also revoke before a root is dropped: the revocations of coordinators that are gone or
    /// `left_behind`, which nodes that join later could not verify.
    pub fn orphaned_revocations(&mut self, left_behind: &BTreeSet<NodeId>) -> Vec<Revocation> {
        let own = self.own().node.clone();
        let stays = |signer: &NodeId| {
            self.membership.is_active(signer) && !self.is_banned(signer) && !left_behind.contains(signer)
        };
        let (orphaned, over) = self.revocations.orphaned(&own, &stays, &self.bans, self.spread.unix_s);
        if over > 0 {
            let what = "some revocations by coordinators that are gone are left out";
            let refusal = SegmentRefusal::Full { named: own.clone(), what };
            self.note(Event::RevocationsRefused { from: own, refusal });
        }
        orphaned
    }

    /// Signs `entries` in this coordinator's name and stores them. They spread once [`Self::push_revocations`] reports that
    /// they are on disk. `chain` is the certificate chain of the keyring's key.
    pub fn revoke(
        &mut self,
        unix_ms: u64,
        entries: Vec<Revocation>,
        chain: &[Bytes],
    ) -> Result<Vec<Arc<RevocationSegment>>, SegmentRefusal> {
        let own = self.own().node.clone();
        let made = self.revocations.append(&own, entries.clone(), unix_ms, self.keyring.as_ref(), chain)?;
        self.hear_bans(&own, &entries);
        self.decide_bans();
        self.spread.unkept.extend(made.iter().map(|segment| segment.signature.clone()));
        Ok(made)
    }

    /// Sends segments made by [`Self::revoke`] to others, except those that were signed again under other numbers in the
    /// meantime.
    pub fn push_revocations(&mut self, now: Moment, mut segments: Vec<Arc<RevocationSegment>>) {
        segments.retain(|segment| self.spread.unkept.remove(&segment.signature));
        self.push_own(now, segments);
    }

    fn push_own(&mut self, now: Moment, segments: Vec<Arc<RevocationSegment>>) {
        if segments.is_empty() {
            return;
        }
        // Evictions are also announced by calls, possibly before this is sent.
        if self.membership.active_count() > 0 {
            self.revocations.mark_told();
        }
        self.spread.unpushed.extend(segments.into_iter().map(|segment| (segment, None)));
        self.spread.push_at.get_or_insert(now);
    }

    /// The time that has verifiably passed: the wall clock's `unix_s`, unless it has jumped ahead since the first call.
    /// Revocations that expired by a clock that is corrected later would be lost for good: here, and everywhere once a
    /// coordinator has folded and signed its log. If the jump itself was a correction, revocations are merely kept longer,
    /// until the next start.
    pub fn lived_until(&mut self, now: Moment, unix_s: u64) -> u64 {
        let (since, then) = *self.spread.clock.get_or_insert((now, unix_s));
        unix_s.min(then.saturating_add(now.since(since).as_secs()))
    }

    /// Counts time from the newest signature that is held, until [`Self::confirm_clock`]: the wall clock may have been ahead from
    /// the start. Call it once the stored revocations are restored; only the first call counts.
    pub fn doubt_clock(&mut self, now: Moment, unix_s: u64) {
        if self.spread.is_confirmed.is_none() {
            let then =
                self.lived_until(now, unix_s).min(self.revocations.newest_signature().unwrap_or(unix_s));
            (self.spread.is_confirmed, self.spread.clock) = (Some(false), Some((now, then)));
        }
    }

    /// Another host's clock agrees with `unix_s`.
    pub fn confirm_clock(&mut self, now: Moment, unix_s: u64) {
        if self.spread.is_confirmed.replace(true) == Some(false) {
            self.spread.clock = Some((now, unix_s));
        }
    }

    /// Records how much time has passed.
    pub(super) fn date_revocations(&mut self, now: Moment, unix_ms: u64) {
        self.spread.wall_s = unix_ms / 1000;
        self.spread.unix_s = self.lived_until(now, self.spread.wall_s);
    }

    /// Drops expired revocations. At a coordinator, also folds its small segments, and signs again what others would refuse
    /// because it was signed with another certificate or while the clock was ahead. Call it about every half minute, and
    /// save all segments to disk if it returns true.
    pub fn tidy_revocations(&mut self, now: Moment, unix_ms: u64, chain: Option<&[Bytes]>) -> bool {
        let unix_s = self.lived_until(now, unix_ms / 1000);
        let own = self.own().node.clone();
        let mut changed = self.revocations.expire(unix_s);
        self.revocations.forget_empty(&own, unix_s);
        self.forgotten.retain(|_, expires_at| !has_expired(*expires_at, unix_s));
        let Some(chain) = chain else { return changed };
        if self.revocations.is_ahead(&own, unix_ms) {
            self.reissue(now, unix_ms);
            changed = true;
        }
        match self.revocations.sign_anew(&own, unix_ms, self.keyring.as_ref(), chain) {
            Ok(made) => {
                changed |= !made.is_empty();
                self.push_own(now, made);
            }
            Err(refusal) => self.note(Event::RevocationsRefused { from: own, refusal }),
        }
        let (own, bans) = (self.own().node.clone(), self.bans.clone());
        let is_void = |entry: &Revocation| {
            has_expired(entry.expires_at, unix_s)
                || matches!(&entry.what, Some(What::Node(node)) if bans.is_overruled(&own, node))
        };
        match self.revocations.fold(&own, unix_ms, self.keyring.as_ref(), chain, &is_void) {
            Ok(made) => {
                changed |= !made.is_empty();
                self.push_own(now, made);
            }
            Err(refusal) => self.note(Event::RevocationsRefused { from: own, refusal }),
        }
        changed
    }

    /// Signs all of this coordinator's revocations again under new numbers. Somebody holds other contents signed by it under
    /// numbers that it has also used, or might use, and each side would keep its own version for ever.
    fn reissue(&mut self, now: Moment, unix_ms: u64) {
        let own = self.own().node.clone();
        let Some(chain) = self.own_chain() else { return };
        match self.revocations.reopen(&own, unix_ms, self.keyring.as_ref(), &chain) {
            Ok(made) => {
                // At other nodes, these would replace the other contents.
                self.spread.unkept.clear();
                self.spread.unpushed.retain(|(_, from)| from.is_some());
                for segment in &made {
                    let (segment, signed_at) = (segment.clone(), unix_ms / 1000);
                    self.act(Effect::Revoked { segment, entries: Vec::new(), signed_at });
                }
                self.push_own(now, made);
                self.note(Event::RevocationsReissued);
            }
            Err(refusal) => self.note(Event::RevocationsRefused { from: own, refusal }),
        }
    }

    fn own_chain(&self) -> Option<Vec<Bytes>> {
        self.store.get(&self.own().node).map(|owner| owner.view.node.certificate_chain.clone())
    }

    fn signer(&self, segment: &RevocationSegment) -> Option<NodeId> {
        let body = <p2p_proto::v1::RevocationBody as prost::Message>::decode(&*segment.body).ok()?;
        body.signer.parse().ok()
    }

    fn positions(&self, reply_wanted: bool) -> RevocationPositions {
        // Uses the wall clock, as others do. A host that was suspended keeps expired revocations longer by its own time; it
        // would seem to lack what is signed later elsewhere, and would be sent all of it at each comparison.
        let positions = self.revocations.positions(reply_wanted, self.spread.wall_s);
        RevocationPositions { incomplete: self.misses_revocations(), ..positions }
    }
}
