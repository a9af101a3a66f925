//! The check that an edit loses only the comments of what it removes.

use super::{
    layout::{BOM, Entry, Layout},
    parts::{above_comments, parts, same},
    splice::line_start,
};
use granit_parser::{Event, Parser};
use serde_yaml::Value;
use std::ops::Range;

/// The position in `before` of a comment that `after` lacks, outside of the `removed` ranges.
pub(super) fn first_lost(before: &str, removed: &[Range<usize>], after: &str) -> Option<usize> {
    let mut kept = comments(after).into_iter();
    let mut required =
        comments(before).into_iter().filter(|(at, _)| !removed.iter().any(|it| it.contains(at)));
    required.find(|(_, comment)| !kept.any(|(_, it)| it == *comment)).map(|(at, _)| at)
}

fn comments(text: &str) -> Vec<(usize, String)> {
    let yaml = text.trim_start_matches(BOM);
    let events = Parser::new_from_str(yaml).map_while(Result::ok);
    let mut found: Vec<_> = events
        .filter_map(|(event, span)| {
            let Event::Comment(comment, _) = event else { return None };
            Some((text.len() - yaml.len() + span.byte_range()?.start, comment.trim_end().to_owned()))
        })
        .collect();
    found.sort_unstable();
    found
}

/// The ranges of what goes when the value of `entry` changes from `old` to `new`, with the comments above and behind it.
pub(super) fn removed(text: &str, entry: &Entry, old: &Value, new: &Value) -> Vec<Range<usize>> {
    let line_end = |at: usize| at + text[at..].lines().next().map_or(0, str::len);
    let layout = parts(old).and_then(|_| Layout::of_value(text, entry).ok());
    let Some((old, new)) = parts(old).zip(parts(new).filter(|new| !new.is_empty())) else {
        // The key stays, and so does the comment on its line, unless that follows a part.
        let first_part = layout.as_ref().and_then(|it| it.entries.first()).map(|it| it.key_span.start);
        let start = line_end(entry.key_span.start).min(first_part.unwrap_or(usize::MAX));
        return Vec::from_iter((old != new).then_some(start..entry.value.end));
    };
    let layout = layout.filter(|it| it.entries.len() == old.len());
    // A mapping in a list may have been changed in place.
    let changed = |at: usize| {
        let is_item = old.len() == new.len() && old[at].0.is_none() && old[at].1.is_mapping();
        new.get(at).filter(|part| is_item && !old.iter().any(|it| same(*it, **part)))
    };
    let mut ranges = Vec::new();
    for (at, (part, entry)) in old.iter().zip(layout.iter().flat_map(|it| &it.entries)).enumerate() {
        let successor = new.iter().find(|it| same(**it, *part));
        match successor.or_else(|| changed(at)) {
            Some((_, value)) => ranges.extend(removed(text, entry, part.1, value)),
            None => {
                let end = line_end(entry.value.end);
                ranges.push(above_comments(text, line_start(text, entry.key_span.start))..end);
            }
        }
    }
    ranges
}
