//! Active members whose present records have not arrived by themselves, and the requests for them.
//!
//! Failure detection can hear of a member before its signed records arrive, and without them the member cannot enter the view.
//! The records are usually on their way, so each request waits a little first.

use super::states;
use crate::engine::{context::Context, members::neighbours::Neighbours};
use p2p_types::{MonotonicTime, NodeId};
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use std::{collections::BTreeSet, time::Duration};

/// The interval between requests.
const DELAY: Duration = Duration::from_millis(500);
/// The interval doubles up to this while no record arrives: the response may be large, and on its way.
const DELAY_MAX: Duration = Duration::from_secs(2);
/// The maximum number of owners that get a direct request for their own records at once.
const MAX_DIRECT_REQUESTS: usize = 8;
/// The maximum number of owners in one request to a neighbour.
const MAX_OWNERS_PER_REQUEST: usize = 256;
/// One round of requests in this many goes to the owners themselves instead of a neighbour.
const DIRECT_REQUEST_EVERY: u32 = 10;

#[derive(Debug)]
pub(crate) struct Missing {
    owners: BTreeSet<NodeId>,
    due: MonotonicTime,
    backoff: Duration,
    requests: u32,
}

impl Missing {
    pub(crate) fn new() -> Self {
        Self { owners: BTreeSet::new(), due: MonotonicTime::default(), backoff: DELAY, requests: 0 }
    }

    pub(crate) fn count(&self) -> usize {
        self.owners.len()
    }

    pub(crate) fn next_deadline(&self) -> Option<MonotonicTime> {
        if self.owners.is_empty() { None } else { Some(self.due) }
    }

    /// Decides anew whether the records of `node` are missing.
    pub(crate) fn update(&mut self, cx: &Context, node: &NodeId) {
        if lacks_records(cx, node) {
            self.owners.insert(node.clone());
        } else {
            self.owners.remove(node);
        }
    }

    /// Records a new state of `owner`. If it was missing, the others are probably on their way too.
    pub(crate) fn record_arrival(&mut self, cx: &Context, now: MonotonicTime, owner: &NodeId) {
        if self.owners.contains(owner) {
            self.postpone(cx, now);
        }
    }

    /// Postpones the next request, to give the records time to arrive by themselves.
    pub(crate) fn postpone(&mut self, cx: &Context, now: MonotonicTime) {
        self.backoff = DELAY;
        self.due = now + cx.membership.stretch(DELAY);
    }

    pub(crate) fn clear(&mut self) {
        self.owners.clear();
    }

    /// Requests the records if that is due: usually all from one neighbour, and regularly some from their owners. The owners are
    /// chosen at random, so that a few that never respond do not block the others.
    pub(crate) fn tick(&mut self, cx: &mut Context, now: MonotonicTime, neighbours: &Neighbours) {
        if self.next_deadline().is_none_or(|due| now < due) {
            return;
        }
        self.backoff = (2 * self.backoff).min(DELAY_MAX);
        self.due = now + cx.membership.stretch(self.backoff);
        // A node that still lacks records is not ready to judge others, so its first probe waits.
        cx.membership.warm_up(now);
        let missing = self.owners.iter().cloned().sample(&mut cx.rng, MAX_OWNERS_PER_REQUEST);
        // A member whose records were purged may have nothing newer to offer, so the store must accept those again.
        for node in &missing {
            cx.store.readmit(node);
        }
        self.requests += 1;
        match neighbours.chosen(cx).choose(&mut cx.rng) {
            Some(neighbour) if !self.requests.is_multiple_of(DIRECT_REQUEST_EVERY) => {
                states::request(cx, &neighbour.node, &missing)
            }
            Some(_) | None => {
                for node in missing.iter().take(MAX_DIRECT_REQUESTS) {
                    states::request(cx, node, std::slice::from_ref(node));
                }
            }
        }
    }
}

/// Whether `node` is another member, or is reported as a member, and this node has no records of its present start.
fn lacks_records(cx: &Context, node: &NodeId) -> bool {
    let is_member = cx.membership.is_active(node) || cx.membership.awaits_records(node);
    if !is_member || node == cx.node() || cx.is_banned(node) {
        return false;
    }
    let Some(owner) = cx.store.get(node) else { return true };
    cx.membership.life_of(node).is_some_and(|life| owner.epoch < life.epoch)
}
