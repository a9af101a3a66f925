//! Looks up headers by comparing their names.
//!
//! [`HeaderMap`] hashes a custom name byte by byte, which takes about 230 instructions. Comparing takes about 7 for each header,
//! and most of the `p2p-*` and `grpc-*` names that a node looks for are absent. Standard names hash quickly, so use the map's
//! own methods for those.

use http::{HeaderMap, HeaderName, HeaderValue};
use std::borrow::Borrow;

/// Up to this many names, comparing them all costs less than hashing one.
const COMPARED_MAX: usize = 24;

/// Lookups of custom header names on the path of a call. They are inlined, so that a name's length is a constant.
pub trait Lookup {
    /// Like [`HeaderMap::contains_key`].
    fn has(&self, name: impl Borrow<HeaderName>) -> bool;
    /// Like [`HeaderMap::get`].
    fn value(&self, name: impl Borrow<HeaderName>) -> Option<&HeaderValue>;
    /// Like [`HeaderMap::get_all`].
    fn all(&self, name: impl Borrow<HeaderName>) -> impl Iterator<Item = &HeaderValue>;
    /// Like [`HeaderMap::remove`].
    fn remove_value(&mut self, name: impl Borrow<HeaderName>) -> Option<HeaderValue>;
}

impl Lookup for HeaderMap {
    #[inline(always)]
    fn has(&self, name: impl Borrow<HeaderName>) -> bool {
        let name = name.borrow();
        if self.keys_len() > COMPARED_MAX {
            return self.contains_key(name);
        }
        self.keys().any(|key| key == name)
    }

    #[inline(always)]
    fn value(&self, name: impl Borrow<HeaderName>) -> Option<&HeaderValue> {
        let name = name.borrow();
        let has_repeated_name = self.len() != self.keys_len();
        if self.keys_len() > COMPARED_MAX || has_repeated_name {
            return self.get(name);
        }
        // Each name has one value, so both have the same position. Iterating over pairs would be slower.
        let position = self.keys().position(|key| key == name)?;
        self.values().nth(position)
    }

    #[inline(always)]
    fn all(&self, name: impl Borrow<HeaderName>) -> impl Iterator<Item = &HeaderValue> {
        let name = name.borrow();
        let values = if self.has(name) { Some(self.get_all(name)) } else { None };
        values.into_iter().flatten()
    }

    #[inline(always)]
    fn remove_value(&mut self, name: impl Borrow<HeaderName>) -> Option<HeaderValue> {
        let name = name.borrow();
        if self.has(name) { self.remove(name) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn name(number: usize) -> HeaderName {
        format!("p2p-{number}").parse().unwrap()
    }

    proptest! {
        #[test]
        fn lookups_agree_with_those_of_the_map(
            present in proptest::collection::btree_set(0..40_usize, 0..2 * COMPARED_MAX - 10),
            repeated in proptest::collection::vec(0..40_usize, 0..2),
            removed in proptest::collection::vec(0..40_usize, 0..5),
        ) {
            let mut headers = HeaderMap::new();
            for (value, number) in present.into_iter().chain(repeated).enumerate() {
                headers.append(name(number), value.into());
            }
            // A removal moves another header into the hole.
            for number in removed {
                let mut expected = headers.clone();
                prop_assert_eq!(headers.remove_value(name(number)), expected.remove(name(number)));
                prop_assert_eq!(&headers, &expected);
            }
            for name in (0..40).map(name) {
                prop_assert_eq!(headers.has(&name), headers.contains_key(&name));
                prop_assert_eq!(headers.value(&name), headers.get(&name));
                prop_assert!(headers.all(&name).eq(headers.get_all(&name)));
            }
        }
    }
}
