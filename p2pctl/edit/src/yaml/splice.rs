//! Changes to an entry in a text: replacing its value, inserting it, or removing it. Everything else stays as it is.

use super::{
    layout::{BOM, Entry, Form, Layout, Root},
    render::{self, Quotes},
};
use serde_yaml::Value;
use std::ops::Range;

/// A range of a text, and its replacement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Splice {
    pub(super) range: Range<usize>,
    pub(super) text: String,
}

impl Splice {
    /// Returns `text` with the range replaced.
    pub fn apply(&self, text: &str) -> String {
        [&text[..self.range.start], &self.text, &text[self.range.end..]].concat()
    }

    pub(super) fn insert(at: usize, text: String) -> Self {
        Self { range: at..at, text }
    }
}

/// Replaces the value of an entry.
pub(super) fn replace(text: &str, root: Root, entry: &Entry, value: &Value) -> Splice {
    let gap = entry.after_colon..entry.value.start;
    let old = entry.value.clone();
    match entry.form {
        Form::Missing if old.is_empty() => {
            Splice::insert(entry.after_colon, format!(" {}", render::line(value, Quotes::Needed)))
        }
        Form::Missing | Form::Flow => Splice { range: old, text: render::line(value, Quotes::Needed) },
        Form::Scalar(style) => Splice { range: old, text: render::line(value, Quotes::of(style)) },
        Form::BlockList(first) | Form::BlockMapping(first) => {
            let same_kind = match entry.form {
                Form::BlockList(_) => value.is_sequence(),
                Form::BlockMapping(_) => value.is_mapping(),
                Form::Scalar(_) | Form::Flow | Form::Missing => false,
            };
            if let Some(lines) = render::block(value).filter(|_| same_kind) {
                let indent = " ".repeat(column(text, first));
                let text = lines.join(&format!("{}{indent}", line_end(text)));
                return Splice { range: first..old.end, text };
            }
            let line = render::line(value, Quotes::Needed);
            let commented = text[gap].contains('#') || old.start < first;
            match (commented, root) {
                // A value below a comment stays on its own line, indented deeper than the key.
                (true, Root::Block) if column(text, old.start) <= column(text, entry.key_span.start) => {
                    Splice { range: old, text: format!("  {line}") }
                }
                (true, _) => Splice { range: old, text: line },
                (false, _) => Splice { range: entry.after_colon..old.end, text: format!(" {line}") },
            }
        }
    }
}

/// The possible ways to add an entry, the best one first.
pub(super) fn insert(text: &str, layout: &Layout, key: &str, value: &Value) -> Vec<Splice> {
    let entry = format!("{key}: {}", render::line(value, Quotes::Needed));
    if let Root::Flow(open) = layout.root {
        return vec![match layout.entries.last() {
            Some(last) => Splice::insert(last.value.end, format!(", {entry}")),
            None => Splice::insert(open, entry),
        }];
    }
    let first = layout.entries.first().map_or(0, |first| first.key_span.start);
    let indent = " ".repeat(column(text, first));
    let line = format!("{indent}{entry}{}", line_end(text));
    let below = below_comment(text, key).map(|at| Splice::insert(at, line.clone()));
    let last = match text[..layout.end].chars().next_back() {
        None | Some('\n' | BOM) => Splice::insert(layout.end, line),
        Some(_) => Splice::insert(layout.end, format!("{}{indent}{entry}", line_end(text))),
    };
    below.into_iter().chain([last]).collect()
}

/// The start of the line below a commented-out `# key: ...`, the natural place for the key.
fn below_comment(text: &str, key: &str) -> Option<usize> {
    let is_the_key = |line: &str| {
        let rest = line.strip_prefix('#').map(|rest| rest.strip_prefix(' ').unwrap_or(rest));
        rest.and_then(|rest| rest.strip_prefix(key)).is_some_and(|rest| rest.starts_with(':'))
    };
    // The continuation lines of a commented-out value.
    let goes_on = |line: &str| line.starts_with("#  ") || line.starts_with("# -");
    let mut at = 0;
    let mut found = false;
    for line in text.split_inclusive('\n') {
        if found && !goes_on(line) {
            break;
        }
        found |= is_the_key(line);
        at += line.len();
    }
    (found && text[..at].ends_with('\n')).then_some(at)
}

/// Removes an entry: its lines, or its part of a flow collection.
pub(super) fn remove(text: &str, layout: &Layout, index: usize, entry: &Entry) -> Option<Splice> {
    let start = entry.key_span.start;
    let end = entry.value.end.max(entry.after_colon);
    if layout.root == Root::Block {
        let bom = if text.starts_with(BOM) { BOM.len_utf8() } else { 0 };
        let line = line_start(text, start).max(bom);
        // A key that shares its line with an anchor or `---` cannot be removed.
        let alone = text[line..start].chars().all(|c| c == ' ');
        let next = text[end..].find('\n').map_or(text.len(), |at| end + at + 1);
        return alone.then_some(Splice { range: line..next, text: String::new() });
    }
    let spaces = |c: char| c == ' ' || c == '\t';
    let behind = text[end..].trim_start_matches(spaces);
    let line = line_start(text, start);
    // An entry that has its lines and its comma to itself takes them along.
    if let Some((rest, below)) = behind.strip_prefix(',').and_then(|rest| rest.split_once('\n'))
        && text[line..start].chars().all(spaces)
        && rest.trim_start().chars().next().is_none_or(|next| next == '#')
    {
        return Some(Splice { range: line..text.len() - below.len(), text: String::new() });
    }
    let range = match behind.strip_prefix(',') {
        Some(rest) if index + 1 < layout.entries.len() => {
            start..text.len() - rest.trim_start_matches(spaces).len()
        }
        Some(_) | None => {
            let before = text[..start].trim_end();
            before.strip_suffix(',').map_or(start, str::len)..end
        }
    };
    Some(Splice { range, text: String::new() })
}

pub(super) fn line_start(text: &str, at: usize) -> usize {
    text[..at].rfind('\n').map_or(0, |newline| newline + 1)
}

fn column(text: &str, at: usize) -> usize {
    text[line_start(text, at)..at].trim_start_matches(BOM).chars().count()
}

/// The line ending of `text`.
pub(super) fn line_end(text: &str) -> &'static str {
    let first = text.split_inclusive('\n').next().unwrap_or_default();
    if first.ends_with("\r\n") { "\r\n" } else { "\n" }
}
