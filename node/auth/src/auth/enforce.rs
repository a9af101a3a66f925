//! Enforces the cluster's policy on calls of user services. A node's own `access` can only narrow what it allows.

use super::{Access, Auth, Caller, Withdrawn, callers::Outcome, policy};
use arc_swap::Guard;
use p2p_core::{
    Principal, SpiffeId,
    policy::{Allow, Policy, Requester, Route, Verdict},
};
use p2p_runtime::error::{Fault, Reason};
use std::{pin::pin, sync::Arc};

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
        policy: Box<Policy>,
        /// This node.
        node: SpiffeId,
    },
}

impl PolicyState {
    fn policy(&self) -> Option<&Policy> {
        match self {
            Self::Active { policy, .. } => Some(policy),
            Self::Absent | Self::Awaited(_) => None,
        }
    }

    /// The route of `path`, a method of the class `access`.
    pub fn route(&self, access: Access, path: &str) -> Option<&Route> {
        self.policy().filter(|_| access == Access::Authenticated)?.routes.find(path)
    }

    /// Whether a rule opens `path` to anonymous callers.
    pub(super) fn opens(&self, path: &str) -> bool {
        let rule = self.policy().and_then(|policy| policy.access.find(path));
        rule.is_some_and(|rule| rule.allow.contains(&Allow::Anonymous))
    }

    /// Gives a local user its workload. Drops a claimed certificate that the rule for `method` does not believe but admits
    /// anyway, so that the service does not see it.
    pub(super) fn identify(&self, caller: &mut Caller, method: Option<&str>) {
        let Self::Active { policy, node } = self else { return };
        if let Some(user) = caller.user() {
            if let Some(name) = policy.workload_of(&node.name, user.uid, caller.connection.user_name()) {
                caller.act_as(&node.cluster, name);
            }
        } else if let (Some(path), Principal::Certificate(_), Some(_)) =
            (method, &caller.principal, &caller.forwarded_by)
            && let Some(rule) = policy.access.find(path).filter(|_| !policy.audit)
            && rule.allow.contains(&Allow::Anonymous)
            && !rule.believes(&requester(caller, path))
        {
            caller.forget_claim();
        }
    }

    /// Whether the node that speaks for the caller's workload, if it has one, may do so.
    fn believes_workload(&self, caller: &Caller) -> bool {
        let Some(name) = caller.workload() else { return true };
        let Self::Active { policy, node } = self else { return false };
        policy.workloads.get(name).is_some_and(|workload| {
            let is_user =
                caller.user().is_none_or(|user| workload.runs_as(user.uid, caller.connection.user_name()));
            is_user && workload.runs_on(caller.forwarded_by.as_ref().unwrap_or(&node.name))
        })
    }
}

fn requester<'a>(caller: &'a Caller, path: &str) -> Requester<'a> {
    let workload = caller.workload().map(|name| name.as_str());
    let forwarded_by = match &caller.connection.principal {
        Principal::Certificate(node) => caller.forwarded_by.as_ref().map(|_| node),
        Principal::Anonymous | Principal::Token(_) => None,
    };
    Requester {
        principal: if workload.is_some() { &Principal::Anonymous } else { &caller.principal },
        workload,
        uid: caller.user().map(|user| user.uid),
        forwarded_by,
        in_scope: caller.token().is_some_and(|token| token.scope.matches(path)),
        subject_vouched: caller.token().is_some_and(|token| token.is_vouched_for()),
    }
}

/// What the policy and the node's own rules say about a call.
struct Decision {
    allowed: bool,
    verdict: Verdict,
    /// Whether the policy would deny it, but only audits.
    audited: bool,
    /// Whether the node's own rule for the method lists the caller, if it has one.
    own: Option<bool>,
}

impl Decision {
    fn is_by_policy(&self) -> bool {
        !self.audited && !matches!(self.verdict, Verdict::Unruled | Verdict::Allowed(_))
    }

    fn reason(&self, requester: &Requester<'_>) -> String {
        let policy = match self.verdict {
            Verdict::Unruled => "no policy rule matches".to_owned(),
            Verdict::Allowed(line) => format!("the rule in line {line} of the policy lists the caller"),
            Verdict::Denied(line) => {
                let hint = match requester.principal {
                    Principal::Token(_) if !requester.in_scope => {
                        ", or the token's scope does not include the method"
                    }
                    Principal::Token(_) if !requester.subject_vouched => {
                        ", and ignores the subject of a token issued by one without --may-issue"
                    }
                    Principal::Token(_) | Principal::Anonymous | Principal::Certificate(_) => "",
                };
                format!("the rule in line {line} of the policy does not list the caller{hint}")
            }
            Verdict::Doubted(line) => format!(
                "the rule in line {line} of the policy does not believe {} about a caller's certificate; call through a node in its \
                 `via`, by default a coordinator",
                requester.forwarded_by.map_or("", |node| node.name.as_str())
            ),
            Verdict::DeniedByDefault => "no rule of the policy matches, and its default is deny".to_owned(),
        };
        let audit = if self.audited { ", but the policy only audits" } else { "" };
        let own = match (self.own, self.verdict) {
            _ if self.is_by_policy() => "",
            (Some(true), _) => "; this node's `access` lists the caller",
            (Some(false), _) => "; this node's `access` does not list the caller",
            (None, Verdict::Allowed(_)) => "",
            (None, _) => ", so any caller with credentials is admitted",
        };
        format!("{policy}{audit}{own}")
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
        self.policy_changed.notify_waiters();
    }

