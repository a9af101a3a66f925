//! Typed calls into a cluster through several nodes, which keep working while nodes come and go.
//!
//! ```text
//! p2pctl dev
//! cargo run -p p2p-client --example call -- --certs .p2p-dev/certs 127.0.0.1:8001 127.0.0.1:8002
//! ```
//!
//! It prints the node that responded, once per second. If you stop the first node, the second one takes over. With --token FILE,
//! calls are made with that access token instead of the admin's certificate; its scope must include `p2p.v1.SystemService/*`.

use anyhow::Context as _;
use clap::Parser;
use p2p_client::{Channel, ConnectOptions, Endpoint, Identity};
use p2p_proto::v1::{GetInfoRequest, system_service_client::SystemServiceClient};
use std::{
    fs,
    io::{Write as _, stdout},
    path::PathBuf,
    time::Duration,
};
use tonic::Request;

/// Asks a cluster which node answers
#[derive(Debug, Parser)]
struct Arguments {
    /// Directory with ca_cert.pem and, unless a token is given, admin_cert.pem and admin_key.pem
    #[arg(long, default_value = ".p2p-dev/certs", value_name = "DIR")]
    certs: PathBuf,
    /// File with an access token
    #[arg(long, value_name = "FILE")]
    token: Option<PathBuf>,
    /// Number of calls
    #[arg(long, default_value_t = 5)]
    count: u32,
    /// Nodes to connect to, in order of preference
    #[arg(default_value = "127.0.0.1:8001", value_name = "HOST:PORT")]
    entries: Vec<Endpoint>,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let read = |file: &str| {
        let path = arguments.certs.join(file);
        fs::read(&path).with_context(|| format!("cannot read {}; does `p2pctl dev` run?", path.display()))
    };
    let mut entries = arguments.entries.into_iter();
    let mut options = ConnectOptions::new(entries.next().context("name a node")?);
    options.others = entries.collect();
    options.ca_pem = Some(read("ca_cert.pem")?);
    match &arguments.token {
        Some(file) => options.token = Some(fs::read_to_string(file)?.parse()?),
        None => {
            options.identity =
                Some(Identity { cert_pem: read("admin_cert.pem")?, key_pem: read("admin_key.pem")? });
        }
    }
    let channel = Channel::connect(&options).await?;
    // Works the same with any generated client, for methods of any node.
    let mut system = SystemServiceClient::new(channel.clone());
    let mut ticks = tokio::time::interval(Duration::from_secs(1));
    for _ in 0..arguments.count {
        ticks.tick().await;
        let mut request = Request::new(GetInfoRequest {});
        request.set_timeout(Duration::from_secs(2));
        match system.get_info(request).await {
            Ok(info) => {
                let info = info.into_inner();
                writeln!(stdout(), "{} ({}) through {}", info.node_id, info.role, channel.entry().await)?;
            }
            // A call that may have been processed is not retried: only its caller knows whether that is safe.
            Err(status) => writeln!(stdout(), "{:?}: {}", status.code(), status.message())?,
        }
    }
    Ok(())
}
