//! The identity of a caller.

use crate::{
    id::NodeId,
    spiffe::{Role, SpiffeId},
};
use std::{fmt, str::FromStr, sync::Arc};

/// The maximum length of an access token's subject, in bytes.
pub(crate) const MAX_SUBJECT_LEN: usize = 255;

/// Why a text is not a valid subject of an access token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSubject {
    /// Empty, too long, or with characters that an HTTP header cannot carry unescaped.
    #[error("a subject is 1 to {MAX_SUBJECT_LEN} visible ASCII characters without spaces or commas")]
    Form,
    /// It could be mistaken for the SPIFFE id of a certificate.
    #[error("a subject may not begin with spiffe:, which is reserved for certificate holders")]
    Spiffe,
}

/// The party that an access token was issued for: 1 to `MAX_SUBJECT_LEN` visible ASCII characters. It never
/// looks like a SPIFFE id, so that services can tell the two apart.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Subject(Arc<str>);

impl Subject {
    /// Its text, without a copy.
    pub fn shared(&self) -> Arc<str> {
        self.0.clone()
    }

    /// The subject as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether access rules use this subject for another kind of caller. No new token gets such a subject.
    pub fn is_reserved(&self) -> bool {
        let is_one_of =
            |text: &str, keywords: &[&str]| keywords.iter().any(|keyword| keyword.eq_ignore_ascii_case(text));
        match self.0.bytes().position(|byte| byte == b':') {
            Some(colon) => is_one_of(&self.0[..colon], &["workload", "uid", "token"]),
            None => is_one_of(&self.0, &["anonymous", "authenticated", "admin", "node", "token"]),
        }
    }
}

impl FromStr for Subject {
    type Err = InvalidSubject;
    fn from_str(text: &str) -> Result<Self, InvalidSubject> {
        let visible = |byte: u8| byte.is_ascii_graphic() && byte != b',';
        if text.is_empty() || text.len() > MAX_SUBJECT_LEN || !text.bytes().all(visible) {
            return Err(InvalidSubject::Form);
        }
        if text.get(..7).is_some_and(|scheme| scheme.eq_ignore_ascii_case("spiffe:")) {
            return Err(InvalidSubject::Spiffe);
        }
        Ok(Self(text.into()))
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// The holder of an access token.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TokenHolder {
    /// The party that the token was issued for.
    pub subject: Subject,
    /// The token's id.
    pub jti: Arc<str>,
}

/// A caller, as far as its credentials prove who it is.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Principal {
    /// A caller without credentials.
    Anonymous,
    /// The holder of a certificate of this cluster.
    Certificate(SpiffeId),
    /// The holder of an access token of this cluster.
    Token(TokenHolder),
}

impl Principal {
    /// Whether the caller is an admin of the cluster.
    pub fn is_admin(&self) -> bool {
        matches!(self, Self::Certificate(id) if id.role == Role::Admin)
    }

    /// The calling node, if the caller is a node.
    pub fn node(&self) -> Option<&NodeId> {
        match self {
            Self::Anonymous | Self::Token(_) => None,
            Self::Certificate(id) => id.node(),
        }
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anonymous => f.pad("anonymous"),
            Self::Certificate(id) => fmt::Display::fmt(id, f),
            Self::Token(holder) => fmt::Display::fmt(&holder.subject, f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_fits_a_header_and_never_reads_like_a_certificate() {
        for fine in ["alice", "ci@shop.example", "a/b:c", &"x".repeat(MAX_SUBJECT_LEN)] {
            assert!(fine.parse::<Subject>().is_ok(), "{fine}");
        }
        for bad in ["", "a b", "a\nb", "a,b", "ä", &"x".repeat(MAX_SUBJECT_LEN + 1)] {
            assert_eq!(bad.parse::<Subject>(), Err(InvalidSubject::Form), "{bad:?}");
        }
        for bad in ["spiffe://c/admin/alice", "SPIFFE:x"] {
            assert_eq!(bad.parse::<Subject>(), Err(InvalidSubject::Spiffe));
        }
    }
}
