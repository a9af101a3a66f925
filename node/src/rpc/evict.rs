//! Evicts and readmits nodes, at a coordinator. An eviction *bans* a node: every member refuses its certificates. Evicting a
//! coordinator also bans the nodes that its CA has vouched for, and voids its own evictions, so the bans of other nodes may
//! change with it.

use super::coordinator_only;
use crate::local_node::LocalNode;
use p2p_cluster::{
    enrol::Enrolment,
    gossip::{Gossip, Receipt, RevokeRequest},
};
use p2p_gossip::engine::View;
use p2p_identity::PeerCertificate;
use p2p_proto::v1::{BanChanges, EvictRequest, EvictResponse, MemberState, ReadmitRequest, ReadmitResponse};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{NodeId, Principal, Role, suggest};

/// Evicts a node, and waits until all alive members have enforced it.
pub(super) async fn evict(
    local: &LocalNode,
    enrolment: &Enrolment,
    request: EvictRequest,
    actor: &Principal,
) -> Result<EvictResponse, Fault> {
    coordinator_only(local)?;
    let node = node_id(&request.node_id)?;
    if node == local.id {
        return Err(Fault::new(
            Reason::InvalidArgument,
            format!("{node} is this coordinator itself; evict it through another one, or stop it"),
        ));
    }
    let view = local.view();
    let is_known =
        view.members.contains_key(&node) || local.gossip.expected_members().absent().contains_key(&node);
    if !request.unknown_too && !is_known {
        return Err(Fault::new(
            Reason::NotFound,
            format!(
                "no node {node} is known here; `p2pctl cluster nodes` lists them, and --unknown bans any id{}",
                name_hint(&node, view.members.keys())
            ),
        ));
    }
    let already = local.revocations.is_evicted(&node);
    let banned_with = dependants(&view, &node);
    let may_hold_root = may_hold_root(enrolment, &view, &node);
    let (receipt, ban_changes) = announce(&local.gossip, &node, Statement::Evict, &banned_with).await?;
    // The eviction has no effect if this coordinator is evicted itself.
    if !local.revocations.is_evicted(&node) {
        return Err(Fault::new(
            Reason::Precondition,
            format!("{} cannot evict {node}: it is evicted itself", local.id),
        ));
    }
    tracing::info!(member = %node, by = %actor, enforced = receipt.enforced, nodes = receipt.nodes, "node evicted");
    Ok(EvictResponse {
        nodes: receipt.nodes,
        enforced: receipt.enforced,
        connections_closed: receipt.connections_closed,
        missing: names(&receipt.missing),
        already,
        banned_with: names(&banned_with),
        may_hold_root,
        ban_changes: Some(ban_changes),
    })
}

/// The members that are banned with `coordinator`, because its CA has issued an earlier certificate from which their
/// current certificate was renewed. Members that have left are omitted.
pub(super) fn dependants(view: &View, coordinator: &NodeId) -> Vec<NodeId> {
    let mut dependants = Vec::new();
    for (node, member) in &view.members {
        if node == coordinator || member.state == MemberState::Left {
            continue;
        }
        if let Ok(certificate) = PeerCertificate::parse_chain(&member.records.node.certificate_chain)
            && certificate.vouchers.contains(coordinator)
        {
            dependants.push(node.clone());
        }
    }
    dependants
}

/// Whether `node` may hold the key of a root, so that what it signs stays trusted until the CA is rotated: it is a coordinator
/// whose certificate the root has issued directly. The first certificate of a coordinator that joined looks the same. So if this
/// node holds the root's key, it assumes that `node` has joined here.
fn may_hold_root(enrolment: &Enrolment, view: &View, node: &NodeId) -> bool {
    if enrolment.holds_root() {
        return false;
    }
    let Some(member) = view.members.get(node) else { return false };
    member.role() == Role::Coordinator && member.records.node.certificate_chain.len() == 1
}

/// Readmits an evicted node.
pub(super) async fn readmit(
    local: &LocalNode,
    request: ReadmitRequest,
    actor: &Principal,
) -> Result<ReadmitResponse, Fault> {
    coordinator_only(local)?;
    let node = node_id(&request.node_id)?;
    if !local.revocations.is_evicted(&node) {
        // The limit applies only to tokens and subjects; evicted nodes are always listed.
        let evicted = local.revocations.list(0).nodes;
        let hint = name_hint(&node, &evicted);
        return Err(Fault::new(Reason::NotFound, format!("node {node} is not evicted{hint}")));
    }
    let (receipt, ban_changes) = announce(&local.gossip, &node, Statement::Readmit, &[]).await?;
    if local.revocations.is_evicted(&node) {
        return Err(Fault::new(
            Reason::Precondition,
            format!("{} cannot readmit {node}: it is evicted itself", local.id),
        ));
    }
    tracing::info!(member = %node, by = %actor, "node readmitted");
    Ok(ReadmitResponse {
        nodes: receipt.nodes,
        enforced: receipt.enforced,
        missing: names(&receipt.missing),
        ban_changes: Some(ban_changes),
    })
}

/// What a coordinator states about a node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Statement {
    Evict,
    Readmit,
}

/// Publishes the eviction or readmission, and waits for all other members to enforce it, except the members that are
/// `banned_with` the node.
async fn announce(
    gossip: &Gossip,
    node: &NodeId,
    statement: Statement,
    banned_with: &[NodeId],
) -> Result<(Receipt, BanChanges), Fault> {
    let readmit = statement == Statement::Readmit;
    let before = gossip.bans().await?;
    let segments =
        gossip.revoke_and_notify(RevokeRequest::Node { node: node.clone(), readmit }, banned_with).await?;
    let closed = gossip.take_closed_connections().await?;
    let changes = gossip.bans().await?.changes(&before, node);
    if changes != BanChanges::default() {
        tracing::warn!(member = %node, ?changes, "the bans of other nodes have changed with this one's");
    }
    let excluded = banned_with.iter().chain([node]).cloned().collect();
    Ok((gossip.enforce_everywhere(&segments, &excluded, closed).await, changes))
}

pub(super) fn node_id(text: &str) -> Result<NodeId, Fault> {
    text.parse().map_err(|error| Fault::new(Reason::InvalidArgument, format!("node_id: {error}")))
}

/// A hint at the name in `known` that resembles that of `node`, if there is one.
pub(super) fn name_hint<'a>(node: &NodeId, known: impl IntoIterator<Item = &'a NodeId>) -> String {
    let nearest = suggest::nearest(node.as_str(), known.into_iter().map(NodeId::as_str));
    nearest.map(|known| format!("; did you mean {known}?")).unwrap_or_default()
}

pub(super) fn names(nodes: &[NodeId]) -> Vec<String> {
    nodes.iter().map(ToString::to_string).collect()
}
