//! Checks that a worker's `coordinator_addresses` lead to a coordinator.
//!
//! A wrong list goes unnoticed while the node remembers other members. But recovery from an expired certificate has only
//! that list.

use super::finding;
use futures_util::future::join_all;
use p2p_auth::revocation::LiveConnections;
use p2p_cluster::{enrol::resolve_all, gossip::Gossip};
use p2p_peer::{DIAL_TIMEOUT, dial, relay::DetourCause};
use p2p_proto::v1::{Finding, MemberState};
use p2p_types::Role;
use std::net::SocketAddr;
use tokio::time::timeout;

/// The maximum number of coordinators that are dialled to find addresses for the advice.
const ADVISED_MAX: usize = 8;

/// The finding if a worker has nobody to dial, if it is alone and a seed stalls, or if its list leads to no coordinator although
/// a coordinator can be dialled.
pub(super) async fn check(role: Role, gossip: &Gossip) -> Option<Finding> {
    if role != Role::Worker {
        return None;
    }
    if gossip.has_nobody_to_dial() {
        return Some(finding(
            "coordinator_addresses",
            "it is a worker that knows no other member, and has no coordinator_addresses".to_owned(),
            "it stays alone until another node dials it, so it can call only its own services",
            "on its host, `p2pctl config set coordinator_addresses '[\"HOST:8001\"]' --reload`".to_owned(),
        ));
    }
    let view = gossip.view().borrow().clone();
    let coordinators =
        || view.members.values().filter(|member| member.role() == Role::Coordinator && !member.evicted);
    let seeds = gossip.seeds();
    let listed = timeout(DIAL_TIMEOUT, resolve_all(&seeds)).await.unwrap_or_default();
    // A node that knows only itself has no other address to advise, but can tell whether a seed stalls.
    if view.members.len() <= 1 {
        let findings = join_all(listed.into_iter().map(|address| check_stalled_seed(address, gossip))).await;
        return findings.into_iter().flatten().next();
    }
    // A coordinator that is down or unreachable is another finding, and no fault of the list.
    let mut advertised =
        coordinators().flat_map(|member| &member.records.node.addresses).flat_map(|address| address.parse());
    if advertised.any(|address| listed.contains(&address)) {
        return None;
    }
    // The list may name an absent coordinator by an address that it does not advertise, and must then keep it.
    if coordinators().any(|member| member.state != MemberState::Alive) {
        return None;
    }
    // No listed address is advertised, but a listed address may still lead to a coordinator. Only a handshake can prove that.
    let alive = coordinators().filter_map(|member| member.address);
    let alive =
        alive.filter(|address| *address != p2p_types::address::OUTBOUND_ONLY).take(ADVISED_MAX).collect();
    let (working_seeds, advised) =
        tokio::join!(coordinators_among(listed, gossip), coordinators_among(alive, gossip));
    let seeds: Vec<_> = seeds.iter().map(ToString::to_string).collect();
    if !working_seeds.is_empty() || advised.is_empty() {
        return None;
    }
    Some(finding(
        "coordinator_addresses",
        format!("its coordinator_addresses, {seeds:?}, lead to no coordinator"),
        "if its certificate expires while its host is off, it needs them to get a new one",
        format!("on its host, `p2pctl config set coordinator_addresses '{advised:?}' --reload`"),
    ))
}

/// The finding if TCP connects to the seed at `address`, and TLS gets no response.
async fn check_stalled_seed(address: SocketAddr, gossip: &Gossip) -> Option<Finding> {
    let config = gossip.pool().identity().current().peer_client_config();
    if !p2p_peer::stalls(address, config).await {
        return None;
    }
    Some(finding(
        "unreachable_leg",
        format!("it cannot reach {address}: {}", DetourCause::Stalled),
        "it knows no other member, so it can call only its own services",
        "restart that node if it hangs; otherwise lower this host's MTU, or let its router clamp TCP's MSS"
            .to_owned(),
    ))
}

/// The `addresses` at which a coordinator of this cluster completes a handshake.
async fn coordinators_among(addresses: Vec<SocketAddr>, gossip: &Gossip) -> Vec<String> {
    let config = &gossip.pool().identity().current().peer_client_config();
    let probes = addresses.into_iter().map(|address| async move {
        let connection = timeout(DIAL_TIMEOUT, dial(address, config.clone(), &LiveConnections::default()))
            .await
            .ok()?
            .ok()?;
        let is_coordinator = connection.peer_certificate()?.spiffe.role == Role::Coordinator;
        if is_coordinator { Some(address.to_string()) } else { None }
    });
    join_all(probes).await.into_iter().flatten().collect()
}
