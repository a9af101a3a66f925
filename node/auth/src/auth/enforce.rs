//! Enforces the cluster's policy and the node's own `access` on calls of user services. [`Gate`] decides.

use super::{
    Access, Auth, Caller, Withdrawn,
    callers::Outcome,
    listener::{advice_for_bridge, command_to_allow, command_to_allow_caller, lines_to_allow},
    refusal,
};
use arc_swap::Guard;
use p2p_config::Listener;
use p2p_core::{
    MethodPath, NodeId, Principal, SpiffeId,
    policy::{ActsAs, Allow, Decision, Gate, Policy, Requester, Route, Rule, Rules},
};
use p2p_runtime::error::{Fault, Reason};
use std::{hash::Hash, sync::Arc};

/// The cluster's policy at this node.
#[derive(Debug, Default)]
pub enum PolicyState {
    /// The cluster has none.
    #[default]
    Absent,
    /// There may be one that this node lacks, for this reason. User services are closed.
    Awaited(String),
    /// It is in force.
    Active {
        /// The policy.
        policy: Arc<Policy>,
        /// This node.
        node: SpiffeId,
    },
}

impl PolicyState {
    /// The policy, if one is in force.
    pub fn policy(&self) -> Option<&Arc<Policy>> {
        match self {
            Self::Active { policy, .. } => Some(policy),
            Self::Absent | Self::Awaited(_) => None,
        }
    }

    /// Why user services are closed, if they are.
    pub fn awaited(&self) -> Option<&str> {
        if let Self::Awaited(why) = self { Some(why) } else { None }
    }

    /// The route of `path`, a method of the class `access`. Only the methods of user services have routes.
    pub fn route(&self, access: Access, path: &str) -> Option<&Route> {
        if access != Access::Authenticated {
            return None;
        }
        self.policy()?.routes.find_in_any_case(path)
    }

    /// Whether only its name can tell if the user `uid` is a workload at this node.
    pub fn needs_name_of(&self, uid: u32) -> bool {
        let Self::Active { policy, node } = self else { return false };
        policy.workload_of(&node.name, uid, None).is_none()
            && policy.workloads.values().any(|it| it.user_name().is_some() && it.runs_on(&node.name))
    }

    /// Whether a rule opens `path` to anonymous callers.
    pub(super) fn opens(&self, path: &str) -> bool {
        let rule = self.policy().and_then(|policy| policy.access.find(path));
        rule.is_some_and(|rule| rule.allow.contains(&Allow::Anonymous))
    }

    /// Whether the containers on `bridge` are a workload at this node.
    fn names_bridge(&self, bridge: &str) -> bool {
        matches!(self, Self::Active { policy, node } if policy.workload_behind(&node.name, bridge).is_some())
    }

    /// Gives a local user or container its workload, and the caller the identity that it has for `method`.
    pub(super) fn identify(&self, caller: &mut Caller, method: Option<&str>) {
        let Self::Active { policy, node } = self else { return };
        if let Some(workload) = workload_of(caller, policy, &node.name) {
            caller.act_as(&node.cluster, workload);
        }
        // A token is its own proof, which no rule replaces.
        if let Some(path) = method
            && caller.token().is_none()
        {
            caller.present_as(policy.identity(&caller.requester(path), path));
        }
    }

    /// The decision of a node with this policy and the rules `access`.
    ///
    /// # Errors
    ///
    /// While the policy is awaited.
    pub fn decide(
        &self,
        access: &Rules<Rule>,
        requester: &Requester<'_>,
        path: &str,
    ) -> Result<Decision, Fault> {
        let policy = match self {
            Self::Absent => None,
            Self::Active { policy, node } => Some((&**policy, &node.name)),
            Self::Awaited(why) => {
                let text = format!("this node serves no calls until it has the cluster's policy: {why}");
                return Err(Fault::new(Reason::NotProvided, text));
            }
        };
        Ok(Gate { policy, access }.decide(requester, path))
    }
}

/// The workload that `policy` makes of the caller's Unix user at `node`, or else of its container's bridge.
fn workload_of<'p>(caller: &Caller, policy: &'p Policy, node: &NodeId) -> Option<&'p NodeId> {
    if let Some(user) = caller.user()
        && let Some(workload) = policy.workload_of(node, user.uid, caller.connection.user_name())
    {
        return Some(workload);
    }
    policy.workload_behind(node, caller.bridge()?)
}

