//! The listeners that are open: the node's own, and those that the cluster's policy declares for it.
//!
//! A listener of the policy that cannot open never fails a start, a reload or the policy. It keeps a problem, which is a finding.

use crate::{
    rpc::Parts,
    server::{Server, listener::Bound, stop::fdstore},
};
use p2p_auth::auth::PolicyState;
use p2p_config::{
    Config, Listener,
    declared::{Declared, plan},
    service::UpstreamTarget,
};
use p2p_transport::lock;
use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
};
use tokio::sync::watch;

/// Adds the policy's listeners to the node's own. The caller makes one change at a time.
#[derive(Debug)]
pub(super) struct AllListeners {
    shared: Parts,
    server: Arc<Server>,
    /// The policy's entries for this node; `None` until it knows the policy.
    entries: Mutex<Option<Vec<Listener>>>,
    /// What has become of them.
    declared: watch::Sender<Vec<Declared>>,
}

impl AllListeners {
    pub(super) fn new(shared: Parts, server: Arc<Server>, declared: watch::Sender<Vec<Declared>>) -> Self {
        Self { shared, server, entries: Mutex::default(), declared }
    }

    /// Takes the entries of the policy in force, and returns whether they have changed. A missing policy closes nothing.
    pub(super) fn read_policy(&self) -> bool {
        let state = self.shared.router.auth().cluster_policy();
        let entries = match &**state {
            PolicyState::Awaited(_) => return false,
            PolicyState::Absent => Vec::new(),
            PolicyState::Active { policy, node } => {
                let own = policy.listeners.iter().filter(|entry| entry.opens_on(&node.name));
                own.map(Listener::of_policy).collect()
            }
        };
        let mut known = lock(&self.entries);
        let has_changed = known.as_ref() != Some(&entries);
        *known = Some(entries);
        has_changed
    }

    /// Whether a listener of the policy is not open.
    pub(super) fn has_problem(&self) -> bool {
        self.declared.borrow().iter().any(|it| it.problem.is_some())
    }

    /// Replaces the open listeners with the node's `own`, and those of the policy.
    pub(super) fn open(&self, config: &Config, own: Bound) {
        self.open_with(config, own, |all| self.server.open_listeners(all));
    }

    /// [`Self::open`], which leaves the opening to `open`.
    pub(super) fn open_with(&self, config: &Config, mut bound: Bound, open: impl FnOnce(Bound)) {
        let entries = lock(&self.entries).clone();
        let declared = self.bind(config, entries.as_deref().unwrap_or_default(), &mut bound);
        let addresses = open_addresses(&declared);
        self.shared.upstreams.set_own_addresses(bound.addresses(), config.listen_socket.clone());
        open(bound);
        fdstore::retain(config, entries.is_some().then_some(&addresses));
        self.record(declared);
    }

    /// Tells the upstreams the addresses of the node's `own` listeners ahead of their opening, since a call to one would loop.
    pub(super) fn never_dial(&self, config: &Config, own: &Bound) {
        let mut addresses = own.addresses();
        addresses.extend(open_addresses(&self.declared.borrow()));
        self.shared.upstreams.set_own_addresses(addresses, config.listen_socket.clone());
    }

    /// Adds those of the policy's `entries` to `bound` that the host allows, and that can be bound.
    fn bind(&self, config: &Config, entries: &[Listener], bound: &mut Bound) -> Vec<Declared> {
        let mut upstreams = Vec::new();
        for (_, upstream) in self.shared.upstreams.list() {
            upstreams.extend(upstream.url.parse::<UpstreamTarget>().ok().map(|target| target.address));
        }
        let mut declared = plan(config, entries, &upstreams);
        for Declared { listener, problem } in declared.iter_mut().filter(|it| it.problem.is_none()) {
            let (added, mut failed) = self.server.listeners().bind(std::slice::from_ref(listener));
            bound.extend(added);
            *problem = failed.pop().map(|(address, error)| super::error::listen_error(&address, &error));
        }
        declared
    }

    /// Publishes `declared`, and logs each problem once.
    fn record(&self, declared: Vec<Declared>) {
        let known = self.declared.send_replace(declared.clone());
        for new in declared.iter().filter(|it| !known.contains(it)) {
            if let Some(error) = &new.problem {
                let address = new.listener.listen;
                tracing::error!(%address, error, "a listener of the policy is not open; retrying");
            }
        }
    }
}

fn open_addresses(declared: &[Declared]) -> Vec<SocketAddr> {
    declared.iter().filter(|it| it.problem.is_none()).map(|it| it.listener.listen).collect()
}
