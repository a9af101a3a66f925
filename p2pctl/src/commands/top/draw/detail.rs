//! The details of one node or service.

use super::{
    super::{
        model::{EventKind, Model, SelfReport},
        units,
        view::Detail,
    },
    FrameContext, ListLayout, Tone, events,
    grid::{Cell, Column, grid},
    nodes, put, services,
};
use crate::{
    commands::{
        cluster::nodes::tone,
        services::{list, stats},
    },
    output::NOTHING,
};
use p2p_proto::v1::{GetMetricsResponse, NodeInfo, ServiceInfo, StatsRow};
use p2p_types::{advice::declared_url, unix};
use ratatui::{
    buffer::Buffer,
    layout::Rect,
    style::{Modifier, Style},
    symbols::bar,
};

/// The width of the column with the names of the fields.
const NAME_WIDTH: u16 = 13;

pub(super) fn draw(buffer: &mut Buffer, area: Rect, item: &Detail, model: &Model, context: &FrameContext) {
    let mut page = Page { buffer, area, context };
    match item {
        Detail::Node(id) => match model.nodes.iter().find(|node| node.node_id == *id) {
            Some(node) => page.node(node, model),
            None => page.title(&format!("{id} is no longer a member")),
        },
        Detail::Service(name) => match model.services.iter().find(|service| service.name == *name) {
            Some(service) => page.service(service, model),
            None => page.title(&format!("{name} is no longer provided")),
        },
    }
}

/// Fills an area with lines from top to bottom. Lines that do not fit are dropped.
struct Page<'a> {
    buffer: &'a mut Buffer,
    area: Rect,
    context: &'a FrameContext,
}

impl Page<'_> {
    /// Takes the top line off the remaining area, and returns it.
    fn next_line(&mut self) -> Rect {
        let line = Rect { height: self.area.height.min(1), ..self.area };
        self.area = Rect { y: line.bottom(), height: self.area.height - line.height, ..self.area };
        line
    }

    fn title(&mut self, text: &str) {
        let line = self.next_line();
        put(self.buffer, line, text, Style::new().add_modifier(Modifier::BOLD));
    }

    /// Draws a line with a name and its value.
    fn field(&mut self, name: &str, text: &str, tone: Tone) {
        let line = self.next_line();
        let name_width = NAME_WIDTH.min(line.width);
        put(self.buffer, Rect { width: name_width, ..line }, name, self.context.palette.style(Tone::Dim));
        let text = if text.is_empty() { NOTHING } else { text };
        let rest = Rect { x: line.x + name_width, width: line.width - name_width, ..line };
        put(self.buffer, rest, text, self.context.palette.style(tone));
    }

    fn node(&mut self, node: &NodeInfo, model: &Model) {
        let now = self.context.now;
        let since = unix::relative(node.last_change.as_ref(), now);
        self.title(&node.node_id);
        self.field("state", &format!("{}, changed {since}", nodes::state(node)), tone(node.state()));
        let zone = if node.zone.is_empty() { String::new() } else { format!(", zone {}", node.zone) };
        self.field("role", &format!("{}{zone}, version {}", node.role, node.version), Tone::Plain);
        self.field("addresses", &node.addresses.join(", "), Tone::Plain);
        let labels: Vec<String> = node.labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
        self.field("labels", &labels.join(", "), Tone::Plain);
        let validity = nodes::cert(node, now);
        let end = node.cert_expires_at.as_ref().map(|end| format!(", expires {end}")).unwrap_or_default();
        self.field("certificate", &format!("{}{end}", validity.text), validity.tone);
        match model.self_report(&node.node_id) {
            Some(SelfReport { error: Some(error), .. }) => self.field("no answer", error, Tone::Bad),
            Some(report) => self.metrics(report),
            None => self.field("calls", "no data", Tone::Dim),
        }
        let rtt = node.rtt_ms.map(|rtt| format!("{rtt:.1}ms from {}", model.status.node_id));
        self.field("RTT", &rtt.unwrap_or_default(), Tone::Plain);
        self.field("services", &node.services.join(", "), Tone::Plain);
        self.next_line();
        self.events(&node.node_id, model);
    }

    /// Draws the metrics that the node has reported about itself.
    fn metrics(&mut self, report: &SelfReport) {
        let rates = report.history.rates();
        let Some(latest) = report.history.latest() else { return };
        let period = match rates.period {
            Some(period) => format!(" over the last {:.0}s", period.as_secs_f64()),
            None => String::new(),
        };
        let calls = units::rate(rates.calls);
        let errors = units::rate(rates.errors);
        self.field("calls", &format!("{calls}/s, {errors} errors/s{period}"), Tone::Plain);
        self.field("recent", &curve(report.history.curve()), Tone::Plain);
        let p50 = units::duration(rates.p50);
        let p99 = units::duration(rates.p99);
        self.field("unary calls", &format!("p50 {p50}, p99 {p99}"), Tone::Plain);
        let sent = units::bytes(rates.sent);
        let received = units::bytes(rates.received);
        let interval = units::duration(nodes::interval(latest));
        let gossip = format!("{sent}/s sent, {received}/s received; compares records every {interval}");
        self.field("gossip", &gossip, Tone::Plain);
        let memory = units::bytes(Some(latest.process_resident_memory_bytes as f64));
        let uptime = unix::short(latest.uptime_seconds);
        let process = format!("{} of a core, {memory} of memory, up {uptime}", units::percent(rates.cpu));
        self.field("process", &process, Tone::Plain);
        self.field("host", &host(latest), Tone::Plain);
    }

    fn events(&mut self, node: &str, model: &Model) {
        let of_node = model.events().filter(|event| match &event.kind {
            EventKind::Observed(event) => event.node_id() == node,
            EventKind::Missed(_) => false,
        });
        let columns = events::columns(self.area.width, "EVENTS".to_owned());
        let rows = of_node.map(|event| events::cells(event, self.context.now));
        unfocused_grid(self.buffer, self.area, &columns, rows, self.context);
    }

    /// Draws the fields of `service`, and its calls by instance, caller and method.
    fn service(&mut self, service: &ServiceInfo, model: &Model) {
        self.title(&service.name);
        self.field("state", service.state().as_str(), list::tone(service.state()));
        self.field("methods", &service.methods.join(", "), Tone::Plain);
        if let Some(upstream) = &service.upstream {
            let in_flight = upstream.in_flight;
            let url = declared_url(upstream);
            let here = format!("{url}, {in_flight} calls in flight on the answering node");
            self.field("upstream", &here, Tone::Plain);
            if !upstream.problem.is_empty() {
                self.field("problem", &upstream.problem, Tone::Bad);
            }
        }
        for dimension in ["instance", "caller", "method"] {
            let rows: Vec<_> = model.calls_by(dimension).filter(|row| row.service == service.name).collect();
            let widest = rows.iter().map(|row| row.name.len()).max().unwrap_or(0).clamp(12, 32);
            let mut columns =
                vec![Column::text(dimension.to_uppercase(), u16::try_from(widest).unwrap_or(u16::MAX))];
            let has_tcp = rows.iter().any(|row| row.tcp);
            columns.extend(services::figure_columns(has_tcp));
            columns.push(Column::text("PROBLEM", self.area.width));
            let cells = rows.iter().map(|row| {
                let mut cells = vec![Cell::plain(row.name.as_str())];
                cells.extend(services::figures(row, has_tcp));
                cells.push(problem_cell(row));
                cells
            });
            self.next_line();
            // The worst rows come first, so the list may be cut off to leave space for the next list.
            let height = u16::try_from(rows.len() + 1).unwrap_or(u16::MAX).min((self.area.height / 2).max(2));
            let area = Rect { height, ..self.area }.intersection(self.area);
            unfocused_grid(self.buffer, area, &columns, cells, self.context);
            for _ in 0..height {
                self.next_line();
            }
        }
    }
}

