//! An edit of a configuration's text: a single replacement, which leaves every other byte as it is.
//!
//! The edit is derived from the position of the entry, and accepted only if the result, parsed as the node parses it, has
//! exactly the intended content.
//!
//! | file | contents |
//! |---|---|
//! | `layout` | the position of each entry in the text |
//! | `splice` `parts` | changes to an entry; changes within a list or mapping that keep its comments |
//! | `comments` | the check that no comment is lost |
//! | `rewrite` | changes to a document with aliases, which lose no comment |
//! | [`render`] | values as YAML text |

mod comments;
mod layout;
mod parts;
pub mod render;
mod rewrite;
mod splice;
#[cfg(test)]
mod tests;

pub(crate) use rewrite::{mapping, rewrite, without};
pub(crate) use splice::Splice;

use layout::{Layout, UnsupportedSyntax};
use p2p_config::raw;
use render::Quotes;
use serde_yaml::Value;
use splice::{insert, line_end, remove, replace};

/// The reason why a text cannot be edited.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EditError {
    /// The text uses YAML syntax that is not supported here.
    #[error("uses YAML syntax that cannot be edited here; change it by hand")]
    Form,
    /// The node could not read the file.
    #[error("{0}")]
    Unreadable(String),
    /// The edit would lose a comment.
    #[error("cannot be changed like this without losing the comment on line {line}; change it by hand")]
    LosesComment {
        /// Starting at 1.
        line: usize,
    },
    /// The key occurs more than once.
    #[error("is given more than once; keep one of them")]
    Repeated,
    /// Another value refers to this one.
    #[error("has an anchor that an alias on line {line} refers to; change both by hand")]
    Anchored {
        /// Starting at 1.
        line: usize,
    },
}

impl From<UnsupportedSyntax> for EditError {
    fn from(UnsupportedSyntax: UnsupportedSyntax) -> Self {
        Self::Form
    }
}

/// The edit that sets `key` to `value`, or removes it for `None`. Returns `None` if nothing would change.
pub fn edit(text: &str, key: &str, value: Option<&Value>) -> Result<Option<Splice>, EditError> {
    let before = entries(text)?;
    let mut occurrences = before.iter().filter(|(name, _)| name == key);
    let current = occurrences.next().map(|(_, current)| current);
    if occurrences.next().is_some() {
        return Err(EditError::Repeated);
    }
    if current == value {
        return Ok(None);
    }
    let layout = Layout::of(text)?;
    let existing = layout.entry(key);
    if let Some((_, entry)) = existing
        && let Some(alias) = layout.outside_alias_of(entry)
    {
        return Err(EditError::Anchored { line: line_number(text, alias) });
    }

    // The possible edits, the best one first.
    let mut candidates = Vec::new();
    // The ranges whose comments may be removed. Only a change of a value is checked for lost comments.
    let mut removed = None;
    match (existing, value) {
        (Some((_, entry)), Some(new)) => {
            if let Some(old) = current {
                let masked = layout.mask_aliases(text);
                removed = Some(comments::removed_ranges(&masked, entry, old, new));
                if let Some(by_parts) = parts::splices(&masked, entry, old, new) {
                    candidates.extend(parts::joined(text, by_parts));
                }
            }
            candidates.push(replace(text, layout.root, entry, new));
        }
        (Some((index, entry)), None) => candidates.extend(remove(text, &layout, index, entry)),
        (None, Some(new)) => candidates.extend(insert(text, &layout, key, new)),
        (None, None) => return Err(EditError::Form),
    }

    // Take the first candidate whose result parses to exactly the intended entries.
    let intended = intended(before, key, value);
    let splice = candidates
        .into_iter()
        .find(|splice| has_entries(&splice.apply(text), &intended))
        .ok_or(EditError::Form)?;
    if let Some(removed) = removed
        && let Some(lost) = comments::first_lost(text, &removed, &splice.apply(text))
    {
        return Err(EditError::LosesComment { line: line_number(text, lost) });
    }
    Ok(Some(splice))
}

/// The line of the byte at `offset`, starting at 1.
fn line_number(text: &str, offset: usize) -> usize {
    text[..offset].matches('\n').count() + 1
}

/// Whether the node reads exactly the `intended` entries from `text`, in any order.
fn has_entries(text: &str, intended: &Entries) -> bool {
    entries(text).is_ok_and(|read| sorted(read) == *intended)
}

type Entries = Vec<(String, Value)>;

fn entries(text: &str) -> Result<Entries, EditError> {
    raw::entries(text, "the file").map_err(|errors| EditError::Unreadable(errors.to_string()))
}

/// The entries that the edit must yield, sorted: `entries` with `key` set to `value`, or without `key` for `None`.
fn intended(mut entries: Entries, key: &str, value: Option<&Value>) -> Entries {
    entries.retain(|(name, _)| name != key);
    entries.extend(value.map(|value| (key.to_owned(), value.clone())));
    sorted(entries)
}

fn sorted(mut entries: Entries) -> Entries {
    entries.sort_by(|(a, _), (b, _)| a.cmp(b));
    entries
}

/// Moves the only entry of the collection `value` at `key` to its own line, so that later entries get a line each.
pub fn as_block(text: &str, key: &str, value: &Value) -> Option<String> {
    if parts::parts(value)?.len() != 1 {
        return None;
    }
    let flow = render::line(value, Quotes::Needed);
    let entry = flow.get(1..flow.len() - 1)?;
    let dash = if value.is_sequence() { "- " } else { "" };
    let block = format!("{key}:{}  {dash}{entry}", line_end(text));
    let moved = text.replacen(&format!("{key}: {flow}"), &block, 1);
    if mapping(&moved).ok()? == mapping(text).ok()? { Some(moved) } else { None }
}
