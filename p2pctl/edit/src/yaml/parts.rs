//! Edits a list or mapping part by part, so that unchanged parts and the comments between them stay as written. A comment
//! after a part on the same line belongs to that part.

use super::{
    layout::{Entry, Layout, Root},
    render::{self, Quotes},
    splice::{Splice, line_end, line_start, remove, replace},
};
use serde_yaml::Value;
use std::ops::Range;

/// The most pairs of old and new parts to compare; in larger values, parts are matched by position.
const PAIRS_MAX: usize = 1_000_000;

/// A part of a value: its key, if in a mapping, and its value.
type Part<'a> = (Option<&'a Value>, &'a Value);

/// One splice for each part that differs, in order.
pub(super) fn splices(text: &str, entry: &Entry, old: &Value, new: &Value) -> Option<Vec<Splice>> {
    let layout = Layout::of_value(text, entry).ok()?;
    let same_kind = old.is_sequence() == new.is_sequence();
    let old = parts(old)?;
    let new = in_written_order(&old, parts(new)?);
    if !same_kind || new.is_empty() || old.len() != layout.entries.len() {
        return None;
    }
    let mut splices = Vec::new();
    let (mut next_old, mut next_new) = (0, 0);
    let end = (old.len(), new.len());
    for (at, with) in kept(&old, &new).into_iter().chain([end]) {
        let (mut gone, mut come) = (next_old..at, next_new..with);
        // A new item replaces an old one in place. Fields are known by name, so a new field never replaces another.
        let in_place = |part: &usize| old[*part].0.is_none();
        while let (Some(from), Some(to)) = (gone.clone().next().filter(in_place), come.clone().next()) {
            splices.extend(changed(text, &layout, from, (old[from].1, new[to].1)));
            (gone.start, come.start) = (from + 1, to + 1);
        }
        for index in gone {
            splices.push(remove(text, &layout, index, &layout.entries[index])?);
        }
        if !come.is_empty() {
            splices.push(insert(text, &layout, at, &new[come])?);
        }
        if at < old.len() {
            splices.extend(changed(text, &layout, at, (old[at].1, new[with].1)));
        }
        (next_old, next_new) = (at + 1, with + 1);
    }
    // In a flow collection, neighbours may both take the comma between them.
    splices.is_sorted_by(|one, next| one.range.end <= next.range.start).then_some(splices)
}

pub(super) fn parts(value: &Value) -> Option<Vec<Part<'_>>> {
    let items = value.as_sequence().map(|items| items.iter().map(|item| (None, item)).collect());
    items.or_else(|| Some(value.as_mapping()?.iter().map(|(name, value)| (Some(name), value)).collect()))
}

/// Puts the `new` fields that exist already into their `old` order, which means nothing to a reader of YAML.
fn in_written_order<'a>(old: &[Part<'_>], new: Vec<Part<'a>>) -> Vec<Part<'a>> {
    let position = |part: &Part<'_>| part.0.and_then(|_| old.iter().position(|it| it.0 == part.0));
    let mut existing: Vec<_> = new.iter().copied().filter(|part| position(part).is_some()).collect();
    existing.sort_by_cached_key(position);
    let mut existing = existing.into_iter();
    new.into_iter().map(|part| position(&part).and_then(|_| existing.next()).unwrap_or(part)).collect()
}

/// Matches old parts to new ones: their longest common subsequence. Fields are equal if their names are, items if their values
/// are.
fn kept(old: &[Part<'_>], new: &[Part<'_>]) -> Vec<(usize, usize)> {
    let is_same = |(one, other): &(&Part<'_>, &Part<'_>)| same(**one, **other);
    let head = old.iter().zip(new).take_while(is_same).count();
    let tail = old[head..].iter().rev().zip(new[head..].iter().rev()).take_while(is_same).count();
    let middle = common(&old[head..old.len() - tail], &new[head..new.len() - tail]).unwrap_or_default();
    let middle = middle.into_iter().map(|(i, j)| (head + i, head + j));
    (0..head).zip(0..).chain(middle).chain((old.len() - tail..old.len()).zip(new.len() - tail..)).collect()
}