    fn decide(&self, state: &PolicyState, requester: &Requester<'_>, path: &str) -> Decision {
        let own =
            self.policy.load().rules.find(path).map(|rule| rule.allow.iter().any(|who| requester.is(who)));
        let verdict = state.policy().map_or(Verdict::Unruled, |policy| policy.decide(requester, path));
        let as_without_policy = || own.unwrap_or_else(|| requester.is(&Allow::Authenticated));
        let (allowed, audited) = match verdict {
            Verdict::Unruled => (as_without_policy(), false),
            Verdict::Allowed(_) => (own.unwrap_or(true), false),
            Verdict::Denied(_) | Verdict::Doubted(_) | Verdict::DeniedByDefault => {
                let audited = state.policy().is_some_and(|policy| policy.audit);
                (audited && as_without_policy(), audited)
            }
        };
        Decision { allowed, verdict, audited, own }
    }

    /// Checks a call of `path`, a method of a user service. Returns why the policy would deny it if it did not only audit.
    pub(super) fn check_user_call(&self, caller: &Caller, path: &str) -> Result<Option<String>, Fault> {
        let state = self.cluster_policy.load();
        if let PolicyState::Awaited(why) = &**state {
            return Err(Fault::new(
                Reason::NotProvided,
                format!("this node serves no calls until it has the cluster's policy: {why}"),
            ));
        }
        let denied = |why: &str| {
            let mut fault =
                Fault::new(Reason::Denied, format!("{} may not call {path}: {why}", caller.name()));
            fault.metadata = Some(Box::new(("principal", caller.name())));
            fault
        };
        // Also while auditing: the service would see a false identity.
        if !state.believes_workload(caller) {
            return Err(denied("the policy does not place this workload on the node where the call entered"));
        }
        let requester = requester(caller, path);
        let decision = self.decide(&state, &requester, path);
        if decision.allowed {
            return Ok(decision.audited.then(|| decision.reason(&requester)));
        }
        if requester.workload.is_none() {
            // Callers without credentials learn nothing about the policy.
            if !decision.is_by_policy()
                || (caller.principal == Principal::Anonymous && caller.user().is_none())
            {
                policy::authorize(&self.policy.load().rules, caller, Access::Authenticated, path, path)?;
            }
        }
        Err(denied(&decision.reason(&requester)))
    }

    /// [`Self::check_user_call`], counted.
    pub(super) fn authorize_user_call(&self, caller: &Caller, path: &str) -> Result<(), Fault> {
        let checked = self.check_user_call(caller, path);
        let outcome = match &checked {
            Ok(None) => Outcome::Allowed,
            Ok(Some(_)) => Outcome::Audited,
            Err(fault) if fault.reason == Reason::NotProvided => return checked.map(drop),
            Err(_) => Outcome::Denied,
        };
        let count = self.callers.count(caller, path, outcome);
        // The 1st, 2nd, 4th … call of each caller and service, so that the log stays readable.
        if let Some(reason) = checked?.filter(|_| count.is_power_of_two()) {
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

    /// Resolves when a new policy denies the call of `path`, a method of a user service.
    #[doc(hidden)]
    pub fn denied_later(self: &Arc<Self>, caller: &Arc<Caller>, path: &p2p_core::MethodPath) -> Withdrawn {
        let (auth, caller, path) = (self.clone(), caller.clone(), path.clone());
        Box::pin(async move {
            loop {
                let mut changed = pin!(auth.policy_changed.notified());
                changed.as_mut().enable();
                // A reload of `access` alone spares open streams.
                if auth.cluster_policy.load().policy().is_some()
                    && let Err(fault) = auth.check_user_call(&caller, path.as_str())
                {
                    return fault;
                }
                changed.await;
            }
        })
    }

    /// Whether `requester`, or else `caller`, may call `path` at this node, and why.
    #[doc(hidden)]
    pub fn explain(&self, caller: &Caller, other: Option<&Requester<'_>>, path: &str) -> (bool, String) {
        let (state, requester) =
            (self.cluster_policy.load(), other.copied().unwrap_or_else(|| requester(caller, path)));
        if let PolicyState::Awaited(why) = &**state {
            return (false, format!("this node lacks the policy: {why}"));
        }
        let is_declared =
            |name| state.policy().is_some_and(|it| it.workloads.keys().any(|known| known.as_str() == name));
        if requester.workload.is_some_and(|name| !is_declared(name)) {
            return (false, "the policy declares no such workload".to_owned());
        }
        let decision = self.decide(&state, &requester, path);
        let mut reason = decision.reason(&requester);
        let rule = state.policy().and_then(|policy| policy.access.find(path));
        if let (PolicyState::Active { node, .. }, Some(rule), true) = (&**state, rule, decision.allowed)
            && !rule.believes(&Requester { forwarded_by: Some(node), ..requester })
        {
            reason += "; providers on other nodes do not believe this one about the certificate (`via`)";
        }
        (decision.allowed, reason)
    }
}
