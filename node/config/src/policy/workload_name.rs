//! The name that a message suggests for a new workload. The name of an existing workload would give its grants to the new callers.

use p2p_policy::Policy;
use p2p_types::NodeId;

/// A name that no workload of `policy` has: `preferred`, or else that name with a suffix. `qualifier` is the node, user or bridge
/// that sets the new workload apart, so `shop` on `staging-1` becomes `shop-staging`. `None` if no such name is valid.
pub fn unused_workload_name(policy: &Policy, preferred: &str, qualifier: &str) -> Option<NodeId> {
    let stem = qualifier.trim_matches(|character: char| !character.is_ascii_alphabetic());
    let numbered = (2..=policy.workloads.len() + 2).map(|number| format!("{preferred}-{number}"));
    let mut names = vec![preferred.to_owned()];
    if !stem.is_empty() {
        names.push(format!("{preferred}-{stem}"));
    }
    let mut unused =
        names.into_iter().chain(numbered).filter(|name| !policy.workloads.contains_key(name.as_str()));
    unused.find_map(|name| name.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::parse;

    #[test]
    fn a_taken_name_gets_a_suffix() {
        let policy = parse("workloads: {shop: {nodes: [a]}, shop-web: {nodes: [b]}}").unwrap().policy;
        for (preferred, qualifier, expected) in [
            ("cron", "web-1", "cron"),
            ("shop", "staging-1", "shop-staging"),
            ("shop", "*-staging", "shop-staging"),
            ("shop", "web-*", "shop-2"),
            ("shop", "7", "shop-2"),
        ] {
            assert_eq!(unused_workload_name(&policy, preferred, qualifier).unwrap().as_str(), expected);
        }
    }
}
