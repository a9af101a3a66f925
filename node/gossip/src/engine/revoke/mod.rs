//! Revocations at this node: restored from disk, signed in its name, and dropped once they have expired. [`exchange`]
//! spreads them.
//!
//! Each coordinator numbers its revocations in its own *log*, and signs runs of them as *segments*. A node's *positions* list the
//! numbers that it has of each log. To *fold* segments is to sign many small segments again as one.

pub(super) mod ban;
mod clock;
mod exchange;

use super::{Effect, Event, context::Context};
use crate::revocation::{Orphaned, SegmentRefusal, Segments, has_expired};
use bytes::Bytes;
use clock::ExpiryClock;
use p2p_proto::v1::{Revocation, RevocationPositions, RevocationSegment, revocation::What};
use p2p_types::{ClusterId, MonotonicTime, NodeId};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

pub(super) struct Revocations {
    segments: Segments,
    clock: ExpiryClock,
    spread: SpreadState,
}

/// The state of spreading revocations.
#[derive(Debug, Default)]
struct SpreadState {
    unpushed: Vec<Unpushed>,
    push_at: Option<MonotonicTime>,
    /// The signatures of this coordinator's own segments that are not on its disk yet. These segments are not sent to anybody:
    /// after a crash, their numbers would be used again.
    unsaved: BTreeSet<Bytes>,
    /// When to compare with a neighbour after a push.
    extra_comparison_at: Option<MonotonicTime>,
    unconfirmed: BTreeMap<NodeId, Unconfirmed>,
    /// The peers from which all lacking segments were requested, until `compared` is set.
    comparing: BTreeSet<NodeId>,
    /// Whether a peer that lacks nothing has responded, and all that it sent was accepted.
    compared: bool,
    /// Whether this node started without the cluster's revocations: it had lost them, or had never received them.
    started_incomplete: bool,
    /// The number of peers from which all revocations in this node's name were requested.
    own_log_requests: u32,
    /// Refusals that were reported: the hash of the signature, and the reason.
    reported_refusals: BTreeSet<([u8; 32], &'static str)>,
}

/// A segment that is still to be pushed.
#[derive(Debug)]
struct Unpushed {
    segment: Arc<RevocationSegment>,
    /// The peer that sent it; `None` if it was signed here.
    from: Option<NodeId>,
}

/// A member that has not yet confirmed that it has the segments that were pushed to it.
#[derive(Debug)]
struct Unconfirmed {
    request_at: MonotonicTime,
    requests: u32,
}

impl Revocations {
    pub(super) fn new(cluster: ClusterId) -> Self {
        Self {
            segments: Segments::new(cluster),
            clock: ExpiryClock::default(),
            spread: SpreadState::default(),
        }
    }

    pub(super) fn segments(&self) -> &Segments {
        &self.segments
    }

    pub(super) fn clock(&mut self) -> &mut ExpiryClock {
        &mut self.clock
    }

    /// Measures time from the newest stored signature, until another host confirms the clock. The wall clock may have been ahead
    /// from the start, and would then expire revocations that still apply.
    pub(super) fn doubt_clock(&mut self, now: MonotonicTime, unix_s: u64) {
        self.clock.doubt(now, unix_s, self.segments.newest_signature());
    }

    pub(super) fn has_compared(&self) -> bool {
        self.spread.compared
    }

    pub(super) fn mark_incomplete(&mut self) {
        self.spread.started_incomplete = true;
    }

    /// The numbers that this node has of every log. The positions are `incomplete` while it may lack revocations that it has
    /// lost, or that were made before it joined.
    pub(super) fn positions(&self, reply_wanted: bool) -> RevocationPositions {
        // Uses the wall clock, as others do. A host that was suspended keeps expired revocations longer by its own time; it
        // would seem to lack what is signed later elsewhere, and would be sent all of it at each comparison.
        let positions = self.segments.positions(reply_wanted, self.clock.wall_s());
        RevocationPositions {
            incomplete: self.spread.started_incomplete && !self.spread.compared,
            ..positions
        }
    }

    pub(super) fn load_positions(&mut self, positions: &RevocationPositions) {
        self.segments.load_positions(positions);
    }

    /// Restores saved segments. Returns what they revoke, and why some were skipped.
    pub(super) fn load(
        &mut self,
        cx: &mut Context,
        segments: Vec<RevocationSegment>,
    ) -> (Vec<Revocation>, Vec<SegmentRefusal>) {
        let mut loaded = Vec::new();
        let mut refused = Vec::new();
        for segment in segments {
            let signer = signer(&segment);
            match self.segments.load(segment) {
                Ok(entries) => {
                    let entries = entries.unwrap_or_default();
                    if let Some(signer) = signer {
                        cx.evictions.record(&signer, &entries);
                    }
                    loaded.extend(entries);
                }
                Err(refusal) => refused.push(refusal),
            }
        }
        cx.apply_evictions();
        (loaded, refused)
    }

    /// The revocations that this coordinator must sign in its own name before a root CA is dropped, since nodes that join later
    /// could not verify them: those of coordinators that are gone, or that the caller names as `left_behind` with that root.
    pub(super) fn orphaned(&self, cx: &mut Context, left_behind: &BTreeSet<NodeId>) -> Vec<Revocation> {
        let own = cx.node().clone();
        let stays = |signer: &NodeId| cx.gossips_with(signer) && !left_behind.contains(signer);
        let Orphaned { entries, left_out } =
            self.segments.orphaned(&own, &stays, cx.evictions.bans(), self.clock.expiry_s());
        if left_out > 0 {
            let limit = "some revocations by coordinators that are gone are left out";
            let refusal = SegmentRefusal::Full { named: own.clone(), limit };
            cx.output.push_event(Event::RevocationsRefused { from: own, refusal });
        }
        entries
    }

