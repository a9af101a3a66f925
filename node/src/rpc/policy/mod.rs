//! `p2p.v1.PolicyService`: reading, applying and explaining the cluster's policy.

use super::{Parts, caller, coordinator_only, note};
use crate::{
    auth::{Access, Caller},
    error::{Fault, Reason},
    registry::{LocalService, ServiceError},
    schema::Schema,
};
use p2p_cluster::policy::{Change, PolicyKeeper};
use p2p_core::{
    MethodPath,
    gossip::View,
    policy::{Allow, Revision, as_caller},
};
use p2p_proto::v1::{
    ApplyPolicyRequest, ExplainRequest, ExplainResponse, GetPolicyRequest, PolicyInfo,
    policy_service_server::{PolicyService, PolicyServiceServer},
};
use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};
use tonic::{Request, Response, Status};

/// How long an apply waits for the members to enforce it.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of members that a response names.
const MISSING_MAX: usize = 100;

/// The service, for the registry.
pub(crate) fn service(parts: &Parts, keeper: Arc<PolicyKeeper>) -> Result<LocalService, ServiceError> {
    let server = PolicyServiceServer::new(Policies { parts: parts.clone(), keeper });
    LocalService::new(decompressing!(server), Arc::new(Schema::built_in(p2p_proto::DESCRIPTORS)))
}

#[derive(Debug)]
struct Policies {
    parts: Parts,
    keeper: Arc<PolicyKeeper>,
}

#[tonic::async_trait]
impl PolicyService for Policies {
    async fn get_policy(&self, request: Request<GetPolicyRequest>) -> Result<Response<PolicyInfo>, Status> {
        let held = self.parts.gossip.policy().borrow().0.clone();
        let revision = if request.get_ref().discarded { held.discarded } else { held.current };
        let view = self.parts.gossip.view().borrow().clone();
        Ok(Response::new(revision.map(|revision| info(&revision, &view)).unwrap_or_default()))
    }

    async fn apply_policy(
        &self,
        request: Request<ApplyPolicyRequest>,
    ) -> Result<Response<PolicyInfo>, Status> {
        let (by, (_, extensions, message)) =
            (caller(request.extensions())?.proven().to_string(), request.into_parts());
        let ApplyPolicyRequest { base_version, document, rollback } = message;
        note(&extensions, || {
            format!("{} on version {base_version}", if rollback { "rollback" } else { "document" })
        });
        coordinator_only(&self.parts).map_err(|fault| fault.to_status())?;
        let (keeper, change) =
            (self.keeper.clone(), if rollback { Change::Rollback } else { Change::Document(document) });
        // In a task, so that a caller that goes away cannot leave it stored but not spread.
        let applied = tokio::spawn(async move { keeper.apply(change, base_version, by).await }).await;
        let revision = applied.map_err(Fault::internal).flatten().map_err(|fault| fault.to_status())?;
        let mut view = self.parts.gossip.view();
        tokio::time::timeout(SPREAD_TIMEOUT, view.wait_for(|view| missing(&revision, view).next().is_none()))
            .await
            .ok();
        let view = view.borrow().clone();
        Ok(Response::new(info(&revision, &view)))
    }

    async fn explain(&self, request: Request<ExplainRequest>) -> Result<Response<ExplainResponse>, Status> {
        let explained = self.explain_for(&*caller(request.extensions())?, request.get_ref());
        explained.map(Response::new).map_err(|fault| fault.to_status())
    }
}

impl Policies {
    fn explain_for(&self, caller: &Caller, request: &ExplainRequest) -> Result<ExplainResponse, Fault> {
        let invalid = |why: String| Fault::new(Reason::InvalidArgument, why);
        let path: MethodPath = request.method.parse().map_err(|error| invalid(format!("method: {error}")))?;
        if path.is_reserved() {
            return Err(invalid(format!("{path} belongs to the nodes; a policy covers user services only")));
        }
        let (router, auth) = (&self.parts.router, self.parts.router.auth());
        let (principal, (allowed, reason)) = if request.principal.is_empty() {
            (caller.name(), auth.explain(caller, None, path.as_str()))
        } else {
            let who: Allow =
                request.principal.parse().map_err(|error| invalid(format!("principal: {error}")))?;
            let cluster = self.parts.gossip.cluster();
            (
                who.to_string(),
                as_caller(&who, cluster, |other| auth.explain(caller, Some(other), path.as_str())),
            )
        };
        let state = auth.cluster_policy();
        let route = state.route(Access::Authenticated, path.as_str());
        let method = router.registry().find(path.as_wire());
        Ok(ExplainResponse {
            node_id: self.parts.facts.node.to_string(),
            principal,
            allowed,
            reason,
            route: route.map(ToString::to_string).unwrap_or_default(),
            endpoints: method.map(|method| router.explain(&method, route)).unwrap_or_default(),
        })
    }
}

/// The live members that do not enforce `revision`.
fn missing<'a>(revision: &'a Revision, view: &'a View) -> impl Iterator<Item = &'a str> {
    let live = view.members.iter().filter(|(_, member)| member.may_serve());
    let lacking = live.filter(|(_, member)| {
        member.records.node.policy.as_ref().is_none_or(|stamp| stamp.digest != revision.stamp.digest)
    });
    lacking.map(|(node, _)| node.as_str())
}

fn info(revision: &Revision, view: &View) -> PolicyInfo {
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let nodes = count(view.members.values().filter(|member| member.may_serve()).count());
    PolicyInfo {
        version: revision.content.version,
        document: revision.content.document.clone(),
        applied_by: revision.content.applied_by.clone(),
        applied_at: Some((UNIX_EPOCH + Duration::from_millis(revision.content.applied_at_ms)).into()),
        nodes,
        enforced: nodes - count(missing(revision, view).count()),
        missing: missing(revision, view).take(MISSING_MAX).map(str::to_owned).collect(),
    }
}
