//! Keeps the host as the listeners need it, through the root command `p2p-host`. A failure is only reported.
//!
//! Others may change the host at any time, as a firewall's reload does. So each round tests what it needs, and repairs it:
//!
//! 1. the table that marks a client's SYN;
//! 2. the way to the virtual IPs of names, and their sockets;
//! 3. the names in `/etc/hosts`. They come last, so that no client learns an address that does not work yet.
//!
//! | file | contents |
//! |---|---|
//! | `addresses` | which address each name gets in `/etc/hosts` |
//! | `probe` | the test connections |
//! | `rate` | names with so many new connections that the host may run out of ports |
//! | `request` | the calls of `p2p-host`, and how often they are repeated |

mod addresses;
mod probe;
mod rate;
mod request;

pub(super) use addresses::Names;

use crate::{
    host::{PROBE_IP, Request, Response, hosts_file},
    server::Server,
};
use addresses::AddressKind;
use p2p_config::HostStatus;
use rate::RateWatch;
use request::{Requester, has_socket};
use std::{collections::BTreeSet, net::Ipv4Addr, sync::Arc, time::Duration};
use tokio::{
    sync::{Mutex, watch},
    time::sleep,
};

/// How often the host is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time between two checks, however many clients come without a mark. It also lies between two equal requests.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);

const NO_MARK: &str =
    "its nftables table is loaded, but a test connection on loopback arrives without its mark";
const NO_WAY: &str = "a test connection through p2pnames0 does not arrive; the host's firewall must allow output on that interface, as `ufw allow out on p2pnames0` does";

/// What a round remembers for the next.
#[derive(Debug, Default)]
struct RepairState {
    table: Requester,
    virtual_ips: Requester,
    hosts: Requester,
    /// `/etc/hosts` as of the last round.
    hosts_file: Vec<u8>,
    /// The kind of address that the names have; `None` until `/etc/hosts` has been read.
    address_kind: Option<AddressKind>,
    rates: RateWatch,
}

/// Keeps the names and the nftables table on the node's host up to date.
#[derive(Debug)]
pub(super) struct HostSetup {
    server: Arc<Server>,
    state: Mutex<RepairState>,
    status: watch::Sender<HostStatus>,
}

impl HostSetup {
    pub(super) fn new(server: Arc<Server>, status: watch::Sender<HostStatus>) -> Self {
        Self { server, state: Mutex::default(), status }
    }

    /// Resolves when the next round is due. A client without a mark suggests that somebody has flushed the table.
    pub(super) async fn next_check(&self) {
        sleep(CHECK_INTERVAL_MIN).await;
        let unmarked_client = self.server.listeners().unmarked_client.notified();
        tokio::time::timeout(CHECK_INTERVAL - CHECK_INTERVAL_MIN, unmarked_client).await.ok();
    }

    /// Runs one round, and publishes what is still wrong. `names` is `None` until the node has its policy, which leaves the names
    /// of its last run in place. Returns whether there are new sockets, at which the listeners do not accept yet.
    pub(super) async fn repair(&self, names: Option<&Names>) -> bool {
        let state = &mut *self.state.lock().await;
        let listeners = self.server.listeners();
        let wanted_ips = names.map(Names::virtual_ips).unwrap_or_default();
        let mut status = HostStatus::default();
        let mut has_new_sockets = false;

        if listeners.reads_syn_marks() || !wanted_ips.is_empty() {
            status.table_problem = repair_table(&mut state.table).await.err();
        }
        if let Some(names) = names {
            let mut virtual_ips = Ok(());
            if !wanted_ips.is_empty() {
                virtual_ips =
                    self.repair_virtual_ips(wanted_ips, &mut state.virtual_ips, &mut has_new_sockets).await;
            }
            repair_names(names, virtual_ips, state, &mut status).await;
        }
        status.busy_name = state.rates.update(listeners.take_host_client_counts());

        let before = self.status.send_replace(status.clone());
        log_changes(&before, &status);
        has_new_sockets
    }

