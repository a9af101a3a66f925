//! Draws model and view into a buffer, independently of any terminal.
//!
//! | module | what it draws |
//! |---|---|
//! | `header` | the cluster in two lines, and a problem in a third |
//! | `nodes` `services` `events` | the three lists |
//! | `detail` | the details of one node or service |
//! | `grid` | rows in columns |

mod detail;
mod events;
mod grid;
mod header;
mod nodes;
mod services;
#[cfg(test)]
mod tests;

use super::{
    model::Model,
    view::{Pane, View},
};
pub(super) use crate::output::table::Tone;
use grid::put;
use ratatui::{
    buffer::Buffer,
    layout::Rect,
    style::{Color, Modifier, Style},
};

/// The smallest usable terminal: columns and rows.
pub(super) const MIN_AREA: Rect = Rect { x: 0, y: 0, width: 40, height: 8 };
/// The rows that a list without focus keeps below its header, when space is short.
const ROWS_MIN: u16 = 2;

/// Turns tones into styles.
#[derive(Clone, Copy, Debug)]
pub(super) struct Palette {
    pub(super) color: bool,
}

impl Palette {
    fn style(self, tone: Tone) -> Style {
        let style = Style::new();
        match tone {
            Tone::Plain => style,
            Tone::Good if self.color => style.fg(Color::Green),
            Tone::Warn if self.color => style.fg(Color::Yellow),
            Tone::Bad if self.color => style.fg(Color::Red),
            Tone::Dim if self.color => style.add_modifier(Modifier::DIM),
            // Without colour, the text alone carries the meaning.
            Tone::Good | Tone::Warn | Tone::Bad | Tone::Dim => style,
        }
    }
}

/// What a frame depends on besides the model and the view.
#[derive(Clone, Debug)]
pub(super) struct FrameContext {
    pub(super) palette: Palette,
    /// Unix time in seconds.
    pub(super) now: i64,
    /// The polling interval, as it is displayed.
    pub(super) interval_text: String,
    /// Whether the screen is live and takes keys.
    pub(super) is_live: bool,
}

/// The number of lines that the header and all rows need.
pub(super) fn lines(model: &Model, view: &View) -> u16 {
    let lists: usize = desired_heights(model, view).iter().map(|desired| usize::from(*desired) + 1).sum();
    u16::try_from(lists).unwrap_or(u16::MAX).saturating_add(header::lines(model))
}

/// Draws everything.
pub(super) fn draw(buffer: &mut Buffer, area: Rect, model: &Model, view: &mut View, context: &FrameContext) {
    if area.width < MIN_AREA.width || area.height < MIN_AREA.height {
        let text = format!(
            "{}x{} is too small; use {}x{}",
            area.width, area.height, MIN_AREA.width, MIN_AREA.height
        );
        put(buffer, Rect { height: area.height.min(1), ..area }, &text, Style::new());
        return;
    }
    let header_height = header::lines(model);
    let footer_height = u16::from(context.is_live);
    header::draw(buffer, Rect { height: header_height, ..area }, model, context);
    let body = Rect {
        y: area.y + header_height + 1,
        height: area.height.saturating_sub(header_height + 1 + footer_height),
        ..area
    };
    match &view.detail {
        Some(item) => detail::draw(buffer, body, item, model, context),
        None => lists(buffer, body, model, view, context),
    }
    if context.is_live {
        footer(buffer, Rect { y: area.bottom() - 1, height: 1, ..area }, view, context.palette);
    }
}

/// Draws the three lists, one below the other. Scrolls each list to its selected row, and stores the height of the focused list
/// in `view`.
fn lists(buffer: &mut Buffer, area: Rect, model: &Model, view: &mut View, context: &FrameContext) {
    let heights = heights(area.height, desired_heights(model, view), view.pane);
    let mut y = area.y;
    for (pane, height) in Pane::ALL.into_iter().zip(heights) {
        if height == 0 {
            continue;
        }
        let area = Rect { y, height, ..area };
        let keys = view.keys(pane, model);
        let rows = usize::from(height - 1);
        let index = view.cursor(pane).scroll_to_selection(&keys, rows);
        let top = view.cursor(pane).top;
        let focused = context.is_live && view.pane == pane;
        if focused {
            view.page = rows;
        }
        let list = ListLayout { area, top, selected: focused.then(|| index.saturating_sub(top)), focused };
        match pane {
            Pane::Nodes => nodes::draw(buffer, &list, model, view, context),
            Pane::Services => services::draw(buffer, &list, model, view, context),
            Pane::Events => events::draw(buffer, &list, model, view, context),
        }
        y += height + 1;
    }
}

/// The area of a list, and the rows that it shows.
struct ListLayout {
    area: Rect,
    /// The first visible row.
    top: usize,
    /// The selected row, counted from `top`.
    selected: Option<usize>,
    /// Whether keys act on this list.
    focused: bool,
}

impl ListLayout {
    /// Draws below the header why there are no rows.
    fn draw_empty(&self, buffer: &mut Buffer, message: &str, palette: Palette) {
        let row = Rect { y: self.area.y + 1, height: 1, ..self.area }.intersection(self.area);
        put(buffer, row, message, palette.style(Tone::Dim));
    }
}

/// The lines that each list would fill, including its header. An empty list has one line that says so.
fn desired_heights(model: &Model, view: &View) -> [u16; 3] {
    Pane::ALL
        .map(|pane| u16::try_from(view.keys(pane, model).len().max(1)).unwrap_or(u16::MAX).saturating_add(1))
}

/// Divides `total` lines among the lists, with a blank line between them. If a few rows of each do not fit, the focused list
/// gets all lines.
fn heights(total: u16, desired_heights: [u16; 3], focus: Pane) -> [u16; 3] {
    let mut heights = desired_heights.map(|desired| desired.min(ROWS_MIN + 1));
    let Some(mut spare_lines) = total.checked_sub(2 + heights.iter().sum::<u16>()) else {
        return Pane::ALL.map(|pane| if pane == focus { total } else { 0 });
    };
    // The focused list has the first claim on the lines that are left.
    for pane in std::iter::once(focus).chain(Pane::ALL) {
        let more = spare_lines.min(desired_heights[pane as usize] - heights[pane as usize]);
        heights[pane as usize] += more;
        spare_lines -= more;
    }
    heights
}

/// `NODES 3`, or `NODES 1/3` if a filter hides some rows.
fn title(label: &str, visible: usize, all: usize) -> String {
    if visible == all { format!("{label} {all}") } else { format!("{label} {visible}/{all}") }
}

fn footer(buffer: &mut Buffer, row: Rect, view: &View, palette: Palette) {
    let text = if view.is_typing {
        format!("filter: {}_   Enter keep   Esc clear", view.filter)
    } else if view.detail.is_some() {
        "q quit  Esc back  Up/Down previous/next".to_owned()
    } else {
        let filter =
            if view.filter.is_empty() { "filter".to_owned() } else { format!("filter: {}", view.filter) };
        let order = if view.reversed { " reversed" } else { "" };
        format!(
            "q quit  Tab list  Up/Down row  Enter detail  s sort: {}{order}  r reverse  / {filter}",
            view.sort.as_str()
        )
    };
    put(buffer, row, &text, palette.style(Tone::Dim));
}
