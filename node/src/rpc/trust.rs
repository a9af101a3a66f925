//! `p2p.v1.TrustService`: lost hosts, admins who have left, and superseded keys. An *epoch* is a number that rises with each
//! start of a node, so a notice about an epoch does not concern a later start.

use super::{
    audit_target, caller, coordinator_only,
    evict::{dependants, name_hint, names, node_id},
    members, revoke,
};
use crate::local_node::LocalNode;
use futures_util::future::try_join_all;
use p2p_auth::check_may_act_for_admins;
use p2p_cluster::{
    enrol::Enrolment,
    gossip::{Gossip, Receipt, RevokeRequest},
};
use p2p_gossip::revocation::{MAX_ENTRIES, Notice};
use p2p_identity::UnixTime;
use p2p_proto::v1::{
    FindUnexpectedRequest, ForgetNodeRequest, ForgetNodeResponse, GetNewestCertificateRequest,
    GetNewestCertificateResponse, JoinTokenState, KeepBansRequest, KeepBansResponse, MemberState, Revocation,
    RevokeAdminRequest, RevokeAdminResponse, insight_service_client::InsightServiceClient, revocation::What,
    trust_service_server::TrustService,
};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{Epoch, NodeId, Principal, SpiffeId};
use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tonic::{Request, Response, Status};

/// How long members have to report what they know of a node that is to be forgotten.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(1500);

