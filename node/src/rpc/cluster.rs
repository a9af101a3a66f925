//! `p2p.v1.ClusterService`: the cluster as this node sees it. The gateway serves the same data.
//!
//! Members come from two sources. The *view* has the members whose records this node holds. The *expected* members are stored on
//! disk, so that a host is still missed after a restart of this node; `absent` lists those that the view lacks.

use super::{audit_target, caller, events, evict};
use crate::{diagnose::cluster as findings, local_node::LocalNode, routing};
use p2p_auth::Auth;
use p2p_cluster::{enrol::Enrolment, gossip::Gossip};
use p2p_gossip::engine::{
    MemberView, View, expectations, expectations::Expectations, expected::ExpectedMember,
};
use p2p_proto::{
    Timestamp,
    v1::{
        ClusterStatus, EventsRequest, EvictRequest, EvictResponse, GetStatusRequest, ListNodesRequest,
        ListNodesResponse, MemberState, NodeInfo, ReadmitRequest, ReadmitResponse, ServiceState, WhyRequest,
        WhyResponse, cluster_service_server::ClusterService,
    },
};
use p2p_proxy::registry::Registry;
use p2p_transport::shutdown::ShutdownWatch;
use p2p_types::{NodeId, Role, grant::Grant, unix::unix_now};
use std::{collections::BTreeSet, sync::Arc};
use tonic::{Request, Response, Status};

#[derive(Debug)]
pub(crate) struct Cluster {
    pub local: LocalNode,
    pub auth: Arc<Auth>,
    pub enrolment: Arc<Enrolment>,
    pub registry: Arc<Registry>,
    pub event_sources: events::EventSources,
    pub shutdown: ShutdownWatch,
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl ClusterService for Cluster {
    async fn list_nodes(
        &self,
        _request: Request<ListNodesRequest>,
    ) -> Result<Response<ListNodesResponse>, Status> {
        Ok(Response::new(ListNodesResponse { nodes: members(&self.local.gossip, &self.registry).await }))
    }

    async fn get_status(
        &self,
        _request: Request<GetStatusRequest>,
    ) -> Result<Response<ClusterStatus>, Status> {
        let status = status(&self.local, &self.auth);
        routing::await_current(&self.registry, &self.local.gossip.view()).await;
        Ok(Response::new(status))
    }

    async fn why(&self, request: Request<WhyRequest>) -> Result<Response<WhyResponse>, Status> {
        let response = events::why(&self.local, &request.into_inner().node_id).await;
        response.map(Response::new).map_err(|fault| fault.to_status())
    }

    type EventsStream = events::Events;

    async fn events(&self, request: Request<EventsRequest>) -> Result<Response<events::Events>, Status> {
        let events = self.event_sources.stream(&self.shutdown, request.into_inner().follow).await;
        events.map(Response::new).map_err(|fault| fault.to_status())
    }

    async fn evict(&self, request: Request<EvictRequest>) -> Result<Response<EvictResponse>, Status> {
        let actor = caller(request.extensions())?.principal.clone();
        audit_target(request.extensions(), || format!("node {}", request.get_ref().node_id));
        let evicted = evict::evict(&self.local, &self.enrolment, request.into_inner(), &actor).await;
        evicted.map(Response::new).map_err(|fault| fault.to_status())
    }

    async fn readmit(&self, request: Request<ReadmitRequest>) -> Result<Response<ReadmitResponse>, Status> {
        let actor = caller(request.extensions())?.principal.clone();
        audit_target(request.extensions(), || format!("node {}", request.get_ref().node_id));
        let readmitted = evict::readmit(&self.local, request.into_inner(), &actor).await;
        readmitted.map(Response::new).map_err(|fault| fault.to_status())
    }
}

/// All members, sorted by node id.
pub(crate) fn nodes(view: &View) -> Vec<NodeInfo> {
    view.members.iter().map(|(node, member)| node_info(node, member)).collect()
}

/// [`nodes`], with the relays through which this node reaches them, and with the [`missing`] ones.
pub(crate) async fn members(gossip: &Gossip, registry: &Registry) -> Vec<NodeInfo> {
    let mut members =
        gossip.expected_members().with(|expected, view| listed(gossip, expected, view, |_| true));
    for member in &mut members {
        mark_excluded(member, registry);
    }
    routing::await_current(registry, &gossip.view()).await;
    members
}

/// Gives the state `excluded` to the services that `member` would serve if the policy let it.
fn mark_excluded(member: &mut NodeInfo, registry: &Registry) {
    let Ok(node) = member.node_id.parse::<NodeId>() else { return };
    for service in &member.services {
        if registry.is_excluded(&node, service) {
            let excluded = ServiceState::Excluded.as_str().to_owned();
            member.service_states.entry(service.clone()).or_insert(excluded);
        }
    }
}

/// The [`missing`] members, and the members of `view` for which `is_wanted` is true.
pub(crate) fn listed(
    gossip: &Gossip,
    expected: &Expectations,
    view: &View,
    is_wanted: impl Fn(&MemberView) -> bool,
) -> Vec<NodeInfo> {
    let in_view =
        view.members.iter().filter(|(_, member)| is_wanted(member)).map(|(node, member)| NodeInfo {
            via: via(gossip, node, member),
            local_address: local_address(gossip, node, member),
            absent_at: expected.absent_at(node).map(timestamp_ms),
            ..node_info(node, member)
        });
    let missing = absent(expected, view).filter(|member| member.last_change.is_some());
    let mut members: Vec<_> = in_view.chain(missing).collect();
    members.sort_by(|one, other| one.node_id.cmp(&other.node_id));
    members
}

/// The expected members of which this node has no records. Members without `last_change` may still be booting. For a member that
/// has stopped, `absent_at` is the time from which its absence is a finding.
pub(crate) fn absent<'a>(expected: &'a Expectations, view: &'a View) -> impl Iterator<Item = NodeInfo> {
    expected.absent(view).map(|(node, member)| {
        let ExpectedMember { epoch, role, zone, address, services, down_since, withdrawn, .. } =
            member.clone();
        NodeInfo {
            node_id: node.to_string(),
            role,
            state: if member.has_stopped { MemberState::Left } else { MemberState::Down }.into(),
            outbound_only: address.is_none(),
            addresses: Vec::from_iter(address),
            zone,
            epoch: epoch.0,
            services,
            service_states: withdrawn,
            last_change: down_since.map(timestamp_ms),
            absent_at: expected.absent_at(node).map(timestamp_ms),
            ..NodeInfo::default()
        }
    })
}

