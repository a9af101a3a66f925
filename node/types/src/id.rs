//! Ids of nodes and clusters, and the epochs of nodes.

use crate::tag::{Interner, tag_of};
use serde::{Deserialize, Serialize};
use std::{
    cell::RefCell,
    cmp::Ordering,
    fmt,
    hash::{Hash, Hasher},
    str::FromStr,
    sync::Arc,
};

/// The maximum length of a node or cluster id, in bytes: that of a DNS label.
pub(crate) const MAX_ID_LEN: usize = 63;

/// Why a string is not an id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidId {
    /// The string is empty.
    #[error("it is empty")]
    Empty,
    /// The string is longer than `MAX_ID_LEN`.
    #[error("it has {0} characters, at most {MAX_ID_LEN} are allowed")]
    TooLong(usize),
    /// A character other than `a-z`, `0-9`, `-`, `_` and `.`.
    #[error("it contains {0:?}; use lower-case letters, digits, '-', '_' and '.'")]
    Character(char),
    /// The first or last character is not a letter or digit.
    #[error("it must start and end with a letter or a digit")]
    Edge,
}

/// Checks the rule shared by node ids, cluster ids and names in SPIFFE paths: 1 to [`MAX_ID_LEN`] characters
/// of `a-z 0-9 - _ .`, starting and ending with a letter or digit. This is a subset of what the SPIFFE-ID
/// specification § 2 allows in trust domains and path segments.
pub(crate) fn check_id(text: &str) -> Result<(), InvalidId> {
    let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '_' | '.');
    if text.is_empty() {
        return Err(InvalidId::Empty);
    }
    if let Some(c) = text.chars().find(|&c| !allowed(c)) {
        return Err(InvalidId::Character(c));
    }
    if text.len() > MAX_ID_LEN {
        return Err(InvalidId::TooLong(text.len()));
    }
    if !text.starts_with(|c: char| c.is_ascii_alphanumeric())
        || !text.ends_with(|c: char| c.is_ascii_alphanumeric())
    {
        return Err(InvalidId::Edge);
    }
    Ok(())
}

/// The data behind an id, shared by all ids with the same text.
struct InternedId {
    tag: u64,
    text: Box<str>,
}

thread_local! {
    static NAMES: RefCell<Interner<InternedId>> = RefCell::new(Interner::default());
}

macro_rules! id_type {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        ///
        /// It is a single pointer because a node of a large cluster keeps each id in several maps.
        #[derive(Clone, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(Arc<InternedId>);

        impl $name {
            /// The id as text.
            pub fn as_str(&self) -> &str {
                &self.0.text
            }

            /// A number that identifies the id within this process only. It is a keyed hash of the text, so that maps and
            /// comparisons need not read the text.
            pub fn tag(&self) -> u64 {
                self.0.tag
            }
        }

        impl PartialEq for $name {
            fn eq(&self, other: &Self) -> bool {
                // Ids are interned per thread, so equal ids mostly share a pointer. Different ids mostly differ in their tags.
                Arc::ptr_eq(&self.0, &other.0) || (self.0.tag == other.0.tag && self.0.text == other.0.text)
            }
        }

        impl Eq for $name {}

        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl Ord for $name {
            fn cmp(&self, other: &Self) -> Ordering {
                if Arc::ptr_eq(&self.0, &other.0) { Ordering::Equal } else { self.0.text.cmp(&other.0.text) }
            }
        }

        impl Hash for $name {
            fn hash<H: Hasher>(&self, state: &mut H) {
                self.0.tag.hash(state);
            }
        }

        impl FromStr for $name {
            type Err = InvalidId;
            fn from_str(text: &str) -> Result<Self, InvalidId> {
                check_id(text)?;
                let tag = tag_of(text);
                let name = NAMES.with_borrow_mut(|names| {
                    names.intern(tag, |known| &*known.text == text, || Arc::new(InternedId { tag, text: text.into() }))
                });
                Ok(Self(name))
            }
        }

        impl TryFrom<String> for $name {
            type Error = InvalidId;
            fn try_from(text: String) -> Result<Self, InvalidId> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(id: $name) -> String {
                id.as_str().to_owned()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0.text)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&*self.0.text, f)
            }
        }
    };
}

id_type! {
    /// The name of a node, unique within its cluster, as its certificate states it.
    NodeId
}

id_type! {
    /// The name of a cluster: the trust domain of its SPIFFE ids.
    ClusterId
}

/// A durable number that identifies one start of a node: it rises with each start and is never reused.
///
/// It is `max(stored + 1, Unix time in ms)`, so that a node whose disk was wiped still starts above its
/// previous epochs. On the wire it is a plain `u64`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Epoch(pub u64);

impl Epoch {
    /// How far ahead of our clock another node's epoch may lie, in milliseconds (24 h). Beyond that, the
    /// sender's clock is wrong, or the sender is lying.
    pub const MAX_AHEAD_MS: u64 = 24 * 60 * 60 * 1000;

    /// The epoch of a start at `unix_ms`, always higher than the `stored` epoch.
    pub fn next(stored: Option<Epoch>, unix_ms: u64) -> Epoch {
        Epoch(stored.map_or(unix_ms, |last| last.0.saturating_add(1).max(unix_ms)))
    }

    /// Whether another node's epoch lies more than [`Self::MAX_AHEAD_MS`] ahead of `unix_ms`.
    pub fn is_too_far_ahead(self, unix_ms: u64) -> bool {
        self.0 > unix_ms.saturating_add(Self::MAX_AHEAD_MS)
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_refuse_what_a_certificate_path_could_not_carry() {
        for good in ["coordinator-1", "a", "0", "eu.west_1-b"] {
            assert_eq!(good.parse::<NodeId>().map(String::from), Ok(good.to_owned()));
        }
        let long = "x".repeat(MAX_ID_LEN + 1);
        for (bad, error) in [
            ("", InvalidId::Empty),
            ("A", InvalidId::Character('A')),
            ("a/b", InvalidId::Character('/')),
            ("ä", InvalidId::Character('ä')),
            ("-a", InvalidId::Edge),
            ("a.", InvalidId::Edge),
            (long.as_str(), InvalidId::TooLong(64)),
        ] {
            assert_eq!(bad.parse::<NodeId>(), Err(error), "{bad:?}");
        }
    }

    #[test]
    fn an_epoch_never_falls_back_even_when_the_clock_does() {
        assert_eq!(Epoch::next(None, 1_000), Epoch(1_000));
        assert_eq!(Epoch::next(Some(Epoch(500)), 1_000), Epoch(1_000));
        assert_eq!(Epoch::next(Some(Epoch(5_000)), 1_000), Epoch(5_001));
        assert!(!Epoch(Epoch::MAX_AHEAD_MS + 1_000).is_too_far_ahead(1_000));
        assert!(Epoch(Epoch::MAX_AHEAD_MS + 1_001).is_too_far_ahead(1_000));
    }
}
