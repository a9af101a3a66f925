//! Workloads with one Unix user on patterns of nodes that intersect, such as `web-*` and `*-staging`. On a node that matches
//! both, the user gets the rights of only one workload. A change may not add such a pair, but may keep a pair that the current
//! policy has.

use super::{Document, by_line};
use crate::lines::LineMessage;
use p2p_policy::{Policy, Workload};
use p2p_types::NodeId;

/// Two workloads that have the same user, and whose patterns can match the same node.
#[derive(Debug)]
pub(super) struct SharedUser {
    /// The line of the second workload's user.
    line: u64,
    /// The workload whose name sorts first, which gets the user.
    first: NodeId,
    second: NodeId,
}

impl SharedUser {
    /// The warning or error about this pair.
    pub(super) fn to_message(&self) -> LineMessage {
        let Self { line, first, second } = self;
        let message = format!(
            "workloads {first} and {second} have the same user, and a node can match the `nodes` of both; there the user \
             counts only as {first}. Give them different users, or patterns that no name matches twice"
        );
        LineMessage { line: *line, message }
    }
}

impl Document {
    /// Records each earlier workload that shares its user with `workload`, whose user stands in `line`.
    pub(super) fn record_shared_user(&mut self, workload: &Workload, line: u64) {
        if workload.user.is_empty() {
            return;
        }
        for other in self.policy.workloads.values() {
            if other.user == workload.user && other.shares_node_with(workload) {
                self.shared_users.push(SharedUser {
                    line,
                    first: other.name.clone(),
                    second: workload.name.clone(),
                });
            }
        }
    }

    /// An error, as `line N: message`, for each pair of workloads that share a user, if one of the two is new, or has another
    /// user or more nodes than in the policy `before`.
    pub fn new_shared_users(&self, before: &Policy) -> Vec<String> {
        let mut messages = Vec::new();
        for pair in &self.shared_users {
            if self.has_grown(&pair.first, before) || self.has_grown(&pair.second, before) {
                messages.push(pair.to_message());
            }
        }
        by_line(messages)
    }

    /// Whether the workload `name` is new, or has a user or nodes that it lacks in `before`.
    fn has_grown(&self, name: &NodeId, before: &Policy) -> bool {
        let Some(current) = self.policy.workloads.get(name.as_str()) else { return false };
        let Some(earlier) = before.workloads.get(name.as_str()) else { return true };
        let has_new_nodes =
            current.nodes.iter().any(|glob| !earlier.nodes.iter().any(|known| known.covers(glob)));
        current.user != earlier.user || has_new_nodes
    }
}

#[cfg(test)]
mod tests {
    use crate::policy::{Document, parse};
    use p2p_policy::Policy;

    fn with(user: &str, nodes: &str) -> Document {
        let shop = "shop: {nodes: ['web-*'], user: app}";
        parse(&format!("workloads:\n  {shop}\n  staging: {{nodes: ['{nodes}'], user: {user}}}")).unwrap()
    }

    #[test]
    fn crossing_patterns_need_different_users() {
        let errors = with("app", "*-staging").new_shared_users(&Policy::default());
        assert!(errors[0].starts_with("line 3: workloads shop and staging have the same user"), "{errors:?}");
        for document in [with("other", "*-staging"), with("app", "stg-*")] {
            assert!(document.new_shared_users(&Policy::default()).is_empty());
            assert!(document.warnings(None).is_empty());
        }
    }

    #[test]
    fn an_existing_pair_may_stay_or_shrink_and_gets_a_warning() {
        let stored = with("app", "*-staging");
        assert!(stored.warnings(None)[0].contains("counts only as shop"));
        for (nodes, is_refused) in [("*-staging", false), ("*-eu-staging", false), ("*ing", true)] {
            assert_eq!(
                with("app", nodes).new_shared_users(&stored.policy).len(),
                usize::from(is_refused),
                "{nodes}"
            );
        }
        assert_eq!(stored.new_shared_users(&with("other", "*-staging").policy).len(), 1);
    }
}
