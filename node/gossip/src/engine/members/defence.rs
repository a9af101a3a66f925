//! The defence of this node's id against later lives that others know. A *life* is one identity of a node, and its *epoch* rises
//! with each start. Others follow only the latest life, so they would ignore this process.
//!
//! The node takes a higher epoch if others know a later life of it. If this keeps happening, and each time records signed with
//! this node's own key prove the later life, a duplicate process is using the same id. Both processes then raise the alarm and
//! stop competing for a while, and the process that is behind suspends its failure detection, so that the cluster stays calm. An
//! unproven claim is accepted once per [`CLAIM_DELAY`] and is no reason to suspend; otherwise a liar could silence anybody. In a
//! real conflict, the other process's records arrive within that time.
//!
//! A coordinator *retires* a lost node up to an epoch, so that the members no longer expect it back. A node that was retired
//! while it was only cut off takes a higher epoch, too, so that others expect it again.

use crate::{
    engine::{Effect, Event, context::Context, spread::own::OwnState},
    membership::{Life, epoch_above},
    record::Version,
};
use p2p_types::{Epoch, MonotonicTime};
use std::{collections::VecDeque, net::SocketAddr, time::Duration};

/// The number of conflicts over this node's id within [`CONFLICT_WINDOW`] after which it stops competing.
const CONFLICT_LIMIT: usize = 3;
const CONFLICT_WINDOW: Duration = Duration::from_secs(60);
/// The minimum time between two unproven later lives that make this node take a higher epoch.
const CLAIM_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Defence {
    /// The newest state in this node's name that others have sent.
    received_version: Option<Version>,
    /// The highest epoch of this node that a peer's hello has mentioned, or that a refused state makes necessary.
    claimed_epoch: Option<Epoch>,
    /// The time from which an unproven later life of this node is accepted again.
    accept_claims_at: MonotonicTime,
    /// When proved later lives have recently made this node take a higher epoch.
    conflicts: VecDeque<MonotonicTime>,
    /// Until then, this node yields to a later life instead of taking a higher epoch.
    yield_until: MonotonicTime,
    /// The time from which a duplicate that stops may end a suspension again.
    resumes_at: MonotonicTime,
}

impl Defence {
    /// Records that a peer has sent a new state in this node's name.
    pub(crate) fn record_own_state(&mut self, cx: &Context) {
        self.received_version = cx.store.full_version(cx.node());
    }

    /// Records an unproven claim that this node has had `epoch`.
    pub(crate) fn record_claim(&mut self, epoch: Option<Epoch>) {
        self.claimed_epoch = self.claimed_epoch.max(epoch);
    }

    /// The epoch of a later life of this node that records prove, because they are signed with its key.
    fn proved_epoch(&self, cx: &Context, own: &OwnState) -> Option<Epoch> {
        let received_version = self.received_version?;
        // The hash is part of a version. So another state with our epoch and sequence, signed with our key, can be newer, too.
        let is_newer = own.version().is_none_or(|published| received_version > published);
        if is_newer && received_version.epoch >= cx.membership.own().epoch {
            Some(received_version.epoch)
        } else {
            None
        }
    }

    /// The epoch of a later life that failure detection or a hello merely claims. Any peer can make such a claim, so after one is
    /// accepted, further claims are ignored for [`CLAIM_DELAY`].
    fn claimed_later_epoch(&self, cx: &Context, now: MonotonicTime) -> Option<Epoch> {
        if now < self.accept_claims_at {
            return None;
        }
        let by_hello = self.claimed_epoch.filter(|epoch| *epoch > cx.membership.own().epoch);
        let by_failure_detection = cx.membership.usurper().map(|life| life.epoch);
        by_hello.max(by_failure_detection)
    }

    /// Takes a higher epoch if that is due. Returns whether the epoch was raised: the records must then be published again.
    pub(crate) fn raise_epoch(
        &mut self,
        cx: &mut Context,
        now: MonotonicTime,
        unix_ms: u64,
        own: &OwnState,
    ) -> bool {
        if cx.membership.has_left() {
            return false;
        }
        let is_plausible = |epoch: &Epoch| !epoch.is_too_far_ahead(unix_ms);
        // An absurd hello is forgotten, or it would mask all later claims for good.
        self.claimed_epoch = self.claimed_epoch.filter(is_plausible);
        let proved = self.proved_epoch(cx, own).filter(is_plausible);
        let claimed = self.claimed_later_epoch(cx, now).filter(is_plausible);
        let retired = retired_epoch(cx, own).filter(is_plausible);
        let Some(highest_known) = proved.max(claimed).max(retired) else { return false };
        if now < self.yield_until {
            cx.membership.suspend(self.yield_until);
            return false;
        }
        let epoch = epoch_above(highest_known);
        let life = Life { epoch, generation: 0, ..Life::clone(cx.membership.own()) };
        cx.membership.supersede(now, life.into());
        cx.output.push_effect(Effect::PersistEpoch(epoch));
        // A mere retirement is no conflict, and is not reported.
        if proved.is_some() {
            cx.output.push_event(Event::EpochRaised { to: epoch });
            self.count_conflict(cx, now);
        } else if claimed.is_some() {
            cx.output.push_event(Event::EpochRaised { to: epoch });
            self.accept_claims_at = now + CLAIM_DELAY;
        }
        true
    }

    /// The address of the duplicate process to which this process yields, which the caller watches to learn when the duplicate
    /// stops. `None` while [`Self::resume`] is not allowed.
    pub(crate) fn duplicate_address(
        &self,
        cx: &Context,
        now: MonotonicTime,
        own: &OwnState,
    ) -> Option<SocketAddr> {
        let is_yielding = now < self.yield_until;
        let may_resume = now >= self.resumes_at;
        if !is_yielding || !may_resume || self.proved_epoch(cx, own).is_none() {
            return None;
        }
        // The newest records in this node's name are the duplicate's.
        let duplicate = cx.store.get(cx.node())?;
        duplicate.view.node.addresses.first()?.parse().ok()
    }

    /// Ends the suspension at once, because the duplicate's address accepts no connections. That is allowed once per
    /// `CONFLICT_WINDOW`, since two live processes may just be unable to reach each other.
    pub(crate) fn resume(&mut self, cx: &mut Context, now: MonotonicTime) {
        self.yield_until = now;
        self.resumes_at = now + CONFLICT_WINDOW;
        cx.membership.suspend(now);
    }

    /// Records a conflict. At [`CONFLICT_LIMIT`] within the window, this node raises the alarm and stops competing for a while.
    fn count_conflict(&mut self, cx: &mut Context, now: MonotonicTime) {
        while self.conflicts.front().is_some_and(|at| now.since(*at) > CONFLICT_WINDOW) {
            self.conflicts.pop_front();
        }
        self.conflicts.push_back(now);
        if self.conflicts.len() >= CONFLICT_LIMIT {
            self.conflicts.clear();
            self.yield_until = now + CONFLICT_WINDOW;
            cx.output.push_event(Event::DuplicateNode);
        }
    }
}

/// The epoch up to which a coordinator has retired this node, if that includes its present start and it means to stay.
fn retired_epoch(cx: &Context, own: &OwnState) -> Option<Epoch> {
    if own.records().node.leaving {
        return None;
    }
    cx.evictions.retirement(cx.node(), cx.membership.own().epoch)
}
