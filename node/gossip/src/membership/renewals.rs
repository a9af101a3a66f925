//! The later lives of this node: its own renewals, and the *usurper*, a later life that others know and this process has not
//! started.
//!
//! A life that was declared down stays down, so the node *renews* itself: it goes on as a later life. A usurper means that this
//! node's disk or clock was set back, or that another process holds the same certificate.

use super::{LifeId, RENEWAL_DELAY};
use foca::Member;
use p2p_types::time::MonotonicTime;

#[derive(Default)]
pub(super) struct Renewals {
    count: u64,
    last_at: Option<MonotonicTime>,
    usurper: Option<LifeId>,
}

impl Renewals {
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn record(&mut self, now: MonotonicTime) {
        self.count += 1;
        self.last_at = Some(now);
    }

    /// The latest life of this node that others know, while that is later than `own`.
    pub(super) fn usurper(&self, own: &LifeId) -> Option<&LifeId> {
        self.usurper.as_ref().filter(|life| life.supersedes(own))
    }

    /// Whether this node may renew itself. If a later life of it is known, only the caller can resolve the conflict.
    pub(super) fn may_renew(&self, now: MonotonicTime, own: &LifeId) -> bool {
        self.usurper(own).is_none() && self.last_at.is_none_or(|last| now.since(last) >= RENEWAL_DELAY)
    }

    /// Remembers the latest life of this node among `members` if it is later than `own`. Epochs in the far future are ignored.
    pub(super) fn look_for_usurper(&mut self, own: &LifeId, unix_ms: u64, members: &[Member<LifeId>]) {
        let lives = members.iter().map(Member::id);
        let lives = lives.filter(|life| life.node == own.node && !life.epoch.is_too_far_ahead(unix_ms));
        let latest = lives.chain(self.usurper(own)).max_by_key(|life| life.order());
        self.usurper = latest.filter(|life| life.supersedes(own)).cloned();
    }
}
