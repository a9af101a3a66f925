//! Nodes that run different releases, or one that is too old.

use p2p_proto::v1::{Finding, MemberState, NodeInfo};
use p2p_types::{
    advice::first_few,
    release::{OLDEST_MEMBER, is_too_old},
};
use std::collections::BTreeMap;

const TOO_OLD: &str = "version_too_old";
/// The first release whose entry nodes obey `one_active`.
const ONE_ACTIVE_SINCE: [u64; 3] = [0, 12, 0];

/// Whether `finding` comes from [`too_old`], or from a node that refuses a member for its release.
pub fn is_about_too_old(finding: &Finding) -> bool {
    finding.check == TOO_OLD
}

/// Reports the members that are too old for the cluster. Members that are down are included, because other nodes refuse them.
pub fn too_old(nodes: &[NodeInfo]) -> Option<Finding> {
    let mut old = Vec::new();
    for node in nodes {
        let is_gone = node.evicted || (node.state() == MemberState::Left && node.absent_at.is_none());
        // The version is empty if the responding node has no record of the member.
        if !is_gone && !node.version.is_empty() && is_too_old(&node.version) {
            old.push(format!("{} ({})", node.node_id, node.version));
        }
    }
    if old.is_empty() {
        return None;
    }
    Some(Finding {
        check: TOO_OLD.into(),
        subject: "the cluster".to_owned(),
        what: format!("it has members that are older than {OLDEST_MEMBER}: {}", first_few(old)),
        why: format!(
            "releases after {OLDEST_MEMBER} refuse such a member, and it may not enforce revocations"
        ),
        fix: format!(
            "upgrade each to {OLDEST_MEMBER} first; see docs/upgrading.md#upgrade-from-an-older-release"
        ),
        ..Finding::default()
    })
}

/// Reports live nodes that run different releases. Members that are [`too_old`] have their own finding.
pub fn mixed(nodes: &[NodeInfo]) -> Option<Finding> {
    let mut releases: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for node in nodes.iter().filter(|node| node.state() == MemberState::Alive && !node.evicted) {
        if !is_too_old(&node.version) {
            releases.entry(&node.version).or_default().push(&node.node_id);
        }
    }
    let mut releases: Vec<_> = releases.into_iter().collect();
    releases.sort_by_key(|(release, _)| numbers(release));
    if releases.len() <= 1 {
        return None;
    }
    let descriptions: Vec<String> =
        releases.iter().map(|(release, nodes)| format!("{release} ({})", first_few(nodes))).collect();
    Some(Finding {
        check: "version_skew".into(),
        subject: "the cluster".to_owned(),
        what: format!("its nodes run different releases: {}", descriptions.join(", ")),
        why: "this works during an upgrade, but features of the newer release are not available everywhere".into(),
        fix: "finish the upgrade, one node at a time (docs/upgrading.md); `p2pctl cluster nodes -o wide` shows the remaining \
              nodes"
            .to_owned(),
        ..Finding::default()
    })
}

/// The live nodes whose release ignores `one_active`.
pub(super) fn without_one_active(nodes: &[NodeInfo]) -> Vec<&str> {
    let mut old = Vec::new();
    for node in nodes.iter().filter(|node| node.state() == MemberState::Alive && !node.evicted) {
        if !node.version.is_empty() && numbers(&node.version).as_slice() < ONE_ACTIVE_SINCE.as_slice() {
            old.push(node.node_id.as_str());
        }
    }
    old
}

/// The numbers in a version, by which 1.9.0 comes before 1.10.0.
fn numbers(version: &str) -> Vec<u64> {
    version.split(|c: char| !c.is_ascii_digit()).filter_map(|number| number.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: &str, version: &str, state: MemberState) -> NodeInfo {
        NodeInfo { node_id: id.into(), version: version.into(), state: state.into(), ..NodeInfo::default() }
    }

    #[test]
    fn releases_are_reported_with_the_nodes_that_run_them() {
        let old = node("c-1", "1.9.0", MemberState::Alive);
        let gone = node("w-9", "1.0.9", MemberState::Left);
        assert_eq!(mixed(&[old.clone(), gone.clone()]), None);
        let new = [node("w-1", "1.10.0", MemberState::Alive), node("w-2", "1.10.0", MemberState::Alive)];
        let finding = mixed(&[&[old, gone], new.as_slice()].concat()).expect("two releases");
        assert_eq!(finding.what, "its nodes run different releases: 1.9.0 (c-1), 1.10.0 (w-1, w-2)");
    }

    #[test]
    fn a_member_that_is_too_old_is_reported_with_the_upgrade_path() {
        let mut nodes = vec![
            node("c-1", OLDEST_MEMBER, MemberState::Alive),
            node("retired", "0.10.0", MemberState::Left),
            node("unheard", "", MemberState::Down),
            NodeInfo { evicted: true, ..node("evicted", "0.10.0", MemberState::Down) },
        ];
        assert_eq!(too_old(&nodes), None);

        nodes.push(node("w-1", "0.10.0", MemberState::Alive));
        nodes.push(node("w-2", "0.10.0", MemberState::Down));
        nodes.push(NodeInfo {
            absent_at: Some(Default::default()),
            ..node("w-3", "0.10.0", MemberState::Left)
        });
        let finding = too_old(&nodes).expect("three members");
        assert_eq!(
            finding.what,
            "it has members that are older than 0.11.0: w-1 (0.10.0), w-2 (0.10.0), w-3 (0.10.0)"
        );
        assert_eq!(
            finding.fix,
            "upgrade each to 0.11.0 first; see docs/upgrading.md#upgrade-from-an-older-release"
        );
        assert_eq!(mixed(&nodes), None, "such a mixture does not work, not even during an upgrade");
    }
}
