//! What would happen to a call: the decision of this node, then that of each provider.

use crate::{
    auth::{Access, Caller},
    config::Listener,
    error::{Fault, Reason},
    rpc::{Parts, members},
    server::{listener::users, local},
};
use p2p_core::{
    MethodPath, NodeId, Principal, SpiffeId, TokenHolder,
    policy::{Allow, Decision, Policy, Requester, Rules, Workload},
};
use p2p_proto::v1::{
    ExplainForwardedRequest, ExplainRequest, ExplainResponse, policy_service_client::PolicyServiceClient,
};
use std::{collections::BTreeSet, fmt::Display, sync::Arc, time::Duration};

/// How long providers have to say what their own `access` does.
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a node of a workload has, which asks the providers in turn.
const HOME_TIMEOUT: Duration = Duration::from_secs(3);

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
    ExplainResponse {
        allowed: decision.as_ref().is_ok_and(|decision| decision.allowed),
        reason: decision.as_ref().map_or_else(ToString::to_string, |decision| decision.reason(requester)),
        ..ExplainResponse::default()
    }
}

/// For a call that enters at this node.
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
            ..explain(parts, requester, &path, false).await
        });
    }
    let who: Allow = request.principal.parse().map_err(|error| invalid("principal", error))?;
    let policy = parts.router.auth().cluster_policy().policy().cloned().unwrap_or_default();
    let who = as_meant(who, &policy);
    let workload = who.workload().and_then(|name| policy.workloads.get(name));
    // A node's question is not passed on, so there are no loops.
    if let Some(workload) =
        workload.filter(|it| !it.runs_on(&parts.facts.node) && caller.connection.peer().is_none())
    {
        return Ok(at_home(parts, &policy, workload, &path).await);
    }
    let user = local_user(parts, &who).await?;
    let principal = who.example(parts.gossip.cluster());
    let mut requester = match &user {
        Some(user) => user.requester(path.as_str()),
        None => Requester { workload: who.workload(), ..Requester::of(&principal) },
    };
    let is_raw = parts.running.in_force().listeners.iter().any(|it| is_raw_entry(it, &requester, &path));
    if is_raw {
        // Root is an operator only on the socket.
        requester.principal = &Principal::Anonymous;
    }
    let mut response = explain(parts, requester, &path, is_raw).await;
    let on_socket =
        user.as_ref().filter(|_| is_raw && !response.allowed).map(|it| it.requester(path.as_str()));
    if on_socket.is_some_and(|it| parts.router.auth().decide(&it, path.as_str()).is_ok_and(|it| it.allowed)) {
        response.reason += "; but this node admits the user on its socket, as for `p2pctl services connect`";
    }
    match (&who, who.workload()) {
        (_, Some(name)) if workload.is_none() => {
            response.reason = format!("the policy declares no workload {name}")
        }
        (Allow::Subject(_), None) => response.reason += "; this is for a token with that subject",
        _ => {}
    }
    Ok(ExplainResponse { principal: who.to_string(), ..response })
}

/// A bare name means the workload of that name, unless a rule lists it as the subject of a token.
fn as_meant(who: Allow, policy: &Policy) -> Allow {
    let is_workload = matches!(&who, Allow::Subject(name) if policy.workloads.contains_key(name.as_str()))
        && !policy.access.entries().iter().any(|rule| rule.allow.contains(&who));
    format!("workload:{who}").parse().ok().filter(|_| is_workload).unwrap_or(who)
}

/// For a workload that does not run here: what the first of its live nodes says.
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
    ExplainResponse { principal, reason, ..explain(parts, requester, path, false).await }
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
    let auth = parts.router.auth();
    let workload =
        who.workload().and_then(|name| auth.cluster_policy().policy()?.workloads.get(name).cloned());
    let uid = match (
        who,
        workload.filter(|workload| !workload.user.is_empty() && workload.runs_on(&parts.facts.node)),
    ) {
        (Allow::User(uid), _) => Some(*uid),
        (_, Some(workload)) => users::uid_of(workload.user).await,
        (_, None) => None,
    };
    let Some(uid) = uid else { return Ok(None) };
    let connection = local::connection_of_user(uid, parts.gossip.pool().identity()).await;
    auth.authenticate(&Arc::new(connection), &mut http::HeaderMap::new()).map(Some)
}