/// The [`absent`] members that are considered down or left.
pub(super) fn missing(gossip: &Gossip) -> Vec<NodeInfo> {
    gossip.expected_members().with(|expected, view| listed(gossip, expected, view, |_| false))
}

/// The relays through which this node reaches a member. A member on the same LAN needs no relay. Otherwise this is the relay of a
/// *detour*, by which this node reaches a member that is not outbound-only, or else the relays that the member lists.
pub(super) fn via(gossip: &Gossip, node: &NodeId, member: &MemberView) -> Vec<String> {
    if !local_address(gossip, node, member).is_empty() {
        return Vec::new();
    }
    let detour = gossip.pool().relays().detours().borrow().get(node).map(ToString::to_string);
    match detour {
        Some(relay) => vec![relay],
        None => relays(member),
    }
}

/// Where this node reaches an outbound-only member directly; empty if it does not.
pub(super) fn local_address(gossip: &Gossip, node: &NodeId, member: &MemberView) -> String {
    if !member.may_serve() {
        return String::new();
    }
    gossip.pool().relays().on_lan().borrow().get(node).map(ToString::to_string).unwrap_or_default()
}

/// The relays that a live outbound-only member lists. A member may list anything, so only three valid names are returned.
fn relays(member: &MemberView) -> Vec<String> {
    if !member.may_serve() {
        return Vec::new();
    }
    let valid = member.records.node.relays.iter().filter(|name| name.parse::<NodeId>().is_ok());
    valid.take(3).cloned().collect()
}

fn node_info(node: &NodeId, member: &MemberView) -> NodeInfo {
    let record = &member.records.node;
    let not_serving =
        member.records.services.iter().filter(|(_, service)| service.state() != ServiceState::Serving);
    NodeInfo {
        node_id: node.to_string(),
        role: member.role().to_string(),
        state: member.state.into(),
        addresses: record.addresses.clone(),
        zone: record.zone.clone(),
        labels: record.labels.clone(),
        epoch: member.epoch.0,
        version: record.version.clone(),
        services: member.records.services.keys().map(ToString::to_string).collect(),
        rtt_ms: member.rtt.get().map(|rtt| (rtt.as_secs_f64() * 1e6).round() / 1e3),
        last_change: Some(timestamp_ms(member.since_unix_ms)),
        cert_expires_at: Some(Timestamp { seconds: member.records.signer.expires_at, nanos: 0 }),
        evicted: member.evicted,
        outbound_only: record.outbound_only,
        via: relays(member),
        local_address: String::new(),
        ephemeral: expectations::is_ephemeral(member),
        absent_at: None,
        grant: member.records.signer.grant.as_ref().map_or_else(|| vec!["*".to_owned()], Grant::globs),
        service_states: not_serving
            .map(|(name, service)| (name.to_string(), service.state().as_str().to_owned()))
            .collect(),
    }
}

