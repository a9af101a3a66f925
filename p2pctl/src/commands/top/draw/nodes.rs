//! The list of nodes.

use super::{
    super::{history::Rates, model::Model, rows, rows::SortBy, units, view::View},
    FrameContext, ListLayout, Tone,
    grid::{Cell, Column, GAP, grid},
    title,
};
use crate::{
    commands::cluster::nodes::{EXPIRES_SOON, tone},
    output::NOTHING,
};
use p2p_proto::v1::{GetMetricsResponse, NodeInfo};
use p2p_types::unix;
use ratatui::buffer::Buffer;
use std::time::Duration;

/// Bounds of the width of the column of node ids.
const NODE_WIDTH_MIN: u16 = 12;
const NODE_WIDTH_MAX: u16 = 40;

/// A column after the node id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum NodeColumn {
    Role,
    State,
    Calls,
    Errors,
    P99,
    Cpu,
    Memory,
    Rtt,
    Interval,
    Gossip,
    Cert,
    Zone,
}

impl NodeColumn {
    /// The most important columns first. A narrow terminal leaves out the last ones.
    const BY_IMPORTANCE: [Self; 12] = [
        Self::State,
        Self::Calls,
        Self::P99,
        Self::Errors,
        Self::Cert,
        Self::Memory,
        Self::Cpu,
        Self::Interval,
        Self::Gossip,
        Self::Role,
        Self::Rtt,
        Self::Zone,
    ];

    /// The column's title, width and alignment.
    fn column(self) -> Column {
        match self {
            Self::Role => Column::text("ROLE", 11),
            Self::State => Column::text("STATE", 7),
            Self::Calls => Column::figures("CALLS/S", 7),
            Self::Errors => Column::figures("ERR/S", 6),
            Self::P99 => Column::figures("P99", 6),
            Self::Cpu => Column::figures("CPU", 4),
            Self::Memory => Column::figures("MEM", 6),
            Self::Rtt => Column::figures("RTT", 7),
            Self::Interval => Column::figures("INTERVAL", 8),
            Self::Gossip => Column::figures("GOSSIP/S", 8),
            Self::Cert => Column::figures("CERT", 7),
            Self::Zone => Column::text("ZONE", 10),
        }
    }

    /// The sort order that belongs to this column.
    fn sort_order(self) -> Option<SortBy> {
        match self {
            Self::State => Some(SortBy::State),
            Self::Calls => Some(SortBy::Calls),
            Self::Errors => Some(SortBy::Errors),
            Self::P99 => Some(SortBy::P99),
            Self::Gossip => Some(SortBy::Gossip),
            Self::Cert => Some(SortBy::Cert),
            Self::Role | Self::Cpu | Self::Memory | Self::Rtt | Self::Interval | Self::Zone => None,
        }
    }

    fn cell(self, node: &NodeInfo, rates: &Rates, metrics: Option<&GetMetricsResponse>, now: i64) -> Cell {
        match self {
            Self::Role => Cell::plain(node.role.as_str()),
            Self::State => Cell::new(state(node).to_owned(), tone(node.state())),
            Self::Calls => Cell::plain(units::rate(rates.calls)),
            Self::Errors => {
                let has_errors = rates.errors.is_some_and(|errors| errors > 0.0);
                Cell::new(units::rate(rates.errors), if has_errors { Tone::Bad } else { Tone::Plain })
            }
            Self::P99 => Cell::plain(units::duration(rates.p99)),
            Self::Cpu => Cell::plain(units::percent(rates.cpu)),
            Self::Memory => {
                Cell::plain(units::bytes(metrics.map(|metrics| metrics.process_resident_memory_bytes as f64)))
            }
            Self::Rtt => {
                Cell::plain(node.rtt_ms.map_or_else(|| NOTHING.to_owned(), |rtt| format!("{rtt:.1}ms")))
            }
            Self::Interval => Cell::plain(units::duration(metrics.and_then(interval))),
            Self::Gossip => Cell::plain(units::bytes(rates.gossip())),
            Self::Cert => cert(node, now),
            Self::Zone => Cell::plain(if node.zone.is_empty() { NOTHING } else { node.zone.as_str() }),
        }
    }
}

pub(super) fn draw(
    buffer: &mut Buffer,
    list: &ListLayout,
    model: &Model,
    view: &View,
    context: &FrameContext,
) {
    let nodes = rows::nodes(model, view.sort, view.reversed, &view.filter);
    let widest = nodes.iter().map(|node| node.node_id.len()).max().unwrap_or(0);
    let node_width = u16::try_from(widest).unwrap_or(NODE_WIDTH_MAX).clamp(NODE_WIDTH_MIN, NODE_WIDTH_MAX);
    let node_columns = fitting_columns(list.area.width, node_width);
    let mut columns = vec![Column {
        is_sort_key: view.sort == SortBy::Node && context.is_live,
        ..Column::text(title("NODES", nodes.len(), model.nodes.len()), node_width)
    }];
    for node_column in &node_columns {
        let is_sort_key = node_column.sort_order() == Some(view.sort) && context.is_live;
        columns.push(Column { is_sort_key, ..node_column.column() });
    }
    let rows = nodes.iter().skip(list.top).map(|node| {
        let rates = model.rates(&node.node_id);
        let metrics = model.self_report(&node.node_id).and_then(|report| report.history.latest());
        let mut cells = vec![Cell::plain(node.node_id.as_str())];
        cells.extend(node_columns.iter().map(|column| column.cell(node, &rates, metrics, context.now)));
        cells
    });
    grid(buffer, list, &columns, rows, context.palette);
    if nodes.is_empty() {
        let message = if model.nodes.is_empty() { "none yet" } else { "no matches; Esc clears the filter" };
        list.draw_empty(buffer, message, context.palette);
    }
}

/// The columns that fit, in display order.
fn fitting_columns(width: u16, node_width: u16) -> Vec<NodeColumn> {
    let mut free_width = width.saturating_sub(node_width);
    let mut columns = Vec::new();
    for node_column in NodeColumn::BY_IMPORTANCE {
        let needed_width = node_column.column().width + GAP;
        if needed_width > free_width {
            break;
        }
        free_width -= needed_width;
        columns.push(node_column);
    }
    columns.sort();
    columns
}

pub(super) fn state(node: &NodeInfo) -> &'static str {
    if node.evicted { "evicted" } else { node.state().as_str() }
}

/// The time between comparisons of records, if the node reports it.
pub(super) fn interval(metrics: &GetMetricsResponse) -> Option<Duration> {
    let seconds = metrics.traffic.as_ref()?.gossip_interval_seconds;
    Duration::try_from_secs_f64(seconds).ok()
}

/// The remaining validity of the certificate.
pub(super) fn cert(node: &NodeInfo, now: i64) -> Cell {
    let Some(end) = &node.cert_expires_at else { return Cell::plain(NOTHING) };
    match end.seconds.saturating_sub(now) {
        ..=0 => Cell::new("expired".to_owned(), Tone::Bad),
        seconds_left @ 1..=EXPIRES_SOON => Cell::new(unix::short(seconds_left.unsigned_abs()), Tone::Warn),
        seconds_left => Cell::plain(unix::short(seconds_left.unsigned_abs())),
    }
}
