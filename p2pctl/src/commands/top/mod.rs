//! `p2pctl top`: a live view of the cluster.
//!
//! | module | what it holds |
//! |---|---|
//! | [`poller`] | polls the cluster and sends updates |
//! | [`model`] | the known state of the cluster, from updates |
//! | [`history`] | the latest samples of a node, and the rates derived from them |
//! | [`rows`] | filters and sorts the rows |
//! | [`view`] | the user's choices, from keys |
//! | [`draw`] | draws model and view into a buffer |
//! | [`terminal`] | takes over and restores the terminal |
//! | [`live`] `once` | the main loop of the live screen, and the single snapshot |
//!
//! Only `poller`, `live` and `terminal` do I/O.

mod draw;
mod history;
mod live;
mod model;
mod once;
mod poller;
mod rows;
mod terminal;
mod view;

use crate::{
    error::{Failure, Outcome},
    output::{Output, units},
    session::Session,
};
use clap::Args;
use draw::{FrameContext, Palette};
use p2p_types::unix::unix_now;
use poller::Poller;
use rows::SortBy;
use std::{
    io::{IsTerminal as _, stdout},
    time::Duration,
};
use view::View;

/// The width of a snapshot without a terminal and without COLUMNS.
const DEFAULT_WIDTH: u16 = 120;

/// Bounds of the polling interval. Rate limits allow 100 generic calls per minute by default.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Shows a live view of the cluster's services, nodes and events
///
/// Use it to watch errors, latency and node metrics during an upgrade or an incident. Press Enter on a
/// service to see the instances and callers.
///
/// p2pctl connects to one node, which queries the other nodes. If the connected node stops, p2pctl
/// automatically switches to another node.
///
/// The totals and the service rows cover the last minute, and count each call once.
///
/// In a node's row, CALLS/S counts the calls that entered at the node or were served there. P99 is the
/// latency of unary calls. Both columns cover the last five screen updates.
///
/// INTERVAL is the time between two gossip rounds, in which the node compares records with a peer. GOSSIP/S
/// is the gossip traffic in both directions. CERT is the time until the node's certificate expires.
///
/// A dash means that the node did not report the value. The node may be down, have had no calls, or run a
/// release without that value.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl top
  p2pctl top --sort calls --filter zone-a
  p2pctl top --once
  p2pctl top --once -o json | jq '.nodes[] | {node_id, p99_seconds}'

Keys:
  q, Ctrl-C          quit
  Tab                go to the next list: services, nodes, events
  Up, Down, PgUp, PgDn, Home, End
                     select a row; j, k, g and G work as well
  Enter              show details of the row; Esc goes back
  s, S               sort nodes by the next or the previous column
  r                  reverse the order
  /                  filter by name, state, role, zone, label or address;
                     Esc clears the filter")]
pub(crate) struct TopArgs {
    /// Print a single snapshot and exit; supports -o json
    #[arg(long)]
    once: bool,
    /// Column to sort nodes by
    #[arg(long, value_name = "COLUMN", default_value = "state")]
    sort: SortBy,
    /// Show only rows that contain this text
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    filter: String,
    /// Time between updates, from 1s to 1m
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_interval, conflicts_with = "once")]
    interval: Duration,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = p2p_config::parse_duration(text).map_err(|error| error.to_string())?;
    if !(INTERVAL_MIN..=INTERVAL_MAX).contains(&interval) {
        return Err("expected a duration from 1s to 1m".to_owned());
    }
    Ok(interval)
}

/// Runs the verb.
pub(crate) async fn run(args: &TopArgs, session: &Session<'_>, output: &Output) -> Outcome {
    if !args.once {
        require_terminal(output)?;
    }
    let view = View::new(args.sort, &args.filter);
    let mut context = FrameContext {
        palette: Palette { color: output.color() },
        now: unix_now(),
        interval_text: String::new(),
        is_live: !args.once,
    };
    let (poller, initial_updates) = Poller::open(session).await?;
    if args.once {
        return once::run(&poller, initial_updates, view, &context, width(), session, output).await;
    }
    context.interval_text = format!("every {:?}", args.interval);
    live::run(&poller, initial_updates, args.interval, view, context).await
}

fn require_terminal(output: &Output) -> Result<(), Failure> {
    if output.format().is_structured() {
        return Err(Failure::usage("-o json and -o yaml require --once"));
    }
    let dumb = std::env::var_os("TERM").is_none_or(|term| term.is_empty() || term == "dumb");
    if !stdout().is_terminal() || dumb {
        return Err(Failure::usage(
            "top needs a terminal that can move its cursor, and stdout is not one; --once prints a snapshot",
        ));
    }
    Ok(())
}

/// The width of a snapshot, in columns.
fn width() -> u16 {
    let from_environment = std::env::var("COLUMNS").ok().and_then(|columns| columns.parse().ok());
    from_environment.or_else(terminal_width).unwrap_or(DEFAULT_WIDTH).max(draw::MIN_AREA.width)
}

fn terminal_width() -> Option<u16> {
    if !stdout().is_terminal() {
        return None;
    }
    let (columns, _rows) = crossterm::terminal::size().ok()?;
    Some(columns)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_is_bounded() {
        assert_eq!(parse_interval("1m"), Ok(Duration::from_secs(60)));
        for bad in ["0s", "500ms", "61s", "fast"] {
            assert!(parse_interval(bad).is_err(), "{bad}");
        }
    }
}
