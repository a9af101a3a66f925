//! Turns the name of a principal into a caller of this node, and finds the way by which its call would enter.

use super::{Explainer, simulate::EntryPoint};
use crate::server::{listener::users, local};
use p2p_auth::Caller;
use p2p_config::Listener;
use p2p_policy::{Allow, Policy, Requester};
use p2p_proto::v1::ExplainResponse;
use p2p_transport::error::Fault;
use p2p_types::{MethodPath, Principal};
use std::sync::Arc;

/// Rules read a bare name, such as `orders`, as the subject of a token. Users mostly mean the workload of that name, so this
/// returns that workload, unless a rule lists the subject.
pub(super) fn resolve_bare_name(named_caller: Allow, policy: &Policy) -> Allow {
    let Allow::Subject(name) = &named_caller else { return named_caller };
    let is_workload = policy.workloads.contains_key(name.as_str());
    let is_listed = policy.access.entries().iter().any(|rule| rule.allow.contains(&named_caller));
    if !is_workload || is_listed {
        return named_caller;
    }
    format!("workload:{named_caller}").parse().unwrap_or(named_caller)
}

impl Explainer {
    /// Simulates a call that `named_caller` makes at this node: through a listener for that one service if this node has such a
    /// listener, and else at the socket or the TLS port.
    pub(super) async fn simulate_call_by(
        &self,
        named_caller: &Allow,
        path: &MethodPath,
    ) -> Result<ExplainResponse, Fault> {
        let user = self.local_user(named_caller).await?;
        let principal = named_caller.example(self.local.gossip.cluster());
        let requester = match &user {
            Some(user) => user.requester(path.as_str()),
            None => Requester { workload: named_caller.workload(), ..Requester::of(&principal) },
        };
        let has_raw_listener =
            self.running.listeners().iter().any(|listener| is_raw_listener_for(listener, &requester, path));
        if !has_raw_listener {
            return Ok(self.simulate_call(requester, path, EntryPoint::Other).await);
        }

        // At the socket, root and the node's own user have the node's principal. At a listener, they are ordinary users.
        let at_listener = Requester { principal: &Principal::Anonymous, ..requester };
        let mut response = self.simulate_call(at_listener, path, EntryPoint::RawListener).await;
        if !response.allowed && user.is_some() {
            let on_socket = self.auth.decide(&requester, path.as_str());
            if on_socket.is_ok_and(|decision| decision.allowed) {
                response.reason +=
                    "; but this node allows the user on its socket, as for `p2pctl services connect`";
            }
        }
        Ok(response)
    }

    /// Authenticates `named_caller` as if it called on the socket. `None` unless it names a user of this host, or that user's
    /// workload.
    async fn local_user(&self, named_caller: &Allow) -> Result<Option<Caller>, Fault> {
        let Some(uid) = self.local_uid(named_caller).await else { return Ok(None) };
        let connection = local::connection_of_user(uid, self.local.gossip.pool().identity()).await;
        self.auth.authenticate(&Arc::new(connection), &mut http::HeaderMap::new()).map(Some)
    }

    /// The Unix user on this host that `named_caller` names, directly or as a workload that runs here.
    async fn local_uid(&self, named_caller: &Allow) -> Option<u32> {
        if let Allow::User(uid) = named_caller {
            return Some(*uid);
        }
        let name = named_caller.workload()?;
        let workload = self.auth.cluster_policy().policy()?.workloads.get(name)?.clone();
        if workload.user.is_empty() || !workload.runs_on(&self.local.id) {
            return None;
        }
        users::uid_of(workload.user).await
    }
}

/// Whether `listener` turns connections into calls of `path` by `requester`.
fn is_raw_listener_for(listener: &Listener, requester: &Requester<'_>, path: &MethodPath) -> bool {
    let is_caller = match &listener.workload {
        Some(workload) => requester.workload == Some(workload.as_str()),
        None => requester.uid.is_some() || requester.workload.is_some(),
    };
    let prefix = listener.namespace.as_ref().map(|namespace| format!("{namespace}.")).unwrap_or_default();
    is_caller
        && listener.service.as_ref().is_some_and(|service| format!("{prefix}{service}") == path.service())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_name_means_its_workload_unless_a_rule_lists_the_subject() {
        let document = "workloads: {orders: {nodes: [n], user: a}, mail: {nodes: [n], user: b}}\n\
                        access: [{methods: ['*'], allow: [mail]}]";
        let policy = p2p_config::policy::parse(document).unwrap().policy;
        for (name, expected) in [("orders", "workload:orders"), ("mail", "mail"), ("other", "other")] {
            assert_eq!(resolve_bare_name(name.parse().unwrap(), &policy).to_string(), expected);
        }
    }
}
