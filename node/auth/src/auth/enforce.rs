//! Enforces the cluster's policy and the node's own `access` on calls of user services. [`Gate`] decides.

use super::{
    Access, Auth, Caller, Withdrawn,
    callers::Outcome,
    listener::{advice_for_bridge, command_to_allow, command_to_allow_caller, lines_to_allow},
    policy,
};
use arc_swap::Guard;
use p2p_config::Listener;
use p2p_core::{
    MethodPath, NodeId, Principal, SpiffeId,
    policy::{ActsAs, Allow, Decision, Gate, Policy, Requester, Route, Rule, Rules},
};
use p2p_runtime::error::{Fault, Reason};
use std::sync::Arc;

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

    /// The route of `path`, a method of the class `access`.
    pub fn route(&self, access: Access, path: &str) -> Option<&Route> {
        self.policy().filter(|_| access == Access::Authenticated)?.routes.find_in_any_case(path)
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
        if let Some(user) = caller.user()
            && let Some(name) = policy.workload_of(&node.name, user.uid, caller.connection.user_name())
        {
            caller.act_as(&node.cluster, name);
        } else if let Some(name) =
            caller.bridge().and_then(|bridge| policy.workload_behind(&node.name, bridge))
        {
            caller.act_as(&node.cluster, name);
        }
        // A token is its own proof, which no rule replaces.
        if let Some(path) = method.filter(|_| caller.token().is_none()) {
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
        let state = self.cluster_policy.load();
        let policy = state.policy().filter(|_| access == Access::Authenticated);
        match policy.map_or(ActsAs::Own, |policy| policy.identity(&caller.requester(path), path)) {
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
        let decision = self.decide(&requester, path)?;
        let is_raw = caller.connection.via.as_ref().is_some_and(|via| via.needs_rule);
        let decision = if is_raw { decision.at_raw_listener() } else { decision };
        if decision.allowed {
            return Ok(decision.audited.then(|| decision.reason(&requester)));
        }
        // Callers without credentials learn nothing about the policy.
        if requester.is_anonymous() {
            return Err(policy::needs_credentials(caller, path));
        }
        let hint = match (requester.uid, requester.principal, requester.workload) {
            (Some(uid), Principal::Anonymous, None) => {
                let otherwise = match self.cluster_policy.load().policy() {
                    Some(_) => String::new(),
                    None => format!(", or without a policy list uid:{uid} in `access`"),
                };
                format!("; make the user a workload with `p2pctl policy allow`{otherwise}")
            }
            (_, Principal::Token(_), _) if !requester.in_scope || !requester.subject_vouched => String::new(),
            (None, Principal::Token(_) | Principal::Certificate(_), None) if decision.is_unlisted() => {
                let command = command_to_allow_caller(
                    caller,
                    self.cluster_policy.load().policy().map(Arc::as_ref),
                    path,
                );
                command.map(|command| format!("; `{command}` would admit it")).unwrap_or_default()
            }
            _ => String::new(),
        };
        let text = format!("{requester} may not call {path}: {}{hint}", decision.reason(&requester));
        let mut fault = Fault::new(Reason::Denied, text);
        fault.metadata = Some(Box::new(("principal", caller.name())));
        Err(fault)
    }

    /// [`Self::check_user_call`], counted.
    pub(super) fn authorize_user_call(&self, caller: &Caller, path: &str) -> Result<(), Fault> {
        let generation: u64 = self.callers.generation();
        let checked = self.check_user_call(caller, path);
        let outcome = match &checked {
            Ok(None) => Outcome::Allowed,
            Ok(Some(_)) => Outcome::Audited,
            Err(fault) if fault.reason == Reason::NotProvided => return checked.map(drop),
            Err(_) => Outcome::Denied,
        };
        let pair = self.callers.count(caller, path, outcome, generation);
        if let (Err(fault), Some(via)) = (&checked, &caller.connection.via)
            // The page guard logs these with their own remedy.
            && !(via.needs_rule && caller.is_anonymous() && !via.listener.protocol.carries_connections())
            && let Some(count) = self.callers.warnings.admit((pair, fault.to_string()))
        {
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
        if let Some(reason) = checked?
            && let Some(count) = self.callers.warnings.admit((pair, &reason))
        {
            p2p_runtime::warn!(
                caller = caller.name(),
                method = path,
                count,
                reason,
                "the policy would deny this call"
            );
        }
        Ok(())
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
    /// when a reload of `access` denies it.
    #[doc(hidden)]
    pub fn denied_later(self: &Arc<Self>, caller: &Arc<Caller>, path: &MethodPath, tcp: bool) -> Withdrawn {
        let (auth, caller, path) = (self.clone(), caller.clone(), path.clone());
        Box::pin(async move {
            loop {
                // These count from their creation.
                let changes = (auth.policy_changed.notified(), auth.access_changed.notified());
                if (tcp || auth.cluster_policy.load().policy().is_some())
                    && let Err(fault) = auth.check_user_call(&caller, path.as_str())
                {
                    return fault;
                }
                tokio::select! {
                    () = changes.0 => {}
                    () = changes.1, if tcp => {}
                }
            }
        })
    }
}
