//! How revocations spread: received from others, pushed when they are new, and compared until everybody has them.
//!
//! New revocations are pushed like records: to the neighbours, over the connections that are open anyway. The receiver responds
//! with its *positions*, which list the numbers that it has of each log. If it does not respond, or still lacks segments, its
//! positions are requested again every [`RESPONSE_DELAY`]. Shortly after a push, the node also compares with one neighbour,
//! without waiting for the next interval.
//!
//! A *comparison* requests a peer's positions; the peer first sends the segments that are lacking here. The first comparison that
//! completes after a start sets `compared`, which tells a node that had lost revocations that it has them all again. Until then,
//! `comparing` has the peers whose response could complete it.

use super::{Revocations, Unconfirmed, Unpushed, signer};
use crate::{
    engine::{
        Effect, Event, FrameError, PUSH_DELAY, context::Context, members::neighbours::Neighbours,
        spread::states::chunks,
    },
    revocation::{NewSegment, SegmentRefusal},
};
use p2p_proto::v1::{RevocationPositions, RevocationSegment, RevocationSegments, gossip_message::Kind};
use p2p_types::{MonotonicTime, NodeId};
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use std::{sync::Arc, time::Duration};

/// How long a member may take to respond with its positions.
const RESPONSE_DELAY: Duration = Duration::from_millis(400);
/// How often a member's positions are requested before the repair is left to the next exchange.
const MAX_REQUESTS: u32 = 10;
/// The number of peers from which a node that has just started requests the revocations in its own name, since its state may have
/// been rolled back.
const OWN_LOG_REQUESTS: u32 = 3;
/// The maximum number of refused segments that are remembered, so that each is reported only once.
const MAX_REPORTED_REFUSALS: usize = 1024;
/// The delay between a push and the additional comparison.
const EXTRA_DELAY: Duration = Duration::from_millis(200);

impl Revocations {
    pub(in crate::engine) fn next_deadline(&self) -> Option<MonotonicTime> {
        let next_request = self.spread.unconfirmed.values().map(|member| member.request_at).min();
        [self.spread.push_at, self.spread.extra_comparison_at, next_request].into_iter().flatten().min()
    }

    /// Merges segments from `peer`. Returns whether all of them were accepted. Evictions among them are recorded, and take effect
    /// with `Context::apply_evictions`.
    ///
    /// # Errors
    ///
    /// If this peer's segments were refused so often that they are ignored for now.
    pub(in crate::engine) fn receive(
        &mut self,
        cx: &mut Context,
        now: MonotonicTime,
        unix_ms: u64,
        peer: &NodeId,
        segments: RevocationSegments,
    ) -> Result<bool, FrameError> {
        let mut is_accepted = true;
        for segment in segments.segments {
            if cx.error_budget.is_spent(now, peer) {
                // The comparison with this peer cannot complete, since some of its segments are ignored.
                self.spread.comparing.remove(peer);
                return Err(FrameError::Flood { peer: peer.clone(), excess: "bad revocations" });
            }
            let segment = Arc::new(segment);
            if let Err(refusal) = self.merge(cx, now, unix_ms, peer, &segment) {
                is_accepted = false;
                self.refuse(cx, now, peer, &segment, refusal);
            }
        }
        Ok(is_accepted)
    }

    /// Merges one segment, and schedules its push if it is new. A segment that contradicts this coordinator's own log makes the
    /// coordinator sign its log again.
    fn merge(
        &mut self,
        cx: &mut Context,
        now: MonotonicTime,
        unix_ms: u64,
        peer: &NodeId,
        segment: &Arc<RevocationSegment>,
    ) -> Result<(), SegmentRefusal> {
        // Checked before the merge, which may replace what was signed here with what was signed elsewhere under the same numbers.
        // The signature is verified first, since anybody can send nonsense in its name.
        if self.segments.contradicts(cx.node(), segment, unix_ms / 1000) {
            self.segments.verify(segment, unix_ms / 1000, cx.keyring.as_ref())?;
            self.reissue(cx, now, unix_ms);
        }
        match self.segments.merge(RevocationSegment::clone(segment), unix_ms / 1000, cx.keyring.as_ref())? {
            Some(NewSegment { heading, entries }) => {
                cx.evictions.record(&heading.signer, &entries);
                self.spread.unpushed.push(Unpushed { segment: segment.clone(), from: Some(peer.clone()) });
                self.spread.push_at.get_or_insert(now + PUSH_DELAY);
                cx.output.push_effect(Effect::Revoked {
                    segment: segment.clone(),
                    entries,
                    signed_at: heading.issued_at,
                });
            }
            // The signer itself sends other contents than are stored here under these numbers. It may have lost segments, so it
            // gets ours.
            None if signer(segment).as_ref() == Some(peer) => {
                let conflicting = self.segments.conflicting_segments(segment);
                self.send_segments(cx, peer, conflicting);
            }
            None => {}
        }
        Ok(())
    }

