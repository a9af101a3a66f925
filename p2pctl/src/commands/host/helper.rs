//! `p2pctl p2p-host`, which `p2p-host.socket` runs as root for each request of the node.
//!
//! An attacker may control the node's user. So a request can do only two things: change the node's block in `/etc/hosts`, within
//! the reserved names and addresses, and load an nftables table that has no parameters.
//!
//! The node has no root rights, but needs both. The block in `/etc/hosts` lets clients resolve the names of the node's listeners.
//! The table marks each loopback connection with its Unix user, so that the node can identify a client that has already closed
//! its socket. Standard input and output are the node's connection to the socket.

use crate::{
    error::{Exit, Failure, Outcome},
    files,
};
use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use p2p_node::host::{MESSAGE_MAX, Request, Response, TIMEOUT, hosts_file, hosts_file::HostsEntry, syn_mark};
use std::{
    fs,
    io::{self, Read as _, Write as _},
    path::Path,
    process::{Command, Output, Stdio},
    sync::mpsc,
    thread,
};

/// How often a change of `/etc/hosts` starts again because another program has changed the file meanwhile.
const REWRITES_MAX: usize = 10;

/// Writes the node's names to /etc/hosts, and loads its nftables table
#[derive(Debug, Args)]
pub(crate) struct HelperArgs {
    /// Remove the names and the table, instead of reading a request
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
    let request = read_request()?;
    match serde_json::from_slice(&request).context("the request is invalid")? {
        Request::WriteNames(entries) => {
            if let Some(entry) = entries.iter().find(|entry| !entry.has_valid_address()) {
                bail!("{} is not an address for names", entry.address);
            }
            let dry_run = false;
            write_names(&entries, dry_run).map(drop)
        }
        Request::LoadTable => change_tables(&syn_mark::ruleset()),
    }
}

/// Reads standard input to its end, within the limits of size and time.
fn read_request() -> Result<Vec<u8>> {
    let (sender, receiver) = mpsc::channel();
    // A detached thread, because the input may never end.
    thread::spawn(move || {
        let mut request = Vec::new();
        let read = io::stdin().take(MESSAGE_MAX as u64 + 1).read_to_end(&mut request);
        sender.send(read.map(|_| request)).ok();
    });
    let request = receiver.recv_timeout(TIMEOUT).context("the request is late")??;
    ensure!(request.len() <= MESSAGE_MAX, "the request has more than {} KiB", MESSAGE_MAX / 1024);
    Ok(request)
}

/// Removes the names and the table from this host. Returns whether it had either.
pub(super) fn undo(dry_run: bool) -> Result<bool, Failure> {
    let had_names = Path::new(hosts_file::PATH).exists() && write_names(&[], dry_run)?;
    let listing = nft(&format!("list table {}\n", syn_mark::TABLE));
    let had_table = listing.is_ok_and(|listing| listing.status.success());
    if had_table && !dry_run {
        change_tables(&syn_mark::removal())?;
    }
    Ok(had_names || had_table)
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

fn change_tables(script: &str) -> Result<()> {
    let output = match nft(script) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            bail!("the package nftables is not installed")
        }
        output => output.context("cannot run nft")?,
    };
    let stderr_text = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "nft: {}", stderr_text.lines().next().unwrap_or("it has failed"));
    Ok(())
}

fn nft(script: &str) -> io::Result<Output> {
    let mut command = Command::new("nft");
    command.args(["--file", "-"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    child.stdin.take().expect("it is piped").write_all(script.as_bytes())?;
    child.wait_with_output()
}
