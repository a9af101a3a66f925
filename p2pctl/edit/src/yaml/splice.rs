//! Changes to an entry in a text: replacing its value, inserting it, or removing it. Everything else stays as it is.
//!
//! Writing the parsed document anew would lose the user's comments and formatting. A splice is made from positions alone, and may
//! be wrong in unusual YAML, so the caller parses the result and tries the next candidate. In *block* style each entry has its
//! own line; *flow* style has brackets or braces.

use super::{
    layout::{BOM, EntryLayout, Form, Layout, Root},
    render::{self, Quotes},
};
use serde_yaml::Value;
use std::ops::Range;

/// The white space within a line.
const BLANKS: [char; 2] = [' ', '\t'];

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

    pub(super) fn insert(offset: usize, text: String) -> Self {
        Self { range: offset..offset, text }
    }
}

/// Replaces the value of an entry.
pub(super) fn replace(text: &str, root: Root, entry: &EntryLayout, value: &Value) -> Splice {
    let gap = entry.after_colon..entry.value.start;
    let old = entry.value.clone();
    match entry.form {
        Form::Missing if old.is_empty() => {
            Splice::insert(entry.after_colon, format!(" {}", render::line(value, Quotes::Needed)))
        }
        Form::Missing | Form::Flow => Splice { range: old, text: render::line(value, Quotes::Needed) },
        Form::Scalar(quotes) => Splice { range: old, text: render::line(value, quotes) },
        Form::BlockList(first) | Form::BlockMapping(first) => {
            let is_same_kind = match entry.form {
                Form::BlockList(_) => value.is_sequence(),
                Form::BlockMapping(_) => value.is_mapping(),
                Form::Scalar(_) | Form::Flow | Form::Missing => false,
            };
            if is_same_kind && let Some(lines) = render::block(value) {
                let indent = " ".repeat(column(text, first));
                let text = lines.join(&format!("{}{indent}", line_end(text)));
                return Splice { range: first..old.end, text };
            }
            let line = render::line(value, Quotes::Needed);
            // A comment, an anchor or a tag between the colon and the block keeps the value from moving up to the key.
            let is_separated_from_key = text[gap].contains('#') || old.start < first;
            if !is_separated_from_key {
                return Splice { range: entry.after_colon..old.end, text: format!(" {line}") };
            }
            // A value below a comment stays on its own line, indented deeper than the key.
            if root == Root::Block && column(text, old.start) <= column(text, entry.key_span.start) {
                return Splice { range: old, text: format!("  {line}") };
            }
            Splice { range: old, text: line }
        }
    }
}

/// The possible splices that add an entry, the best one first.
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
    let below = below_comment(text, key).map(|offset| Splice::insert(offset, line.clone()));
    let at_end = match text[..layout.end].chars().next_back() {
        None | Some('\n' | BOM) => Splice::insert(layout.end, line),
        Some(_) => Splice::insert(layout.end, format!("{}{indent}{entry}", line_end(text))),
    };
    below.into_iter().chain([at_end]).collect()
}

/// The start of the line below a commented-out `# key: ...`, the natural place for the key.
fn below_comment(text: &str, key: &str) -> Option<usize> {
    let mut offset = 0;
    let mut is_key_found = false;
    for line in text.split_inclusive('\n') {
        let continues_value = line.starts_with("#  ") || line.starts_with("# -");
        if is_key_found && !continues_value {
            break;
        }
        is_key_found |= is_commented_out(line, key);
        offset += line.len();
    }
    if is_key_found && text[..offset].ends_with('\n') { Some(offset) } else { None }
}

/// Whether `line` starts with `# key:` or `#key:`.
fn is_commented_out(line: &str, key: &str) -> bool {
    let Some(comment) = line.strip_prefix('#') else { return false };
    let comment = comment.strip_prefix(' ').unwrap_or(comment);
    comment.strip_prefix(key).is_some_and(|rest| rest.starts_with(':'))
}

/// Removes an entry: its lines, or its part of a flow collection.
pub(super) fn remove(text: &str, layout: &Layout, index: usize, entry: &EntryLayout) -> Option<Splice> {
    let span = entry.key_span.start..entry.value.end.max(entry.after_colon);
    let range = if layout.root == Root::Block {
        lines_in_block(text, &span)?
    } else if let Some(lines) = own_lines_in_flow(text, &span) {
        lines
    } else if index + 1 < layout.entries.len()
        && let Some(range) = with_comma_behind(text, &span)
    {
        range
    } else {
        with_comma_before(text, &span)
    };
    Some(Splice { range, text: String::new() })
}

/// The lines of the entry at `span`. A key that shares its line with an anchor or `---` cannot be removed.
fn lines_in_block(text: &str, span: &Range<usize>) -> Option<Range<usize>> {
    let bom = if text.starts_with(BOM) { BOM.len_utf8() } else { 0 };
    let line = line_start(text, span.start).max(bom);
    if text[line..span.start].chars().any(|c| c != ' ') {
        return None;
    }
    match text[span.end..].find('\n') {
        Some(rest_of_line) => Some(line..span.end + rest_of_line + 1),
        None => Some(line..text.len()),
    }
}

/// The lines of the entry at `span`, if they hold nothing else but its comma and a comment.
fn own_lines_in_flow(text: &str, span: &Range<usize>) -> Option<Range<usize>> {
    let after_comma = text[span.end..].trim_start_matches(BLANKS).strip_prefix(',')?;
    let (rest_of_line, below) = after_comma.split_once('\n')?;
    let rest_of_line = rest_of_line.trim_start();
    let line = line_start(text, span.start);
    let starts_line = text[line..span.start].trim_start_matches(BLANKS).is_empty();
    let ends_line = rest_of_line.is_empty() || rest_of_line.starts_with('#');
    if starts_line && ends_line { Some(line..text.len() - below.len()) } else { None }
}

/// `span` with the comma that follows it on its line, and the blanks after that.
fn with_comma_behind(text: &str, span: &Range<usize>) -> Option<Range<usize>> {
    let after_comma = text[span.end..].trim_start_matches(BLANKS).strip_prefix(',')?;
    Some(span.start..text.len() - after_comma.trim_start_matches(BLANKS).len())
}

/// `span` with the comma before it, if there is one.
fn with_comma_before(text: &str, span: &Range<usize>) -> Range<usize> {
    match text[..span.start].trim_end().strip_suffix(',') {
        Some(before_comma) => before_comma.len()..span.end,
        None => span.clone(),
    }
}

pub(super) fn line_start(text: &str, offset: usize) -> usize {
    text[..offset].rfind('\n').map_or(0, |newline| newline + 1)
}

fn column(text: &str, offset: usize) -> usize {
    text[line_start(text, offset)..offset].trim_start_matches(BOM).chars().count()
}

/// The line ending that `text` uses, `\n` or `\r\n`, judged by its first line.
pub(super) fn line_end(text: &str) -> &'static str {
    let first = text.split_inclusive('\n').next().unwrap_or_default();
    if first.ends_with("\r\n") { "\r\n" } else { "\n" }
}
