//! Open-loop load: calls start at a fixed rate, however long others take, and latencies are measured from the time at which a
//! call was due. So a stall of the server is visible in all calls that it delayed. Failures are counted, and are not fatal.

use crate::{TlsFiles, grpc, on_one_thread, through::Through};
use anyhow::ensure;
use clap::Args;
use std::{
    cell::{Cell, RefCell},
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tokio::time::Instant;

/// Timeout of a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of calls in flight; further ones fail without being sent.
const IN_FLIGHT_MAX: usize = 8_000;

#[derive(Debug, Args)]
pub(crate) struct PaceArgs {
    /// Address of the server
    #[arg(long)]
    address: SocketAddr,
    /// Address of another node; calls are then made with p2p-client, which moves to the next node if one stops
    #[arg(long = "or")]
    others: Vec<SocketAddr>,
    #[command(flatten)]
    tls: TlsFiles,
    /// Calls per second
    #[arg(long, default_value_t = 1000)]
    rate: u32,
    /// Number of connections
    #[arg(long, default_value_t = 8)]
    connections: usize,
    /// Duration in seconds
    #[arg(long, default_value_t = 20.0)]
    seconds: f64,
    /// Seconds per row of the result
    #[arg(long, default_value_t = 0.5)]
    every: f64,
}

/// The calls that were due within one interval.
#[derive(Clone, Debug, Default)]
struct Row {
    failed: u64,
    nanos: Vec<u64>,
}

#[derive(Debug, Default)]
struct Tally {
    rows: RefCell<Vec<Row>>,
    in_flight: Cell<usize>,
    first_failure: RefCell<Option<String>>,
}

pub(crate) fn run(args: &PaceArgs) -> anyhow::Result<()> {
    ensure!(args.rate > 0 && args.connections > 0 && args.every > 0.0, "nothing to do");
    on_one_thread(drive(args))
}

async fn drive(args: &PaceArgs) -> anyhow::Result<serde_json::Value> {
    let (mut callers, tls) = (Vec::new(), Arc::new(grpc::client_config(&args.tls)?));
    for _ in 0..args.connections {
        callers.push(match args.others.is_empty() {
            true => Through::one(args.address, &tls).await?,
            false => Through::library(args.address, &args.others, &args.tls).await?,
        });
    }
    let tally = Rc::new(Tally::default());
    let (began, began_unix) = (Instant::now(), SystemTime::now().duration_since(UNIX_EPOCH)?);
    let apart = Duration::from_secs(1) / args.rate;
    let calls = (args.seconds * f64::from(args.rate)) as u32;
    let mut workers = tokio::task::JoinSet::new();
    for number in 0..calls {
        let due = began + apart * number;
        tokio::time::sleep_until(due).await;
        let row = ((due - began).as_secs_f64() / args.every) as usize;
        let (mut caller, tally) = (callers[number as usize % callers.len()].clone(), tally.clone());
        workers.spawn_local(async move {
            tally.in_flight.set(tally.in_flight.get() + 1);
            let result = if tally.in_flight.get() > IN_FLIGHT_MAX {
                Err(format!("more than {IN_FLIGHT_MAX} calls in flight"))
            } else {
                match tokio::time::timeout(CALL_TIMEOUT, caller.call()).await {
                    Ok(result) => result.map_err(|error| format!("{error:#}")),
                    Err(_elapsed) => Err(format!("no answer within {} s", CALL_TIMEOUT.as_secs())),
                }
            };
            tally.in_flight.set(tally.in_flight.get() - 1);
            let mut rows = tally.rows.borrow_mut();
            if rows.len() <= row {
                rows.resize(row + 1, Row::default());
            }
            match result {
                Ok(()) => rows[row].nanos.push(u64::try_from(due.elapsed().as_nanos()).unwrap_or(u64::MAX)),
                Err(reason) => {
                    rows[row].failed += 1;
                    tally.first_failure.borrow_mut().get_or_insert(reason);
                }
            }
        });
        while workers.try_join_next().is_some() {}
    }
    while let Some(ended) = workers.join_next().await {
        ended?;
    }
    let rows = tally.rows.take().into_iter().enumerate().map(|(index, mut row)| {
        row.nanos.sort_unstable();
        let quantile = |q: f64| {
            let index = (row.nanos.len() as f64 * q) as usize;
            row.nanos.get(index.min(row.nanos.len().saturating_sub(1))).map(|nanos| *nanos as f64 / 1e6)
        };
        serde_json::json!({
            "at": index as f64 * args.every,
            "answered": row.nanos.len(),
            "failed": row.failed,
            "p50_ms": quantile(0.5),
            "p99_ms": quantile(0.99),
            "most_ms": quantile(1.0),
        })
    });
    Ok(serde_json::json!({
        "rate": args.rate,
        "began_unix": began_unix.as_secs_f64(),
        "rows": rows.collect::<Vec<_>>(),
        "first_failure": tally.first_failure.take(),
    }))
}
