//! The listeners that are open: the node's own, and those that the cluster's policy declares for it.
//!
//! A listener of the policy that cannot open never fails a start, a reload or the policy. Its problem is reported as a finding.

use super::{
    host::{HostSetup, Names},
    taken_ports::TakenPorts,
};
use crate::server::{
    Server,
    listener::{BoundListeners, is_port_of_another_program},
    stop::fdstore,
};
use p2p_auth::{Auth, PolicyState};
use p2p_config::{
    Config, Listener,
    declared::{DeclaredListener, plan},
};
use p2p_proxy::upstream::Upstreams;
use p2p_types::lock;
use std::{
    collections::BTreeSet,
    io::ErrorKind,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};
use tokio::sync::watch;

/// The problem of a listener in [`TakenPorts`].
const TAKEN: &str = "the port was in use by another program, so the node leaves it alone until a reload";

/// Adds the policy's listeners to the node's own. The caller makes one change at a time.
#[derive(Debug)]
pub(super) struct AllListeners {
    auth: Arc<Auth>,
    upstreams: Arc<Upstreams>,
    server: Arc<Server>,
    /// The policy's listeners for this node; `None` until the node knows the policy.
    entries: Mutex<Option<Vec<Listener>>>,
    /// The declared listeners, each with its problem if it is not open.
    declared: watch::Sender<Vec<DeclaredListener>>,
    /// The version of the policy that `declared` stems from.
    declared_version: watch::Sender<u64>,
    /// The names of the declared listeners; `None` until the node knows the policy.
    names: Mutex<Option<Names>>,
    /// Whether `p2p-host` has passed sockets at which the listeners do not accept yet.
    has_new_sockets: AtomicBool,
    taken: TakenPorts,
    /// The addresses at ::1 that listeners on `localhost` could not get. They are not tried again until a reload, since that
    /// could take an address from a server that is restarting.
    second_sockets_failed: Mutex<BTreeSet<SocketAddr>>,
    host: HostSetup,
}

impl AllListeners {
    pub(super) fn new(
        auth: Arc<Auth>,
        upstreams: Arc<Upstreams>,
        server: Arc<Server>,
        declared: watch::Sender<Vec<DeclaredListener>>,
        declared_version: watch::Sender<u64>,
        taken: TakenPorts,
        host: HostSetup,
    ) -> Self {
        Self {
            auth,
            upstreams,
            server,
            entries: Mutex::default(),
            declared,
            declared_version,
            names: Mutex::default(),
            has_new_sockets: AtomicBool::new(false),
            taken,
            second_sockets_failed: Mutex::default(),
            host,
        }
    }

    /// Publishes that each listener of this `version` of the policy is open or has a problem.
    pub(super) fn record_followed(&self, version: u64) {
        self.declared_version.send_replace(version);
    }

    /// Asks `p2p-host` for what the listeners need. Until the policy is known, the names of the last run stay.
    pub(super) async fn repair_host(&self) {
        let names = lock(&self.names).clone();
        if self.host.repair(names.as_ref()).await {
            self.has_new_sockets.store(true, Ordering::Relaxed);
        }
    }

    /// Whether [`Self::repair_host`] has got sockets that need a call of [`Self::open`]. Until then, their clients wait.
    pub(super) fn has_new_sockets(&self) -> bool {
        self.has_new_sockets.load(Ordering::Relaxed)
    }

    /// Resolves when [`Self::repair_host`] is due again.
    pub(super) async fn next_host_check(&self) {
        self.host.next_check().await;
    }

    /// Lets the next call of [`Self::open`] try the ports that other programs had.
    pub(super) fn forget_taken_ports(&self) {
        self.taken.retain(&[]);
        lock(&self.second_sockets_failed).clear();
    }

    /// Reads this node's listeners from the current policy, and returns whether they have changed. While the node awaits a
    /// policy, no listener is closed.
    pub(super) fn read_policy(&self) -> bool {
        let state = self.auth.cluster_policy();
        let entries = match &**state {
            PolicyState::Awaited(_) => return false,
            PolicyState::Absent => Vec::new(),
            PolicyState::Active { policy, node } => {
                let own = policy.listeners.iter().filter(|entry| entry.opens_on(&node.name));
                own.map(Listener::of_policy).collect()
            }
        };
        self.taken.retain(&entries);
        let mut current = lock(&self.entries);
        let has_changed = current.as_ref() != Some(&entries);
        *current = Some(entries);
        has_changed
    }

    /// Whether a listener of the policy is not open.
    pub(super) fn has_problem(&self) -> bool {
        self.declared.borrow().iter().any(|declared| declared.problem.is_some())
    }

    /// Replaces the open listeners with the node's `own`, and those of the policy.
    pub(super) fn open(&self, config: &Config, own: BoundListeners) {
        self.open_with(config, own, |all| self.server.open_listeners(all));
    }

