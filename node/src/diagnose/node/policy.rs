//! Findings about the cluster's policy, and about providers that get no calls.

use super::finding;
use crate::{diagnose::advice, local_node::LocalNode};
use p2p_auth::Auth;
use p2p_config::RunningConfig;
use p2p_proto::v1::Finding;
use p2p_proxy::{
    registry::{OverruleCause, Overruled, Registry},
    upstream::Upstreams,
};
use std::sync::Arc;

/// The maximum number of providers that are reported.
const PROVIDERS_MAX: usize = 20;

/// The checks of the policy and of providers.
#[derive(Debug)]
pub(crate) struct PolicyChecks {
    pub local: LocalNode,
    pub auth: Arc<Auth>,
    pub registry: Arc<Registry>,
    pub upstreams: Arc<Upstreams>,
    pub running: RunningConfig,
}

impl PolicyChecks {
    /// Providers that lose against a narrower name, or against the policy. A worker reports only itself.
    fn overruled(&self) -> Vec<Finding> {
        let mut providers = self.registry.overruled(None);
        providers.retain(|provider| self.local.is_coordinator() || provider.node == self.local.id);
        let report = |Overruled { service, node, cause }| {
            let (impact, fix) = match cause {
                // The policy already says who may provide the service. That is the fix which the next arm advises, so nothing is
                // reported.
                OverruleCause::Outranked { permitted: true, .. } => return None,
                OverruleCause::Outranked { .. } => (
                    "any node can take a service's calls in this way, with the callers' metadata",
                    format!("say in `providers` of the policy which nodes may provide {service}"),
                ),
                OverruleCause::Ignored(_) | OverruleCause::Audited(_) => (
                    "either the policy is out of date, or this node claims a service of others",
                    format!(
                        "`p2pctl policy get` shows that entry; let an admin list {node} there; or, {}",
                        advice::remove_service(&service, node.as_str())
                    ),
                ),
            };
            let what = format!("as a provider of {service} it is {cause}");
            Some(Finding { subject: node.to_string(), ..finding("provider", what, impact, fix) })
        };
        providers.into_iter().filter_map(report).take(PROVIDERS_MAX).collect()
    }

    /// The findings about services in a namespace that clash with a service outside any namespace. A worker reports only the
    /// clashes that it is part of.
    fn namespace_clashes(&self) -> impl Iterator<Item = Finding> {
        let mut all = self.registry.namespace_clashes();
        all.retain(|(_, inside, outside)| {
            self.local.is_coordinator() || [inside, outside].contains(&&self.local.id)
        });
        all.into_iter().take(PROVIDERS_MAX).map(|(name, inside, outside)| Finding {
            subject: inside.to_string(),
            ..finding(
                "provider",
                format!("its {name} is in a namespace, and clashes with {name} of {outside}, which is in none"),
                "the one without a namespace gets all calls of that name, and callers in the namespace are refused",
                "give one of them another name or namespace".to_owned(),
            )
        })
    }

    /// This node's services that are refused. Other nodes may not know of them, since they are not published.
    fn conflicts(&self) -> impl Iterator<Item = Finding> {
        self.upstreams.conflicts().into_iter().take(PROVIDERS_MAX).map(|(name, reason)| Finding {
            subject: self.local.id.to_string(),
            ..finding(
                "provider",
                format!("its {name} is refused: {reason}"),
                "it gets no calls",
                "change or remove one of the two services".to_owned(),
            )
        })
    }

    /// The callers in this node's configuration that the policy would warn of.
    pub(super) fn doubtful_callers(&self) -> Vec<Finding> {
        let policy = self.auth.cluster_policy().policy().cloned().unwrap_or_default();
        let report = |warning: String| Finding {
            subject: self.local.id.to_string(),
            ..finding(
                "config_callers",
                format!("its {warning}"),
                "the rule does not apply to the caller that you may have meant",
                "on its host, correct the name, then `p2pctl config reload`".to_owned(),
            )
        };
        self.running.current().caller_warnings(&policy).into_iter().map(report).collect()
    }

    /// What is wrong with the policy at this node. Only coordinators report what concerns the whole cluster.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let stored = self.local.gossip.policy().borrow().versions.clone();
        let mut findings = self.overruled();
        findings.extend(self.namespace_clashes());
        findings.extend(self.conflicts());
        let state = self.auth.cluster_policy();
        if let Some(reason) = state.awaited() {
            findings.push(self.policy_finding(
                format!("it lacks the cluster's policy: {reason}"),
                "it refuses all calls of user services, because any of them may be denied",
                "make sure that it reaches a coordinator; if no node has the policy any more, `p2pctl policy apply FILE`",
            ));
        }
        if !self.local.is_coordinator() {
            return findings;
        }
        let Some(current) = stored.current else { return findings };
        if let Some(discarded) = stored.discarded {
            let lost = &discarded.content;
            let won = &current.content;
            findings.push(self.policy_finding(
                format!(
                    "version {} of the policy, by {}, lost to version {} by {}, which was applied without knowledge of it",
                    lost.version, lost.applied_by, won.version, won.applied_by
                ),
                "both were applied while the cluster was partitioned, and the loser's changes are not in force",
                "`p2pctl policy get --discarded` at this node shows it; merge it, and `p2pctl policy apply FILE`",
            ));
        }
        findings
    }

    fn policy_finding(&self, what: String, impact: &str, fix: &str) -> Finding {
        Finding { subject: self.local.id.to_string(), ..finding("policy", what, impact, fix.to_owned()) }
    }
}
