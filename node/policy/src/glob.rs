//! Patterns of names: of nodes, and of the subjects of tokens.

use std::{fmt, str::FromStr};

/// Why a text is no [`NameGlob`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected a name such as web-1, in which * stands for any text")]
pub struct InvalidNameGlob;

/// A name in which `*` stands for any text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameGlob(Box<str>);

impl NameGlob {
    /// The names that match one of `globs` and none of `without`, in words, such as `web-* (except web-1)`. `None` if `without`
    /// covers each of `globs`.
    pub fn remainder(globs: &[Self], without: &[Self]) -> Option<String> {
        let mut parts = Vec::new();
        for glob in globs {
            if without.iter().any(|other| other.covers(glob)) {
                continue;
            }
            let excepted: Vec<_> =
                without.iter().filter(|exception| exception.overlaps(glob)).map(Self::to_string).collect();
            if excepted.is_empty() {
                parts.push(glob.to_string());
            } else {
                parts.push(format!("{glob} (except {})", excepted.join(", ")));
            }
        }
        if parts.is_empty() { None } else { Some(parts.join(", ")) }
    }

    /// Whether it matches all of `name`.
    pub fn matches(&self, name: &str) -> bool {
        // The text before the first star is a prefix, and the text after the last star a suffix. The parts between them must
        // appear in order.
        let mut parts = self.0.split('*');
        let Some(mut rest) = parts.next().and_then(|first| name.strip_prefix(first)) else { return false };
        let Some(last) = parts.next_back() else { return rest.is_empty() };
        for part in parts {
            let Some((_, after)) = rest.split_once(part) else { return false };
            rest = after;
        }
        rest.ends_with(last)
    }

    /// Whether it matches every name that `other` matches. Only a star matches the stars in the text of `other`.
    pub fn covers(&self, other: &Self) -> bool {
        self.matches(&other.0)
    }

    /// Whether some name matches both globs. If both have a star, only their ends can conflict.
    pub fn overlaps(&self, other: &Self) -> bool {
        let (Some((head, tail)), Some((other_head, other_tail))) = (self.ends(), other.ends()) else {
            return self.covers(other) || other.covers(self);
        };
        (head.starts_with(other_head) || other_head.starts_with(head))
            && (tail.ends_with(other_tail) || other_tail.ends_with(tail))
    }

    /// The text before the first star, and the text after the last star; `None` without a star.
    fn ends(&self) -> Option<(&str, &str)> {
        let (head, _) = self.0.split_once('*')?;
        let (_, tail) = self.0.rsplit_once('*')?;
        Some((head, tail))
    }
}

impl FromStr for NameGlob {
    type Err = InvalidNameGlob;
    fn from_str(text: &str) -> Result<Self, InvalidNameGlob> {
        text.parse::<p2p_types::Subject>().map(|_| Self(text.into())).map_err(|_| InvalidNameGlob)
    }
}

impl fmt::Display for NameGlob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}
