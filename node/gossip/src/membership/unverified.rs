//! Statements about nodes whose signed records have not arrived yet.
//!
//! A connection proves who the sender is, but not its statements about third nodes: a stolen node could invent members without
//! end, for everybody to gossip about, dial and wait for. So foca learns of a node only once records signed with its certificate
//! have arrived, or the node has made contact itself. Until then, usually for a moment, statements about it wait here and are not
//! passed on.

use super::{LifeId, MAX_LIVES, mirror::Mirror};
use crate::queue::RETAINED_CAPACITY;
use foca::{Member, State};
use p2p_types::{id::NodeId, tag::ByNode, time::MonotonicTime};
use std::{collections::BTreeMap, time::Duration};

/// How long a statement waits for records. Nodes that have the records will repeat the statement.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The latest statement about a node.
struct Statement {
    member: Member<LifeId>,
    reporter: NodeId,
    since: MonotonicTime,
    /// Whether it came as gossip, which is passed on, and not as part of a list.
    is_gossip: bool,
}

/// How statements have reached this node.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source {
    pub(super) reporter: NodeId,
    pub(super) is_gossip: bool,
}

/// The waiting statements, at most [`MAX_LIVES`]. See the module documentation.
#[derive(Default)]
pub(super) struct Unverified {
    by_node: ByNode<Statement>,
}

impl Unverified {
    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.by_node.len()
    }

    /// The number of statements for which there is memory.
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.by_node.capacity()
    }

    /// Stores a statement from `reporter`, unless a newer statement about the same node is known. Returns whether the node is
    /// new.
    pub(super) fn store(
        &mut self,
        now: MonotonicTime,
        reporter: &NodeId,
        member: &Member<LifeId>,
        is_gossip: bool,
    ) -> bool {
        let node = &member.id().node;
        let statement =
            Statement { member: member.clone(), reporter: reporter.clone(), since: now, is_gossip };
        let is_full = self.by_node.len() >= MAX_LIVES;
        match self.by_node.get_mut(node) {
            Some(known) if rank(member) > rank(&known.member) => {
                *known =
                    Statement { since: known.since, is_gossip: is_gossip || known.is_gossip, ..statement };
                false
            }
            Some(_) => false,
            None if is_full => false,
            None => {
                self.by_node.insert(node.clone(), statement);
                true
            }
        }
    }

    pub(super) fn contains(&self, node: &NodeId) -> bool {
        self.by_node.contains_key(node)
    }

    /// Takes the statements about at most `limit` of `nodes`, grouped by their source.
    pub(super) fn take<'a>(
        &mut self,
        nodes: impl Iterator<Item = &'a NodeId>,
        limit: usize,
    ) -> BTreeMap<Source, Vec<Member<LifeId>>> {
        let mut statements = BTreeMap::<_, Vec<_>>::new();
        if self.by_node.is_empty() {
            return statements;
        }
        for statement in nodes.filter_map(|node| self.by_node.remove(node)).take(limit) {
            let source = Source { reporter: statement.reporter, is_gossip: statement.is_gossip };
            statements.entry(source).or_default().push(statement.member);
        }
        self.release_memory();
        statements
    }

    /// Drops the statements that have waited for [`TIMEOUT`], and marks their nodes as changed.
    pub(super) fn expire(&mut self, now: MonotonicTime, mirror: &mut Mirror) {
        for (node, _) in self.by_node.extract_if(|_, statement| now.since(statement.since) >= TIMEOUT) {
            mirror.mark_changed(node);
        }
        self.release_memory();
    }

    /// Frees the memory of a map that has grown large and is empty again.
    fn release_memory(&mut self) {
        if self.by_node.is_empty() && self.by_node.capacity() > RETAINED_CAPACITY {
            self.by_node = ByNode::default();
        }
    }
}

/// Orders statements about one node as foca does: the higher rank wins.
fn rank(member: &Member<LifeId>) -> (impl Ord + use<>, u16, u8) {
    let state = match member.state() {
        State::Alive => 0,
        State::Suspect => 1,
        State::Down => 2,
    };
    (member.id().order(), member.incarnation(), state)
}
