//! `GET /prometheus/targets`: the scrape targets for Prometheus, as its `http_sd_config` expects them.
//!
//! Members that are down remain listed until their records are purged, so that Prometheus shows them as such (`up == 0`).
//! Members that have left or are evicted are not expected to respond, and are omitted.
//!
//! An *outbound-only* node accepts no connections, so it is scraped through another node.

use p2p_proto::v1::{MemberState, NodeInfo};
use p2p_types::ClusterId;
use serde_json::{Value, json};
use std::{cmp::Reverse, collections::HashMap};

/// One group for each node: its preferred address, and labels that distinguish its series from the series of other nodes.
pub(super) fn groups(cluster: &ClusterId, nodes: &[NodeInfo]) -> Value {
    // How many targets advertise each address.
    let mut targets_by_address = HashMap::<&String, usize>::new();
    for address in nodes.iter().filter(|node| is_target(node)).flat_map(|node| &node.addresses) {
        *targets_by_address.entry(address).or_default() += 1;
    }
    let mut groups = Vec::new();
    for node in nodes.iter().filter(|node| is_target(node)) {
        let address = if node.outbound_only { relay_of(node, nodes) } else { node.addresses.first() };
        let Some(address) = address else { continue };
        let mut labels = json!({
            "cluster_id": cluster.to_string(),
            "node_id": node.node_id,
            "role": node.role,
            "zone": node.zone,
        });
        if node.outbound_only {
            // The node's series stay the same whichever node they are fetched through.
            labels["instance"] = json!(node.node_id);
        }
        // Another node may have taken over the address, and must not respond with its own metrics.
        let may_be_reused = node.state() == MemberState::Down
            || targets_by_address.get(address).is_some_and(|count| *count > 1);
        if node.outbound_only || may_be_reused {
            // Prometheus turns this label into `/metrics?node=ID`, for which any node returns the metrics of that member.
            labels["__param_node"] = json!(node.node_id);
        }
        groups.push(json!({"targets": [address], "labels": labels}));
    }
    Value::Array(groups)
}

/// The address through which the metrics of an outbound-only `node` are fetched. Live nodes are preferred, and among them its
/// relay.
fn relay_of<'a>(node: &NodeInfo, nodes: &'a [NodeInfo]) -> Option<&'a String> {
    let dialable = nodes.iter().filter(|other| !other.evicted && !other.addresses.is_empty());
    let best = dialable.min_by_key(|other| {
        let is_alive = other.state() == MemberState::Alive;
        let is_relay = node.via.contains(&other.node_id);
        Reverse((is_alive, is_relay))
    })?;
    best.addresses.first()
}

fn is_target(node: &NodeInfo) -> bool {
    match node.state() {
        MemberState::Alive | MemberState::Suspect | MemberState::Down => !node.evicted,
        MemberState::Left | MemberState::Unspecified => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: &str, state: MemberState, addresses: &[&str]) -> NodeInfo {
        NodeInfo {
            node_id: id.to_owned(),
            role: "worker".to_owned(),
            state: state.into(),
            zone: "z1".to_owned(),
            addresses: addresses.iter().map(ToString::to_string).collect(),
            ..NodeInfo::default()
        }
    }

    fn targets(nodes: &[NodeInfo]) -> Value {
        groups(&"shop".parse().expect("an id"), nodes)
    }

    #[test]
    fn a_node_is_listed_with_its_preferred_address_and_its_labels() {
        let labels = json!({"cluster_id": "shop", "node_id": "a", "role": "worker", "zone": "z1"});
        let expected = json!([{"targets": ["10.0.0.1:8001"], "labels": labels}]);
        assert_eq!(targets(&[node("a", MemberState::Alive, &["10.0.0.1:8001", "[::1]:8001"])]), expected);
    }

    #[test]
    fn nodes_that_claim_one_address_are_scraped_by_name() {
        for state in [MemberState::Alive, MemberState::Suspect, MemberState::Down] {
            let groups = targets(&[node("old", state, &["h:1"]), node("new", MemberState::Alive, &["h:1"])]);
            assert_eq!(groups[0]["labels"]["__param_node"], "old");
            assert_eq!(groups[1]["labels"]["__param_node"], "new");
        }
    }

    #[test]
    fn a_node_that_should_respond_is_a_target_even_while_it_is_down() {
        let evicted = NodeInfo { evicted: true, ..node("e", MemberState::Down, &["h:5"]) };
        let groups = targets(&[
            node("a", MemberState::Alive, &["h:1"]),
            node("b", MemberState::Suspect, &["h:2"]),
            node("c", MemberState::Down, &["h:3"]),
            node("d", MemberState::Left, &["h:4"]),
            evicted,
            node("f", MemberState::Alive, &[]),
        ]);
        let groups = groups.as_array().expect("groups").iter();
        let found: Vec<_> = groups.filter_map(|group| group["targets"][0].as_str()).collect();
        assert_eq!(found, ["h:1", "h:2", "h:3"]);
        assert_eq!(targets(&[]), json!([]), "a list, not null");
    }

    #[test]
    fn an_outbound_only_node_is_scraped_through_a_live_node_if_possible_its_relay() {
        let hidden =
            NodeInfo { outbound_only: true, via: vec!["b".to_owned()], ..node("n", MemberState::Alive, &[]) };
        for (state_of_relay, address) in [(MemberState::Alive, "h:2"), (MemberState::Down, "h:1")] {
            let other = node("a", MemberState::Alive, &["h:1"]);
            let groups = targets(&[hidden.clone(), other, node("b", state_of_relay, &["h:2"])]);
            assert_eq!(groups[0]["targets"][0], address);
            assert_eq!(groups[0]["labels"]["instance"], "n");
            assert_eq!(groups[0]["labels"]["__param_node"], "n");
        }
    }
}
