//! Edits a list or mapping part by part, so that unchanged parts and the comments between them stay as written. A comment
//! after a part on the same line belongs to that part.

use super::{
    layout::{EntryLayout, Layout, Root},
    render::{self, Quotes},
    splice::{Splice, line_end, line_start, remove, replace},
};
use serde_yaml::Value;
use std::ops::Range;

/// The most pairs of old and new parts to compare; in larger values, parts are matched by position.
const PAIRS_MAX: usize = 1_000_000;

/// An item of a list, or a field of a mapping.
#[derive(Clone, Copy)]
pub(super) struct Part<'a> {
    /// The name of a field; an item has no name.
    pub(super) name: Option<&'a Value>,
    pub(super) value: &'a Value,
}

impl Part<'_> {
    /// A field is identified by its name, and an item by its value.
    pub(super) fn is_same_as(self, other: Part<'_>) -> bool {
        match self.name {
            Some(name) => other.name == Some(name),
            None => self.value == other.value,
        }
    }
}

/// The indices of a part that both the old and the new value have.
#[derive(Clone, Copy)]
struct CommonPart {
    old: usize,
    new: usize,
}

/// One splice for each part that differs, in order. `None` if the value can only be replaced as a whole.
pub(super) fn splices(text: &str, entry: &EntryLayout, old: &Value, new: &Value) -> Option<Vec<Splice>> {
    let layout = Layout::of_value(text, entry).ok()?;
    let is_list = old.is_sequence();
    if is_list != new.is_sequence() {
        return None;
    }
    let old = parts(old)?;
    let new = in_written_order(&old, parts(new)?);
    if new.is_empty() || old.len() != layout.entries.len() {
        return None;
    }

    let mut splices = Vec::new();
    let mut next_old = 0;
    let mut next_new = 0;
    // Each round edits the parts before a common part, and then the common part itself. The last round, for `end`, edits the
    // parts after all common parts.
    let end = CommonPart { old: old.len(), new: new.len() };
    for common in common_parts(&old, &new).into_iter().chain([end]) {
        // A new item replaces an old item in place. Fields are identified by name, so a new field never replaces another.
        while is_list && next_old < common.old && next_new < common.new {
            splices.extend(splices_for_part(
                text,
                &layout,
                next_old,
                old[next_old].value,
                new[next_new].value,
            ));
            next_old += 1;
            next_new += 1;
        }
        for index in next_old..common.old {
            splices.push(remove(text, &layout, index, &layout.entries[index])?);
        }
        if next_new < common.new {
            splices.push(insert(text, &layout, common.old, &new[next_new..common.new])?);
        }
        if common.old < old.len() {
            splices.extend(splices_for_part(
                text,
                &layout,
                common.old,
                old[common.old].value,
                new[common.new].value,
            ));
        }
        next_old = common.old + 1;
        next_new = common.new + 1;
    }

    // In a flow collection, the splices of two neighbours may both take the comma between them. Splices that overlap cannot be
    // applied.
    if !splices.is_sorted_by(|splice, next| splice.range.end <= next.range.start) {
        return None;
    }
    Some(splices)
}

/// The items of a list or the fields of a mapping; `None` for any other value.
pub(super) fn parts(value: &Value) -> Option<Vec<Part<'_>>> {
    if let Some(items) = value.as_sequence() {
        return Some(items.iter().map(|value| Part { name: None, value }).collect());
    }
    let fields = value.as_mapping()?;
    Some(fields.iter().map(|(name, value)| Part { name: Some(name), value }).collect())
}

/// Puts the `new` fields that exist already into their `old` order. The order of fields has no meaning in YAML, so the edit need
/// not move any.
fn in_written_order<'a>(old: &[Part<'_>], mut new: Vec<Part<'a>>) -> Vec<Part<'a>> {
    let mut slots = Vec::new();
    let mut existing = Vec::new();
    for (slot, part) in new.iter().enumerate() {
        if part.name.is_some()
            && let Some(old_index) = old.iter().position(|candidate| candidate.name == part.name)
        {
            slots.push(slot);
            existing.push((old_index, *part));
        }
    }
    existing.sort_by_key(|(old_index, _)| *old_index);
    for (slot, (_, part)) in slots.into_iter().zip(existing) {
        new[slot] = part;
    }
    new
}

