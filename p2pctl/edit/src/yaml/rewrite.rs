//! Changes to a document that may use aliases.
//!
//! A change to an anchored value changes its aliases, too. The next pass then finds that those aliases have the wrong value, and
//! replaces each with its intended value.
//!
//! Only the text is edited, by *splices*: each replaces one range of it. A *part* is an item of a list or a field of a mapping.

use super::{
    EditError, as_block,
    layout::{BOM, Layout},
    parts,
    splice::{Splice, insert, line_end, line_start, remove, replace},
};
use p2p_config::raw;
use serde_yaml::{Mapping, Value};

/// The most passes of a rewrite: one for the change, and one for each key that has aliases of the changed value, and a margin for
/// aliases within anchored values.
const PASSES_MAX: usize = 16;

/// The content of a document as large as a policy.
pub(crate) fn mapping(text: &str) -> Result<Mapping, EditError> {
    raw::policy_entries(text).map_err(EditError::Unreadable)
}

/// `text` with `value` at `key`, and all its comments.
pub(crate) fn rewrite(text: &str, key: &str, value: Value) -> Result<String, EditError> {
    let mut text = text.to_owned();
    let mut current = mapping(&text)?;
    let mut intended = current.clone();
    intended.insert(key.into(), value);
    for _ in 0..PASSES_MAX {
        // Each pass corrects the first key whose value differs, with the first candidate that still parses.
        let Some((key, value)) = intended.iter().find(|(key, value)| current.get(key) != Some(value)) else {
            return if current == intended { Ok(text) } else { Err(EditError::Form) };
        };
        let key = key.as_str().ok_or(EditError::Form)?;
        let parse = |edited: String| Some((mapping(&edited).ok()?, edited));
        let candidates = candidate_texts(&text, key, current.get(key), value)?;
        (current, text) = candidates.into_iter().find_map(parse).ok_or(EditError::Form)?;
        // A collection with a single entry becomes a block, so that later entries get a line each.
        text = as_block(&text, key, value).unwrap_or(text);
    }
    Err(EditError::Form)
}

/// `text` without the entry at `key`.
pub(crate) fn without(text: &str, key: &str) -> Result<String, EditError> {
    let mut intended = mapping(text)?;
    intended.remove(key);
    let layout = Layout::of(text)?;
    let (index, entry) = layout.entry(key).ok_or(EditError::Form)?;
    let mut edited = remove(text, &layout, index, entry).into_iter().map(|splice| splice.apply(text));
    edited.find(|edited| mapping(edited).is_ok_and(|read| read == intended)).ok_or(EditError::Form)
}

/// The texts that may have `new` at `key`, the best one first: an edit of only the parts that differ, and then a replacement
/// of the whole value. A missing key is inserted.
fn candidate_texts(
    text: &str,
    key: &str,
    old: Option<&Value>,
    new: &Value,
) -> Result<Vec<String>, EditError> {
    let layout = Layout::of(text)?;
    let (Some((_, entry)), Some(old)) = (layout.entry(key), old) else {
        // The order is reversed to prefer the end of the text, since a commented-out key may stand within another value.
        return Ok(insert(text, &layout, key, new).iter().rev().map(|splice| splice.apply(text)).collect());
    };
    let mut candidates = Vec::new();
    if let Some(by_parts) = parts::splices(&layout.mask_aliases(text), entry, old, new) {
        candidates.extend(apply_without_loss(text, by_parts));
    }
    candidates.extend(apply_without_loss(text, vec![replace(text, layout.root, entry, new)]));
    Ok(candidates)
}

/// `text` after `splices`, with the comments and anchors that the splices would remove. `None` if the splices overlap.
fn apply_without_loss(text: &str, splices: Vec<Splice>) -> Option<String> {
    let mut all_splices: Vec<_> = splices.iter().filter_map(|splice| keep_comments(text, splice)).collect();
    all_splices.extend(splices.into_iter().map(|splice| keep_anchor(text, splice)));
    all_splices.sort_by_key(|splice| (splice.range.start, splice.range.end));
    Some(parts::joined(text, all_splices)?.apply(text))
}

/// Moves the comments that `splice` would remove to lines above it.
fn keep_comments(text: &str, splice: &Splice) -> Option<Splice> {
    let line = text[line_start(text, splice.range.start)..].trim_start_matches(BOM);
    let indent = &line[..line.len() - line.trim_start_matches(' ').len()];
    let mut comments = String::new();
    for comment in text[splice.range.clone()].lines().filter_map(comment_in) {
        comments.push_str(&format!("{indent}{comment}{}", line_end(text)));
    }
    if comments.is_empty() {
        return None;
    }
    Some(Splice::insert(text.len() - line.len(), comments))
}

/// The comment of a line begins at a `#` that stands first or after a blank.
fn comment_in(line: &str) -> Option<&str> {
    let (offset, _) =
        line.match_indices('#').find(|(offset, _)| *offset == 0 || line[..*offset].ends_with([' ', '\t']))?;
    Some(&line[offset..])
}

/// Gives the new value the anchor of the value that it replaces, without which the aliases would not parse.
fn keep_anchor(text: &str, mut splice: Splice) -> Splice {
    if !splice.text.is_empty()
        && let Some(anchor) = text[splice.range.clone()].split_whitespace().next()
        && anchor.starts_with('&')
    {
        splice.text.insert_str(splice.text.len() - splice.text.trim_start().len(), &format!("{anchor} "));
    }
    splice
}
