//! A bounded log of the evidence for and against members.
//!
//! It lets an operator see why a member's state has changed, and which node reported that.

use crate::{
    engine::{Event, View, context::Context},
    membership::{Liveness, Reason},
};
use p2p_proto::v1::MemberState;
use p2p_types::{MonotonicTime, NodeId, tag::ByNode};
use std::{collections::VecDeque, sync::Arc};

/// The maximum number of pieces of evidence stored per member; the oldest are dropped.
pub(crate) const EVIDENCE_PER_MEMBER: usize = 16;
/// The maximum number of pieces of evidence that a node stores in total; the oldest are dropped.
pub(crate) const EVIDENCE_LIMIT: usize = 4096;

/// A piece of evidence that has changed or confirmed a member's state in this node's view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evidence {
    /// When this node learned of it, in Unix ms.
    pub unix_ms: u64,
    /// The member that it concerns.
    pub node: NodeId,
    /// The member's state before; `None` if it was unknown.
    pub from: Option<MemberState>,
    /// The member's state since; unchanged if the evidence only confirms it.
    pub to: MemberState,
    /// The evidence itself.
    pub reason: Reason,
}

/// The newest evidence, ordered from oldest to newest. A flapping member displaces only its own entries.
#[derive(Debug)]
pub(crate) struct EvidenceLog {
    entries: VecDeque<Arc<Evidence>>,
    /// The number of entries per member.
    counts: ByNode<usize>,
    limit: usize,
}

impl EvidenceLog {
    pub(crate) fn new(limit: usize) -> Self {
        Self { entries: VecDeque::new(), counts: ByNode::default(), limit }
    }

    /// Appends `evidence`. If its member has too many entries, that member's oldest entry is dropped. If the log is full, the
    /// oldest entry of all is dropped.
    fn add(&mut self, evidence: Arc<Evidence>) {
        let count = self.counts.entry(evidence.node.clone()).or_default();
        *count += 1;
        if *count > EVIDENCE_PER_MEMBER {
            if let Some(oldest) = self.entries.iter().position(|entry| entry.node == evidence.node) {
                self.remove(oldest);
            }
        } else if self.entries.len() >= self.limit {
            self.remove(0);
        }
        self.entries.push_back(evidence);
    }

    /// Removes the entry at `index`, if there is one.
    fn remove(&mut self, index: usize) {
        let Some(removed) = self.entries.remove(index) else { return };
        if let Some(count) = self.counts.get_mut(&removed.node) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&removed.node);
            }
        }
    }

    pub(crate) fn about(&self, node: &NodeId) -> Vec<Arc<Evidence>> {
        self.entries.iter().filter(|entry| entry.node == *node).cloned().collect()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Evidence>> {
        self.entries.iter().cloned().collect()
    }

    /// Adds what failure detection has found since the last call.
    pub(crate) fn add_findings(&mut self, cx: &mut Context, now: MonotonicTime, unix_ms: u64, view: &View) {
        while let Some(finding) = cx.membership.next_finding() {
            // An evicted member is down in the view until it is readmitted, so further findings are irrelevant.
            if finding.node == *cx.node() || cx.is_banned(&finding.node) {
                continue;
            }
            let age_ms = u64::try_from(now.since(finding.at).as_millis()).unwrap_or(u64::MAX);
            let state_in_view = view.members.get(&finding.node).map(|member| member.state);
            let has_left = state_in_view == Some(MemberState::Left);
            let state_of = |liveness| match liveness {
                Liveness::Alive => MemberState::Alive,
                Liveness::Suspect => MemberState::Suspect,
                Liveness::Down if has_left => MemberState::Left,
                Liveness::Down => MemberState::Down,
            };
            let from = match finding.from {
                Some(liveness) => Some(state_of(liveness)),
                // Failure detection forgets a dead member long before the view does.
                None if has_left || state_in_view == Some(MemberState::Down) => state_in_view,
                None => None,
            };
            self.report(
                cx,
                Evidence {
                    unix_ms: unix_ms.saturating_sub(age_ms),
                    from,
                    to: state_of(finding.to),
                    node: finding.node,
                    reason: finding.reason,
                },
            );
        }
    }

    /// Adds a change of state that was caused by records or revocations, of which failure detection does not know.
    pub(crate) fn add_change(
        &mut self,
        cx: &mut Context,
        unix_ms: u64,
        node: &NodeId,
        from: Option<MemberState>,
        to: MemberState,
    ) {
        let reason = match to {
            MemberState::Left => Reason::Leaving,
            MemberState::Down if cx.is_banned(node) => Reason::Evicted,
            MemberState::Down | MemberState::Alive | MemberState::Suspect | MemberState::Unspecified => {
                return;
            }
        };
        self.report(cx, Evidence { unix_ms, node: node.clone(), from, to, reason });
    }

    /// Adds `evidence` to the log, and emits it as an event.
    fn report(&mut self, cx: &mut Context, evidence: Evidence) {
        let evidence = Arc::new(evidence);
        self.add(evidence.clone());
        cx.output.push_event(Event::Evidence(evidence));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::node;

    fn about(name: &str, unix_ms: u64) -> Arc<Evidence> {
        let (from, to) = (Some(MemberState::Alive), MemberState::Suspect);
        Arc::new(Evidence { unix_ms, node: node(name), from, to, reason: Reason::Departed })
    }

    #[test]
    fn a_member_that_flaps_keeps_its_newest_and_takes_nothing_from_others() {
        let mut log = EvidenceLog::new(EVIDENCE_LIMIT);
        log.add(about("calm", 0));
        for at in 1..1_000 {
            log.add(about("flapping", at));
        }
        let newest: Vec<u64> = log.about(&node("flapping")).iter().map(|evidence| evidence.unix_ms).collect();
        assert_eq!(newest, Vec::from_iter(984..1_000));
        assert_eq!(log.about(&node("calm")).len(), 1);
        assert_eq!(log.entries.len(), 17);
    }

    #[test]
    fn the_whole_log_is_bounded() {
        let mut log = EvidenceLog::new(EVIDENCE_LIMIT);
        let count = 2 * EVIDENCE_LIMIT as u64;
        for at in 0..count {
            log.add(about(&format!("n{at}"), at));
        }
        assert_eq!((log.entries.len(), log.counts.len()), (EVIDENCE_LIMIT, EVIDENCE_LIMIT));
        assert_eq!(log.about(&node("n0")), []);
        assert_eq!(log.about(&node(&format!("n{}", count - 1))).len(), 1);
    }
}
