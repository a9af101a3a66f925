//! Why a token is refused.

use p2p_types::{principal::InvalidSubject, scope::InvalidScope};

/// Why a token is refused. The messages are for callers that may know the reason; anonymous clients get [`Self::public`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenRefusal {
    /// Larger than `MAX_TOKEN_BYTES`.
    #[error("the token has {0} bytes, at most {limit} are allowed", limit = super::MAX_TOKEN_BYTES)]
    TooLarge(usize),
    /// Not a compact JWS with the expected parts.
    #[error("the token is malformed: {0}")]
    Malformed(&'static str),
    /// A header field or claim is duplicated.
    #[error("the token has a duplicate field: {0}")]
    Duplicate(String),
    /// The algorithm is unsupported, or not that of the key.
    #[error("the token's algorithm is neither EdDSA nor ES256, or not that of its key")]
    Algorithm,
    /// Not an access token.
    #[error("the token's type is not {}", super::TYPE)]
    Type,
    /// No coordinator of this cluster has published the key.
    #[error("no token signer of this cluster has the key that the token names; the key may have expired")]
    UnknownKey,
    /// The signature was not made with the key that the token names.
    #[error("the signature was not made with the key that the token names")]
    Signature,
    /// A required claim is missing.
    #[error("the token has no claim {0}")]
    Missing(&'static str),
    /// The issuer is not the coordinator that the key belongs to.
    #[error("the token's issuer is not the coordinator whose key signed it")]
    Issuer,
    /// The token is for another cluster.
    #[error("the token is for another cluster")]
    Audience,
    /// The token has expired.
    #[error("the token has expired")]
    Expired,
    /// The token is not valid yet.
    #[error("the token is not valid yet; check the clocks of this node and of the coordinator")]
    NotYetValid,
    /// The token was revoked: by itself, with all tokens of its subject, or with the coordinator that issued it.
    #[error("the token is revoked")]
    Revoked,
    /// This node has lost its list of revocations.
    #[error(
        "this node has lost the list of revoked tokens and waits for another node to send it; call another node, or restart \
         this one with --accept-state-loss"
    )]
    StateLost,
    /// The subject is invalid.
    #[error("the token's subject is unusable: {0}")]
    Subject(#[from] InvalidSubject),
    /// The scope is invalid.
    #[error("the token's scope is unusable: {0}")]
    Scope(#[from] InvalidScope),
}

impl TokenRefusal {
    /// All values of [`Self::as_str`].
    pub(crate) const LABELS: [&'static str; 16] = [
        "too_large",
        "malformed",
        "duplicate",
        "algorithm",
        "type",
        "unknown_key",
        "signature",
        "missing_claim",
        "issuer",
        "audience",
        "expired",
        "not_yet_valid",
        "subject",
        "scope",
        "revoked",
        "state_lost",
    ];

    /// The label value in metrics and responses.
    pub fn as_str(&self) -> &'static str {
        let index = match self {
            Self::TooLarge(_) => 0,
            Self::Malformed(_) => 1,
            Self::Duplicate(_) => 2,
            Self::Algorithm => 3,
            Self::Type => 4,
            Self::UnknownKey => 5,
            Self::Signature => 6,
            Self::Missing(_) => 7,
            Self::Issuer => 8,
            Self::Audience => 9,
            Self::Expired => 10,
            Self::NotYetValid => 11,
            Self::Subject(_) => 12,
            Self::Scope(_) => 13,
            Self::Revoked => 14,
            Self::StateLost => 15,
        };
        Self::LABELS[index]
    }

    /// The label for anonymous clients.
    pub fn public_label(&self) -> &'static str {
        match self {
            Self::Expired
            | Self::NotYetValid
            | Self::Audience
            | Self::Revoked
            | Self::StateLost
            | Self::TooLarge(_) => self.as_str(),
            Self::Malformed(_)
            | Self::Duplicate(_)
            | Self::Algorithm
            | Self::Type
            | Self::UnknownKey
            | Self::Signature
            | Self::Missing(_)
            | Self::Issuer
            | Self::Subject(_)
            | Self::Scope(_) => "invalid",
        }
    }

    /// The message for anonymous clients: says what the holder can fix, and nothing that helps to forge a token.
    pub fn public(&self) -> &'static str {
        match self {
            Self::Expired => "the access token has expired",
            Self::NotYetValid => "the access token is not valid yet",
            Self::Audience => "the access token is for another cluster",
            Self::Revoked => "the access token is revoked",
            Self::StateLost => {
                "this node cannot tell at the moment whether the access token is revoked; call another node"
            }
            Self::TooLarge(_) => "the access token is too large",
            Self::Malformed(_)
            | Self::Duplicate(_)
            | Self::Algorithm
            | Self::Type
            | Self::UnknownKey
            | Self::Signature
            | Self::Missing(_)
            | Self::Issuer
            | Self::Subject(_)
            | Self::Scope(_) => "the access token is not valid",
        }
    }
}
