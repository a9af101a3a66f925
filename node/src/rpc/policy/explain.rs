//! What would happen to a call: the decision of this node, then that of each provider.

use crate::{
    rpc::{Parts, members},
    server::{listener::users, local},
};
use p2p_auth::auth::{Access, Caller, PolicyState};
use p2p_config::Listener;
use p2p_core::{
    MethodPath, NodeId, Principal, SpiffeId, TokenHolder,
    policy::{Allow, Decision, Policy, Requester, Rules, Workload},
};
use p2p_proto::v1::{
    ExplainForwardedRequest, ExplainRequest, ExplainResponse, policy_service_client::PolicyServiceClient,
};
use p2p_runtime::error::{Fault, Reason};
use std::{collections::BTreeSet, fmt::Display, sync::Arc, time::Duration};

/// How long providers have to say what their own `access` does.
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a node of a workload has, which asks the providers in turn.
const HOME_TIMEOUT: Duration = Duration::from_secs(3);

/// Where a call enters this node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Entry {
    /// At a listener that turns each connection into a call of one service.
    RawListener,
    Other,
}

fn invalid(field: &str, error: impl Display) -> Fault {
    Fault::new(Reason::InvalidArgument, format!("{field}: {error}"))
}

fn user_method(text: &str) -> Result<MethodPath, Fault> {
    let path: MethodPath = text.parse().map_err(|error| invalid("method", error))?;
    if path.is_reserved() {
        let why = format!("{path} belongs to the nodes; a policy covers user services only");
        return Err(Fault::new(Reason::InvalidArgument, why));
    }
    Ok(path)
}

