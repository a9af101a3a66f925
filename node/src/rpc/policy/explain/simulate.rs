//! Simulates a call that enters the cluster at this node.

use super::{
    Explainer,
    providers::{ProviderRefusal, collect_refusals},
    response_for,
};
use p2p_auth::Access;
use p2p_policy::{Decision, Requester};
use p2p_proto::v1::ExplainResponse;
use p2p_types::{MethodPath, NodeId};
use std::{collections::BTreeSet, sync::Arc};

/// Where a call enters this node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryPoint {
    /// At a listener that turns each connection into a call of one service. Only a rule admits a caller there, never a default.
    RawListener,
    /// At the socket, the TLS port, or a listener for all services.
    Other,
}

impl Explainer {
    /// The decision of this node and the call's route. If this node admits the call, adds what the chosen providers decide.
    pub(super) async fn simulate_call(
        &self,
        requester: Requester<'_>,
        path: &MethodPath,
        entry: EntryPoint,
    ) -> ExplainResponse {
        let here = &self.local.id;
        let state = Arc::clone(&self.auth.cluster_policy());
        let route = state.route(Access::UserService, path.as_str());
        let mut decision = self.auth.decide(&requester, path.as_str());
        if entry == EntryPoint::RawListener {
            decision = decision.map(Decision::without_defaults);
        }
        let mut explained = ExplainResponse {
            node_id: here.to_string(),
            route: route.map(ToString::to_string).unwrap_or_default(),
            endpoints: self.router.explain(path, route),
            ..response_for(&decision, &requester)
        };
        let Ok(decision) = decision else { return explained };
        let method = self.registry.find(path.as_wire());
        let is_here = method.as_ref().is_some_and(|method| method.is_here());
        // A decision is *left to the provider* if only a provider's own `access` can admit the caller. If this node provides the
        // method itself, it has just applied its own `access`, so its denial is final.
        let is_forwarded = decision.allowed || (decision.is_left_to_provider && !is_here);
        if !is_forwarded {
            return explained;
        }

        // A TCP or HTTP service is mostly called at a listener, where no default admits a caller. So warn if this caller is
        // admitted by a default, and by no rule.
        let needs_rule = method.is_some_and(|method| method.protocol().needs_rule());
        let at_listener = decision.without_defaults();
        if needs_rule && decision.allowed && !at_listener.allowed {
            explained.reason = format!("{}; but {}", explained.reason, at_listener.reason(&requester));
        }

        // Each provider decides again, about the caller as this node would present it.
        let own_id = self.local.spiffe_id();
        let forwarded = requester.presented(decision.identity).forwarded(&own_id);
        let providers = chosen_nodes(&explained);
        let refusals = collect_refusals(&self.local, &state, &providers, &forwarded, path).await;
        if decision.is_left_to_provider {
            // No provider admits the caller, or none is chosen, so this node's denial stands.
            if refusals.len() == providers.len() {
                return explained;
            }
            explained.allowed = true;
            explained.reason = "no policy rule lists the caller, but a provider allows it".to_owned();
        }
        add_refusals(&mut explained, &refusals, providers.len());
        explained
    }
}

/// The nodes to which the route may send the call.
fn chosen_nodes(explained: &ExplainResponse) -> BTreeSet<NodeId> {
    let chosen = explained.endpoints.iter().filter(|endpoint| endpoint.chosen);
    chosen.filter_map(|endpoint| endpoint.node_id.parse().ok()).collect()
}

/// Marks the endpoints that refuse the call, and gives the first reason. The call stays allowed unless all providers refuse.
fn add_refusals(explained: &mut ExplainResponse, refusals: &[ProviderRefusal], provider_count: usize) {
    let Some(first) = refusals.first() else { return };
    explained.allowed = refusals.len() < provider_count;
    explained.reason = format!("{}; but {} refuses it: {}", explained.reason, first.node, first.reason);
    for endpoint in &mut explained.endpoints {
        if endpoint.chosen && refusals.iter().any(|refusal| refusal.node.as_str() == endpoint.node_id) {
            endpoint.reason += "; it refuses the call";
        }
    }
}
