//! The list of services.

use super::{
    super::{model::Model, rows, view::View},
    FrameContext, ListLayout, Tone,
    grid::{Cell, Column, GAP, grid},
    title,
};
use crate::{
    commands::services::{
        list::{INACTIVE, provider_name, tone},
        stats,
    },
    output::{NOTHING, units},
};
use p2p_proto::v1::{CircuitState, ServiceInfo, ServiceProvider, ServiceState, StatsRow};
use ratatui::buffer::Buffer;

/// Bounds of the width of the column of names; the providers get the rest.
const NAME_WIDTH_MIN: u16 = 12;
const NAME_WIDTH_MAX: u16 = 40;

/// The columns of [`figures`].
pub(super) fn figure_columns(has_tcp: bool) -> Vec<Column> {
    let mut columns = vec![
        Column::figures("CALLS/S", 7),
        Column::figures("ERRORS", 6),
        Column::figures("P99", 6),
        Column::figures("IN-FLIGHT", 9),
    ];
    if has_tcp {
        columns.push(Column::figures("BYTES/MIN", 9));
    }
    columns
}

/// The cells with the statistics of `row`. `has_tcp` says whether the list has a column of bytes.
pub(super) fn figures(row: &StatsRow, has_tcp: bool) -> Vec<Cell> {
    let mut cells = vec![
        Cell::plain(units::rate(Some(row.calls_per_second))),
        Cell::new(
            stats::percent(stats::error_share(row)),
            if row.failed > 0 { Tone::Bad } else { Tone::Plain },
        ),
        Cell::plain(units::seconds(row.p99_seconds)),
        Cell::plain(row.in_flight.to_string()),
    ];
    if has_tcp {
        // A pool's connections are long-lived, so only their bytes show that a TCP service is busy.
        let bytes = row.tcp.then_some(row.request_bytes as f64 + row.response_bytes as f64);
        cells.push(Cell::plain(units::bytes(bytes)));
    }
    cells
}

pub(super) fn draw(
    buffer: &mut Buffer,
    list: &ListLayout,
    model: &Model,
    view: &View,
    context: &FrameContext,
) {
    let services = rows::services(model, &view.filter);
    let mut title = title("SERVICES", services.len(), model.services.len());
    if let Some(missing @ 1..) = model.stats.as_ref().map(|stats| stats.missing.len()) {
        title += &format!(", nodes missing: {missing}");
    }
    let widest = services.iter().map(|service| service.name.len()).max().unwrap_or(0).max(title.len());
    let mut columns = vec![Column::text("STATE", 11)];
    let has_tcp = model.calls_by("service").any(|row| row.tcp);
    columns.extend(figure_columns(has_tcp));
    columns.push(Column::figures("SERVING", 7));
    // The names and the providers share the width that the fixed columns leave.
    let free_width =
        list.area.width.saturating_sub(columns.iter().map(|column| column.width + GAP).sum::<u16>() + GAP);
    let name_width = u16::try_from(widest)
        .unwrap_or(NAME_WIDTH_MAX)
        .clamp(NAME_WIDTH_MIN, NAME_WIDTH_MAX.min(free_width.max(NAME_WIDTH_MIN)));
    columns.insert(0, Column::text(title, name_width));
    columns.push(Column::text("PROVIDERS", free_width.saturating_sub(name_width)));
    let idle = StatsRow::default();
    let rows = services.iter().skip(list.top).map(|service| {
        let calls = model.calls_by("service").find(|row| row.service == service.name).unwrap_or(&idle);
        let state = if service.state() == ServiceState::Serving && !calls.problem.is_empty() {
            Cell::new(calls.problem.clone(), Tone::Bad)
        } else {
            Cell::new(service.state().as_str().to_owned(), tone(service.state()))
        };
        let mut cells = vec![Cell::plain(service.name.as_str()), state];
        for cell in figures(calls, has_tcp) {
            cells.push(if model.stats.is_some() { cell } else { Cell::plain(NOTHING) });
        }
        cells.extend([serving(service), Cell::plain(providers(service, model))]);
        cells
    });
    grid(buffer, list, &columns, rows, context.palette);
    if services.is_empty() {
        let message = if model.services.is_empty() {
            "none yet; `p2pctl services register` adds one"
        } else {
            "no matches"
        };
        list.draw_empty(buffer, message, context.palette);
    }
}

/// How many of the providers are serving.
fn serving(service: &ServiceInfo) -> Cell {
    let all = service.providers.len();
    let serving = service
        .providers
        .iter()
        .filter(|provider| provider.state() == ServiceState::Serving && !provider.inactive)
        .count();
    Cell::new(format!("{serving}/{all}"), if serving < all { Tone::Warn } else { Tone::Plain })
}

/// The instances of `service`. An instance with a problem has it appended.
fn providers(service: &ServiceInfo, model: &Model) -> String {
    if service.providers.is_empty() {
        return NOTHING.to_owned();
    }
    let mut with_problem = Vec::new();
    let mut without_problem = Vec::new();
    for provider in &service.providers {
        let name = provider_name(provider);
        // The rows come worst first, so the search ends at the first row without a problem.
        let mut problem_rows = model.calls_by("instance").take_while(|row| !row.problem.is_empty());
        let row = problem_rows.find(|row| row.service == service.name && row.name == name);
        match row.map(|row| row.problem.as_str()).or(unavailability(provider)) {
            Some(problem) => with_problem.push(format!("{name}({problem})")),
            None if provider.active_since.is_some() => without_problem.push(format!("{name}(active)")),
            None => without_problem.push(name),
        }
    }
    // Instances with a problem come first, because the column is often cut off.
    [with_problem, without_problem].concat().join(",")
}

/// Why `provider` gets no calls, judged by its state and by the connected node's circuit for it.
fn unavailability(provider: &ServiceProvider) -> Option<&'static str> {
    if provider.inactive {
        return Some(INACTIVE);
    }
    match (provider.state(), provider.circuit()) {
        (ServiceState::Serving, CircuitState::Open) => Some("ejected"),
        (ServiceState::Serving, CircuitState::HalfOpen) => Some("half-open"),
        (ServiceState::Serving, CircuitState::Closed | CircuitState::Unspecified) => None,
        (state, _) => Some(state.as_str()),
    }
}
