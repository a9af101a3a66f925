//! Findings about the cluster's policy.

use super::finding;
use crate::{auth::PolicyState, rpc::Parts};
use p2p_cluster::policy::PolicyKeeper;
use p2p_core::Role;
use p2p_proto::v1::Finding;

/// What is wrong with the policy at this node. What concerns the whole cluster, only coordinators report.
pub(crate) fn findings(parts: &Parts) -> Vec<Finding> {
    let (held, view) = (parts.gossip.policy().borrow().0.clone(), parts.gossip.view().borrow().clone());
    let mut findings = Vec::new();
    let mut report = |what, why, fix: &str| {
        findings.push(Finding {
            subject: parts.facts.node.to_string(),
            ..finding("policy", what, why, fix.to_owned())
        });
    };
    if let PolicyState::Awaited(why) = &**parts.router.auth().cluster_policy() {
        report(
            format!("it lacks the cluster's policy: {why}"),
            "it refuses all calls of user services, because any of them may be denied",
            "make sure that it reaches a coordinator; if no node has the policy any more, `p2pctl policy apply FILE`",
        );
    }
    let Some(current) = held.current.filter(|_| parts.facts.role == Role::Coordinator) else {
        return findings;
    };
    if let Some(lost) = held.discarded {
        let (lost, won) = (&lost.content, &current.content);
        report(
            format!(
                "version {} of the policy, by {}, lost to version {} by {}, which was applied without knowledge of it",
                lost.version, lost.applied_by, won.version, won.applied_by
            ),
            "both were applied while the cluster was partitioned, and the loser's changes are not in force",
            "`p2pctl policy get --discarded` at this node shows it; merge it, and `p2pctl policy apply FILE`",
        );
    }
    let old: Vec<_> = PolicyKeeper::too_old(&view).take(10).collect();
    if !old.is_empty() {
        report(
            format!("these members are too old to enforce the policy: {}", old.join(", ")),
            "callers that connect to them reach their services by the nodes' own rules",
            "upgrade them, or `p2pctl cluster evict NODE`",
        );
    }
    findings
}