pub(super) fn timestamp_ms(unix_ms: u64) -> Timestamp {
    let seconds = i64::try_from(unix_ms / 1000).unwrap_or(i64::MAX);
    let nanos = i32::try_from(unix_ms % 1000 * 1_000_000).unwrap_or(0);
    Timestamp { seconds, nanos }
}

/// The state of the cluster in numbers, and its problems.
pub(crate) fn status(local: &LocalNode, auth: &Auth) -> ClusterStatus {
    let view = local.view();
    let not_alive = local.gossip.expected_members().with(|expected, view| {
        listed(&local.gossip, expected, view, |member| member.state != MemberState::Alive)
    });
    let count = |state| {
        u32::try_from(not_alive.iter().filter(|member| member.state() == state).count()).unwrap_or(u32::MAX)
    };
    let own = own_problems(local, auth, &view).into_iter().map(|problem| problem.description);
    let alive = view.members.values().filter(|member| member.state == MemberState::Alive);
    let coordinators = alive.clone().filter(|member| member.role() == Role::Coordinator).count();
    let services: BTreeSet<_> = alive.flat_map(|member| member.records.services.keys()).collect();
    ClusterStatus {
        cluster_id: local.gossip.cluster().to_string(),
        node_id: local.id.to_string(),
        alive: u32::try_from(view.count(MemberState::Alive)).unwrap_or(u32::MAX),
        suspect: count(MemberState::Suspect),
        down: count(MemberState::Down),
        left: count(MemberState::Left),
        coordinators: u32::try_from(coordinators).unwrap_or(u32::MAX),
        services: u32::try_from(services.len()).unwrap_or(u32::MAX),
        problems: own
            .chain(findings::of_members(&not_alive, unix_now()).map(|finding| finding.summary))
            .collect(),
    }
}

/// Something that this node lacks.
pub(crate) struct OwnProblem {
    pub description: String,
    pub fix: &'static str,
}

/// The problems that this node knows of itself; empty if it has none.
pub(crate) fn own_problems(local: &LocalNode, auth: &Auth, view: &View) -> Vec<OwnProblem> {
    const READ_LOG: &str = "`journalctl -u p2p-node -p warning` on its host has the details";
    let mut problems = Vec::new();
    if !local.gossip.seeds().is_empty() && view.members.len() <= 1 {
        problems.push(OwnProblem {
            description:
                "this node has reached none of its coordinator_addresses; see its log for each address"
                    .to_owned(),
            fix: READ_LOG,
        });
    }
    if local.revocations.is_incomplete() {
        problems.push(OwnProblem {
            description: "revocations were lost, and no other node has restored them yet: no admin certificate and no access token is accepted here"
                .to_owned(),
            fix: READ_LOG,
        });
    }
    if let Some(reason) = auth.cluster_policy().awaited() {
        problems.push(OwnProblem {
            description: format!(
                "this node refuses calls of user services until it has the cluster's policy: {reason}"
            ),
            fix: READ_LOG,
        });
    }
    let own = view.members.get(&local.id).map(|own| &own.records.node);
    if own.is_some_and(|own| own.outbound_only && own.relays.is_empty()) {
        problems.push(OwnProblem {
            description: "this outbound-only node is connected to no relay, so nodes beyond its LAN cannot reach it".to_owned(),
            fix: "check its uplink, and that it can connect to a node with relay_enabled; if there is none, run `p2pctl config set relay_enabled \
             true` on a coordinator, and restart that",
        });
    }
    if let Some(own) = own
        && let Some(address) = own.addresses.first()
        && local.gossip.pool().is_undialable()
    {
        problems.push(OwnProblem {
            description: format!(
                "other nodes cannot connect to this one at {address}; open the port, or set advertise_addresses or outbound_only"
            ),
            fix: "on its host, open the port, or use `p2pctl config` to set one of these keys and unset the other, and restart it",
        });
    }
    problems
}