/// Matches old parts to new ones, in order: the common head, the longest common subsequence of the middle, and the common tail.
fn common_parts(old: &[Part<'_>], new: &[Part<'_>]) -> Vec<CommonPart> {
    let shorter = old.len().min(new.len());
    let mut head = 0;
    while head < shorter && old[head].is_same_as(new[head]) {
        head += 1;
    }
    let mut old_end = old.len();
    let mut new_end = new.len();
    while old_end > head && new_end > head && old[old_end - 1].is_same_as(new[new_end - 1]) {
        old_end -= 1;
        new_end -= 1;
    }

    let mut common: Vec<CommonPart> = (0..head).map(|index| CommonPart { old: index, new: index }).collect();
    for middle in longest_common_subsequence(&old[head..old_end], &new[head..new_end]) {
        common.push(CommonPart { old: head + middle.old, new: head + middle.new });
    }
    for offset in 0..old.len() - old_end {
        common.push(CommonPart { old: old_end + offset, new: new_end + offset });
    }
    common
}

/// The result is empty if there are more than [`PAIRS_MAX`] pairs to compare.
fn longest_common_subsequence(old: &[Part<'_>], new: &[Part<'_>]) -> Vec<CommonPart> {
    if old.len().saturating_mul(new.len()) > PAIRS_MAX {
        return Vec::new();
    }
    // `length[i][j]` is the length of the longest common subsequence of `old[i..]` and `new[j..]`.
    let mut length = vec![vec![0_u32; new.len() + 1]; old.len() + 1];
    for i in (0..old.len()).rev() {
        for j in (0..new.len()).rev() {
            length[i][j] = if old[i].is_same_as(new[j]) {
                length[i + 1][j + 1] + 1
            } else {
                length[i + 1][j].max(length[i][j + 1])
            };
        }
    }
    let mut common = Vec::new();
    let mut i = 0;
    let mut j = 0;
    while i < old.len() && j < new.len() {
        if old[i].is_same_as(new[j]) {
            common.push(CommonPart { old: i, new: j });
            i += 1;
            j += 1;
        } else if length[i + 1][j] >= length[i][j + 1] {
            i += 1;
        } else {
            j += 1;
        }
    }
    common
}

/// The splices that change the value of the part at `index`.
fn splices_for_part(text: &str, layout: &Layout, index: usize, old: &Value, new: &Value) -> Vec<Splice> {
    let entry = &layout.entries[index];
    if old == new {
        return Vec::new();
    }
    splices(text, entry, old, new).unwrap_or_else(|| vec![replace(text, layout.root, entry, new)])
}

/// Inserts new parts before the part at `index`.
fn insert(text: &str, layout: &Layout, index: usize, new: &[Part<'_>]) -> Option<Splice> {
    let first = layout.entries.first()?.key_span.start;
    let previous = layout.entries[..index].last();
    let rendered: Vec<String> = new.iter().map(|part| render_part(*part, layout.root)).collect();
    if layout.root != Root::Block {
        let list = rendered.join(", ");
        return Some(match previous {
            Some(previous) => Splice::insert(previous.value.end, format!(", {list}")),
            None => Splice::insert(first, format!("{list}, ")),
        });
    }

    let newline = line_end(text);
    let first_line = line_start(text, first);
    let indent = " ".repeat(first - first_line);
    let lines: Vec<String> = rendered.iter().map(|part| format!("{indent}{part}")).collect();
    let lines = lines.join(newline);
    let Some(previous) = previous else {
        return Some(Splice::insert(above_comments(text, first_line), lines + newline));
    };
    let previous_end = previous.value.end.max(previous.after_colon);
    Some(match text[previous_end..].find('\n') {
        Some(rest_of_line) => Splice::insert(previous_end + rest_of_line + 1, lines + newline),
        None => Splice::insert(text.len(), format!("{newline}{lines}")),
    })
}

/// A part as one line of a collection in the notation `root`.
fn render_part(part: Part<'_>, root: Root) -> String {
    let value = render::line(part.value, Quotes::Needed);
    match (part.name, root) {
        (Some(name), _) => format!("{}: {value}", render::line(name, Quotes::Needed)),
        (None, Root::Block) => format!("- {value}"),
        (None, Root::Flow(_) | Root::Empty) => value,
    }
}

/// The start of the comment lines directly above `line`, which belong to the entry on that line.
pub(super) fn above_comments(text: &str, mut line: usize) -> usize {
    while let Some(end) = line.checked_sub(1) {
        let above = line_start(text, end);
        if !text[above..end].trim_start().starts_with('#') {
            break;
        }
        line = above;
    }
    line
}

/// Joins all splices into one; `None` if there is no splice, or if they overlap.
pub(super) fn joined(text: &str, splices: Vec<Splice>) -> Option<Splice> {
    let range = splices.first()?.range.start..splices.last()?.range.end;
    let mut offset = range.start;
    let mut joined = String::new();
    for Splice { range: Range { start, end }, text: new } in splices {
        joined.push_str(text.get(offset..start)?);
        joined.push_str(&new);
        offset = end;
    }
    Some(Splice { range, text: joined })
}
