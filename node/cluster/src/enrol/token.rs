//! A join token as stored by its coordinator: without the secret, but with the node and certificate of each use.

use super::refusal::EnrolRefusal;
use aws_lc_rs::{
    constant_time::verify_slices_are_equal,
    digest::{Context, SHA256, digest},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use p2p_identity::{PeerCertificate, TokenId, TokenSecret, UnixTime};
use p2p_proto::{
    Timestamp,
    v1::{JoinTokenInfo, JoinTokenState},
};
use p2p_types::{NodeId, Role};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Bytes that are base64 in JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct Base64(pub(super) Vec<u8>);

impl TryFrom<String> for Base64 {
    type Error = base64::DecodeError;
    fn try_from(text: String) -> Result<Self, base64::DecodeError> {
        STANDARD.decode(text).map(Self)
    }
}

impl From<Base64> for String {
    fn from(bytes: Base64) -> String {
        STANDARD.encode(bytes.0)
    }
}

/// SHA-256.
pub(super) fn hash(bytes: &[u8]) -> Base64 {
    Base64(digest(&SHA256, bytes).as_ref().to_vec())
}

/// The stored hash of a token's secret. With a name pattern the hash differs, so that a token whose pattern is lost is refused
/// instead of admitting any name.
pub(super) fn hash_secret(secret: &TokenSecret, has_pattern: bool) -> Base64 {
    let suffix = if has_pattern { "*" } else { "" };
    let mut context = Context::new(&SHA256);
    context.update(secret.expose());
    context.update(suffix.as_bytes());
    Base64(context.finish().as_ref().to_vec())
}

/// One redemption of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Redemption {
    /// The node that joined.
    pub(super) node_id: NodeId,
    /// SHA-256 of the node's SubjectPublicKeyInfo.
    pub(super) key_sha256: Base64,
    /// The certificate issued to it, DER.
    pub(super) certificate: Base64,
    /// The chain to append to `certificate` and to `ca_certificate`, up to but not including the root, DER.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) chain: Vec<Base64>,
    /// The certificate of its own CA, DER, if it joined as a coordinator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) ca_certificate: Option<Base64>,
    /// The last second of `certificate`, Unix time.
    pub(super) not_after: u64,
    #[serde(flatten)]
    unknown: Map<String, Value>,
}

impl Redemption {
    pub(super) fn new(node_id: NodeId, public_key: &[u8], certificate: &[u8], not_after: UnixTime) -> Self {
        Self {
            node_id,
            key_sha256: hash(public_key),
            certificate: Base64(certificate.to_vec()),
            chain: Vec::new(),
            ca_certificate: None,
            not_after: not_after.as_secs(),
            unknown: Map::new(),
        }
    }

    /// Adds the chain of the certificates and a coordinator's own CA.
    pub(super) fn with_authority<C: AsRef<[u8]>>(self, chain: &[C], ca_certificate: Option<Vec<u8>>) -> Self {
        let chain = chain.iter().map(|der| Base64(der.as_ref().to_vec())).collect();
        Self { chain, ca_certificate: ca_certificate.map(Base64), ..self }
    }
}

/// The newest certificate that was issued to a node, whether it joined or renewed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NewestCertificate {
    /// SHA-256 of its SubjectPublicKeyInfo.
    pub(super) key_sha256: Base64,
    /// The first second of its validity, Unix time.
    pub(super) not_before: u64,
    /// The last second of its validity, Unix time.
    pub(super) not_after: u64,
    /// When its holder obtained the id, Unix time.
    #[serde(default)]
    pub(super) held_since: u64,
    /// Whether its holder is a coordinator.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) coordinator: bool,
    #[serde(flatten)]
    unknown: Map<String, Value>,
}

impl NewestCertificate {
    /// The fields of `certificate` that are stored.
    pub(super) fn of(certificate: &PeerCertificate) -> Self {
        Self {
            key_sha256: hash(&certificate.public_key),
            not_before: certificate.not_before.as_secs(),
            not_after: certificate.not_after.as_secs(),
            held_since: certificate.held_since.as_secs(),
            coordinator: certificate.spiffe.role == Role::Coordinator,
            unknown: Map::new(),
        }
    }
}

