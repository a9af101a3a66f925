//! Rows of cells below a header, in columns of fixed widths.

use super::{ListLayout, Palette, Tone};
use ratatui::{
    buffer::Buffer,
    layout::Rect,
    style::{Modifier, Style},
};

/// The space between columns.
pub(super) const GAP: u16 = 2;

/// Marks truncated text.
const TRUNCATION_MARK: &str = "~";

#[derive(Clone, Copy, Debug)]
pub(super) enum Alignment {
    Left,
    Right,
}

#[derive(Clone, Debug)]
pub(super) struct Column {
    pub(super) title: String,
    pub(super) width: u16,
    pub(super) alignment: Alignment,
    /// Whether the rows are sorted by this column.
    pub(super) is_sort_key: bool,
}

impl Column {
    pub(super) fn text(title: impl Into<String>, width: u16) -> Self {
        Self { title: title.into(), width, alignment: Alignment::Left, is_sort_key: false }
    }

    /// A column of numbers, which are right-aligned.
    pub(super) fn figures(title: impl Into<String>, width: u16) -> Self {
        Self { title: title.into(), width, alignment: Alignment::Right, is_sort_key: false }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Cell {
    pub(super) text: String,
    pub(super) tone: Tone,
}

impl Cell {
    pub(super) fn new(text: String, tone: Tone) -> Self {
        Self { text, tone }
    }

    pub(super) fn plain(text: impl Into<String>) -> Self {
        Self::new(text.into(), Tone::Plain)
    }
}

/// Draws the header and the rows that fit. The selected row and the title of the sort column are inverted.
pub(super) fn grid(
    buffer: &mut Buffer,
    list: &ListLayout,
    columns: &[Column],
    rows: impl Iterator<Item = Vec<Cell>>,
    palette: Palette,
) {
    let ListLayout { area, selected, focused, .. } = *list;
    let header = if focused { Modifier::BOLD | Modifier::UNDERLINED } else { Modifier::BOLD };
    let titles = columns.iter().map(|column| Cell::plain(column.title.as_str())).collect();
    let top = row_area(area, 0);
    draw_row(buffer, top, columns, &titles, Style::new().add_modifier(header), palette);
    let mut x = area.x;
    for column in columns {
        if column.is_sort_key {
            let title = Rect { x, width: column.width, ..top }.intersection(top);
            buffer.set_style(title, Style::new().add_modifier(Modifier::REVERSED));
        }
        x = x.saturating_add(column.width + GAP);
    }
    for (index, cells) in rows.take(usize::from(area.height.saturating_sub(1))).enumerate() {
        let row = row_area(area, u16::try_from(index + 1).unwrap_or(u16::MAX));
        draw_row(buffer, row, columns, &cells, Style::new(), palette);
        if selected == Some(index) {
            buffer.set_style(row, Style::new().add_modifier(Modifier::REVERSED));
        }
    }
}

fn row_area(area: Rect, index: u16) -> Rect {
    Rect { y: area.y + index, height: 1, ..area }.intersection(area)
}

fn draw_row(
    buffer: &mut Buffer,
    row: Rect,
    columns: &[Column],
    cells: &Vec<Cell>,
    style: Style,
    palette: Palette,
) {
    let mut x = row.x;
    for (column, Cell { text, tone }) in columns.iter().zip(cells) {
        let width = column.width.min(row.right().saturating_sub(x));
        let style = style.patch(palette.style(*tone));
        put_aligned(buffer, Rect { x, width, ..row }, text, column.alignment, style);
        x = x.saturating_add(column.width + GAP).min(row.right());
    }
}

/// Writes `text` at the left end of `row`.
pub(super) fn put(buffer: &mut Buffer, row: Rect, text: &str, style: Style) {
    put_aligned(buffer, row, text, Alignment::Left, style);
}

/// Writes `text` at the right end of `row`.
pub(super) fn put_right(buffer: &mut Buffer, row: Rect, text: &str, style: Style) {
    put_aligned(buffer, row, text, Alignment::Right, style);
}

/// Writes `text` into one row, and marks it if it is truncated.
fn put_aligned(buffer: &mut Buffer, row: Rect, text: &str, alignment: Alignment, style: Style) {
    if row.is_empty() {
        return;
    }
    let width = u16::try_from(ratatui::text::Line::from(text).width()).unwrap_or(u16::MAX);
    if width > row.width {
        buffer.set_stringn(row.x, row.y, text, usize::from(row.width - 1), style);
        buffer.set_stringn(row.right() - 1, row.y, TRUNCATION_MARK, 1, style);
        return;
    }
    let x = match alignment {
        Alignment::Left => row.x,
        Alignment::Right => row.right() - width,
    };
    buffer.set_stringn(x, row.y, text, usize::from(width), style);
}
