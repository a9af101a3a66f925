//! Ends an open call when the policy's `providers` no longer lists the node that serves it.
//!
//! The registry keeps new calls away from such a node. For a call that may stay open, the entry node also records its provider in
//! the [`Caller`], where [`Auth::wait_for_denial`] finds it at each change of the policy.

use super::{Auth, Caller};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{MethodPath, NodeId, lock};
use std::sync::Mutex;

/// The node to which an entry node has last sent a call. A retry replaces it.
#[derive(Debug, Default)]
pub(super) struct ChosenProvider(Mutex<Option<NodeId>>);

impl ChosenProvider {
    fn get(&self) -> Option<NodeId> {
        lock(&self.0).clone()
    }

    fn set(&self, provider: Option<NodeId>) {
        *lock(&self.0) = provider;
    }
}

impl Clone for ChosenProvider {
    fn clone(&self) -> Self {
        Self(Mutex::new(self.get()))
    }
}

impl PartialEq for ChosenProvider {
    fn eq(&self, other: &Self) -> bool {
        self.get() == other.get()
    }
}

impl Eq for ChosenProvider {}

impl Caller {
    /// Records that the call is no longer at any provider.
    pub fn unbind_provider(&self) {
        self.provider.set(None);
    }
}

impl Auth {
    /// Records that the call of `caller` goes to `provider`, so that it ends if a new policy excludes that node.
    ///
    /// # Errors
    ///
    /// The policy has excluded `provider` since the router chose it.
    pub fn bind_provider(&self, caller: &Caller, path: &MethodPath, provider: &NodeId) -> Result<(), Fault> {
        // Recorded before the check, so that either the check or `wait_for_denial` sees a policy that arrives meanwhile.
        caller.provider.set(Some(provider.clone()));
        self.check_provider(path, provider)
    }

    /// Checks that the policy lets `provider` serve `path`. In audit mode, it lets every node do so.
    ///
    /// # Errors
    ///
    /// The service has an entry of `providers` that does not list `provider`.
    pub fn check_provider(&self, path: &MethodPath, provider: &NodeId) -> Result<(), Fault> {
        let state = self.cluster_policy.load();
        let Some(policy) = state.policy() else { return Ok(()) };
        let service = path.service();
        if policy.audit || policy.excludes(provider, service).is_none() {
            return Ok(());
        }
        let message = format!("the policy no longer lets {provider} provide {service}");
        Err(Fault::new(Reason::ProviderLost, message).planned("policy"))
    }

    /// [`Self::check_provider`] for the provider of an open call, if it has one yet.
    pub(super) fn check_bound_provider(&self, caller: &Caller, path: &MethodPath) -> Result<(), Fault> {
        match caller.provider.get() {
            Some(provider) => self.check_provider(path, &provider),
            None => Ok(()),
        }
    }
}