fn response(decision: &Result<Decision, Fault>, requester: &Requester<'_>) -> ExplainResponse {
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

/// Explains a call that enters at this node, made by the principal that the request names, or else by `caller`.
pub(super) async fn at_entry(
    parts: &Parts,
    caller: &Caller,
    request: &ExplainRequest,
) -> Result<ExplainResponse, Fault> {
    let path = user_method(&request.method)?;
    if request.principal.is_empty() {
        let requester = Requester { forwarded_by: None, ..caller.requester(path.as_str()) };
        return Ok(ExplainResponse {
            principal: caller.name(),
            ..explain(parts, requester, &path, Entry::Other).await
        });
    }
    let who: Allow = request.principal.parse().map_err(|error| invalid("principal", error))?;
    let policy = parts.router.auth().cluster_policy().policy().cloned().unwrap_or_default();
    let who = as_meant(who, &policy);
    let workload = who.workload().and_then(|name| policy.workloads.get(name));
    // A node's question is not passed on, so there are no loops.
    let is_from_node = caller.connection.peer().is_some();
    if let Some(workload) = workload
        && !workload.runs_on(&parts.facts.node)
        && !is_from_node
    {
        return Ok(at_home(parts, &policy, workload, &path).await);
    }

    let mut response = explain_as(parts, &who, &path).await?;
    if let Some(name) = who.workload() {
        if workload.is_none() {
            response.reason = format!("the policy declares no workload {name}");
        }
    } else if matches!(who, Allow::Subject(_)) {
        response.reason += "; this is for a token with that subject";
    }
    Ok(ExplainResponse { principal: who.to_string(), ..response })
}

/// Explains a call that `who` makes at this node: through a raw listener if there is one for it, and else directly.
async fn explain_as(parts: &Parts, who: &Allow, path: &MethodPath) -> Result<ExplainResponse, Fault> {
    let user = local_user(parts, who).await?;
    let principal = who.example(parts.gossip.cluster());
    let requester = match &user {
        Some(user) => user.requester(path.as_str()),
        None => Requester { workload: who.workload(), ..Requester::of(&principal) },
    };
    let has_raw_listener =
        parts.running.listeners().iter().any(|listener| is_raw_entry(listener, &requester, path));
    if !has_raw_listener {
        return Ok(explain(parts, requester, path, Entry::Other).await);
    }

    // Root is an operator only on the socket.
    let at_listener = Requester { principal: &Principal::Anonymous, ..requester };
    let mut response = explain(parts, at_listener, path, Entry::RawListener).await;
    if !response.allowed && user.is_some() {
        let on_socket = parts.router.auth().decide(&requester, path.as_str());
        if on_socket.is_ok_and(|decision| decision.allowed) {
            response.reason +=
                "; but this node admits the user on its socket, as for `p2pctl services connect`";
        }
    }
    Ok(response)
}

/// A bare name means the workload of that name, unless a rule lists it as the subject of a token.
fn as_meant(who: Allow, policy: &Policy) -> Allow {
    let Allow::Subject(name) = &who else { return who };
    let is_workload = policy.workloads.contains_key(name.as_str());
    let is_listed = policy.access.entries().iter().any(|rule| rule.allow.contains(&who));
    if !is_workload || is_listed {
        return who;
    }
    format!("workload:{who}").parse().unwrap_or(who)
}

/// Explains the call of a workload that does not run here, by asking the first of its live nodes. Without a response, this node
/// explains the call, and gives the reason from the policy alone.
async fn at_home(parts: &Parts, policy: &Policy, workload: &Workload, path: &MethodPath) -> ExplainResponse {
    let here = &parts.facts.node;
    let view = parts.gossip.view().borrow().clone();
    let home = view.members.iter().find(|(node, member)| workload.runs_on(node) && member.may_serve());
    let principal = format!("workload:{}", workload.name);
    let ask = |_: &NodeId, connection| {
        let request = ExplainRequest { method: path.to_string(), principal: principal.clone() };
        async move { PolicyServiceClient::new(connection).explain(request).await }
    };
    let homes = home.map(|(node, _)| node.clone()).into_iter().collect();
    if let Some((node, Ok(response))) = members::ask(parts, homes, HOME_TIMEOUT, ask).await.pop() {
        let reason =
            format!("{}; {node} was asked, since the workload does not run on {here}", response.reason);
        return ExplainResponse { node_id: node.to_string(), principal, reason, ..response };
    }
    let requester =
        Requester { workload: Some(workload.name.as_str()), ..Requester::of(&Principal::Anonymous) };
    let by_policy = policy.decide_typical(&requester, path.as_str());
    let nodes = workload.nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let reason = format!(
        "the workload does not run on {here}, and no node of it ({nodes}) has responded; there it {} call, as {}",
        if by_policy.allowed { "may" } else { "may not" },
        by_policy.reason(&requester)
    );
    ExplainResponse { principal, reason, ..explain(parts, requester, path, Entry::Other).await }
}

/// Whether `listener` turns connections into calls of `path` by `requester`.
fn is_raw_entry(listener: &Listener, requester: &Requester<'_>, path: &MethodPath) -> bool {
    let is_caller = match &listener.workload {
        Some(workload) => requester.workload == Some(workload.as_str()),
        None => requester.uid.is_some() || requester.workload.is_some(),
    };
    let prefix = listener.namespace.as_ref().map(|namespace| format!("{namespace}.")).unwrap_or_default();
    is_caller
        && listener.service.as_ref().is_some_and(|service| format!("{prefix}{service}") == path.service())
}

/// The caller that `who` is on the socket, if it names a user of this host, or the workload of one.
async fn local_user(parts: &Parts, who: &Allow) -> Result<Option<Caller>, Fault> {
    let Some(uid) = local_uid(parts, who).await else { return Ok(None) };
    let connection = local::connection_of_user(uid, parts.gossip.pool().identity()).await;
    parts.router.auth().authenticate(&Arc::new(connection), &mut http::HeaderMap::new()).map(Some)
}

/// The Unix user on this host that `who` names, directly or as a workload that runs here.
async fn local_uid(parts: &Parts, who: &Allow) -> Option<u32> {
    if let Allow::User(uid) = who {
        return Some(*uid);
    }
    let name = who.workload()?;
    let workload = parts.router.auth().cluster_policy().policy()?.workloads.get(name)?.clone();
    if workload.user.is_empty() || !workload.runs_on(&parts.facts.node) {
        return None;
    }
    users::uid_of(workload.user).await
}

/// The decision of this node and the call's route. If this node admits the call, adds what the chosen providers decide.
async fn explain(
    parts: &Parts,
    requester: Requester<'_>,
    path: &MethodPath,
    entry: Entry,
) -> ExplainResponse {
    let here = &parts.facts.node;
    let state = Arc::clone(&parts.router.auth().cluster_policy());
    let route = state.route(Access::Authenticated, path.as_str());
    let mut decision = parts.router.auth().decide(&requester, path.as_str());
    if entry == Entry::RawListener {
        decision = decision.map(Decision::at_raw_listener);
    }
    let mut explained = ExplainResponse {
        node_id: here.to_string(),
        route: route.map(ToString::to_string).unwrap_or_default(),
        endpoints: parts.router.explain(path, route),
        ..response(&decision, &requester)
    };
    let Ok(decision) = decision else { return explained };
    if !decision.allowed {
        return explained;
    }

    let needs_rule =
        parts.router.registry().find(path.as_wire()).is_some_and(|method| method.protocol().needs_rule());
    let at_listener = decision.at_raw_listener();
    if needs_rule && !at_listener.allowed {
        explained.reason = format!("{}; but {}", explained.reason, at_listener.reason(&requester));
    }

    let own_id = SpiffeId::new(parts.gossip.cluster().clone(), parts.facts.role, here.clone());
    let forwarded = requester.presented(decision.identity).forwarded(&own_id);
    let providers = chosen_nodes(&explained);
    let refusals = ask_providers(parts, &state, &providers, &forwarded, path).await;
    add_refusals(&mut explained, &refusals, providers.len());
    explained
}

/// The nodes to which the route may send the call.
fn chosen_nodes(explained: &ExplainResponse) -> BTreeSet<NodeId> {
    let chosen = explained.endpoints.iter().filter(|endpoint| endpoint.chosen);
    chosen.filter_map(|endpoint| endpoint.node_id.parse().ok()).collect()
}

/// A provider that would refuse a call.
struct Refusal {
    node: NodeId,
    reason: String,
}

/// Asks the `providers`, apart from this node, about the call of `forwarded`. Returns those that would refuse it.
async fn ask_providers(
    parts: &Parts,
    state: &PolicyState,
    providers: &BTreeSet<NodeId>,
    forwarded: &Requester<'_>,
    path: &MethodPath,
) -> Vec<Refusal> {
    let request = request_for(forwarded, path);
    let ask = |_: &NodeId, connection| {
        let request = request.clone();
        async move { PolicyServiceClient::new(connection).explain_forwarded(request).await }
    };
    let others = providers.iter().filter(|node| **node != parts.facts.node).cloned().collect();
    let mut refusals = Vec::new();
    for (node, asked) in members::ask(parts, others, PROVIDER_TIMEOUT, ask).await {
        let verdict = match asked {
            Ok(verdict) => verdict,
            // Of a provider that is older or silent, only the policy is known.
            Err(_) => response(&state.decide(&Rules::default(), forwarded, path.as_str()), forwarded),
        };
        if !verdict.allowed {
            refusals.push(Refusal { node, reason: verdict.reason });
        }
    }
    refusals
}

/// Marks the endpoints that refuse the call, and gives the first reason. The call stays allowed unless all `providers` refuse.
fn add_refusals(explained: &mut ExplainResponse, refusals: &[Refusal], providers: usize) {
    let Some(first) = refusals.first() else { return };
    explained.allowed = refusals.len() < providers;
    explained.reason = format!("{}; but {} refuses it: {}", explained.reason, first.node, first.reason);
    for endpoint in &mut explained.endpoints {
        if endpoint.chosen && refusals.iter().any(|refusal| refusal.node.as_str() == endpoint.node_id) {
            endpoint.reason += "; it refuses the call";
        }
    }
}

fn request_for(requester: &Requester<'_>, path: &MethodPath) -> ExplainForwardedRequest {
    let mut request = ExplainForwardedRequest::default();
    request.method = path.to_string();
    request.workload = requester.workload.unwrap_or_default().to_owned();
    request.in_scope = requester.in_scope;
    request.subject_vouched = requester.subject_vouched;
    match requester.principal {
        Principal::Anonymous => {}
        Principal::Certificate(id) => request.certificate = id.to_string(),
        Principal::Token(holder) => request.subject = holder.subject.to_string(),
    }
    request
}

/// Explains what this node, as a provider, decides about a call that the node `entry` would forward.
pub(super) fn at_provider(
    parts: &Parts,
    entry: &SpiffeId,
    request: &ExplainForwardedRequest,
) -> Result<ExplainResponse, Fault> {
    let path = user_method(&request.method)?;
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
    Ok(response(&parts.router.auth().decide(&requester, path.as_str()), &requester))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_name_means_its_workload_unless_a_rule_lists_the_subject() {
        let document = "workloads: {orders: {nodes: [n], user: a}, mail: {nodes: [n], user: b}}\n\
                        access: [{methods: ['*'], allow: [mail]}]";
        let policy = p2p_config::policy::parse(document).unwrap().policy;
        for (name, meant) in [("orders", "workload:orders"), ("mail", "mail"), ("other", "other")] {
            assert_eq!(as_meant(name.parse().unwrap(), &policy).to_string(), meant);
        }
    }
}