/// The problem of `row`, or else whether it is active, or else its state unless that is "serving".
fn problem_cell(row: &StatsRow) -> Cell {
    if !row.problem.is_empty() {
        return Cell::new(format!("{}: {}", row.problem, row.why), Tone::Bad);
    }
    if let Some(role) = stats::active_role(row) {
        return Cell::new(role, if row.inactive { Tone::Warn } else { Tone::Plain });
    }
    let state = if row.state == "serving" { String::new() } else { row.state.clone() };
    Cell::new(state, Tone::Warn)
}

/// Draws a list in which no row can be selected.
fn unfocused_grid(
    buffer: &mut Buffer,
    area: Rect,
    columns: &[Column],
    rows: impl Iterator<Item = Vec<Cell>>,
    context: &FrameContext,
) {
    let list = ListLayout { area, top: 0, selected: None, focused: false };
    grid(buffer, &list, columns, rows, context.palette);
}

/// The curve of calls per second, the latest on the right, and its peak.
fn curve(rates: impl Iterator<Item = f64>) -> String {
    let rates: Vec<f64> = rates.collect();
    let peak = rates.iter().copied().fold(0.0, f64::max);
    let bars = bar::NINE_LEVELS;
    let levels = [
        bars.one_eighth,
        bars.one_quarter,
        bars.three_eighths,
        bars.half,
        bars.five_eighths,
        bars.three_quarters,
        bars.seven_eighths,
        bars.full,
    ];
    let mut curve = String::new();
    for rate in &rates {
        let level = if peak > 0.0 { (rate / peak * 7.0).round() as usize } else { 0 };
        curve.push_str(levels[level.min(7)]);
    }
    let peak = if rates.is_empty() { None } else { Some(peak) };
    format!("{curve}  peak {} calls/s", units::rate(peak))
}

fn host(latest: &GetMetricsResponse) -> String {
    let bytes = |bytes: u64| units::bytes(Some(bytes as f64));
    let free = bytes(latest.memory_available_bytes);
    let total = bytes(latest.memory_total_bytes);
    let busy = units::percent(Some(latest.cpu_usage_ratio));
    let load = latest.load_average_1m;
    format!("{} cores {busy} busy, load {load:.1}, {free} of {total} memory free", latest.cpu_count)
}
