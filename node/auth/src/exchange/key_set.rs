//! The public keys of an issuer: a JWK Set (RFC 7517).
//!
//! They verify the ID tokens that the issuer, such as GitHub Actions, signs for CI jobs. A token names its key by a *key id*
//! (`kid`). A key that cannot be used stays in the set with the reason, so that a token which names that key gets a precise
//! error.

use super::InvalidToken;
use crate::token::Parts;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey,
    jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyAlgorithm, PublicKeyUse},
};
use serde::Deserialize;
use serde_json::Value;
use std::ops::RangeInclusive;

/// The maximum number of keys of an issuer. A token without a key id is tried with each.
pub(super) const MAX_KEYS: usize = 100;
/// The sizes of the RSA keys that verify a signature here, in bytes.
const RSA_SIZES: RangeInclusive<usize> = 256..=1024;
const UNKNOWN_FORM: &str = "it is malformed, or is not an RSA, P-256, P-384 or Ed25519 key";

#[derive(Debug)]
pub(super) struct KeySet(Vec<KeySetEntry>);

#[derive(Debug)]
struct KeySetEntry {
    id: Option<String>,
    /// The key, or why it cannot verify a signature.
    key: Result<Key, &'static str>,
}

#[derive(Debug)]
struct Key {
    /// The only algorithm that the key is for, if the issuer names one.
    algorithm: Option<KeyAlgorithm>,
    key: DecodingKey,
}

#[derive(Deserialize)]
struct KeySetDocument {
    keys: Vec<Value>,
}

impl KeySet {
    /// Reads a key set. A key that cannot be used here does not spoil the others, as RFC 7517 section 5 recommends.
    pub(super) fn parse(json: &[u8]) -> Result<Self, String> {
        let document: KeySetDocument =
            serde_json::from_slice(json).map_err(|_| "the response is not a JSON Web Key Set".to_owned())?;
        if document.keys.len() > MAX_KEYS {
            return Err(format!("the key set has more than {MAX_KEYS} keys"));
        }
        Ok(Self(document.keys.into_iter().map(KeySetEntry::read).collect()))
    }

    /// Whether a token with the key id `id` could be verified.
    pub(super) fn has(&self, id: Option<&str>) -> bool {
        self.0.iter().any(|entry| entry.is_named_by(id) && entry.key.is_ok())
    }

    /// Checks that a key with the key id `id` has signed `token`. If several keys fail, the most telling error is returned: a
    /// wrong signature before an unusable key, and that before an unknown key.
    pub(super) fn verify(
        &self,
        token: &Parts<'_>,
        algorithm: Algorithm,
        id: Option<&str>,
    ) -> Result<(), InvalidToken> {
        let mut refusal = InvalidToken::UnknownKey;
        for entry in self.0.iter().filter(|entry| entry.is_named_by(id)) {
            match entry.key_for(algorithm) {
                Ok(key) if has_signed(key, token, algorithm) => return Ok(()),
                Ok(_) => refusal = InvalidToken::Signature,
                Err(reason) if refusal == InvalidToken::UnknownKey => {
                    refusal = InvalidToken::UnusableKey(reason)
                }
                Err(_) => {}
            }
        }
        Err(refusal)
    }
}

fn has_signed(key: &DecodingKey, token: &Parts<'_>, algorithm: Algorithm) -> bool {
    // An error means a signature that is not base64url.
    jsonwebtoken::crypto::verify(token.signature, token.signed.as_bytes(), key, algorithm).unwrap_or(false)
}

impl KeySetEntry {
    fn read(json: Value) -> Self {
        let id = json["kid"].as_str().map(str::to_owned);
        Self { id, key: Key::read(json) }
    }

    /// A token without a key id may mean any key.
    fn is_named_by(&self, id: Option<&str>) -> bool {
        id.is_none() || id == self.id.as_deref()
    }

    /// The key, if it can verify a signature of `algorithm`; otherwise the reason why not.
    fn key_for(&self, algorithm: Algorithm) -> Result<&DecodingKey, &'static str> {
        let Key { algorithm: only_algorithm, key } = self.key.as_ref().map_err(|reason| *reason)?;
        if key.family() != algorithm.family()
            || only_algorithm.is_some_and(|only_algorithm| only_algorithm != KeyAlgorithm::from(algorithm))
        {
            return Err("it is for another algorithm than the token's alg");
        }
        Ok(key)
    }
}

impl Key {
    /// Reads one JWK, and repairs the encodings that some issuers get wrong. The error says why the key cannot be used.
    fn read(json: Value) -> Result<Self, &'static str> {
        let mut jwk: Jwk = serde_json::from_value(json).map_err(|_| UNKNOWN_FORM)?;
        if jwk.common.public_key_use.as_ref().is_some_and(|usage| *usage != PublicKeyUse::Signature) {
            return Err("its `use` is not sig");
        }
        if let AlgorithmParameters::RSA(rsa) = &mut jwk.algorithm {
            let modulus = decode_unsigned(&rsa.n)?;
            if !RSA_SIZES.contains(&modulus.len()) {
                return Err("an RSA key must have 2048 to 8192 bits");
            }
            rsa.n = URL_SAFE_NO_PAD.encode(modulus);
            rsa.e = URL_SAFE_NO_PAD.encode(decode_unsigned(&rsa.e)?);
        }
        if let AlgorithmParameters::EllipticCurve(point) = &mut jwk.algorithm {
            if ![EllipticCurve::P256, EllipticCurve::P384].contains(&point.curve) {
                return Err(UNKNOWN_FORM);
            }
            point.x = to_base64url(&point.x);
            point.y = to_base64url(&point.y);
        }
        let key = DecodingKey::from_jwk(&jwk).map_err(|_| UNKNOWN_FORM)?;
        if key.family() == AlgorithmFamily::Hmac {
            return Err("it is a shared secret, with which anybody could sign");
        }
        Ok(Self { algorithm: jwk.common.key_algorithm, key })
    }
}

/// `text` as RFC 7518 writes it. Some issuers, such as Jenkins, publish plain Base64 with padding.
fn to_base64url(text: &str) -> String {
    text.trim_end_matches('=').replace('+', "-").replace('/', "_")
}

/// The bytes of a number without leading zeros. Java's `BigInteger` adds one for the sign.
fn decode_unsigned(text: &str) -> Result<Vec<u8>, &'static str> {
    let bytes = URL_SAFE_NO_PAD.decode(to_base64url(text)).map_err(|_| UNKNOWN_FORM)?;
    Ok(bytes.into_iter().skip_while(|byte| *byte == 0).collect())
}
