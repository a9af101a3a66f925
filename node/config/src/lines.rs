//! The lines of a YAML value's parts, so that an error can point into a list.
//!
//! A parsed `Value` has no positions. So the text is parsed a second time into `Lines`, a tree of the same shape, and a *path* of
//! indices leads to the same part in both trees.

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::Spanned;
use serde_yaml::Value;
use std::{fmt, ptr};

/// An error or a warning about one line of a document. Sorts by line.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LineMessage {
    /// From 1; 0 if the line is unknown.
    pub(super) line: u64,
    pub(super) message: String,
}

/// The lines of a value's items or fields. Deserializing a document into this type yields the tree of its lines.
#[derive(Default)]
pub(super) struct Lines {
    /// The items or fields in order; empty for a scalar.
    pub(super) parts: Vec<PartLines>,
}

/// The line of one item or field, and the lines of its own parts.
#[derive(Default)]
pub(super) struct PartLines {
    line: u64,
    pub(super) inner: Lines,
}

impl Lines {
    /// The line of the innermost known part along `path`.
    pub(super) fn find(&self, path: &[usize]) -> Option<u64> {
        let (index, rest) = path.split_first()?;
        let PartLines { line, inner } = self.parts.get(*index)?;
        // A field that is merged from an anchor has the anchor's line, which is above the item. The item's line is used then.
        Some(inner.find(rest).unwrap_or(0).max(*line))
    }
}

/// The positions that lead from `root` to the key or value `part`. Values are compared by address, because a document may have
/// equal values in several positions.
pub(super) fn path_to(root: &Value, part: *const Value) -> Option<Vec<usize>> {
    if ptr::eq(root, part) {
        return Some(Vec::new());
    }
    if let Some(items) = root.as_sequence() {
        for (index, item) in items.iter().enumerate() {
            if let Some(rest) = path_to(item, part) {
                return Some([vec![index], rest].concat());
            }
        }
    }
    if let Some(fields) = root.as_mapping() {
        for (index, (key, value)) in fields.iter().enumerate() {
            if let Some(rest) = path_to(key, part).or_else(|| path_to(value, part)) {
                return Some([vec![index], rest].concat());
            }
        }
    }
    None
}

impl<'de> Deserialize<'de> for Lines {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self::default())
    }
}

/// Generates the visitor methods for scalars, which have no parts and so no lines to record.
macro_rules! scalars {
    ($($visit:ident($($type:ty)?)),+) => {$(
        fn $visit<E>(self $(, _: $type)?) -> Result<Self, E> {
            Ok(self)
        }
    )+};
}

impl<'de> Visitor<'de> for Lines {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((key, inner)) = map.next_entry::<Spanned<String>, Self>()? {
            self.parts.push(PartLines { line: key.referenced.line(), inner });
        }
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Self, A::Error> {
        while let Some(item) = items.next_element::<Spanned<Self>>()? {
            self.parts.push(PartLines { line: item.referenced.line(), inner: item.value });
        }
        Ok(self)
    }

    scalars!(visit_unit(), visit_none(), visit_bool(bool), visit_str(&str));
    scalars!(visit_u64(u64), visit_i64(i64), visit_f64(f64));
}
