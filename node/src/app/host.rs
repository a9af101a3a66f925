//! Keeps the host as the listeners need it, through the root command `p2p-host`: their names in `/etc/hosts`, and the table that
//! marks a client's SYN with its Unix user. A failure is only reported.

use super::listeners::TAKEN;
use crate::{
    host,
    host::{
        Request, Response, hosts_file,
        hosts_file::{HostsEntry, UNREACHABLE},
    },
    server::Server,
};
use p2p_config::{HostProblems, declared::DeclaredListener};
use std::{
    collections::BTreeMap, io, net::IpAddr, os::unix::fs::MetadataExt as _, sync::Arc, time::Duration,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    sync::{Mutex, watch},
    time::{Instant, timeout},
};

/// How often the host is checked, and how soon a request that has succeeded may be repeated.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How soon a failed request is repeated. Each request starts a systemd unit.
const RETRY_DELAY: Duration = Duration::from_secs(30);

const NO_SOCKET: &str = "p2p-host.socket does not run for this node";

/// A request to `p2p-host`, with its response.
#[derive(Debug)]
struct Attempt {
    request: Request,
    started: Instant,
    response: Response,
}

impl Attempt {
    fn may_be_repeated(&self) -> bool {
        let delay = if self.response.is_ok() { CHECK_INTERVAL } else { RETRY_DELAY };
        self.started.elapsed() >= delay
    }
}

/// The latest attempt of each kind.
#[derive(Debug, Default)]
struct Attempts {
    names: Option<Attempt>,
    table: Option<Attempt>,
}

/// Keeps the names and the nftables table on the node's host up to date.
#[derive(Debug)]
pub(super) struct HostSetup {
    server: Arc<Server>,
    attempts: Mutex<Attempts>,
    problems: watch::Sender<HostProblems>,
}

impl HostSetup {
    pub(super) fn new(server: Arc<Server>, problems: watch::Sender<HostProblems>) -> Self {
        Self { server, attempts: Mutex::default(), problems }
    }

    /// Asks `p2p-host` for whatever the host lacks, and publishes what is still wrong. `declared` is `None` until the node has
    /// its policy, which leaves the names of its last run in place.
    pub(super) async fn repair(&self, declared: Option<&[DeclaredListener]>) {
        let mut attempts = self.attempts.lock().await;
        let deadline = Instant::now() + host::TIMEOUT;
        let mut problems = HostProblems::default();
        if let Some(declared) = declared {
            problems.names = repair_names(entries_of(declared), &mut attempts.names, deadline).await.err();
        }
        if self.server.listeners().reads_syn_marks() {
            problems.table = self.repair_table(&mut attempts.table, deadline).await.err();
        }
        let before = self.problems.send_replace(problems.clone());
        if problems.names != before.names
            && let Some(reason) = &problems.names
        {
            tracing::warn!(why = reason, "the names of listeners do not resolve");
        }
        if problems.table != before.table
            && let Some(reason) = &problems.table
        {
            tracing::info!(why = reason, "a TCP client that closes at once may not be identified");
        }
    }

    /// Loads the table at first, after a failure, and when a connection has arrived without its mark. An unmarked connection
    /// suggests that somebody has flushed the table.
    async fn repair_table(&self, last: &mut Option<Attempt>, deadline: Instant) -> Response {
        if let Some(last) = last
            && !last.may_be_repeated()
        {
            return last.response.clone();
        }
        let has_unmarked_connection = self.server.listeners().take_unmarked();
        let is_loaded = last.as_ref().is_some_and(|last| last.response.is_ok());
        if is_loaded && !has_unmarked_connection {
            return Ok(());
        }
        attempt(Request::LoadTable, last, deadline).await
    }
}

/// The entries of `/etc/hosts` for the `declared` listeners that have a name. A name is unreachable if none of its ports is open,
/// or if another program has one of its ports, and would get its clients.
fn entries_of(declared: &[DeclaredListener]) -> Vec<HostsEntry> {
    let mut addresses = BTreeMap::new();
    let mut taken = Vec::new();
    for DeclaredListener { listener, problem } in declared {
        let (Some(name), IpAddr::V4(listener_ip)) = (&listener.name, listener.listen.ip()) else { continue };
        let address = addresses.entry(name.clone()).or_insert(UNREACHABLE);
        match problem.as_deref() {
            None => *address = listener_ip,
            Some(TAKEN) => taken.push((name.clone(), UNREACHABLE)),
            Some(_) => {}
        }
    }
    // A taken port overrides the address that another, open port has given the same name.
    addresses.extend(taken);
    addresses.into_iter().map(|(name, address)| HostsEntry { name, address }).collect()
}

/// Has `/etc/hosts` rewritten unless its block has exactly these `entries`.
async fn repair_names(entries: Vec<HostsEntry>, last: &mut Option<Attempt>, deadline: Instant) -> Response {
    // A node without names has nothing to remove unless the block is its own.
    if entries.is_empty() && !has_socket() {
        return Ok(());
    }
    let file = tokio::fs::read(hosts_file::PATH).await.unwrap_or_default();
    if hosts_file::with_block(&file, &entries) == file {
        return Ok(());
    }
    attempt(Request::WriteNames(entries), last, deadline).await
}

/// Makes `request`, unless the `last` attempt was the same and is too recent.
async fn attempt(request: Request, last: &mut Option<Attempt>, deadline: Instant) -> Response {
    if !has_socket() {
        return Err(NO_SOCKET.to_owned());
    }
    if let Some(last) = last
        && last.request == request
        && !last.may_be_repeated()
    {
        return last.response.clone();
    }
    let started = Instant::now();
    let response = match timeout(deadline.duration_since(started), call(&request)).await {
        Ok(Ok(response)) => response.map_err(|reason| format!("p2p-host has failed: {reason}")),
        Ok(Err(error)) => Err(format!("p2p-host has not responded: {error}")),
        Err(_elapsed) => Err(format!("p2p-host has not responded within {} s", host::TIMEOUT.as_secs())),
    };
    *last = Some(Attempt { request, started, response: response.clone() });
    response
}

/// Whether the socket exists, and belongs to this node's user. Root could open the socket, too, but a second node on the host,
/// such as a node of `p2pctl dev`, must not replace the names of the first.
fn has_socket() -> bool {
    let own_user = rustix::process::geteuid().as_raw();
    std::fs::metadata(host::SOCKET).is_ok_and(|socket| socket.uid() == own_user)
}

async fn call(request: &Request) -> io::Result<Response> {
    let mut stream = UnixStream::connect(host::SOCKET).await?;
    stream.write_all(&serde_json::to_vec(request)?).await?;
    stream.shutdown().await?;
    // The stream ends with the command's unit, after which the socket accepts the next request.
    let mut response = Vec::new();
    stream.take(host::MESSAGE_MAX as u64).read_to_end(&mut response).await?;
    Ok(serde_json::from_slice(&response)?)
}