impl Auth {
    /// The cluster's policy at this node.
    #[doc(hidden)]
    pub fn cluster_policy(&self) -> Guard<Arc<PolicyState>> {
        self.cluster_policy.load()
    }

    /// Puts `state` in force, and ends the streams that it denies.
    #[doc(hidden)]
    pub fn set_cluster_policy(&self, state: PolicyState) {
        self.cluster_policy.store(Arc::new(state));
        self.callers.rules_changed();
        self.policy_changed.notify_waiters();
    }

    /// This node's decision about a call of `path`, a method of a user service.
    #[doc(hidden)]
    pub fn decide(&self, requester: &Requester<'_>, path: &str) -> Result<Decision, Fault> {
        self.cluster_policy.load().decide(&self.policy.load().user_rules, requester, path)
    }

    /// `caller` as it appears in a call of `path` that this node makes on its behalf.
    #[doc(hidden)]
    pub fn on_behalf_of(&self, caller: &Arc<Caller>, access: Access, path: &str) -> Arc<Caller> {
        if access != Access::Authenticated {
            return caller.clone();
        }
        let state = self.cluster_policy.load();
        let Some(policy) = state.policy() else { return caller.clone() };
        match policy.identity(&caller.requester(path), path) {
            ActsAs::Own => caller.clone(),
            other @ (ActsAs::WithoutWorkload | ActsAs::Anonymous) => {
                let mut caller = Caller::clone(caller);
                caller.present_as(other);
                Arc::new(caller)
            }
        }
    }

    /// Checks a call of `path`, a method of a user service. Returns why the policy would deny it if it did not only audit.
    pub(super) fn check_user_call(&self, caller: &Caller, path: &str) -> Result<Option<String>, Fault> {
        let requester = caller.requester(path);
        let mut decision = self.decide(&requester, path)?;
        if caller.connection.via.as_ref().is_some_and(|via| via.needs_rule) {
            decision = decision.at_raw_listener();
        }
        if decision.allowed {
            let would_deny = if decision.audited { Some(decision.reason(&requester)) } else { None };
            return Ok(would_deny);
        }
        // Callers without credentials learn nothing about the policy.
        if requester.is_anonymous() {
            return Err(refusal::needs_credentials(caller, path));
        }
        let mut text = format!("{requester} may not call {path}: {}", decision.reason(&requester));
        if let Some(advice) = self.advice(caller, &requester, &decision, path) {
            text = format!("{text}; {advice}");
        }
        let mut fault = Fault::new(Reason::Denied, text);
        fault.metadata = Some(Box::new(("principal", caller.name())));
        Err(fault)
    }

    /// What would admit a caller whom `decision` denies. Workloads get their advice in the log of their listener. A user of
    /// this host is told to become a workload, and not to be listed under the certificate of its node.
    fn advice(
        &self,
        caller: &Caller,
        requester: &Requester<'_>,
        decision: &Decision,
        path: &str,
    ) -> Option<String> {
        if requester.workload.is_some() {
            return None;
        }
        let state = self.cluster_policy.load();
        let policy = state.policy().map(Arc::as_ref);
        match requester.principal {
            Principal::Anonymous => {
                let uid = requester.uid?;
                if let Some(via) = &caller.connection.via
                    && let Some(command) = command_to_allow(caller, via, policy, path)
                {
                    return Some(format!("an admin can allow it with `{command}`"));
                }
                let advice = "make the user a workload with `p2pctl policy allow`";
                if policy.is_some() {
                    return Some(advice.to_owned());
                }
                Some(format!("{advice}, or without a policy list uid:{uid} in `access`"))
            }
            // No rule makes up for what the token itself lacks.
            Principal::Token(_) if !requester.in_scope || !requester.subject_vouched => None,
            Principal::Token(_) | Principal::Certificate(_) => {
                if requester.uid.is_some() || !decision.is_unlisted() {
                    return None;
                }
                let command = command_to_allow_caller(caller, policy, path)?;
                Some(format!("`{command}` would admit it"))
            }
        }
    }