async fn explain(
    parts: &Parts,
    requester: Requester<'_>,
    path: &MethodPath,
    is_raw: bool,
) -> ExplainResponse {
    let (here, state) = (&parts.facts.node, Arc::clone(&parts.router.auth().cluster_policy()));
    let route = state.route(Access::Authenticated, path.as_str());
    let decision = parts.router.auth().decide(&requester, path.as_str());
    let decision = if is_raw { decision.map(Decision::at_raw_listener) } else { decision };
    let mut explained = ExplainResponse {
        node_id: here.to_string(),
        route: route.map(ToString::to_string).unwrap_or_default(),
        endpoints: parts.router.explain(path, route),
        ..response(&decision, &requester)
    };
    let Some(decision) = decision.ok().filter(|decision| decision.allowed) else { return explained };
    let needs_rule =
        parts.router.registry().find(path.as_wire()).is_some_and(|it| it.protocol().needs_rule());
    let at_listener = decision.at_raw_listener();
    if needs_rule && !at_listener.allowed {
        explained.reason = format!("{}; but {}", explained.reason, at_listener.reason(&requester));
    }
    let entry = SpiffeId::new(parts.gossip.cluster().clone(), parts.facts.role, here.clone());
    let forwarded = requester.presented(decision.identity).forwarded(&entry);
    let chosen = explained.endpoints.iter().filter(|it| it.chosen).filter_map(|it| it.node_id.parse().ok());
    let chosen: BTreeSet<NodeId> = chosen.collect();
    let request = request_for(&forwarded, path);
    let ask = |_: &NodeId, connection| {
        let request = request.clone();
        async move { PolicyServiceClient::new(connection).explain_forwarded(request).await }
    };
    let others = chosen.iter().filter(|node| *node != here).cloned().collect();
    let mut refusals = Vec::new();
    for (node, asked) in members::ask(parts, others, PROVIDER_TIMEOUT, ask).await {
        // Of a provider that is older or silent, only the policy is known.
        let by_policy = |_| response(&state.decide(&Rules::default(), &forwarded, path.as_str()), &forwarded);
        let ExplainResponse { allowed: false, reason, .. } = asked.unwrap_or_else(by_policy) else {
            continue;
        };
        let rows = explained.endpoints.iter_mut().filter(|it| it.node_id == node.as_str() && it.chosen);
        rows.for_each(|row| row.reason = format!("{}; it refuses the call", row.reason));
        refusals.push(format!("{node} refuses it: {reason}"));
    }
    if let Some(first) = refusals.first() {
        explained.allowed = refusals.len() < chosen.len();
        explained.reason = format!("{}; but {first}", explained.reason);
    }
    explained
}

fn request_for(requester: &Requester<'_>, path: &MethodPath) -> ExplainForwardedRequest {
    let mut request = ExplainForwardedRequest::default();
    request.method = path.to_string();
    request.workload = requester.workload.unwrap_or_default().to_owned();
    (request.in_scope, request.subject_vouched) = (requester.in_scope, requester.subject_vouched);
    match requester.principal {
        Principal::Anonymous => {}
        Principal::Certificate(id) => request.certificate = id.to_string(),
        Principal::Token(holder) => request.subject = holder.subject.to_string(),
    }
    request
}

/// For a call that `entry` would forward.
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
        workload: Some(request.workload.as_str()).filter(|name| !name.is_empty()),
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
        let policy = crate::config::policy::parse(document).unwrap().policy;
        for (name, meant) in [("orders", "workload:orders"), ("mail", "mail"), ("other", "other")] {
            assert_eq!(as_meant(name.parse().unwrap(), &policy).to_string(), meant);
        }
    }
}
