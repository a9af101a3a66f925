//! `p2pctl p2p-host`, which `p2p-host.socket` runs as root for each request of the node.
//!
//! An attacker may control the node's user. So a request can do only three things:
//!
//! 1. Change the node's block in `/etc/hosts`, within the reserved names and addresses.
//! 2. Load an nftables table that has no parameters. The table marks each connection with its Unix user or its bridge.
//! 3. Open sockets at virtual IPs, within their range, and route that range to them (`network`).
//!
//! Standard input and output are the node's connection to the socket.

#[cfg(target_os = "linux")]
mod network;
mod programs;

use crate::{
    error::{Exit, Failure, Outcome},
    files,
};
use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use p2p_node::host::{
    MESSAGE_MAX, Request, Response, TIMEOUT, VIRTUAL_IPS_MAX, hosts_file,
    hosts_file::HostsEntry,
    passing::{Received, send_socket},
    syn_mark,
};
use p2p_types::host_name::is_virtual_ip;
use programs::nft;
use rustix::fs::FileType;
use std::{
    fs,
    io::{self, Read as _},
    path::Path,
    sync::mpsc,
    thread,
};

/// How often a change of `/etc/hosts` starts again because another program has changed the file meanwhile.
const REWRITES_MAX: usize = 10;

/// Writes the node's names to /etc/hosts, sets up their virtual IPs, and loads the node's nftables table
#[derive(Debug, Args)]
pub(crate) struct HelperArgs {
    /// Remove the names, their routes and the table, instead of reading a request
    #[arg(long)]
    undo: bool,
}

/// Runs the verb.
pub(crate) fn run(args: &HelperArgs) -> Outcome {
    if args.undo {
        let dry_run = false;
        undo(dry_run)?;
        return Ok(Exit::Success);
    }
    let response: Response = serve().map_err(|error| format!("{error:#}"));
    serde_json::to_writer(io::stdout(), &response).context("cannot respond")?;
    Ok(Exit::Success)
}

fn serve() -> Result<()> {
    let Received { bytes, sockets } = read_request()?;
    match serde_json::from_slice(&bytes).context("the request is invalid")? {
        Request::WriteNames(entries) => {
            if let Some(entry) = entries.iter().find(|entry| !entry.has_valid_address()) {
                bail!("{} is not an address for names", entry.address);
            }
            let dry_run = false;
            write_names(&entries, dry_run).map(drop)
        }
        Request::LoadTable => nft(&syn_mark::ruleset()),
        Request::OpenVirtualIps { wanted, open } => {
            ensure!(wanted.len() <= VIRTUAL_IPS_MAX, "a node has at most {VIRTUAL_IPS_MAX} virtual IPs");
            if let Some(ip) = wanted.iter().find(|ip| !is_virtual_ip((**ip).into())) {
                bail!("{ip} is not a virtual IP");
            }
            for socket in network::open(sockets.first(), &wanted, &open)? {
                send_socket(io::stdout(), socket).context("cannot pass a socket to the node")?;
            }
            Ok(())
        }
    }
}

/// Reads standard input to its end, within the limits of size and time.
fn read_request() -> Result<Received> {
    let (sender, receiver) = mpsc::channel();
    // A detached thread, because the input may never end.
    thread::spawn(move || sender.send(read_input()).ok());
    receiver.recv_timeout(TIMEOUT).context("the request is late")?
}

fn read_input() -> Result<Received> {
    let mut request = Received::default();
    if FileType::from_raw_mode(rustix::fs::fstat(io::stdin())?.st_mode) == FileType::Socket {
        while !request.read_from(io::stdin())? {}
        return Ok(request);
    }
    // An operator may pipe a request in.
    io::stdin().take(MESSAGE_MAX as u64 + 1).read_to_end(&mut request.bytes)?;
    ensure!(request.bytes.len() <= MESSAGE_MAX, "the request has more than {} KiB", MESSAGE_MAX / 1024);
    Ok(request)
}

/// Removes the names, the way to the virtual IPs, and the table from this host. Returns whether it had any of them.
pub(super) fn undo(dry_run: bool) -> Result<bool, Failure> {
    let had_names = Path::new(hosts_file::PATH).exists() && write_names(&[], dry_run)?;
    let had_network = network::remove(dry_run)?;
    let had_table = nft(&format!("list table {}\n", syn_mark::TABLE)).is_ok();
    if had_table && !dry_run {
        nft(&syn_mark::removal())?;
    }
    Ok(had_names || had_network || had_table)
}

/// Makes `entries` the block of `/etc/hosts`. Returns whether that changes the file.
fn write_names(entries: &[HostsEntry], dry_run: bool) -> Result<bool> {
    let write = || -> io::Result<bool> {
        // A minimal image may lack the file.
        if !Path::new(hosts_file::PATH).exists() {
            files::create(Path::new(hosts_file::PATH), "")?;
        }
        // The file may be a symbolic link, which must stay one.
        let path = fs::canonicalize(hosts_file::PATH)?;
        let before = fs::read(&path)?;
        let after = hosts_file::with_block(&before, entries);
        if after != before && !dry_run {
            files::rewrite_system_file(&path, &before, &after)?;
        }
        Ok(after != before)
    };
    // `Interrupted` means that another program has changed the file meanwhile.
    let mut written = write();
    for _ in 0..REWRITES_MAX {
        if !written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted) {
            break;
        }
        written = write();
    }
    written.with_context(|| format!("cannot change {}", hosts_file::PATH))
}

/// Only Linux has network namespaces.
#[cfg(not(target_os = "linux"))]
mod network {
    use std::{collections::BTreeSet, net::Ipv4Addr, os::fd::OwnedFd};

    pub(super) fn open(
        _probe_socket: Option<&OwnedFd>,
        _wanted: &BTreeSet<Ipv4Addr>,
        _open: &BTreeSet<Ipv4Addr>,
    ) -> anyhow::Result<Vec<OwnedFd>> {
        anyhow::bail!("virtual IPs need Linux")
    }

    pub(super) fn remove(_dry_run: bool) -> anyhow::Result<bool> {
        Ok(false)
    }
}