    /// [`Self::check_user_call`], counted and logged.
    pub(super) fn authorize_user_call(&self, caller: &Caller, path: &str) -> Result<(), Fault> {
        let generation: u64 = self.callers.generation();
        match self.check_user_call(caller, path) {
            Ok(None) => {
                self.callers.count(caller, path, Outcome::Allowed, generation);
                Ok(())
            }
            Ok(Some(reason)) => {
                let pair = self.callers.count(caller, path, Outcome::Audited, generation);
                if let Some(count) = self.callers.warnings.admit((pair, &reason)) {
                    let caller = caller.name();
                    p2p_runtime::warn!(
                        caller,
                        method = path,
                        count,
                        reason,
                        "the policy would deny this call"
                    );
                }
                Ok(())
            }
            // A node that awaits the policy has not judged the caller.
            Err(fault) if fault.reason == Reason::NotProvided => Err(fault),
            Err(fault) => {
                let pair = self.callers.count(caller, path, Outcome::Denied, generation);
                self.log_refusal_at_listener(caller, path, &fault, pair);
                Err(fault)
            }
        }
    }

    /// Logs a refusal with its remedy if the caller came through a listener, whose clients often see only a reset.
    fn log_refusal_at_listener(&self, caller: &Caller, path: &str, fault: &Fault, pair: impl Hash) {
        let Some(via) = &caller.connection.via else { return };
        // The guard against web pages logs anonymous HTTP requests, with its own remedy.
        let is_http = via.needs_rule && !via.listener.protocol.carries_connections();
        if is_http && caller.is_anonymous() {
            return;
        }
        let Some(count) = self.callers.warnings.admit((pair, fault.to_string())) else { return };
        let command =
            command_to_allow(caller, via, self.cluster_policy.load().policy().map(Arc::as_ref), path);
        let allow = lines_to_allow(caller, &via.node, path);
        let listener = via.listener.listen;
        if command.is_some() {
            p2p_runtime::warn!(%listener, count, reason = %fault, command, allow, "refused a caller; an admin can admit it with this command");
        } else {
            p2p_runtime::warn!(%listener, count, reason = %fault, allow, "refused a caller");
        }
    }

    /// Checks that the containers on `bridge` may connect to a `listener` of this `node`.
    ///
    /// # Errors
    ///
    /// Why they may not, with the remedy.
    #[doc(hidden)]
    pub fn admit_bridge(&self, bridge: &str, listener: &Listener, node: &NodeId) -> Result<(), String> {
        let state = self.cluster_policy.load();
        if state.names_bridge(bridge) {
            return Ok(());
        }
        let advice = match state.awaited() {
            Some(why) => format!("this node waits for the cluster's policy: {why}"),
            None => advice_for_bridge(bridge, listener, node, state.policy().map(Arc::as_ref)),
        };
        Err(format!("no workload has the bridge {} at this node; {advice}", bridge.escape_debug()))
    }

    /// Resolves once the policy no longer names `bridge` for this node. Its containers are then strangers.
    #[doc(hidden)]
    pub async fn bridge_denied(&self, bridge: &str) {
        loop {
            // The notification counts from its creation.
            let changed = self.policy_changed.notified();
            if !self.cluster_policy.load().names_bridge(bridge) {
                return;
            }
            changed.await;
        }
    }

    /// Resolves when a new policy denies the call of `path`, a method of a user service. With `tcp`, as for TCP and HTTP, also
    /// when a reload of `access` denies it. An open gRPC call outlasts such a reload, and is checked again only while a policy
    /// is in force.
    #[doc(hidden)]
    pub fn denied_later(self: &Arc<Self>, caller: &Arc<Caller>, path: &MethodPath, tcp: bool) -> Withdrawn {
        let auth = self.clone();
        let caller = caller.clone();
        let path = path.clone();
        Box::pin(async move {
            loop {
                // Notifications count from their creation, so a change during the check is not missed.
                let policy_changed = auth.policy_changed.notified();
                let access_changed = auth.access_changed.notified();
                if (tcp || auth.cluster_policy.load().policy().is_some())
                    && let Err(fault) = auth.check_user_call(&caller, path.as_str())
                {
                    return fault;
                }
                tokio::select! {
                    () = policy_changed => {}
                    () = access_changed, if tcp => {}
                }
            }
        })
    }
}
