//! The Rust parts of scripts/bench/*.py.
//!
//! | file | contents |
//! |---|---|
//! | `idle` `loris` | the cost of idle connections; slow-loris clients |
//! | `pace` | an open-loop load generator with a fixed rate, which counts failures, for scripts/bench/failover.py |
//! | `telemetry` `collector` | the cost of metrics; a trace collector that stores nothing |
//! | `through` | the client to use: our own or p2p-client |
//! | `grpc` | our own gRPC client |
//!
//! They do not depend on the cluster: the scripts start the nodes and pass their addresses.

mod collector;
mod grpc;
mod idle;
mod loris;
mod pace;
mod telemetry;
mod through;

use clap::{Args, Parser, Subcommand};
use std::{io::Write as _, path::PathBuf};
use tokio::task::LocalSet;

/// Parts of scripts/bench/*.py.
#[derive(Debug, Parser)]
struct Arguments {
    #[command(subcommand)]
    part: Part,
}

#[derive(Debug, Subcommand)]
enum Part {
    /// Opens connections that stay idle and prints one line of JSON
    Idle(idle::IdleArgs),
    /// Holds connections open while sending next to nothing, and prints one line of JSON
    Loris(loris::LorisArgs),
    /// Calls demo.v1.Greeter/SayHello at a fixed rate and prints one line of JSON
    Pace(pace::PaceArgs),
    /// Renders the metrics of a large cluster and prints one line of JSON
    Telemetry(telemetry::TelemetryArgs),
    /// Accepts spans over HTTP until it is killed
    Collector(collector::CollectorArgs),
}

/// PEM files.
#[derive(Clone, Debug, Args)]
struct TlsFiles {
    /// CA certificate to verify the other side with
    #[arg(long, value_name = "FILE")]
    ca: PathBuf,
    /// Own certificate
    #[arg(long, value_name = "FILE")]
    cert: PathBuf,
    /// Private key of the own certificate
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
}

/// Runs `part` on the current thread, and prints its result as one line of JSON.
fn on_one_thread(part: impl Future<Output = anyhow::Result<serde_json::Value>>) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let line = LocalSet::new().block_on(&runtime, part)?;
    writeln!(std::io::stdout(), "{line}")?;
    Ok(())
}

fn main() -> anyhow::Result<()> {
    match Arguments::parse().part {
        Part::Idle(args) => idle::run(&args),
        Part::Loris(args) => loris::run(&args),
        Part::Pace(args) => pace::run(&args),
        Part::Telemetry(args) => telemetry::run(&args),
        Part::Collector(args) => collector::run(args),
    }
}
