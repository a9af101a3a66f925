//! An ID token: its parts, and the claims that every token needs (OpenID Connect Core, section 2).
//!
//! An ID token is a JWT in which an *issuer*, such as GitHub Actions, states who a CI job is. The job presents it to get an
//! access token without a stored secret. Its *audience* (`aud`) names whom it is meant for, so that a token for another service
//! cannot be used here.

use super::key_set::KeySet;
use crate::token::{LEEWAY, Parts};
use jsonwebtoken::{Algorithm, AlgorithmFamily};
use p2p_identity::UnixTime;
use serde::{
    Deserialize, Deserializer,
    de::{Error as _, MapAccess, Visitor},
};
use serde_json::Value;
use std::{collections::BTreeMap, fmt};

/// The maximum length of an ID token, in bytes. Those of GitHub and GitLab have about 2 KiB.
const MAX_BYTES: usize = 16 * 1024;
/// The maximum length of a claim in messages and logs, in bytes.
const MAX_DISPLAYED_BYTES: usize = 512;
/// The claims that the audit log records: who the job is, and which run it belongs to.
const AUDITED: [&str; 7] = ["iss", "sub", "aud", "jti", "run_id", "job_id", "sha"];

/// What is wrong with an ID token. No message repeats any part of the token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "each message documents its variant")]
pub enum InvalidToken {
    #[error("it is larger than {MAX_BYTES} bytes")]
    TooLarge,
    #[error("it is not a JWT, which has three base64url parts with dots between them")]
    NotJwt,
    #[error("its {0} must be a JSON object that has no field twice")]
    Json(&'static str),
    #[error("it is an access token of a cluster")]
    AccessToken,
    #[error("its alg must be one of RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384 and EdDSA")]
    Algorithm,
    #[error("its header has crit, and no extension is supported")]
    CriticalExtension,
    #[error("its {0} is missing or has the wrong type")]
    Field(&'static str),
    #[error("its issuer does not publish the key that it names; a new key can take a minute to be accepted")]
    UnknownKey,
    #[error("its issuer's key cannot be used, because {0}")]
    UnusableKey(&'static str),
    #[error("its signature is wrong")]
    Signature,
    #[error("it expired {0} s ago, by the coordinator's clock; exchange it at the start of the job")]
    Expired(u64),
    #[error("it is not valid for another {0} s, by the coordinator's clock")]
    NotYetValid(u64),
}

/// A parsed token, whose signature is not yet checked.
pub(super) struct IdToken<'a> {
    parts: Parts<'a>,
    algorithm: Algorithm,
    key_id: Option<String>,
    claims: Claims,
}

impl<'a> IdToken<'a> {
    /// Header fields other than `alg`, `kid` and `crit` are ignored, so `jku` and `jwk` cannot choose a key.
    pub(super) fn parse(compact: &'a str) -> Result<Self, InvalidToken> {
        if compact.len() > MAX_BYTES {
            return Err(InvalidToken::TooLarge);
        }
        let parts = Parts::split(compact).map_err(|_| InvalidToken::NotJwt)?;
        let header: JsonObject =
            serde_json::from_slice(&parts.header).map_err(|_| InvalidToken::Json("header"))?;
        let claims: JsonObject =
            serde_json::from_slice(&parts.claims).map_err(|_| InvalidToken::Json("payload"))?;
        let algorithm: Algorithm = header.text("alg")?.parse().map_err(|_| InvalidToken::Algorithm)?;
        // With HMAC, anybody could sign with the issuer's public key as the secret.
        if algorithm.family() == AlgorithmFamily::Hmac {
            return Err(InvalidToken::Algorithm);
        }
        // `crit` lists extensions that a reader must understand (RFC 7515 § 4.1.11).
        if header.fields.contains_key("crit") {
            return Err(InvalidToken::CriticalExtension);
        }
        // Only a cluster's own access tokens have such an issuer. This mix-up gets an error of its own.
        if claims.text("iss")?.starts_with("spiffe://") {
            return Err(InvalidToken::AccessToken);
        }
        let key_id = header.text("kid").ok().map(str::to_owned);
        Ok(Self { parts, algorithm, key_id, claims: Claims { object: claims } })
    }

    /// The issuer that the token claims.
    pub(super) fn issuer(&self) -> &str {
        self.claims.issuer()
    }

    pub(super) fn key_id(&self) -> Option<&str> {
        self.key_id.as_deref()
    }

    #[cfg(feature = "testing")]
    pub(super) fn unverified_claims(&self) -> &Claims {
        &self.claims
    }

    /// Checks the signature with `keys`, those of [`Self::issuer`], and then the claims.
    pub(super) fn verify(self, keys: &KeySet, now: UnixTime) -> Result<Claims, InvalidToken> {
        keys.verify(&self.parts, self.algorithm, self.key_id())?;
        self.claims.check(now)?;
        Ok(self.claims)
    }
}

/// The claims of an ID token. Other modules get them only once the token is verified.
#[derive(Debug)]
pub struct Claims {
    object: JsonObject,
}

impl Claims {
    /// Checks that the required claims are present, and that the token is valid at `now`.
    pub(super) fn check(&self, now: UnixTime) -> Result<(), InvalidToken> {
        self.object.text("sub")?;
        if self.audiences().is_empty() {
            return Err(InvalidToken::Field("aud"));
        }
        let now = now.as_secs();
        let expired_for = now.saturating_sub(self.object.seconds("exp")?);
        if expired_for > LEEWAY {
            return Err(InvalidToken::Expired(expired_for));
        }
        if self.object.fields.contains_key("nbf") {
            let valid_in = self.object.seconds("nbf")?.saturating_sub(now);
            if valid_in > LEEWAY {
                return Err(InvalidToken::NotYetValid(valid_in));
            }
        }
        Ok(())
    }

    pub(super) fn issuer(&self) -> &str {
        self.object.text("iss").unwrap_or_default()
    }

    /// The `aud` claim, which is a text or a list of texts.
    pub(super) fn audiences(&self) -> Vec<&str> {
        match self.object.fields.get("aud") {
            Some(Value::String(audience)) => vec![audience],
            Some(Value::Array(audiences)) => audiences.iter().filter_map(Value::as_str).collect(),
            Some(_) | None => Vec::new(),
        }
    }

    /// The claim `name` as text. A list or an object has no text, so it matches no rule.
    pub(super) fn text(&self, name: &str) -> Option<String> {
        match self.object.fields.get(name)? {
            Value::String(text) => Some(text.clone()),
            Value::Number(number) => Some(number.to_string()),
            Value::Bool(flag) => Some(flag.to_string()),
            Value::Null | Value::Array(_) | Value::Object(_) => None,
        }
    }

    /// The claims that identify the job and its run, shortened.
    pub fn for_audit(&self) -> BTreeMap<&'static str, String> {
        let mut audited = BTreeMap::new();
        for name in AUDITED {
            let value = if name == "aud" { Some(self.audiences().join(" ")) } else { self.text(name) };
            if let Some(value) = value {
                audited.insert(name, shortened(&value));
            }
        }
        audited
    }
}

impl fmt::Display for Claims {
    /// The issuer, subject and audience, escaped.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let issuer = shortened(self.issuer());
        let subject = shortened(&self.text("sub").unwrap_or_default());
        let audience = shortened(&self.audiences().join(" "));
        write!(f, "iss {issuer:?}, sub {subject:?}, aud {audience:?}")
    }
}

/// Cuts `claim` to [`MAX_DISPLAYED_BYTES`], for a message or a log.
pub(super) fn shortened(claim: &str) -> String {
    claim[..claim.floor_char_boundary(MAX_DISPLAYED_BYTES)].to_owned()
}

/// A JSON object without duplicate fields. Readers disagree on which duplicate is valid, so the issuer could have
/// checked another value than we would.
#[derive(Debug, Default)]
struct JsonObject {
    fields: BTreeMap<String, Value>,
}

impl JsonObject {
    fn text(&self, name: &'static str) -> Result<&str, InvalidToken> {
        self.fields.get(name).and_then(Value::as_str).ok_or(InvalidToken::Field(name))
    }

    /// A time in Unix seconds, without the fraction that RFC 7519 allows.
    fn seconds(&self, name: &'static str) -> Result<u64, InvalidToken> {
        let time = self.fields.get(name).and_then(Value::as_f64).ok_or(InvalidToken::Field(name))?;
        Ok(time as u64)
    }
}

impl<'de> Deserialize<'de> for JsonObject {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for JsonObject {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = fields.next_entry()? {
            if self.fields.insert(name, value).is_some() {
                return Err(A::Error::custom("duplicate field"));
            }
        }
        Ok(self)
    }
}
