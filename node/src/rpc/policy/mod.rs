//! `p2p.v1.PolicyService`: reading, applying and explaining the cluster's policy.
//!
//! | file | question |
//! |---|---|
//! | `inventory` | Does the cluster have what a policy names? |
//! | `signer` | Which coordinator signs a change? |
//! | `splits` | Which services would a split leave without an instance? |
//! | `spread` | Which members enforce a version? |
//! | `unopened` | Which members have not opened a new listener? |
//! | `explain` | What would happen to a call? |

mod explain;
mod inventory;
mod signer;
mod splits;
mod spread;
mod unopened;

pub(crate) use explain::Explainer;

use super::{
    audit_target, caller, calling_peer, coordinator_only, from_coordinator, insight::LocalListeners,
};
use crate::local_node::LocalNode;
use inventory::Survey;
use p2p_auth::Auth;
use p2p_cluster::policy::{PolicyStore, Review, Version};
use p2p_gossip::policy::Revision;
use p2p_proto::{
    Timestamp,
    v1::{
        ApplyPolicyRequest, AwaitPolicyRequest, AwaitPolicyResponse, CheckPolicyRequest, CheckPolicyResponse,
        ExplainForwardedRequest, ExplainRequest, ExplainResponse, FindUsersRequest, FindUsersResponse,
        ForwardPolicyRequest, ForwardPolicyResponse, GetPolicyHistoryRequest, GetPolicyRequest,
        PolicyHistory, PolicyInfo, policy_service_server::PolicyService,
    },
};
use p2p_transport::error::{Fault, Reason};
use p2p_types::POLICY_CONFLICT;
use std::{
    sync::Arc,
    time::{Duration, Instant, UNIX_EPOCH},
};
use tonic::{Request, Response, Status};

/// How long an apply waits for the members to enforce it.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a read of the policy waits for the members that have not confirmed it yet.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Policies {
    local: LocalNode,
    auth: Arc<Auth>,
    store: Arc<PolicyStore>,
    listeners: LocalListeners,
    explainer: Explainer,
    confirmations: spread::Confirmations,
}

impl Policies {
    pub(crate) fn new(
        local: LocalNode,
        auth: Arc<Auth>,
        store: Arc<PolicyStore>,
        listeners: LocalListeners,
        explainer: Explainer,
    ) -> Self {
        Self { local, auth, store, listeners, explainer, confirmations: spread::Confirmations::default() }
    }

    /// Describes the newest `revision`, after the members have had `timeout` to enforce it.
    async fn describe_after_spread(&self, revision: &Revision, timeout: Duration) -> PolicyInfo {
        let digest = &revision.stamp.digest;
        let counts =
            self.confirmations.count(&self.local, self.store.enforcement_status(), digest, timeout).await;
        info(revision, counts)
    }

    /// Applies `change`:
    ///
    /// 1. Has a coordinator sign it.
    /// 2. Waits for the members to enforce it.
    /// 3. Fails if a concurrent change has replaced it meanwhile.
    /// 4. Checks that the members have opened its new listeners.
    ///
    /// The response names the members that lack the new version, or have not opened its listeners.
    async fn apply(&self, change: ApplyPolicyRequest, actor: String) -> Result<PolicyInfo, Status> {
        let started = Instant::now();
        let before = self.auth.cluster_policy().policy().cloned();
        let ForwardPolicyResponse { policy, digest } = self.sign(change, actor).await?;
        let PolicyInfo { version, document, applied_by, applied_at, origin, .. } = policy.unwrap_or_default();
        // Clients wait 5 s, of which a silent coordinator may have taken three.
        let timeout = SPREAD_TIMEOUT.saturating_sub(started.elapsed()).max(CONFIRM_TIMEOUT);
        let mut counts =
            self.confirmations.count(&self.local, self.store.enforcement_status(), &digest, timeout).await;
        let stored = self.local.gossip.policy().borrow().versions.current.clone();
        // This change has lost if the stored version is at least as high, and does not descend from it.
        if let Some(winner) = stored
            && winner.content.version >= version
            && !winner.lineage().any(|ancestor| ancestor == digest)
        {
            let message = "a concurrent change at another coordinator has replaced this one; review it with `p2pctl policy diff`";
            let metadata = Some(Box::new((POLICY_CONFLICT, winner.content.version.to_string())));
            return Err(Fault { metadata, ..Fault::new(Reason::Precondition, message) }.to_status());
        }
        let text = document.clone();
        if let Ok(Ok(after)) = tokio::task::spawn_blocking(move || p2p_config::policy::parse(&text)).await {
            unopened::report(
                &self.local,
                &self.listeners,
                before.as_deref(),
                &after.policy,
                version,
                &mut counts,
            )
            .await;
        }
        Ok(PolicyInfo { version, document, applied_by, applied_at, origin, ..counts })
    }

