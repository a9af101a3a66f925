//! The lines of a YAML value's parts, so that an error can point into a list.

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::Spanned;
use serde_yaml::Value;
use std::{fmt, ptr};

/// The items or fields of a value in order, each with its line.
#[derive(Default)]
pub(super) struct Lines(pub(super) Vec<(u64, Lines)>);

impl Lines {
    /// The line of the innermost known part along `path`.
    pub(super) fn find(&self, path: &[usize]) -> Option<u64> {
        let (index, rest) = path.split_first()?;
        let (line, inner) = self.0.get(*index)?;
        // A field that is merged from an anchor stands above its item.
        Some(inner.find(rest).unwrap_or(0).max(*line))
    }
}

/// The positions that lead from `root` to the key or value `part`. Identity tells equal values apart.
pub(super) fn path_to(root: &Value, part: *const Value) -> Option<Vec<usize>> {
    if ptr::eq(root, part) {
        return Some(Vec::new());
    }
    let items = root.as_sequence().into_iter().flatten().map(|item| path_to(item, part));
    let fields = root.as_mapping().into_iter().flatten();
    let fields = fields.map(|(key, value)| path_to(key, part).or_else(|| path_to(value, part)));
    items.chain(fields).enumerate().find_map(|(index, rest)| Some([vec![index], rest?].concat()))
}

impl<'de> Deserialize<'de> for Lines {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self::default())
    }
}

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
            self.0.push((key.referenced.line(), inner));
        }
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Self, A::Error> {
        while let Some(item) = items.next_element::<Spanned<Self>>()? {
            self.0.push((item.referenced.line(), item.value));
        }
        Ok(self)
    }

    scalars!(visit_unit(), visit_none(), visit_bool(bool), visit_str(&str));
    scalars!(visit_u64(u64), visit_i64(i64), visit_f64(f64));
}