/// A join token without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredToken {
    /// Its public name.
    pub id: TokenId,
    pub(super) secret_sha256: Base64,
    /// The role that its certificates grant.
    #[serde(with = "role_label")]
    pub role: Role,
    /// The only node that may redeem it, if restricted.
    pub node_id: Option<NodeId>,
    /// The pattern that the names of its nodes must match, if restricted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) node_pattern: Option<String>,
    /// Globs of the services that its certificates may provide; `None` for all except the reserved ones.
    pub grant: Option<Vec<String>>,
    /// Whether it may take over the id of a node whose certificate is still valid.
    pub replace: bool,
    /// How many nodes may redeem it.
    pub uses: u32,
    /// When it was created, Unix seconds.
    pub created_at: u64,
    /// The last second in which it can be redeemed, Unix time.
    pub expires_at: u64,
    /// The SPIFFE id of the admin who created it.
    pub created_by: String,
    /// When that admin's certificate was issued, Unix seconds; `None` at the node's socket, and in tokens of 0.11.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub creator_certified_at: Option<u64>,
    /// Whether an admin revoked it.
    pub revoked: bool,
    pub(super) used: Vec<Redemption>,
    /// Nodes that joined with it according to the revocation log, but are missing from `used` after a restore.
    #[serde(skip)]
    pub(super) lost_uses: Vec<String>,
    #[serde(flatten)]
    pub(super) unknown: Map<String, Value>,
}

mod role_label {
    use p2p_types::Role;
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    pub(super) fn serialize<S: Serializer>(role: &Role, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(role.as_str())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Role, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}

/// What a token's holder is entitled to.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Redeemable {
    /// A new certificate.
    New,
    /// The certificates that this key received earlier.
    Repeat(Box<Redemption>),
}

/// A stand-in for the hash of unknown tokens, so that they cost an anonymous client the same time.
const DUMMY_HASH: [u8; 32] = [0; 32];

/// Checks the secret of a token. Takes the same time for any secret, and even if the token is unknown.
pub(super) fn check_secret(token: Option<&StoredToken>, secret: &TokenSecret) -> Result<(), EnrolRefusal> {
    let expected = token.map_or(DUMMY_HASH.as_slice(), |token| &token.secret_sha256.0);
    let has_pattern = token.is_some_and(|token| token.node_pattern.is_some());
    let is_equal = verify_slices_are_equal(expected, &hash_secret(secret, has_pattern).0).is_ok();
    if token.is_none() {
        return Err(EnrolRefusal::Unknown);
    }
    if !is_equal {
        return Err(EnrolRefusal::WrongSecret);
    }
    Ok(())
}

impl StoredToken {
    /// How many nodes may still redeem it, whatever its state.
    pub(crate) fn uses_left(&self) -> u32 {
        self.uses.saturating_sub(u32::try_from(self.used.len() + self.lost_uses.len()).unwrap_or(u32::MAX))
    }

    /// Its state at `now`.
    pub(crate) fn state(&self, now: UnixTime) -> JoinTokenState {
        if self.revoked {
            JoinTokenState::Revoked
        } else if now.as_secs() > self.expires_at {
            JoinTokenState::Expired
        } else if self.uses_left() == 0 {
            JoinTokenState::Used
        } else {
            JoinTokenState::Valid
        }
    }

    /// What a holder of the secret who has proven possession of `public_key` is entitled to at `now`.
    pub(super) fn redeem(&self, public_key: &[u8], now: UnixTime) -> Result<Redeemable, EnrolRefusal> {
        let state = self.state(now);
        if state == JoinTokenState::Revoked {
            return Err(EnrolRefusal::Revoked);
        }
        if state == JoinTokenState::Expired {
            return Err(EnrolRefusal::Expired);
        }
        let key = hash(public_key);
        if let Some(earlier_use) = self.used.iter().find(|used| used.key_sha256 == key) {
            return Ok(Redeemable::Repeat(Box::new(earlier_use.clone())));
        }
        if state == JoinTokenState::Used { Err(EnrolRefusal::Used) } else { Ok(Redeemable::New) }
    }

    /// The token's description for admins at `now`.
    pub(crate) fn info(&self, now: UnixTime) -> JoinTokenInfo {
        let time =
            |seconds: u64| Some(Timestamp { seconds: i64::try_from(seconds).unwrap_or(i64::MAX), nanos: 0 });
        JoinTokenInfo {
            id: self.id.to_string(),
            role: self.role.to_string(),
            node_id: self
                .node_id
                .as_ref()
                .map(ToString::to_string)
                .or_else(|| self.node_pattern.clone())
                .unwrap_or_default(),
            state: self.state(now).into(),
            uses_left: self.uses_left(),
            uses: self.uses,
            expires_at: time(self.expires_at),
            created_at: time(self.created_at),
            created_by: self.created_by.clone(),
            allow_services: self.grant.clone().unwrap_or_default(),
            replace: self.replace,
            joined: self
                .used
                .iter()
                .map(|used| used.node_id.to_string())
                .chain(self.lost_uses.clone())
                .collect(),
        }
    }
}