    /// Signs `entries` and stores them. They are not sent until [`Self::release`].
    pub(super) fn sign(
        &mut self,
        cx: &mut Context,
        unix_ms: u64,
        entries: Vec<Revocation>,
        chain: &[Bytes],
    ) -> Result<Vec<Arc<RevocationSegment>>, SegmentRefusal> {
        let own = cx.node().clone();
        let signed = self.segments.append(&own, entries.clone(), unix_ms, cx.keyring.as_ref(), chain)?;
        cx.evictions.record(&own, &entries);
        cx.apply_evictions();
        self.spread.unsaved.extend(signed.iter().map(|segment| segment.signature.clone()));
        Ok(signed)
    }

    /// Spreads segments made by [`Self::sign`], except segments that were signed again under other numbers in the meantime.
    pub(super) fn release(
        &mut self,
        cx: &Context,
        now: MonotonicTime,
        mut segments: Vec<Arc<RevocationSegment>>,
    ) {
        segments.retain(|segment| self.spread.unsaved.remove(&segment.signature));
        self.push_own(cx, now, segments);
    }

    /// Schedules an immediate push of segments that were signed here.
    fn push_own(&mut self, cx: &Context, now: MonotonicTime, segments: Vec<Arc<RevocationSegment>>) {
        if segments.is_empty() {
            return;
        }
        // Other nodes may learn of these segments before the push, because evictions are also announced by calls. So the segments
        // count as published from now on, and a peer that knows their numbers is no sign that this log was rolled back.
        if cx.membership.active_count() > 0 {
            self.segments.mark_published();
        }
        self.spread.unpushed.extend(segments.into_iter().map(|segment| Unpushed { segment, from: None }));
        self.spread.push_at.get_or_insert(now);
    }

    /// Drops what has expired. A coordinator passes its certificate `chain`, and then also signs again what others would refuse,
    /// and folds its small segments. Returns whether the segments have changed.
    pub(super) fn prune(
        &mut self,
        cx: &mut Context,
        now: MonotonicTime,
        unix_ms: u64,
        chain: Option<&[Bytes]>,
    ) -> bool {
        let unix_s = self.clock.expiry_time(now, unix_ms / 1000);
        let own = cx.node().clone();
        let mut changed = self.segments.expire(unix_s);
        self.segments.forget_empty(&own, unix_s);
        cx.evictions.expire(unix_s);
        let Some(chain) = chain else { return changed };
        // Others refuse a log that was opened while the clock was far ahead, so a new log replaces it.
        if self.segments.is_ahead(&own, unix_ms) {
            self.reissue(cx, now, unix_ms);
            changed = true;
        }
        let renewed = self.segments.renew_signatures(&own, unix_ms, cx.keyring.as_ref(), chain);
        changed |= self.push_or_report(cx, now, renewed);
        let bans = cx.evictions.bans();
        let is_void = |entry: &Revocation| {
            has_expired(entry.expires_at, unix_s)
                || matches!(&entry.what, Some(What::Node(node)) if bans.is_overruled(&own, node))
        };
        let folded = self.segments.fold(&own, unix_ms, cx.keyring.as_ref(), chain, &is_void);
        changed |= self.push_or_report(cx, now, folded);
        changed
    }

    /// Pushes the segments that this coordinator has signed again, or reports why that failed. Returns whether there were any.
    fn push_or_report(
        &mut self,
        cx: &mut Context,
        now: MonotonicTime,
        result: Result<Vec<Arc<RevocationSegment>>, SegmentRefusal>,
    ) -> bool {
        match result {
            Ok(segments) => {
                let has_segments = !segments.is_empty();
                self.push_own(cx, now, segments);
                has_segments
            }
            Err(refusal) => {
                let from = cx.node().clone();
                cx.output.push_event(Event::RevocationsRefused { from, refusal });
                false
            }
        }
    }

    /// Signs all of this coordinator's revocations again under new numbers. A peer has other contents signed by this coordinator,
    /// under numbers that it has also used or might use. Without new numbers, each side would keep its own version for ever.
    fn reissue(&mut self, cx: &mut Context, now: MonotonicTime, unix_ms: u64) {
        let own = cx.node().clone();
        let Some(chain) = cx.store.get(&own).map(|owner| owner.view.node.certificate_chain.clone()) else {
            return;
        };
        match self.segments.reopen(&own, unix_ms, cx.keyring.as_ref(), &chain) {
            Ok(signed) => {
                // Own segments under the old numbers are no longer pushed: at other nodes, they would replace the other contents.
                self.spread.unsaved.clear();
                self.spread.unpushed.retain(|unpushed| unpushed.from.is_some());
                for segment in &signed {
                    cx.output.push_effect(Effect::Revoked {
                        segment: segment.clone(),
                        entries: Vec::new(),
                        signed_at: unix_ms / 1000,
                    });
                }
                self.push_own(cx, now, signed);
                cx.output.push_event(Event::RevocationsReissued);
            }
            Err(refusal) => cx.output.push_event(Event::RevocationsRefused { from: own, refusal }),
        }
    }
}

/// The coordinator that `segment` names as its signer, unverified.
fn signer(segment: &RevocationSegment) -> Option<NodeId> {
    let body = <p2p_proto::v1::RevocationBody as prost::Message>::decode(&*segment.body).ok()?;
    body.signer.parse().ok()
}