    /// Reviews a policy, and warns of names that the cluster lacks and of workloads that share a Unix user. Also finds
    /// the services that its splits would leave without an instance.
    async fn check(&self, text: String) -> Result<CheckPolicyResponse, Fault> {
        let stored = self.local.gossip.policy().borrow().versions.current.clone();
        let before = self.auth.cluster_policy().policy().cloned().unwrap_or_default();
        let Review { document, refusal, uncovered, warnings: of_providers } =
            self.store.review(text, stored).await?;
        let Survey { inventory, same_user, name_support, silent } =
            inventory::of(&self.local, &self.listeners, &document.policy).await;
        let view = self.local.gossip.expected_members().view_without_retired();
        let compare = move || {
            (document.warnings(Some(&inventory)), splits::side_effects(&view, &before, &document.policy))
        };
        let (mut warnings, side_effects) =
            tokio::task::spawn_blocking(compare).await.map_err(Fault::internal)?;
        warnings.extend(of_providers);
        warnings.extend(same_user.iter().map(|(one, other)| {
            format!(
                "workloads {one} and {other} have the same Unix user, who counts only as {}",
                one.min(other)
            )
        }));
        if silent > 0 {
            warnings.push(format!(
                "Unix users were not checked on {silent} of the members, which did not respond"
            ));
        }
        let name_support =
            name_support.into_iter().map(|(node, support)| (node, i32::from(support))).collect();
        Ok(CheckPolicyResponse {
            warnings,
            same_user,
            refusal: refusal.unwrap_or_default(),
            uncovered,
            name_support,
            side_effects,
        })
    }
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl PolicyService for Policies {
    async fn get_policy(&self, request: Request<GetPolicyRequest>) -> Result<Response<PolicyInfo>, Status> {
        let stored = self.local.gossip.policy().borrow().versions.clone();
        // A discarded version has lost to a concurrent one, as after a partition. Nobody enforces it, so nobody is waited for.
        let revision = if request.get_ref().discarded { stored.discarded } else { stored.current };
        // Why this node refuses calls of user services for lack of the policy; empty if it does not.
        let closed = self.store.enforcement_status().borrow().closed.clone().unwrap_or_default();
        let info = match revision {
            Some(revision) if request.get_ref().discarded => {
                let view = self.local.gossip.expected_members().view_without_retired();
                info(&revision, spread::of_discarded(&view))
            }
            Some(revision) => self.describe_after_spread(&revision, CONFIRM_TIMEOUT).await,
            None => PolicyInfo::default(),
        };
        let from_coordinator = self.local.is_coordinator();
        let applied_by_caller = info.applied_by == caller(request.extensions())?.proven().to_string();
        Ok(Response::new(PolicyInfo { closed, from_coordinator, applied_by_caller, ..info }))
    }

    async fn get_policy_history(
        &self,
        _: Request<GetPolicyHistoryRequest>,
    ) -> Result<Response<PolicyHistory>, Status> {
        coordinator_only(&self.local).map_err(|fault| fault.to_status())?;
        let info = |Version { version, applied_by, applied_at_ms, document }| PolicyInfo {
            version,
            document,
            applied_by,
            applied_at: timestamp(applied_at_ms),
            ..PolicyInfo::default()
        };
        Ok(Response::new(PolicyHistory {
            versions: self.store.history().await.into_iter().map(info).collect(),
        }))
    }

    async fn check_policy(
        &self,
        request: Request<CheckPolicyRequest>,
    ) -> Result<Response<CheckPolicyResponse>, Status> {
        coordinator_only(&self.local).map_err(|fault| fault.to_status())?;
        self.check(request.into_inner().document).await.map(Response::new).map_err(|fault| fault.to_status())
    }

    async fn apply_policy(
        &self,
        request: Request<ApplyPolicyRequest>,
    ) -> Result<Response<PolicyInfo>, Status> {
        let actor = caller(request.extensions())?.proven().to_string();
        let (_, extensions, message) = request.into_parts();
        let ApplyPolicyRequest { base_version, rollback, .. } = message;
        audit_target(&extensions, || {
            format!("{} on version {base_version}", if rollback { "rollback" } else { "document" })
        });
        coordinator_only(&self.local).map_err(|fault| fault.to_status())?;
        // The check runs beside the apply and only adds warnings, so its failure is ignored.
        let check = self.check(message.document.clone());
        let (applied, check) = tokio::try_join!(self.apply(message, actor), async { Ok(check.await.ok()) })?;
        Ok(Response::new(PolicyInfo { check, ..applied }))
    }

    async fn forward_policy(
        &self,
        request: Request<ForwardPolicyRequest>,
    ) -> Result<Response<ForwardPolicyResponse>, Status> {
        from_coordinator(request.extensions())?;
        coordinator_only(&self.local).map_err(|fault| fault.to_status())?;
        self.sign_here(request.into_inner()).await.map(Response::new)
    }

    async fn explain(&self, request: Request<ExplainRequest>) -> Result<Response<ExplainResponse>, Status> {
        let caller = caller(request.extensions())?;
        let explained = self.explainer.explain(&caller, request.get_ref()).await;
        explained.map(Response::new).map_err(|fault| fault.to_status())
    }

    async fn explain_forwarded(
        &self,
        request: Request<ExplainForwardedRequest>,
    ) -> Result<Response<ExplainResponse>, Status> {
        let explained =
            explain::explain_at_provider(&self.auth, &calling_peer(request.extensions())?, request.get_ref());
        explained.map(Response::new).map_err(|fault| fault.to_status())
    }

    async fn await_policy(
        &self,
        request: Request<AwaitPolicyRequest>,
    ) -> Result<Response<AwaitPolicyResponse>, Status> {
        // The call's deadline ends the wait.
        if !spread::await_here(&self.local.gossip, self.store.enforcement_status(), &request.get_ref().digest)
            .await
        {
            return Err(Fault::new(Reason::ShuttingDown, "this node is shutting down").to_status());
        }
        Ok(Response::new(AwaitPolicyResponse {}))
    }

    async fn find_users(
        &self,
        request: Request<FindUsersRequest>,
    ) -> Result<Response<FindUsersResponse>, Status> {
        from_coordinator(request.extensions())?;
        Ok(Response::new(inventory::look_up(request.into_inner(), &self.listeners).await))
    }
}

fn timestamp(unix_ms: u64) -> Option<Timestamp> {
    if unix_ms == 0 {
        return None;
    }
    Some((UNIX_EPOCH + Duration::from_millis(unix_ms)).into())
}

/// Describes `revision`. `counts` supplies the other fields, which say how many members enforce it.
fn info(revision: &Revision, counts: PolicyInfo) -> PolicyInfo {
    PolicyInfo {
        version: revision.content.version,
        document: revision.content.document.clone(),
        applied_by: revision.content.applied_by.clone(),
        applied_at: timestamp(revision.content.applied_at_ms),
        origin: revision.content.origin,
        ..counts
    }
}
