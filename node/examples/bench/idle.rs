//! The memory that a server needs for idle client connections.

use crate::{
    TlsFiles,
    grpc::{self, Caller},
    on_one_thread,
};
use anyhow::Context as _;
use clap::Args;
use std::{net::SocketAddr, sync::Arc, time::Duration};

/// Time for a server to release the memory used by handshakes and calls.
const SETTLE: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(crate) struct IdleArgs {
    /// Address of the server
    #[arg(long)]
    address: SocketAddr,
    #[command(flatten)]
    tls: TlsFiles,
    /// Number of connections
    #[arg(long, default_value_t = 1000)]
    connections: usize,
    /// Process of the server
    #[arg(long)]
    pid: u32,
}

pub(crate) fn run(args: &IdleArgs) -> anyhow::Result<()> {
    on_one_thread(async {
        let tls = Arc::new(grpc::client_config(&args.tls)?);
        let message = grpc::greeting(grpc::NAME_BYTES);
        // One call on each, as a real client would make.
        let connected = async || -> anyhow::Result<Caller> {
            let sender = grpc::connect(args.address, tls.clone()).await?;
            let mut caller = Caller { sender, address: args.address, message: message.clone() };
            caller.call().await?;
            Ok(caller)
        };
        // The first connection triggers one-time allocations.
        drop(connected().await?);
        tokio::time::sleep(SETTLE).await;
        let before = resident_bytes(args.pid)?;
        let mut connections = Vec::with_capacity(args.connections);
        for _ in 0..args.connections {
            connections.push(connected().await?);
        }
        tokio::time::sleep(SETTLE).await;
        let grown = resident_bytes(args.pid)?.saturating_sub(before);
        for caller in &mut connections {
            // Check that all of them are still open.
            caller.sender.ready().await?;
        }
        Ok(serde_json::json!({
            "connections": connections.len(),
            "grown_bytes": grown,
            "bytes_each": grown as f64 / connections.len() as f64,
        }))
    })
}

fn resident_bytes(pid: u32) -> anyhow::Result<u64> {
    let path = format!("/proc/{pid}/status");
    let status = std::fs::read_to_string(&path).with_context(|| path.clone())?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.trim().trim_end_matches(" kB").parse::<u64>().ok());
    Ok(1024 * kib.with_context(|| format!("{path} is not as proc(5) describes it"))?)
}
