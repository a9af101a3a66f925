//! Which coordinator signs a change. Of two versions with one base, only one survives, so all changes go to the live coordinator
//! with the lowest name. That is no election: a coordinator that gets no response from it signs the change itself.

use super::{Policies, info};
use crate::{local_node::LocalNode, rpc::members};
use p2p_cluster::policy::Change;
use p2p_proto::v1::{
    ApplyPolicyRequest, ForwardPolicyRequest, ForwardPolicyResponse, PolicyInfo,
    policy_service_client::PolicyServiceClient,
};
use p2p_transport::error::Fault;
use p2p_types::{NodeId, POLICY_CONFLICT, Role};
use std::time::Duration;
use tonic::Status;
use tonic_types::StatusExt as _;

const FORWARD_TIMEOUT: Duration = Duration::from_secs(3);

/// The live coordinators whose names are lower than this coordinator's, lowest first.
fn preferred_signers(local: &LocalNode) -> Vec<NodeId> {
    let view = local.view();
    let lower = view.members.iter().filter(|(node, _)| **node < local.id);
    let live = lower.filter(|(_, member)| member.role() == Role::Coordinator && member.may_serve());
    live.map(|(node, _)| node.clone()).collect()
}

/// Offers the change to the [`preferred_signers`] in turn. Returns the first success or conflict, or `None` if no other
/// coordinator takes the change.
async fn forward(
    local: &LocalNode,
    request: &ForwardPolicyRequest,
) -> Option<Result<ForwardPolicyResponse, Status>> {
    for node in preferred_signers(local) {
        let Ok(connection) = members::connect(&local.gossip, &node).await else { continue };
        match PolicyServiceClient::new(connection).forward_policy(request.clone()).await {
            Ok(response) => return Some(Ok(response.into_inner())),
            Err(status) if is_conflict(&status) => {
                let details = status.details().to_vec();
                return Some(Err(Status::with_details(status.code(), status.message(), details.into())));
            }
            // That coordinator is in trouble, or this node will find the same error in the change.
            Err(_) => {}
        }
    }
    None
}

/// Whether the change was refused because the policy has changed since its base version.
fn is_conflict(status: &Status) -> bool {
    status.get_details_error_info().is_some_and(|info| info.metadata.contains_key(POLICY_CONFLICT))
}

impl Policies {
    /// Has a preferred coordinator sign `change`, or signs it here if none does within [`FORWARD_TIMEOUT`].
    pub(super) async fn sign(
        &self,
        change: ApplyPolicyRequest,
        actor: String,
    ) -> Result<ForwardPolicyResponse, Status> {
        let request = ForwardPolicyRequest { change: Some(change), applied_by: actor };
        match tokio::time::timeout(FORWARD_TIMEOUT, forward(&self.local, &request)).await {
            Ok(Some(result)) => result,
            Ok(None) | Err(_) => self.sign_here(request).await,
        }
    }

    pub(super) async fn sign_here(
        &self,
        request: ForwardPolicyRequest,
    ) -> Result<ForwardPolicyResponse, Status> {
        let ApplyPolicyRequest { base_version, document, rollback, origin } =
            request.change.unwrap_or_default();
        let change = if rollback { Change::Rollback } else { Change::Document(document) };
        let store = self.store.clone();
        // A task of its own applies the change, so that a caller that goes away cannot leave it stored but not spread.
        let applied =
            tokio::spawn(async move { store.apply(change, base_version, request.applied_by, origin).await })
                .await;
        let revision = applied.map_err(Fault::internal).flatten().map_err(|fault| fault.to_status())?;
        Ok(ForwardPolicyResponse {
            policy: Some(info(&revision, PolicyInfo::default())),
            digest: revision.stamp.digest.clone(),
        })
    }
}
