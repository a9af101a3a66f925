//! Ends an open call when the policy's `providers` no longer lists the node that serves it.
//!
//! The registry keeps new calls away from such a node. For a call that may stay open, the entry node also records its provider in
//! the [`Caller`], where [`Auth::wait_for_denial`] finds it at each change of the policy.

use super::{Auth, Caller};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{MethodPath, NodeId, lock};
use std::sync::{
    Mutex,
    atomic::{AtomicU64, Ordering::SeqCst},
};

/// The node to which an entry node has last sent a call. A retry replaces it.
#[derive(Debug, Default)]
pub(super) struct ChosenProvider {
    node: Mutex<Option<NodeId>>,
    /// The number of the choice that has made that node's instance the active instance of its service; otherwise 0.
    choice: AtomicU64,
}

impl ChosenProvider {
    fn get(&self) -> Option<NodeId> {
        lock(&self.node).clone()
    }

    fn set(&self, provider: Option<NodeId>) {
        *lock(&self.node) = provider;
    }
}

impl Clone for ChosenProvider {
    fn clone(&self) -> Self {
        Self { node: Mutex::new(self.get()), choice: AtomicU64::new(self.choice.load(SeqCst)) }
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
        self.provider.choice.store(0, SeqCst);
    }

    /// Records that the call goes to the active instance of its service. The entry node numbers its choices from 1.
    pub fn bind_choice(&self, serial: u64) {
        self.provider.choice.store(serial, SeqCst);
    }

    /// What [`Self::bind_choice`] has recorded, while the call is at that instance.
    pub fn bound_choice(&self) -> Option<u64> {
        let serial = self.provider.choice.load(SeqCst);
        if serial == 0 { None } else { Some(serial) }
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