    /// Has the way to the virtual IPs set up, unless a test connection arrives and each of the `wanted` addresses has its socket.
    async fn repair_virtual_ips(
        &self,
        wanted: BTreeSet<Ipv4Addr>,
        requester: &mut Requester,
        has_new_sockets: &mut bool,
    ) -> Response {
        let sockets = &self.server.listeners().virtual_sockets;
        let open = sockets.open_ips();
        let probe_socket = sockets.get(PROBE_IP);
        if wanted.is_subset(&open) && probe::reaches_virtual_ips(probe_socket.as_deref()).await {
            return Ok(());
        }
        let request = Request::OpenVirtualIps { wanted, open };
        let new_sockets = requester.send(request, probe_socket.as_deref()).await?;
        *has_new_sockets = !new_sockets.is_empty();
        sockets
            .add(new_sockets)
            .map_err(|error| format!("p2p-host has passed an unusable socket: {error}"))?;
        if probe::reaches_virtual_ips(sockets.get(PROBE_IP).as_deref()).await {
            return Ok(());
        }
        Err(requester.record_failure(NO_WAY))
    }
}

/// Has the table loaded, unless a test connection arrives with its mark.
async fn repair_table(requester: &mut Requester) -> Response {
    // Without `p2p-host`, a test could lead to no repair.
    if has_socket() && probe::is_loopback_marked().await {
        return Ok(());
    }
    requester.send(Request::LoadTable, None).await?;
    if probe::is_loopback_marked().await {
        return Ok(());
    }
    Err(requester.record_failure(NO_MARK))
}

/// Has `/etc/hosts` rewritten unless it has exactly the `names`, and records in `status` how they work. `virtual_ips` is the result
/// of the step before.
async fn repair_names(
    names: &Names,
    virtual_ips: Response,
    state: &mut RepairState,
    status: &mut HostStatus,
) {
    // A node without names has nothing to remove unless the block is its own.
    if names.declared.is_empty() && !has_socket() {
        return;
    }
    let file = tokio::fs::read(hosts_file::PATH).await.unwrap_or_default();
    let previous = state.address_kind.unwrap_or_else(|| AddressKind::in_file(&file));
    let kind = names.address_kind(previous, virtual_ips.is_ok());
    state.address_kind = Some(kind);
    match (kind, virtual_ips) {
        (AddressKind::Loopback, Err(reason)) => status.loopback_reason = Some(reason),
        (AddressKind::Virtual | AddressKind::Unreachable, Err(reason)) => status.names_problem = Some(reason),
        (_, Ok(())) => {}
    }

    // The last request may have failed because another program was writing the file.
    if file != state.hosts_file {
        state.hosts.forget_failure();
    }
    let entries = names.entries(kind);
    if hosts_file::with_block(&file, &entries) != file
        && let Err(reason) = state.hosts.send(Request::WriteNames(entries), None).await
    {
        status.names_problem = Some(reason);
    }
    state.hosts_file = file;
    status.has_virtual_ips = kind == AddressKind::Virtual && status.names_problem.is_none();
    status.is_address_only = names.are_on_loopback && !has_socket() && status.names_problem.is_some();
}

fn log_changes(before: &HostStatus, now: &HostStatus) {
    if now.names_problem != before.names_problem
        && !now.is_address_only
        && let Some(reason) = &now.names_problem
    {
        tracing::warn!(why = reason, "the names of listeners do not work");
    }
    if now.loopback_reason != before.loopback_reason
        && let Some(reason) = &now.loopback_reason
    {
        tracing::warn!(why = reason, "the names of listeners still work only with their port");
    }
    if now.table_problem != before.table_problem
        && let Some(reason) = &now.table_problem
    {
        tracing::info!(why = reason, "a client that closes at once may not be identified");
    }
}
