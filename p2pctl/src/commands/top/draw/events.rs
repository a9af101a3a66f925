//! The list of events.

use super::{
    super::{
        model::{EventKind, EventRow, Model},
        rows,
        view::View,
    },
    FrameContext, ListLayout, Tone,
    grid::{Cell, Column, GAP, grid},
    title,
};
use p2p_types::unix;
use ratatui::buffer::Buffer;

const AGE_WIDTH: u16 = 9;
/// "suspect -> alive" is the longest.
const CHANGE_WIDTH: u16 = 16;
/// Width of the column of node ids.
const NODE_WIDTH: u16 = 16;

pub(super) fn draw(
    buffer: &mut Buffer,
    list: &ListLayout,
    model: &Model,
    view: &View,
    context: &FrameContext,
) {
    let events = rows::events(model, &view.filter);
    let columns = columns(list.area.width, title("EVENTS", events.len(), model.events().count()));
    let rows = events.iter().skip(list.top).map(|event| cells(event, context.now));
    grid(buffer, list, &columns, rows, context.palette);
    if events.is_empty() {
        list.draw_empty(buffer, "none", context.palette);
    }
}

pub(super) fn columns(width: u16, title: String) -> [Column; 4] {
    let title_width = AGE_WIDTH.max(u16::try_from(title.len()).unwrap_or(AGE_WIDTH));
    let reason_width = width.saturating_sub(title_width + NODE_WIDTH + CHANGE_WIDTH + 3 * GAP);
    [
        Column::text(title, title_width),
        Column::text("NODE", NODE_WIDTH),
        Column::text("STATE", CHANGE_WIDTH),
        Column::text("WHY", reason_width),
    ]
}

pub(super) fn cells(event: &EventRow, now: i64) -> Vec<Cell> {
    match &event.kind {
        EventKind::Observed(event) => vec![
            Cell::plain(unix::relative(event.at(), now)),
            Cell::plain(event.node_id()),
            Cell::new(event.label(), event.tone()),
            Cell::plain(event.reason()),
        ],
        EventKind::Missed(missed) => vec![
            Cell::plain(""),
            Cell::plain(""),
            Cell::plain(""),
            Cell::new(format!("{missed} events were missed"), Tone::Warn),
        ],
    }
}