    /// Reports a refused segment once, and gives up the comparison with `peer`. The peer's error budget is charged, unless the
    /// store is full.
    fn refuse(
        &mut self,
        cx: &mut Context,
        now: MonotonicTime,
        peer: &NodeId,
        segment: &RevocationSegment,
        refusal: SegmentRefusal,
    ) {
        self.spread.comparing.remove(peer);
        // A full store is not the peer's fault, and its next message may be the eviction that frees capacity.
        if !matches!(refusal, SegmentRefusal::Full { .. }) {
            cx.error_budget.charge(now, peer);
        }
        // Every peer that has the segment will send it again; reporting it once is enough.
        if self.spread.reported_refusals.len() >= MAX_REPORTED_REFUSALS {
            self.spread.reported_refusals.clear();
        }
        if self.spread.reported_refusals.insert((cx.keyring.digest(&segment.signature), refusal.reason())) {
            cx.output.push_event(Event::RevocationsRefused { from: peer.clone(), refusal });
        }
    }

    /// Handles the positions of `peer`, and sends it the segments that it lacks.
    pub(in crate::engine) fn receive_positions(
        &mut self,
        cx: &mut Context,
        now: MonotonicTime,
        unix_ms: u64,
        peer: &NodeId,
        theirs: &RevocationPositions,
    ) {
        if self.segments.was_rolled_back(cx.node(), theirs) {
            self.reissue(cx, now, unix_ms);
        }
        // What we lacked arrived before this response, over the same stream. A peer that lacks revocations itself does not
        // complete the comparison. Neither do the positions that it sends unasked once it has them: it must be asked again.
        let is_response = !theirs.reply_wanted && self.spread.comparing.remove(peer);
        if is_response && !theirs.incomplete {
            self.spread.compared = true;
            self.spread.comparing.clear();
        }
        // `responses` limits how much is sent on account of one peer. A peer beyond that limit gets no response, since even
        // finding out what it lacks takes as long as verifying some signatures.
        if cx.responses.due(peer) > now {
            return;
        }
        let mut lacking = self.segments.lacking(theirs, self.clock.expiry_s(), cx.keyring.as_ref());
        // Own segments that are not on disk yet are held back: after a crash, their numbers would be used again.
        lacking.retain(|segment| !self.spread.unsaved.contains(&segment.signature));
        // A peer that lacks only new signatures appears to lack the whole log until it has the last of them. In a fixed order, it
        // would receive the same part of a large log every time.
        lacking.shuffle(&mut cx.rng);
        if lacking.is_empty() {
            self.spread.unconfirmed.remove(peer);
        } else if let Some(member) = self.spread.unconfirmed.get_mut(peer) {
            member.request_at = now + RESPONSE_DELAY;
        }
        let sizes = lacking.iter().map(|segment| prost::Message::encoded_len(&**segment));
        let granted = cx.responses.grant(now, peer, sizes);
        let is_complete = granted == lacking.len();
        lacking.truncate(granted);
        self.send_segments(cx, peer, lacking);
        // Our positions mark the response as complete. After a partial response they are omitted, so that the peer repeats its
        // request.
        if theirs.reply_wanted && is_complete {
            self.send_positions(cx, peer);
        }
    }

