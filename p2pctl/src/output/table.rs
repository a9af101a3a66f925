//! Aligned columns with coloured cells.

use super::{NOTHING, printable};

const GAP: &str = "  ";
/// The minimum width of a wrapped column, in characters.
const WRAPPED_MIN: usize = 12;

/// The meaning of a cell, shown as a colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tone {
    /// No colour.
    Plain,
    /// Healthy.
    Good,
    /// Needs attention.
    Warn,
    /// Broken.
    Bad,
    /// Less important.
    Dim,
}

impl Tone {
    fn escape(self) -> Option<&'static str> {
        match self {
            Self::Plain => None,
            Self::Good => Some("\u{1b}[32m"),
            Self::Warn => Some("\u{1b}[33m"),
            Self::Bad => Some("\u{1b}[31m"),
            Self::Dim => Some("\u{1b}[2m"),
        }
    }
}

/// A cell of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cell {
    text: String,
    tone: Tone,
}

impl Cell {
    /// A cell with a tone.
    pub(crate) fn new(text: impl Into<String>, tone: Tone) -> Self {
        let text = printable(&text.into()).replace('\n', " ");
        Self { text: if text.is_empty() { NOTHING.to_owned() } else { text }, tone }
    }

    /// Pads the cell to at least `width` characters, for rows that are printed one by one.
    pub(crate) fn padded(&self, width: usize) -> Self {
        Self { text: format!("{:<width$}", self.text), tone: self.tone }
    }
}

impl<T: Into<String>> From<T> for Cell {
    fn from(text: T) -> Self {
        Self::new(text, Tone::Plain)
    }
}

/// Rows below a header, which may be empty.
#[derive(Clone, Debug, Default)]
pub(crate) struct Table {
    header: Vec<&'static str>,
    rows: Vec<Vec<Cell>>,
    indent: &'static str,
    /// The titles of the columns to omit on a narrow terminal, in this order.
    optional_columns: &'static [&'static str],
}

impl Table {
    /// A table with a header.
    pub(crate) fn new(header: &[&'static str]) -> Self {
        Self { header: header.to_vec(), ..Self::default() }
    }

    /// A table without a header, with each line indented by `indent`.
    pub(crate) fn lines(indent: &'static str) -> Self {
        Self { indent, ..Self::default() }
    }

    /// Sets the columns to omit on a narrow terminal, in this order.
    pub(crate) fn with_optional_columns(mut self, titles: &'static [&'static str]) -> Self {
        self.optional_columns = titles;
        self
    }

    /// Adds a row.
    pub(crate) fn row(&mut self, cells: Vec<Cell>) {
        self.rows.push(cells);
    }

    /// Renders the table. Each line ends with a newline, without trailing spaces.
    pub(crate) fn render(&self, color: bool) -> String {
        let header = self.titles();
        let widths = self.widths();
        let lines = std::iter::once(&header).chain(&self.rows).filter(|row| !row.is_empty());
        lines.map(|row| format!("{}{}\n", self.indent, line(row, &widths, color))).collect()
    }

    /// Renders the table within `limit` characters per line, as far as possible: omits the optional columns, then wraps the last
    /// column.
    pub(crate) fn render_within(&self, limit: usize, color: bool) -> String {
        let mut table = self.clone();
        for title in self.optional_columns {
            if table.width() <= limit {
                break;
            }
            table.remove_column(title);
        }
        if table.width() > limit {
            table.wrap_last(limit);
        }
        table.render(color)
    }

    fn titles(&self) -> Vec<Cell> {
        self.header.iter().map(|title| Cell::new(*title, Tone::Dim)).collect()
    }

    /// The width of each column.
    fn widths(&self) -> Vec<usize> {
        let header = self.titles();
        let lines = || std::iter::once(&header).chain(&self.rows);
        let mut widths = vec![0; lines().map(Vec::len).max().unwrap_or(0)];
        for row in lines() {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = (*width).max(cell.text.chars().count());
            }
        }
        widths
    }

    /// The width of the longest line.
    fn width(&self) -> usize {
        let widths = self.widths();
        self.indent.len() + widths.iter().sum::<usize>() + GAP.len() * widths.len().saturating_sub(1)
    }

    fn remove_column(&mut self, title: &str) {
        let Some(index) = self.header.iter().position(|column| *column == title) else { return };
        self.header.remove(index);
        for row in self.rows.iter_mut().filter(|row| index < row.len()) {
            row.remove(index);
        }
    }

    /// Wraps the last column onto further rows, so that lines fit within `limit`, unless the column would be narrower than
    /// [`WRAPPED_MIN`].
    fn wrap_last(&mut self, limit: usize) {
        let columns = self.widths().len();
        let last = self.widths().pop().unwrap_or(0);
        let max_width = limit.saturating_sub(self.width() - last);
        if max_width < WRAPPED_MIN {
            return;
        }
        let wrap = |row: Vec<Cell>| {
            if row.len() != columns {
                return vec![row];
            }
            let Some(cell) = row.last().cloned() else { return vec![row] };
            let blank = Cell { text: String::new(), tone: Tone::Plain };
            let mut leading_cells = row[..columns - 1].to_vec();
            let mut rows = Vec::new();
            for text in wrapped(&cell.text, max_width) {
                rows.push([leading_cells, vec![Cell { text, tone: cell.tone }]].concat());
                leading_cells = vec![blank.clone(); columns - 1];
            }
            rows
        };
        self.rows = std::mem::take(&mut self.rows).into_iter().flat_map(wrap).collect();
    }
}