#[derive(Debug)]
pub(crate) struct Trust {
    pub local: LocalNode,
    pub enrolment: Arc<Enrolment>,
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl TrustService for Trust {
    async fn forget_node(
        &self,
        request: Request<ForgetNodeRequest>,
    ) -> Result<Response<ForgetNodeResponse>, Status> {
        let node = &request.get_ref().node_id;
        audit_target(request.extensions(), || format!("node {node}"));
        respond(forget(&self.local, &self.enrolment, node, &caller(request.extensions())?.principal).await)
    }

    async fn keep_bans(
        &self,
        request: Request<KeepBansRequest>,
    ) -> Result<Response<KeepBansResponse>, Status> {
        let KeepBansRequest { node_id, dry_run, .. } = request.get_ref();
        audit_target(request.extensions(), || {
            format!("node {node_id}{}", if *dry_run { ", dry run" } else { "" })
        });
        respond(keep_bans(&self.local, node_id, *dry_run).await)
    }

    async fn revoke_admin(
        &self,
        request: Request<RevokeAdminRequest>,
    ) -> Result<Response<RevokeAdminResponse>, Status> {
        let message = request.get_ref();
        audit_target(request.extensions(), || {
            format!("admin {}{}", message.name, if message.revoke_tokens { ", with tokens" } else { "" })
        });
        let caller = caller(request.extensions())?;
        respond(revoke_admin(&self.local, &self.enrolment, message, &caller.principal).await)
    }

    async fn get_newest_certificate(
        &self,
        request: Request<GetNewestCertificateRequest>,
    ) -> Result<Response<GetNewestCertificateResponse>, Status> {
        let node = coordinator_only(&self.local).and_then(|()| node_id(&request.get_ref().node_id));
        respond(node.map(|node| self.enrolment.newest_certificate(&node)))
    }
}

fn respond<T>(result: Result<T, Fault>) -> Result<Response<T>, Status> {
    result.map(Response::new).map_err(|fault| fault.to_status())
}

/// Declares a member that is down or has left gone for good, and tells every live member.
async fn forget(
    local: &LocalNode,
    enrolment: &Enrolment,
    node: &str,
    actor: &Principal,
) -> Result<ForgetNodeResponse, Fault> {
    coordinator_only(local)?;
    let node = node_id(node)?;
    let view = local.view();
    if local.revocations.is_evicted(&node) {
        let message =
            format!("{node} is evicted, and forgetting lifts no ban; `p2pctl cluster readmit {node}` does");
        return Err(Fault::new(Reason::Precondition, message));
    }
    let member = view.members.get(&node);
    if let Some(member) = member
        && !matches!(member.state, MemberState::Down | MemberState::Left)
    {
        let message = format!(
            "{node} is {}; only a member that is down or has left can be forgotten",
            member.state.as_str()
        );
        return Err(Fault::new(Reason::Precondition, message));
    }
    let listed = local.gossip.expected_members().with(|expected, view| expected.last_epoch(view, &node));
    let EpochLookup { last_epoch: elsewhere, silent } = last_epoch_elsewhere(local, &node).await;
    let known = member.map(|member| member.epoch).or(listed).or_else(|| enrolment.last_epoch(&node));
    let Some(epoch) = known.or(elsewhere) else {
        let absent = local.gossip.expected_members().absent();
        let hint = name_hint(&node, view.members.keys().chain(absent.keys()));
        let silence_hint =
            if silent > 0 { format!(" ({silent} of the members did not respond)") } else { String::new() };
        return Err(Fault::new(
            Reason::NotFound,
            format!("no node {node} is known here{silence_hint}{hint}"),
        ));
    };
    // `Forget` concerns one start, and expires. `Retire` lasts, and covers every start that any member knows of.
    let last_epoch = epoch.max(listed.unwrap_or(epoch)).max(elsewhere.unwrap_or(epoch));
    let notices = [Notice::Forget(node.clone(), epoch), Notice::Retire(node.clone(), last_epoch)];
    let entries = notices.iter().map(|notice| notice.entry(UnixTime::now().as_secs())).collect();
    let receipt = announce(&local.gossip, entries).await?;
    tracing::info!(member = %node, by = %actor, "node forgotten");
    Ok(ForgetNodeResponse {
        nodes: receipt.nodes,
        enforced: receipt.enforced,
        missing: names(&receipt.missing),
    })
}

/// What the other live members know of a node.
struct EpochLookup {
    last_epoch: Option<Epoch>,
    /// The number of members that did not respond.
    silent: usize,
}

/// Asks the live members for the highest epoch of `node`. This coordinator may have missed its last start, or all of them.
async fn last_epoch_elsewhere(local: &LocalNode, node: &NodeId) -> EpochLookup {
    let view = local.view();
    let live = view.members.iter().filter(|(other, member)| member.serves() && **other != local.id);
    let send = |_: &NodeId, connection| async {
        let request = FindUnexpectedRequest { node_ids: vec![node.to_string()] };
        InsightServiceClient::new(connection).find_unexpected(request).await
    };
    let responses = members::request_all(
        &local.gossip,
        live.map(|(other, _)| other.clone()).collect(),
        LOOKUP_TIMEOUT,
        send,
    )
    .await;
    let silent = members::count_silent(&responses);
    let epochs =
        responses.into_iter().filter_map(|(_, response)| response.ok()?.epochs.remove(node.as_str()));
    // A running member could not refute a retirement that is too far ahead.
    let credible = epochs.map(Epoch).filter(|epoch| !epoch.is_too_far_ahead(p2p_types::unix::unix_ms()));
    EpochLookup { last_epoch: credible.max(), silent }
}

/// Signs the evictions and handovers of `coordinator` again in this node's name, so that they outlast its eviction. A `dry_run`
/// only lists them. A handover gives a node's name to another host, and is stated as a readmission.
async fn keep_bans(local: &LocalNode, coordinator: &str, dry_run: bool) -> Result<KeepBansResponse, Fault> {
    coordinator_only(local)?;
    let coordinator = node_id(coordinator)?;
    let own = &local.id;
    let statements = if coordinator == *own {
        Vec::new()
    } else {
        local.gossip.bans().await?.inherited(own, &coordinator, UnixTime::now().as_secs())
    };
    if !dry_run {
        for batch in statements.chunks(MAX_ENTRIES) {
            let entries = batch
                .iter()
                .map(|statement| Revocation { expires_at: 0, what: Some(What::Node(statement.clone())) });
            let signing: Vec<_> =
                entries.map(|entry| local.gossip.revoke(RevokeRequest::Entry(entry))).collect();
            let mut segments = try_join_all(signing).await?.concat();
            segments.dedup();
            // The statements must reach the members before the eviction does.
            local.gossip.enforce_everywhere(&segments, &[coordinator.clone()].into(), 0).await;
        }
    }
    let mut evicted = Vec::new();
    let mut reassigned = Vec::new();
    for statement in statements {
        if statement.readmitted {
            reassigned.push(statement.node_id);
        } else {
            evicted.push(statement.node_id);
        }
    }
    let view = local.view();
    let banned_with = names(&dependants(&view, &coordinator));
    Ok(KeepBansResponse { evicted, reassigned, banned_with })
}

/// Voids all certificates that were issued to an admin so far, on request with their tokens, and tells every live member.
async fn revoke_admin(
    local: &LocalNode,
    enrolment: &Arc<Enrolment>,
    request: &RevokeAdminRequest,
    actor: &Principal,
) -> Result<RevokeAdminResponse, Fault> {
    check_may_act_for_admins(
        local.gossip.pool().identity().current().spiffe(),
        &local.gossip.view().borrow(),
    )?;
    coordinator_only(local)?;
    let name: NodeId = request
        .name
        .parse()
        .map_err(|error| Fault::new(Reason::InvalidArgument, format!("name: {error}")))?;
    if matches!(actor, Principal::Certificate(id) if actor.is_admin() && id.name == name) {
        let message = format!(
            "{name} is your own name; ask another admin, or run this as root on the coordinator's socket"
        );
        return Err(Fault::new(Reason::Precondition, message));
    }
    let before = UnixTime::now().as_secs() + 1;
    let mut entries = vec![Notice::RevokeAdmin(name.clone(), before).entry(UnixTime::now().as_secs())];
    if request.revoke_tokens {
        entries.push(revoke::admin_tokens_entry(&name, before));
    }
    let unreachable = revoke::unreachable_members(local);
    let receipt = announce(&local.gossip, entries).await?;
    tracing::info!(admin = %name, by = %actor, enforced = receipt.enforced, nodes = receipt.nodes, "admin revoked");
    // Certificates are dated in seconds, and one that is issued after the response must be valid.
    let rest_of_second = (UNIX_EPOCH + Duration::from_secs(before)).duration_since(SystemTime::now());
    tokio::time::sleep(rest_of_second.unwrap_or_default().min(Duration::from_secs(1))).await;
    Ok(RevokeAdminResponse {
        nodes: receipt.nodes,
        enforced: receipt.enforced,
        connections_closed: receipt.connections_closed,
        missing: names(&receipt.missing),
        tokens_revoked: request.revoke_tokens,
        join_tokens: revoked_join_tokens(enrolment, &name).await,
        unreachable,
    })
}

/// The ids of this coordinator's join tokens from `admin` that would still admit a node if they were not revoked.
async fn revoked_join_tokens(enrolment: &Arc<Enrolment>, admin: &NodeId) -> Vec<String> {
    let now = p2p_types::unix::unix_now();
    let mut ids = Vec::new();
    // Only a coordinator without a usable CA has no list, and its join tokens admit nobody.
    for token in enrolment.list().await.unwrap_or_default() {
        let is_from_admin = token.created_by.parse::<SpiffeId>().is_ok_and(|creator| creator.name == *admin);
        let has_expired = token.expires_at.as_ref().is_some_and(|end| end.seconds < now);
        if is_from_admin && token.state() == JoinTokenState::Revoked && token.uses_left > 0 && !has_expired {
            ids.push(token.id);
        }
    }
    ids
}

/// Signs `entries` and sends them to every live member.
async fn announce(gossip: &Gossip, entries: Vec<Revocation>) -> Result<Receipt, Fault> {
    // Reading the count resets it, so that connections closed by earlier revocations are not reported.
    gossip.take_closed_connections().await?;
    let sign = |entry: Revocation| gossip.revoke(RevokeRequest::Entry(entry));
    let mut segments = try_join_all(entries.into_iter().map(sign)).await?.concat();
    segments.dedup();
    let closed = gossip.take_closed_connections().await?;
    Ok(gossip.enforce_everywhere(&segments, &BTreeSet::new(), closed).await)
}
