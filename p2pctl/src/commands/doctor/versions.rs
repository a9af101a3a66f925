//! Nodes that run different releases.

use super::Finding;
use p2p_proto::v1::{MemberState, NodeInfo};
use std::collections::BTreeMap;

/// Reports live nodes that run different releases.
pub(super) fn mixed(nodes: &[NodeInfo]) -> Option<Finding> {
    let mut releases: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for node in nodes.iter().filter(|node| node.state() == MemberState::Alive && !node.evicted) {
        releases.entry(&node.version).or_default().push(&node.node_id);
    }
    let mut releases: Vec<_> = releases.into_iter().collect();
    releases.sort_by_key(|(release, _)| numbers(release));
    let shown: Vec<String> = releases
        .iter()
        .map(|(release, nodes)| format!("{release} ({})", p2p_core::stats::findings::first_few(nodes)))
        .collect();
    (releases.len() > 1).then(|| Finding {
        check: "version_skew".into(),
        subject: "the cluster".to_owned(),
        what: format!("its nodes run different releases: {}", shown.join(", ")),
        why: "this works during an upgrade, but features of the newer release are not available everywhere".into(),
        fix: "finish the upgrade, one node at a time (docs/upgrading.md); `p2pctl cluster nodes -o wide` shows the remaining \
               nodes"
            .to_owned(),
    })
}

/// The numbers in a version, by which 0.9.0 comes before 0.10.0.
fn numbers(version: &str) -> Vec<u64> {
    version.split(|c: char| !c.is_ascii_digit()).filter_map(|number| number.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_told_with_the_nodes_that_run_them() {
        let node = |id: &str, version: &str, state: MemberState| NodeInfo {
            node_id: id.into(),
            version: version.into(),
            state: state.into(),
            ..NodeInfo::default()
        };
        let old = node("c-1", "0.9.0", MemberState::Alive);
        let gone = node("w-9", "0.0.9", MemberState::Left);
        assert_eq!(mixed(&[old.clone(), gone.clone()]), None);
        let new = [node("w-1", "0.10.0", MemberState::Alive), node("w-2", "0.10.0", MemberState::Alive)];
        let found = mixed(&[&[old, gone], new.as_slice()].concat()).expect("two releases");
        assert_eq!(found.what, "its nodes run different releases: 0.9.0 (c-1), 0.10.0 (w-1, w-2)");
    }
}