/// Wraps `text` at spaces to lines of at most `max_width` characters. Longer words are also broken after commas and slashes;
/// a word without commas and slashes stays whole.
fn wrapped(text: &str, max_width: usize) -> Vec<String> {
    let is_long = |word: &str| word.trim_end().chars().count() > max_width;
    let parts = text
        .split_inclusive(' ')
        .flat_map(|word| word.split_inclusive(move |c| is_long(word) && matches!(c, ',' | '/')));
    let mut lines = vec![String::new()];
    for part in parts {
        let line = lines.last_mut().expect("never empty");
        if !line.is_empty() && line.chars().count() + part.trim_end().chars().count() > max_width {
            line.truncate(line.trim_end().len());
            lines.push(part.to_owned());
        } else {
            line.push_str(part);
        }
    }
    lines
}

fn line(row: &[Cell], widths: &[usize], color: bool) -> String {
    let mut text = String::new();
    for (index, (cell, width)) in row.iter().zip(widths).enumerate() {
        if index > 0 {
            text.push_str(GAP);
        }
        if color && let Some(escape) = cell.tone.escape() {
            text.push_str(&format!("{escape}{}\u{1b}[0m", cell.text));
        } else {
            text.push_str(&cell.text);
        }
        if index + 1 < row.len() {
            text.extend(std::iter::repeat_n(' ', width - cell.text.chars().count()));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> Table {
        let mut table = Table::new(&["NODE", "STATE", "RTT"]);
        table.row(vec!["coordinator-1".into(), Cell::new("alive", Tone::Good), "".into()]);
        table.row(vec!["wörker".into(), Cell::new("suspect", Tone::Warn), "0.4ms".into()]);
        table
    }

    #[test]
    fn columns_align_and_no_line_ends_in_spaces() {
        assert_eq!(
            table().render(false),
            "NODE           STATE    RTT\n\
             coordinator-1  alive    -\n\
             wörker         suspect  0.4ms\n"
        );
    }

    #[test]
    fn colours_do_not_disturb_the_columns() {
        let colored = table().render(true);
        assert!(colored.contains("\u{1b}[32malive\u{1b}[0m    -"), "{colored:?}");
        let bare = ["\u{1b}[32m", "\u{1b}[33m", "\u{1b}[2m", "\u{1b}[0m"]
            .iter()
            .fold(colored, |text, escape| text.replace(escape, ""));
        assert_eq!(bare, table().render(false));
    }

    #[test]
    fn a_narrow_terminal_gets_fewer_columns_and_then_more_lines() {
        let mut table = Table::new(&["NODE", "RTT", "WHY"]).with_optional_columns(&["RTT"]);
        table.row(vec!["worker-1".into(), "0.4ms".into(), Cell::new("no answer in time", Tone::Bad)]);
        let whole = table.render(false);
        assert_eq!(table.render_within(34, false), whole);
        assert_eq!(
            table.render_within(33, false),
            "NODE      WHY\n\
             worker-1  no answer in time\n"
        );
        assert_eq!(
            table.render_within(23, false),
            "NODE      WHY\n\
             worker-1  no answer in\n\
             \x20         time\n"
        );
        let mut advice = Table::new(&["FIX"]);
        advice.row(vec!["run `backup --out a/b.pem`".into()]);
        assert_eq!(advice.render_within(24, false), "FIX\nrun `backup --out\na/b.pem`\n");
        let mut paths = Table::new(&["CA"]);
        paths.row(vec!["/home/ann/certificates/ca.pem".into()]);
        assert_eq!(paths.render_within(23, false), "CA\n/home/ann/certificates/\nca.pem\n");
    }

    #[test]
    fn lines_align_without_a_header() {
        let mut lines = Table::lines("  ");
        lines.row(vec!["a".into(), "1".into()]);
        lines.row(vec!["long".into(), "2".into()]);
        assert_eq!(lines.render(false), "  a     1\n  long  2\n");
    }
}
