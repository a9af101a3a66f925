//! `p2pctl services stats`

use crate::{
    error::{Exit, Outcome},
    output::{
        Output, printable,
        table::{Cell, Table, Tone},
        units,
    },
    session::Session,
};
use clap::{Args, ValueEnum};
use p2p_proto::v1::{Stats, StatsRow};
use p2p_types::{ServiceName, unix};
use serde::Serialize;
use std::{cmp::Reverse, collections::BTreeMap};

/// Shows statistics of the whole cluster's calls in the last minute, worst first
///
/// Use it to find which services fail, on which instances, and for which callers.
///
/// Each call counts once, with the status that the caller received. P50 and P99 exclude streams. For a TCP
/// service, each connection counts as one call, and BYTES is the traffic to and from the clients.
///
/// The output lists any nodes that did not respond. Calls that entered the cluster at those nodes are missing
/// from the figures.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl services stats
  p2pctl services stats shop.Stock --by instance
  p2pctl services stats --by caller -o json | jq '.items[0]'")]
pub(crate) struct StatsArgs {
    /// Show only this service, or the services that match a pattern such as 'shop.*'
    #[arg(value_parser = super::parse_name)]
    name: Option<ServiceName>,
    /// Split each service into one row for each method, instance or caller
    #[arg(long, value_name = "WHAT")]
    by: Option<Grouping>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Grouping {
    Method,
    Instance,
    Caller,
}

#[derive(Serialize)]
struct Report {
    items: Vec<StatsRow>,
    missing: BTreeMap<String, String>,
}

/// The maximum number of missing members that get a line each.
const NAMED_MAX: usize = 10;

/// Runs the verb.
pub(crate) async fn run(args: &StatsArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let connection = session.connect().await?;
    let stats =
        session.response(connection.stats(args.name.as_ref().map_or("", ServiceName::as_str))).await?;
    let (by, title) = match args.by {
        None => ("service", None),
        Some(Grouping::Method) => ("method", Some("METHOD")),
        Some(Grouping::Instance) => ("instance", Some("INSTANCE")),
        Some(Grouping::Caller) => ("caller", Some("CALLER")),
    };
    let items = stats.rows.into_iter().filter(|row| row.by == by).collect();
    let report = Report { items, missing: stats.missing };
    output.object("ServiceStats", &report, |output| output.render(&table(&report.items, title)))?;
    if report.items.is_empty() {
        output.note("No such calls within the last minute; `p2pctl services list` shows the services.");
    }
    for (node, reason) in report.missing.iter().take(NAMED_MAX) {
        output.note(&printable(&format!("The calls that entered at {node} are missing: {reason}")));
    }
    if report.missing.len() > NAMED_MAX {
        output.note(&format!(
            "In all, the calls of {} members are missing; `-o json` lists them.",
            report.missing.len()
        ));
    }
    Ok(Exit::Success)
}

/// Describes what a verdict on the cluster lacks if `missing` members have sent no statistics.
pub(crate) fn describe_missing(missing: usize) -> Option<String> {
    (missing > 0).then(|| {
        format!("the calls and findings of {missing} of the members; `p2pctl services stats` says why")
    })
}

/// The node's verdict on the cluster. Without `stats`, only the problems of members are known.
pub(crate) fn is_degraded(status: &p2p_proto::v1::ClusterStatus, stats: Option<&Stats>) -> bool {
    !status.problems.is_empty() || stats.is_some_and(Stats::degraded)
}

/// The verdict on the cluster as it is printed. Without statistics, the verdict covers only the members.
pub(crate) fn verdict(is_degraded: bool, has_stats: bool) -> (&'static str, Tone) {
    if is_degraded {
        ("degraded", Tone::Warn)
    } else if has_stats {
        ("healthy", Tone::Good)
    } else {
        ("members are healthy", Tone::Plain)
    }
}

/// The share of the calls whose status is not OK.
pub(crate) fn error_share(row: &StatsRow) -> f64 {
    row.errors.values().fold(0.0, |sum, count| sum + *count as f64) / row.calls.max(1) as f64
}

/// `share` as a percentage. A share below 1% is not rounded to 0%, so that rare errors stay visible.
pub(crate) fn percent(share: f64) -> String {
    if share > 0.0 && share < 0.01 { "<1%".to_owned() } else { units::percent(Some(share)) }
}

/// The problem of `row`. A reason without a problem says that its failures are over.
fn problem(row: &StatsRow) -> Cell {
    if row.problem.is_empty() && !row.why.is_empty() {
        return Cell::new("recovered", Tone::Good);
    }
    Cell::new(row.problem.as_str(), Tone::Bad)
}

/// The most frequent statuses with their shares.
fn statuses(row: &StatsRow) -> String {
    let mut errors = Vec::from_iter(&row.errors);
    errors.sort_by_key(|(_, count)| Reverse(**count));
    let shares = errors
        .iter()
        .map(|(status, count)| format!("{status} {}", percent(**count as f64 / row.calls.max(1) as f64)));
    shares.take(3).collect::<Vec<_>>().join(", ")
}

/// For a serving instance of a service with `one_active`: for how long it has been active, or that it is not.
pub(crate) fn active_role(row: &StatsRow) -> Option<String> {
    if row.inactive {
        return Some(super::list::INACTIVE.to_owned());
    }
    let since = row.active_since.as_ref()?;
    let seconds = u64::try_from(unix::unix_now() - since.seconds).unwrap_or(0);
    Some(format!("active for {}", unix::short(seconds)))
}

/// The state of an instance, with its duration unless it serves.
fn state(row: &StatsRow) -> String {
    if let Some(role) = active_role(row) {
        return role;
    }
    match row.state_seconds {
        Some(seconds) => format!("{} for {}", row.state, unix::short(seconds)),
        None => row.state.clone(),
    }
}

/// The table of `rows`. `group_title` is the title of the column that `--by` adds.
fn table(rows: &[StatsRow], group_title: Option<&'static str>) -> Table {
    let has_tcp = rows.iter().any(|row| row.tcp);
    let mut titles = vec!["SERVICE"];
    titles.extend(group_title);
    titles.extend(["CALLS/S", "ERRORS", "P50", "P99", "IN-FLIGHT"]);
    if has_tcp {
        titles.push("BYTES");
    }
    titles.extend(["PROBLEM", "STATUSES"]);
    let has_states = rows.iter().any(|row| row.state_seconds.is_some() || active_role(row).is_some());
    if has_states {
        titles.push("STATE");
    }
    let mut table = Table::new(&titles).with_optional_columns(&["P50"]);
    for row in rows {
        let mut cells: Vec<Cell> = vec![row.service.as_str().into()];
        if group_title.is_some() {
            cells.push(row.name.as_str().into());
        }
        cells.extend([
            units::rate(Some(row.calls_per_second)).into(),
            Cell::new(percent(error_share(row)), if row.failed > 0 { Tone::Bad } else { Tone::Plain }),
            units::seconds(row.p50_seconds).into(),
            units::seconds(row.p99_seconds).into(),
            row.in_flight.to_string().into(),
        ]);
        let [received, sent] =
            [row.request_bytes, row.response_bytes].map(|bytes| units::bytes(Some(bytes as f64)));
        if has_tcp {
            let bytes = if row.tcp { format!("{received} in, {sent} out") } else { String::new() };
            cells.push(bytes.into());
        }
        cells.extend([problem(row), statuses(row).into()]);
        if has_states {
            cells.push(state(row).into());
        }
        table.row(cells);
    }
    table
}
