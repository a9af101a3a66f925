//! Header and claims of a token, as JSON. Duplicates of known fields are refused, since readers would disagree on which duplicate
//! is valid.

use super::{refusal::TokenRefusal, verifier::Minter};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use p2p_types::{NodeId, Subject};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;

/// The three parts of a compact JWS, and the text that the signature covers.
pub(crate) struct Parts<'a> {
    pub(crate) header: Vec<u8>,
    pub(crate) claims: Vec<u8>,
    pub(crate) signature: &'a str,
    /// Header and claims, encoded as in the token.
    pub(crate) signed: &'a str,
}

impl<'a> Parts<'a> {
    pub(crate) fn split(compact: &'a str) -> Result<Self, TokenRefusal> {
        let malformed = || TokenRefusal::Malformed("it is not three base64url parts with dots between");
        let (signed, signature) = compact.rsplit_once('.').ok_or_else(malformed)?;
        let (header, claims) = signed.split_once('.').ok_or_else(malformed)?;
        if claims.contains('.') {
            return Err(malformed());
        }
        let decode = |part: &str| URL_SAFE_NO_PAD.decode(part).map_err(|_| malformed());
        Ok(Self { header: decode(header)?, claims: decode(claims)?, signature, signed })
    }
}

/// The JOSE header. Other fields are refused: `jku`, `x5u` and `jwk` name keys to trust, and `crit` requires features
/// that we do not support.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Header<'a> {
    #[serde(borrow)]
    pub(super) alg: Cow<'a, str>,
    #[serde(borrow)]
    pub(super) typ: Option<Cow<'a, str>>,
    #[serde(borrow)]
    pub(super) kid: Option<Cow<'a, str>>,
}

impl<'a> Header<'a> {
    pub(super) fn read(json: &'a [u8]) -> Result<Self, TokenRefusal> {
        const MALFORMED: &str = "its header is not {alg, typ, kid}";
        serde_json::from_slice(json).map_err(|error| refusal(&error, MALFORMED))
    }
}

/// The claims that we read and write; others are ignored.
#[derive(Deserialize, Serialize)]
pub(super) struct Claims<'a> {
    #[serde(borrow)]
    pub(super) iss: Option<Cow<'a, str>>,
    #[serde(borrow)]
    pub(super) sub: Option<Cow<'a, str>>,
    #[serde(borrow)]
    pub(super) aud: Option<Cow<'a, str>>,
    pub(super) iat: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) nbf: Option<u64>,
    pub(super) exp: Option<u64>,
    #[serde(borrow)]
    pub(super) jti: Option<Cow<'a, str>>,
    #[serde(borrow)]
    pub(super) scope: Option<Cow<'a, str>>,
    /// The tokens with which it was issued, the most recent first, and then the admin who issued the first of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) minters: Vec<MinterClaims>,
    /// The patterns of the subjects for which it may issue tokens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) may_issue: Vec<String>,
    /// Whether the admin or token that issued it was entitled to choose its subject. If not, a policy does not honour the subject.
    /// A token without `minters` needs no such claim, since only root, an exchange rule or an admin can have chosen its subject.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) vouched: bool,
}

/// The claims about a minter, which is a token with which this token was issued: everything by which the minter can be revoked.
#[derive(Deserialize, Serialize)]
pub(super) struct MinterClaims {
    pub(super) jti: String,
    pub(super) sub: String,
    pub(super) iat: u64,
    /// The coordinator that signed it.
    pub(super) signer: NodeId,
}

impl From<&Minter> for MinterClaims {
    fn from(minter: &Minter) -> Self {
        Self {
            jti: minter.holder.jti.to_string(),
            sub: minter.holder.subject.to_string(),
            iat: minter.issued_at,
            signer: minter.signer.clone(),
        }
    }
}

impl<'a> Claims<'a> {
    pub(super) fn read(json: &'a [u8]) -> Result<Self, TokenRefusal> {
        serde_json::from_slice(json)
            .map_err(|error| refusal(&error, "its claims are not those of an access token"))
    }
}

/// The subject that the token `compact` names, without any verification.
pub(crate) fn claimed_subject(compact: &str) -> Option<Subject> {
    Claims::read(&Parts::split(compact).ok()?.claims).ok()?.sub?.parse().ok()
}

/// The id and the expiry that the token `compact` names, without any verification.
pub fn claimed_id(compact: &str) -> Option<(String, u64)> {
    let parts = Parts::split(compact).ok()?;
    let claims = Claims::read(&parts.claims).ok()?;
    claims.jti.map(Cow::into_owned).zip(claims.exp)
}

/// The refusal for a JSON `error`: a duplicate field by its name, and anything else as malformed, with the text
/// `malformed_message`.
fn refusal(error: &serde_json::Error, malformed_message: &'static str) -> TokenRefusal {
    let text = error.to_string();
    // This relies on serde's wording, which a test checks. The field's name is one of ours, not the sender's.
    match text.strip_prefix("duplicate field `").and_then(|rest| rest.split('`').next()) {
        Some(name) => TokenRefusal::Duplicate(name.to_owned()),
        None => TokenRefusal::Malformed(malformed_message),
    }
}

/// A scope's text with each of its globs in the plain form. Releases up to 0.10.0 wrote a glob with a hyphen in an escaped form.
pub(super) fn unescape_globs(scope: &str) -> String {
    scope.split(' ').map(p2p_types::portable::unescape).collect::<Vec<_>>().join(" ")
}
