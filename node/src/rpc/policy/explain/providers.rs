//! `PolicyService/ExplainForwarded`: the entry node asks each provider, because only a provider knows its own `access` rules.

use super::{invalid, parse_user_method, response_for};
use crate::{local_node::LocalNode, rpc::members};
use p2p_auth::{Auth, PolicyState};
use p2p_policy::{Requester, Rules};
use p2p_proto::v1::{ExplainForwardedRequest, ExplainResponse, policy_service_client::PolicyServiceClient};
use p2p_transport::error::Fault;
use p2p_types::{MethodPath, NodeId, Principal, SpiffeId, TokenHolder};
use std::{collections::BTreeSet, time::Duration};

/// How long providers have to say what their own `access` does.
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(2);

/// A provider that would refuse a call.
pub(super) struct ProviderRefusal {
    pub(super) node: NodeId,
    pub(super) reason: String,
}

/// Asks the `providers`, apart from this node, about the call of `forwarded`. Returns the providers that would refuse it.
pub(super) async fn collect_refusals(
    local: &LocalNode,
    state: &PolicyState,
    providers: &BTreeSet<NodeId>,
    forwarded: &Requester<'_>,
    path: &MethodPath,
) -> Vec<ProviderRefusal> {
    let request = request_for(forwarded, path);
    let send = |_: &NodeId, connection| {
        let request = request.clone();
        async move { PolicyServiceClient::new(connection).explain_forwarded(request).await }
    };
    let others = providers.iter().filter(|node| **node != local.id).cloned().collect();
    let mut refusals = Vec::new();
    for (node, response) in members::request_all(&local.gossip, others, PROVIDER_TIMEOUT, send).await {
        let verdict = match response {
            Ok(verdict) => verdict,
            // If a provider does not respond, only the policy's decision is known.
            Err(_) => response_for(&state.decide(&Rules::default(), forwarded, path.as_str()), forwarded),
        };
        if !verdict.allowed {
            refusals.push(ProviderRefusal { node, reason: verdict.reason });
        }
    }
    refusals
}

/// Describes `requester` to a provider. [`explain_at_provider`] reads it back.
fn request_for(requester: &Requester<'_>, path: &MethodPath) -> ExplainForwardedRequest {
    let mut request = ExplainForwardedRequest {
        method: path.to_string(),
        workload: requester.workload.unwrap_or_default().to_owned(),
        in_scope: requester.in_scope,
        subject_vouched: requester.subject_vouched,
        ..ExplainForwardedRequest::default()
    };
    match requester.principal {
        Principal::Anonymous => {}
        Principal::Certificate(id) => request.certificate = id.to_string(),
        Principal::Token(holder) => request.subject = holder.subject.to_string(),
    }
    request
}

/// Explains what this node, as a provider, decides about a call that the node `entry` would forward.
pub(in crate::rpc::policy) fn explain_at_provider(
    auth: &Auth,
    entry: &SpiffeId,
    request: &ExplainForwardedRequest,
) -> Result<ExplainResponse, Fault> {
    let path = parse_user_method(&request.method)?;
    let principal = match (request.certificate.as_str(), request.subject.as_str()) {
        ("", "") => Principal::Anonymous,
        (id, "") => Principal::Certificate(id.parse().map_err(|error| invalid("certificate", error))?),
        (_, subject) => {
            let subject = subject.parse().map_err(|error| invalid("subject", error))?;
            Principal::Token(TokenHolder { subject, jti: "".into() })
        }
    };
    let requester = Requester {
        workload: if request.workload.is_empty() { None } else { Some(request.workload.as_str()) },
        in_scope: request.in_scope,
        subject_vouched: request.subject_vouched,
        ..Requester::of(&principal)
    };
    let requester = requester.forwarded(entry);
    Ok(response_for(&auth.decide(&requester, path.as_str()), &requester))
}