pub(super) fn same(one: Part<'_>, other: Part<'_>) -> bool {
    one.0.map_or_else(|| one.1 == other.1, |name| Some(name) == other.0)
}

fn common(old: &[Part<'_>], new: &[Part<'_>]) -> Option<Vec<(usize, usize)>> {
    if old.len().saturating_mul(new.len()) > PAIRS_MAX {
        return None;
    }
    // The length of the longest common subsequence from each pair on.
    let mut most = vec![vec![0_u32; new.len() + 1]; old.len() + 1];
    for i in (0..old.len()).rev() {
        for j in (0..new.len()).rev() {
            most[i][j] = match same(old[i], new[j]) {
                true => most[i + 1][j + 1] + 1,
                false => most[i + 1][j].max(most[i][j + 1]),
            };
        }
    }
    let (mut i, mut j, mut kept) = (0, 0, Vec::new());
    while i < old.len() && j < new.len() {
        if same(old[i], new[j]) {
            kept.push((i, j));
            (i, j) = (i + 1, j + 1);
        } else if most[i + 1][j] >= most[i][j + 1] {
            i += 1;
        } else {
            j += 1;
        }
    }
    Some(kept)
}

/// The splices that change the value of a part.
fn changed(text: &str, layout: &Layout, index: usize, (old, new): (&Value, &Value)) -> Vec<Splice> {
    let entry = &layout.entries[index];
    if old == new {
        return Vec::new();
    }
    splices(text, entry, old, new).unwrap_or_else(|| vec![replace(text, layout.root, entry, new)])
}

/// Inserts new parts before the one at `index`.
fn insert(text: &str, layout: &Layout, index: usize, new: &[Part<'_>]) -> Option<Splice> {
    let before = index.checked_sub(1).map(|before| &layout.entries[before]);
    let line = |(name, value): &Part<'_>| {
        let value = render::line(value, Quotes::Needed);
        let mark = match (name, layout.root) {
            (Some(name), _) => render::line(name, Quotes::Needed) + ": ",
            (None, Root::Block) => "- ".to_owned(),
            (None, Root::Flow(_) | Root::Empty) => String::new(),
        };
        mark + &value
    };
    let lines: Vec<String> = new.iter().map(line).collect();
    if layout.root != Root::Block {
        return Some(match before {
            Some(before) => Splice::insert(before.value.end, format!(", {}", lines.join(", "))),
            None => Splice::insert(layout.entries.first()?.key_span.start, format!("{}, ", lines.join(", "))),
        });
    }
    let first = layout.entries.first()?.key_span.start;
    let (end, indent) = (line_end(text), " ".repeat(first - line_start(text, first)));
    let lines = |before: &str, after: &str| -> String {
        lines.iter().map(|line| format!("{before}{indent}{line}{after}")).collect()
    };
    let Some(before) = before else {
        return Some(Splice::insert(above_comments(text, line_start(text, first)), lines("", end)));
    };
    let last = before.value.end.max(before.after_colon);
    Some(match text[last..].find('\n') {
        Some(newline) => Splice::insert(last + newline + 1, lines("", end)),
        None => Splice::insert(text.len(), lines(end, "")),
    })
}

/// The start of the comment lines directly above `line`, which belong to what is there.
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

/// Joins all splices into one; none if they overlap.
pub(super) fn joined(text: &str, splices: Vec<Splice>) -> Option<Splice> {
    let range = splices.first()?.range.start..splices.last()?.range.end;
    let (mut at, mut joined) = (range.start, String::new());
    for Splice { range: Range { start, end }, text: new } in splices {
        joined.push_str(text.get(at..start)?);
        joined.push_str(&new);
        at = end;
    }
    Some(Splice { range, text: joined })
}
