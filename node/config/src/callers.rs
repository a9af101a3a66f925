//! The callers in a node's configuration that are valid, but probably mistyped.

use crate::{
    Config,
    policy::{subject_warning, undeclared_workload_error},
};
use p2p_policy::{Allow, Policy};
use std::collections::BTreeSet;

impl Config {
    /// The warnings that `policy` would get for the callers in `rate_limit_overrides` and `access`.
    pub fn caller_warnings(&self, policy: &Policy) -> Vec<String> {
        let limited = self.rate_limit_overrides.0.iter().flat_map(|rule| &rule.clients);
        let allowed = self.access.iter().flat_map(|rule| &rule.allow);
        let mut warnings = BTreeSet::new();
        warnings.extend(limited.filter_map(|caller| caller_warning("rate_limit_overrides", caller, policy)));
        warnings.extend(allowed.filter_map(|caller| caller_warning("access", caller, policy)));
        warnings.into_iter().collect()
    }
}

/// A warning if `caller`, listed under `key`, is a workload that `policy` lacks, or a subject that looks mistyped.
fn caller_warning(key: &str, caller: &Allow, policy: &Policy) -> Option<String> {
    if let Some(workload) = caller.workload() {
        let reason = undeclared_workload_error(workload, policy)?;
        return Some(format!("{key}: {caller}: the policy has {reason}"));
    }
    let Allow::Subject(subject) = caller else { return None };
    let reason = subject_warning(subject.as_str(), policy)?;
    Some(format!("{key}: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_get_the_warnings_of_a_policy() {
        let policy = crate::policy::parse("workloads: {shop: {nodes: [web-1]}}").unwrap().policy;
        let text = "node_id: a
rate_limit_overrides: [{clients: [shop, ci, 'workload:shop', 'workload:shpo'], requests: 1, burst: 1}]
access: [{methods: ['db/*'], allow: [admins]}]";
        assert_eq!(
            Config::from_yaml(text, "node.yaml").unwrap().caller_warnings(&policy),
            [
                "access: admins is the subject of a token; did you mean admin?",
                "rate_limit_overrides: shop is the subject of a token; did you mean workload:shop?",
                "rate_limit_overrides: workload:shpo: the policy has no such workload; did you mean workload:shop?",
            ]
        );
    }
}
