//! `p2pctl rpc explain`: what would happen to a call, without making it.
//!
//! | step | file |
//! |---|---|
//! | 1. Resolve who would call: the requesting client, or the principal that it names. | `mod`, `principal` |
//! | 2. If that is a workload of other hosts, pass the question to one of its nodes, where its calls would enter. | `mod` |
//! | 3. Simulate the call at this node as its entry node: the decision, the route and the endpoints. | `simulate` |
//! | 4. Ask the chosen providers whether their own `access` would refuse the call. | `providers` |

mod principal;
mod providers;
mod simulate;

pub(super) use providers::explain_at_provider;

use crate::{local_node::LocalNode, rpc::members};
use p2p_auth::{Auth, Caller};
use p2p_config::RunningConfig;
use p2p_policy::{Allow, Decision, Policy, Requester, Workload};
use p2p_proto::v1::{ExplainRequest, ExplainResponse, policy_service_client::PolicyServiceClient};
use p2p_proxy::{registry::Registry, router::Router};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{MethodPath, NodeId, Principal};
use simulate::EntryPoint;
use std::{fmt::Display, sync::Arc, time::Duration};

/// How long a node of a workload has to respond. That node then queries the providers, so this exceeds their timeout.
const WORKLOAD_NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// Explains calls that would enter the cluster at this node.
#[derive(Debug)]
pub(crate) struct Explainer {
    pub local: LocalNode,
    pub auth: Arc<Auth>,
    pub registry: Arc<Registry>,
    pub router: Arc<Router>,
    pub running: RunningConfig,
}

impl Explainer {
    /// Handles `PolicyService/Explain`, for the principal that the request names, or else for `caller`.
    pub(super) async fn explain(
        &self,
        caller: &Caller,
        request: &ExplainRequest,
    ) -> Result<ExplainResponse, Fault> {
        let path = parse_user_method(&request.method)?;
        if request.principal.is_empty() {
            let requester = Requester { forwarded_by: None, ..caller.requester(path.as_str()) };
            let response = self.simulate_call(requester, &path, EntryPoint::Other).await;
            return Ok(ExplainResponse { principal: caller.name(), ..response });
        }

        let named_caller: Allow = request.principal.parse().map_err(|error| invalid("principal", error))?;
        let policy = self.auth.cluster_policy().policy().cloned().unwrap_or_default();
        let named_caller = principal::resolve_bare_name(named_caller, &policy);
        let workload = named_caller.workload().and_then(|name| policy.workloads.get(name));
        // A workload that does not run here is explained by one of its own nodes. A request from a node is never forwarded
        // again, so there are no loops.
        let is_from_node = caller.connection.peer().is_some();
        if let Some(workload) = workload
            && !workload.runs_on(&self.local.id)
            && !is_from_node
        {
            if let Some(response) = self.forward_to_workload_node(workload, &path).await {
                return Ok(response);
            }
            return Ok(self.estimate_from_policy(&policy, workload, &path).await);
        }

        // Any other caller is simulated here.
        let mut response = self.simulate_call_by(&named_caller, &path).await?;
        if let Some(name) = named_caller.workload() {
            if workload.is_none() {
                response.reason = format!("the policy declares no workload {name}");
            }
        } else if matches!(named_caller, Allow::Subject(_)) {
            response.reason += "; this is for a token with that subject";
        }
        Ok(ExplainResponse { principal: named_caller.to_string(), ..response })
    }

    /// Passes the question to the first live node of a `workload` that does not run here. `None` if there is no such node, or it
    /// does not respond.
    async fn forward_to_workload_node(
        &self,
        workload: &Workload,
        path: &MethodPath,
    ) -> Option<ExplainResponse> {
        let view = self.local.view();
        let (node, _) =
            view.members.iter().find(|(node, member)| workload.runs_on(node) && member.may_serve())?;
        let principal = format!("workload:{}", workload.name);
        let send = |_: &NodeId, connection| {
            let request = ExplainRequest { method: path.to_string(), principal: principal.clone() };
            async move { PolicyServiceClient::new(connection).explain(request).await }
        };
        let (node, result) =
            members::request_all(&self.local.gossip, vec![node.clone()], WORKLOAD_NODE_TIMEOUT, send)
                .await
                .pop()?;
        let response = result.ok()?;
        let here = &self.local.id;
        let reason =
            format!("{}; {node} was asked, since the workload does not run on {here}", response.reason);
        Some(ExplainResponse { node_id: node.to_string(), principal, reason, ..response })
    }

    /// The fallback of [`Self::forward_to_workload_node`]. The verdict, route and endpoints are those of a call by the workload
    /// at this node, where it does not run. That verdict alone would mislead, so the reason says what the policy would decide at
    /// one of the workload's own nodes, if that node has no `access` rules.
    async fn estimate_from_policy(
        &self,
        policy: &Policy,
        workload: &Workload,
        path: &MethodPath,
    ) -> ExplainResponse {
        let here = &self.local.id;
        let principal = format!("workload:{}", workload.name);
        let requester =
            Requester { workload: Some(workload.name.as_str()), ..Requester::of(&Principal::Anonymous) };
        let by_policy = policy.decide_typical(&requester, path.as_str());
        let nodes = workload.nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let reason = format!(
            "the workload does not run on {here}, and no node of it ({nodes}) has responded; there it {} call, as {}",
            if by_policy.allowed { "may" } else { "may not" },
            by_policy.reason(&requester)
        );
        ExplainResponse { principal, reason, ..self.simulate_call(requester, path, EntryPoint::Other).await }
    }
}

fn invalid(field: &str, error: impl Display) -> Fault {
    Fault::new(Reason::InvalidArgument, format!("{field}: {error}"))
}

/// Parses the method to explain, which must be one of a user service.
fn parse_user_method(text: &str) -> Result<MethodPath, Fault> {
    let path: MethodPath = text.parse().map_err(|error| invalid("method", error))?;
    if path.is_reserved() {
        let message = format!("{path} belongs to the nodes; a policy covers user services only");
        return Err(Fault::new(Reason::InvalidArgument, message));
    }
    Ok(path)
}

/// A response that has only a `decision` and its reason.
fn response_for(decision: &Result<Decision, Fault>, requester: &Requester<'_>) -> ExplainResponse {
    match decision {
        Ok(decision) => ExplainResponse {
            allowed: decision.allowed,
            reason: decision.reason(requester),
            ..ExplainResponse::default()
        },
        Err(fault) => {
            ExplainResponse { allowed: false, reason: fault.to_string(), ..ExplainResponse::default() }
        }
    }
}
