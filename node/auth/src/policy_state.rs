//! The cluster's policy at this node (absent, awaited or active), and the decisions that depend on it.
//!
//! *Awaited* differs from *absent*: a node that may merely lack the policy closes its user services, since it could otherwise
//! admit callers whom the policy denies.

use super::{Access, Caller};
use p2p_policy::{ActsAs, Allow, Decision, Gate, Policy, Requester, Route, Rule, Rules};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{NodeId, SpiffeId};
use std::sync::Arc;

/// The cluster's policy at this node.
#[derive(Debug, Default)]
pub enum PolicyState {
    /// The cluster has no policy.
    #[default]
    Absent,
    /// The cluster may have a policy that this node lacks, for this reason. User services are closed meanwhile.
    Awaited(String),
    /// This node has the cluster's policy, and applies it.
    Active {
        /// The policy.
        policy: Arc<Policy>,
        /// This node.
        node: SpiffeId,
    },
}

impl PolicyState {
    /// The active policy, if there is one.
    pub fn policy(&self) -> Option<&Arc<Policy>> {
        match self {
            Self::Active { policy, .. } => Some(policy),
            Self::Absent | Self::Awaited(_) => None,
        }
    }

    /// Why user services are closed, if they are.
    pub fn awaited(&self) -> Option<&str> {
        if let Self::Awaited(reason) = self { Some(reason) } else { None }
    }

    /// The route of `path`, a method of the class `access`. Only the methods of user services have routes.
    pub fn route(&self, access: Access, path: &str) -> Option<&Route> {
        if access != Access::UserService {
            return None;
        }
        self.policy()?.routes.find_in_any_case(path)
    }

    /// Whether the name of the Unix user `uid` must be looked up: no workload at this node has that id, but a workload here names
    /// its user by name.
    pub fn needs_name_of(&self, uid: u32) -> bool {
        let Self::Active { policy, node } = self else { return false };
        if policy.workload_of(&node.name, uid, None).is_some() {
            return false;
        }
        policy
            .workloads
            .values()
            .any(|workload| workload.user_name().is_some() && workload.runs_on(&node.name))
    }

    /// Whether a rule opens `path` to anonymous callers.
    pub(super) fn admits_anonymous(&self, path: &str) -> bool {
        let rule = self.policy().and_then(|policy| policy.access.find(path));
        rule.is_some_and(|rule| rule.allow.contains(&Allow::Anonymous))
    }

    /// Whether the containers on `bridge` are a workload at this node.
    pub(super) fn names_bridge(&self, bridge: &str) -> bool {
        matches!(self, Self::Active { policy, node } if policy.workload_behind(&node.name, bridge).is_some())
    }

    /// Gives a local user or container the workload that the policy declares for it. For a call of a user service's `method`,
    /// also sets the identity that the service sees; see [`p2p_policy::ActsAs`].
    pub(super) fn assign_identity(&self, caller: &mut Caller, method: Option<&str>) {
        if let Self::Active { policy, node } = self
            && let Some(workload) = workload_of(caller, policy, &node.name)
        {
            caller.set_workload(&node.cluster, workload);
        }
        // A token is its own proof, which no rule replaces.
        if let Some(path) = method
            && caller.token().is_none()
        {
            caller.present_as(self.identity(caller, path));
        }
    }

    /// The identity with which a call of `path`, a method of a user service, is passed on.
    pub(super) fn identity(&self, caller: &Caller, path: &str) -> ActsAs {
        let policy = self.policy().map_or(Policy::empty(), Arc::as_ref);
        policy.identity(&caller.requester(path), path)
    }

    /// Decides a call of `path` by this policy and by `access`, the node's own rules.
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
            Self::Awaited(reason) => {
                let message =
                    format!("this node serves no calls until it has the cluster's policy: {reason}");
                return Err(Fault::new(Reason::NotProvided, message));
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
