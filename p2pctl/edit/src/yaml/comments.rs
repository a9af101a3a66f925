//! The check that an edit loses only the comments of the parts that it removes.
//!
//! An edit is verified by parsing its result, but parsed values have no comments, so those are compared here. A *part* is an item
//! of a list or a field of a mapping.

use super::{
    layout::{BOM, EntryLayout, Layout},
    parts::{Part, above_comments, parts},
    splice::line_start,
};
use granit_parser::{Event, Parser};
use serde_yaml::Value;
use std::ops::Range;

struct Comment {
    /// The comment's byte position in the document.
    offset: usize,
    text: String,
}

/// The position in `before` of a comment that `after` lacks, outside of the `removed_ranges`.
pub(super) fn first_lost(before: &str, removed_ranges: &[Range<usize>], after: &str) -> Option<usize> {
    // Each search continues where the last one ended, so the comments must keep their order, too.
    let mut remaining = comments(after).into_iter();
    for comment in comments(before) {
        if removed_ranges.iter().any(|range| range.contains(&comment.offset)) {
            continue;
        }
        if !remaining.any(|candidate| candidate.text == comment.text) {
            return Some(comment.offset);
        }
    }
    None
}

/// The comments of a document, in order.
fn comments(text: &str) -> Vec<Comment> {
    let yaml = text.trim_start_matches(BOM);
    let bom_len = text.len() - yaml.len();
    let mut comments = Vec::new();
    for (event, span) in Parser::new_from_str(yaml).map_while(Result::ok) {
        if let Event::Comment { value: comment, .. } = event
            && let Some(bytes) = span.byte_range()
        {
            comments.push(Comment { offset: bom_len + bytes.start, text: comment.trim_end().to_owned() });
        }
    }
    comments.sort_by_key(|comment| comment.offset);
    comments
}

/// The ranges that are removed when the value of `entry` changes from `old` to `new`, including the comments above and behind
/// each removed part.
pub(super) fn removed_ranges(text: &str, entry: &EntryLayout, old: &Value, new: &Value) -> Vec<Range<usize>> {
    if let Some(old_parts) = parts(old)
        && let Some(new_parts) = parts(new)
        && !new_parts.is_empty()
    {
        return removed_parts(text, entry, &old_parts, &new_parts);
    }
    if old == new {
        return Vec::new();
    }
    vec![whole_value(text, entry, old)]
}

/// The range of a value that is replaced as a whole. The key stays, and so does the comment on its line, unless the comment
/// follows a part of the value.
fn whole_value(text: &str, entry: &EntryLayout, old: &Value) -> Range<usize> {
    let mut start = end_of_line(text, entry.key_span.start);
    if parts(old).is_some()
        && let Ok(layout) = Layout::of_value(text, entry)
        && let Some(first_part) = layout.entries.first()
    {
        start = start.min(first_part.key_span.start);
    }
    start..entry.value.end
}

/// The ranges of the `old` parts that have no successor, and the ranges that are removed within the other parts.
fn removed_parts(text: &str, entry: &EntryLayout, old: &[Part<'_>], new: &[Part<'_>]) -> Vec<Range<usize>> {
    // Without the position of each part, every comment must stay.
    let Ok(layout) = Layout::of_value(text, entry) else { return Vec::new() };
    if layout.entries.len() != old.len() {
        return Vec::new();
    }
    let mut ranges = Vec::new();
    for (index, entry) in layout.entries.iter().enumerate() {
        match successor(old, index, new) {
            Some(successor) => ranges.extend(removed_ranges(text, entry, old[index].value, successor.value)),
            None => {
                let start = above_comments(text, line_start(text, entry.key_span.start));
                ranges.push(start..end_of_line(text, entry.value.end));
            }
        }
    }
    ranges
}

/// The new part that the old part at `index` becomes: the same part, wherever it is. Otherwise a mapping in a list is treated as
/// changed in place if the list keeps its length and has a new item there.
fn successor<'a>(old: &[Part<'_>], index: usize, new: &[Part<'a>]) -> Option<Part<'a>> {
    let part = old[index];
    if let Some(same) = new.iter().find(|candidate| candidate.is_same_as(part)) {
        return Some(*same);
    }
    let is_mapping_in_list = part.name.is_none() && part.value.is_mapping();
    if !is_mapping_in_list || old.len() != new.len() {
        return None;
    }
    let at_same_index = new[index];
    if old.iter().any(|candidate| candidate.is_same_as(at_same_index)) {
        return None;
    }
    Some(at_same_index)
}

/// The position before the line break that follows `offset`.
fn end_of_line(text: &str, offset: usize) -> usize {
    let rest_of_line = text[offset..].lines().next().unwrap_or_default();
    offset + rest_of_line.len()
}