    /// Compares revocations with a peer that was just met.
    pub(in crate::engine) fn compare(&mut self, cx: &mut Context, peer: &NodeId) {
        let reply_wanted = true;
        let mut positions = self.positions(reply_wanted);
        if self.spread.own_log_requests < OWN_LOG_REQUESTS {
            self.spread.own_log_requests += 1;
            // This node claims to have none of its own revocations, so that the peer sends all of them.
            let own = cx.node().as_str();
            positions.logs.retain(|log| log.signer != own);
        }
        self.transmit_positions(cx, peer, positions);
    }

    /// Sends this node's positions, so that `to` responds with the segments that are lacking here.
    pub(in crate::engine) fn send_positions(&mut self, cx: &mut Context, to: &NodeId) {
        let reply_wanted = false;
        self.transmit_positions(cx, to, self.positions(reply_wanted));
    }

    /// Like [`Self::send_positions`], and requests the positions of `to`.
    pub(in crate::engine) fn exchange_positions(&mut self, cx: &mut Context, to: &NodeId) {
        let reply_wanted = true;
        self.transmit_positions(cx, to, self.positions(reply_wanted));
    }

    /// Sends `positions`. Until this node has compared with anybody, it remembers the peers that owe a reply.
    fn transmit_positions(&mut self, cx: &mut Context, to: &NodeId, positions: RevocationPositions) {
        if positions.reply_wanted && !self.spread.compared {
            self.spread.comparing.insert(to.clone());
        }
        cx.send_to_node(to, Kind::RevocationPositions(positions));
    }

    fn send_segments(&mut self, cx: &mut Context, to: &NodeId, segments: Vec<Arc<RevocationSegment>>) {
        if !segments.is_empty() {
            // From now on, a peer that knows this node's newest numbers is no sign that its log was rolled back.
            self.segments.mark_published();
        }
        for segments in chunks(segments.iter().map(Arc::as_ref)) {
            cx.send_to_node(to, Kind::Revocations(RevocationSegments { segments }));
        }
    }

    /// Takes the steps that are due in spreading revocations.
    pub(in crate::engine) fn tick(&mut self, cx: &mut Context, now: MonotonicTime, neighbours: &Neighbours) {
        if self.spread.push_at.is_some_and(|at| at <= now) {
            self.push(cx, now, neighbours);
        }
        if self.spread.extra_comparison_at.is_some_and(|at| at <= now) {
            self.spread.extra_comparison_at = None;
            if let Some(neighbour) = neighbours.chosen(cx).choose(&mut cx.rng) {
                self.exchange_positions(cx, &neighbour.node);
            }
        }
        self.repeat_requests(cx, now);
    }

    /// Requests the positions of the members whose confirmation is overdue. Gives up on a member that is gone, or has had
    /// [`MAX_REQUESTS`] requests.
    fn repeat_requests(&mut self, cx: &mut Context, now: MonotonicTime) {
        let mut due = Vec::new();
        self.spread.unconfirmed.retain(|node, member| {
            if now < member.request_at {
                return true;
            }
            if !cx.gossips_with(node) || member.requests >= MAX_REQUESTS {
                return false;
            }
            member.request_at = now + RESPONSE_DELAY;
            member.requests += 1;
            due.push(node.clone());
            true
        });
        for node in due {
            self.exchange_positions(cx, &node);
        }
    }

    /// Pushes the new segments to neighbours and guests, except to their senders. *Guests* are newly connected nodes that nobody
    /// may have chosen as a neighbour yet.
    fn push(&mut self, cx: &mut Context, now: MonotonicTime, neighbours: &Neighbours) {
        self.spread.push_at = None;
        self.spread.extra_comparison_at = Some(now + EXTRA_DELAY);
        let unpushed = std::mem::take(&mut self.spread.unpushed);
        for target in neighbours.audience(cx) {
            let news = unpushed.iter().filter(|item| item.from.as_ref() != Some(&target.node));
            let segments: Vec<_> = news.map(|item| item.segment.clone()).collect();
            if !segments.is_empty() {
                let unconfirmed = Unconfirmed { request_at: now + RESPONSE_DELAY, requests: 0 };
                self.spread.unconfirmed.insert(target.node.clone(), unconfirmed);
                self.send_segments(cx, &target.node, segments);
            }
        }
    }
}
