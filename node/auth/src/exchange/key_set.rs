//! The public keys of an issuer: a JWK Set (RFC 7517).

use super::InvalidToken;
use crate::token::Parts;
use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey,
    jwk::{Jwk, KeyAlgorithm, PublicKeyUse},
};
use serde::Deserialize;
use serde_json::Value;

/// The maximum number of keys of an issuer. A token without a key id is tried with each.
pub(super) const MAX_KEYS: usize = 100;

#[derive(Debug)]
pub(super) struct KeySet(Vec<Key>);

#[derive(Debug)]
struct Key {
    id: Option<String>,
    /// The only algorithm that the key is for, if the issuer names one.
    algorithm: Option<KeyAlgorithm>,
    key: DecodingKey,
}

#[derive(Deserialize)]
struct Document {
    keys: Vec<Value>,
}

impl KeySet {
    /// Reads a key set. Skips the keys that cannot verify a signature here, as RFC 7517 section 5 asks.
    pub(super) fn parse(json: &[u8]) -> Result<Self, String> {
        let document: Document =
            serde_json::from_slice(json).map_err(|_| "the response is not a JSON Web Key Set".to_owned())?;
        if document.keys.len() > MAX_KEYS {
            return Err(format!("the key set has more than {MAX_KEYS} keys"));
        }
        Ok(Self(document.keys.into_iter().filter_map(Key::read).collect()))
    }

    /// Whether a token with the key id `id` could be verified.
    pub(super) fn has(&self, id: Option<&str>) -> bool {
        self.0.iter().any(|key| key.is_named_by(id))
    }

    /// Checks that a key with the key id `id` has signed `token`.
    pub(super) fn verify(
        &self,
        token: &Parts<'_>,
        algorithm: Algorithm,
        id: Option<&str>,
    ) -> Result<(), InvalidToken> {
        if !self.has(id) {
            return Err(InvalidToken::UnknownKey);
        }
        if self.0.iter().any(|key| key.is_named_by(id) && key.has_signed(token, algorithm)) {
            return Ok(());
        }
        Err(InvalidToken::Signature)
    }
}

impl Key {
    fn read(json: Value) -> Option<Self> {
        let jwk: Jwk = serde_json::from_value(json).ok()?;
        let key = DecodingKey::from_jwk(&jwk).ok()?;
        let is_for_signatures =
            jwk.common.public_key_use.is_none_or(|usage| usage == PublicKeyUse::Signature);
        if !is_for_signatures || key.family() == AlgorithmFamily::Hmac {
            return None;
        }
        Some(Self { id: jwk.common.key_id, algorithm: jwk.common.key_algorithm, key })
    }

    /// A token without a key id may mean any key.
    fn is_named_by(&self, id: Option<&str>) -> bool {
        id.is_none() || id == self.id.as_deref()
    }

    fn has_signed(&self, token: &Parts<'_>, algorithm: Algorithm) -> bool {
        if self.algorithm.is_some_and(|only| only != KeyAlgorithm::from(algorithm)) {
            return false;
        }
        // An error means a key of another family, or a signature that is not base64url.
        jsonwebtoken::crypto::verify(token.signature, token.signed.as_bytes(), &self.key, algorithm)
            .unwrap_or(false)
    }
}
