//! A node with a service of its own, described by its own .proto.
//!
//! ```text
//! cargo run -p p2p-node --example greeter -- --config config/worker.yaml
//! p2pctl rpc call demo.v1.Greeter/SayHello '{"name": "world"}'
//! ```
//!
//! All other nodes of the cluster then route calls to `demo.v1.Greeter` here. Callers need only the .proto, no special headers
//! and no sidecar.

mod service;

use clap::Parser;
use greeter_proto::greeter_server::GreeterServer;
use p2p_node::{app, config::ConfigFile};
use service::Greetings;
use std::{path::PathBuf, process::ExitCode};

/// A node that greets.
#[derive(Debug, Parser)]
struct Arguments {
    /// The YAML configuration file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Override one key
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    app::run_with_services(ConfigFile::new(arguments.config, arguments.sets), |node| {
        let greetings = Greetings { node: node.config().node_id.to_string() };
        node.add_service(GreeterServer::new(greetings), greeter_proto::DESCRIPTORS)
    })
}
