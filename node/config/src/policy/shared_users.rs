//! Workloads with one Unix user on patterns of nodes that intersect, such as `web-*` and `*-staging`. On a node that matches
//! both, the user gets the rights of only one workload. A change may not add such a pair, but may keep a pair that the current
//! policy has.

use super::{Document, MAX_ERRORS, by_line};
use crate::lines::LineMessage;
use p2p_policy::{Policy, Workload};
use p2p_types::NodeId;
use std::collections::BTreeSet;

impl Document {
    /// Records the user of `workload`, which stands in `line`.
    pub(super) fn record_user(&mut self, workload: &Workload, line: u64) {
        if workload.user.is_empty() {
            return;
        }
        self.nodes_by_user.entry(workload.user.clone()).or_default().insert(&workload.nodes, &workload.name);
        self.user_lines.insert(workload.name.clone(), line);
    }

    /// Errors, each as `line N: message`, for the workloads that share a user, and that are new, or have another user or more
    /// nodes than in the policy `before`.
    pub fn new_shared_users(&self, before: &Policy) -> Vec<String> {
        by_line(self.shared_user_messages(|name| self.has_grown(name, before)))
    }

    /// A message for each selected workload that shares its user. The number of pairs can grow with the square of the document's
    /// size, so a message names only one other workload, and the search ends when no more messages would be reported.
    pub(super) fn shared_user_messages(&self, is_selected: impl Fn(&NodeId) -> bool) -> Vec<LineMessage> {
        let mut messages = BTreeSet::new();
        for workload in self.policy.workloads.values() {
            if messages.len() == MAX_ERRORS {
                break;
            }
            let Some(index) = self.nodes_by_user.get(&workload.user) else { continue };
            if let Some(other) = index.find(&workload.nodes, |_, _, owner| *owner != workload.name)
                && is_selected(&workload.name)
            {
                messages.insert(self.shared_user_message(&workload.name, other));
            }
        }
        messages.into_iter().collect()
    }

    fn shared_user_message(&self, one: &NodeId, other: &NodeId) -> LineMessage {
        // The workload whose name sorts first gets the user.
        let first = one.min(other);
        let second = one.max(other);
        let message = format!(
            "workloads {first} and {second} have the same user, and a node can match the `nodes` of both; there the user \
             counts only as {first}. Give them different users, or patterns that no name matches twice"
        );
        LineMessage { line: self.user_lines[second], message }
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
    use crate::policy::{Document, MAX_ERRORS, parse};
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
    fn the_search_among_many_crossing_workloads_ends_at_the_limit() {
        let workloads: String = (0..200)
            .map(|at| {
                format!(
                    "  a{at}: {{nodes: ['a{at}-*'], user: app}}\n  b{at}: {{nodes: ['*-b{at}'], user: app}}\n"
                )
            })
            .collect();
        let document = parse(&format!("workloads:\n{workloads}")).unwrap();
        assert_eq!(document.shared_user_messages(|_| true).len(), MAX_ERRORS);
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