    /// Like [`Self::open`], but passes the bound sockets to `open` instead of the server.
    pub(super) fn open_with(
        &self,
        config: &Config,
        mut bound: BoundListeners,
        open: impl FnOnce(BoundListeners),
    ) {
        let entries = lock(&self.entries).clone();
        self.has_new_sockets.store(false, Ordering::Relaxed);
        let planned = plan(config, entries.as_deref().unwrap_or_default(), &self.upstreams.addresses());
        let mut declared = self.bind(planned.clone(), &mut bound);
        if entries.is_some() {
            let names = names_of(config, &planned, &declared);
            self.server.listeners().virtual_sockets.retain(&names.virtual_ips());
            self.bind_virtual_ips(&planned, &mut declared, &mut bound);
            *lock(&self.names) = Some(names);
        }
        self.server.listeners().bind_second_sockets(&mut bound, &mut lock(&self.second_sockets_failed));
        let addresses = open_addresses(&declared);
        self.upstreams.set_own_addresses(bound.addresses(), config.listen_socket.clone());
        open(bound);
        // systemd keeps listening sockets across restarts. Until the policy is known, it keeps all that the policy may declare.
        fdstore::retain(config, entries.is_some().then_some(&addresses));
        self.record(declared);
    }

    /// Gives the upstreams the addresses of the node's `own` listeners before those open, since a call to a listener would loop.
    pub(super) fn never_dial(&self, config: &Config, own: &BoundListeners) {
        let mut addresses = own.addresses();
        addresses.extend(open_addresses(&self.declared.borrow()));
        self.upstreams.set_own_addresses(addresses, config.listen_socket.clone());
    }

    /// Binds each of the `planned` listeners that the host allows, and adds it to `bound`. Returns all with their problems.
    fn bind(&self, mut planned: Vec<DeclaredListener>, bound: &mut BoundListeners) -> Vec<DeclaredListener> {
        for DeclaredListener { listener, problem } in &mut planned {
            if problem.is_none() {
                *problem = self.bind_one(listener, bound).err();
            }
        }
        planned
    }

    /// Adds the socket of each virtual IP to `bound`, for the first listener of its name that the host allows. A name that has
    /// that socket works on every port, so a loopback port of another program is no problem for its `declared` listeners.
    fn bind_virtual_ips(
        &self,
        planned: &[DeclaredListener],
        declared: &mut [DeclaredListener],
        bound: &mut BoundListeners,
    ) {
        let mut served = BTreeSet::new();
        for DeclaredListener { listener, problem } in planned {
            if let Some(name) = &listener.name
                && problem.is_none()
                && !served.contains(name)
                && self.server.listeners().bind_virtual_ip(listener, bound)
            {
                served.insert(name);
            }
        }
        for DeclaredListener { listener, problem } in declared {
            if listener.name.as_ref().is_some_and(|name| served.contains(name))
                && problem.as_deref() == Some(TAKEN)
            {
                *problem = None;
            }
        }
    }

    /// Adds `listener` to `bound`, unless its port belongs to another program. The error is the listener's problem.
    fn bind_one(&self, listener: &Listener, bound: &mut BoundListeners) -> Result<(), String> {
        let sockets = self.server.listeners();
        // A node that ran in a terminal mistakes the socket that systemd keeps for the unit for another program's, and records
        // the port as taken. If this node has a socket there, that record is wrong, and is removed.
        if sockets.has_socket_at(listener.listen) {
            self.taken.remove(listener);
        }
        if self.taken.contains(listener) {
            return Err(TAKEN.to_owned());
        }
        let (added, mut failed) = sockets.bind(std::slice::from_ref(listener));
        bound.extend(added);
        let Some((address, error)) = failed.pop() else { return Ok(()) };
        if error.kind() == ErrorKind::AddrInUse && is_port_of_another_program(address.port()) {
            self.taken.insert(listener);
            return Err(TAKEN.to_owned());
        }
        Err(super::error::listen_error(&address, &error))
    }

    /// Publishes `declared`, and logs each problem once.
    fn record(&self, declared: Vec<DeclaredListener>) {
        let previous = self.declared.send_replace(declared.clone());
        for new in declared.iter().filter(|listener| !previous.contains(listener)) {
            if let Some(error) = &new.problem {
                let address = new.listener.listen;
                let name = new.listener.name.as_ref().map(ToString::to_string);
                tracing::error!(%address, name, error, "a listener of the policy is not open");
            }
        }
    }
}

/// The names of the listeners that were `planned`, and that became `declared` when they were bound.
fn names_of(config: &Config, planned: &[DeclaredListener], declared: &[DeclaredListener]) -> Names {
    let mut names = Names { are_on_loopback: config.names_on_loopback, ..Names::default() };
    for (plan, DeclaredListener { listener, problem }) in planned.iter().zip(declared) {
        let (Some(name), IpAddr::V4(loopback)) = (&listener.name, listener.listen.ip()) else { continue };
        let entry = names.declared.entry(name.clone()).or_default();
        if plan.problem.is_none() {
            entry.virtual_ip = listener.virtual_ip();
        }
        match problem.as_deref() {
            None => entry.loopback = Some(loopback),
            Some(TAKEN) => entry.is_loopback_taken = true,
            Some(_) => {}
        }
    }
    names
}

fn open_addresses(declared: &[DeclaredListener]) -> Vec<SocketAddr> {
    let open = declared.iter().filter(|entry| entry.problem.is_none());
    open.flat_map(|entry| entry.listener.address().sockets()).collect()
}
