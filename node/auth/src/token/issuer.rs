//! The coordinator's side: issues tokens with signing keys that the CA certifies.
//!
//! Nodes learn a signing key by gossip, and refuse tokens of a key that they do not know. So a key's successor is created early,
//! and is given time to *spread* before it signs. The old key stays until it expires, because its tokens are still in use.

use super::{
    MAX_TOKEN_BYTES, TYPE,
    claims::Claims,
    key::VerifyingKey,
    signers::Chain,
    verifier::{Minter, Verifier},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode};
use p2p_identity::{
    Ca, CaError, IdentityStore, LeafRequest, NodeIdentity, PeerCertificate, UnixTime, Usage, Validity,
    leads_to_for, pem,
};
use p2p_persist::PersistError;
use p2p_proto::Timestamp;
use p2p_types::{Role, Scope, SpiffeId, Subject, lock};
use rcgen::PublicKeyData as _;
use serde::{Deserialize, Serialize};
use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

/// The default validity of a token.
pub const DEFAULT_TTL: Duration = Duration::from_secs(24 * 60 * 60);
/// The maximum validity of a token. A signing key is replaced when a third of its lifetime is left, so that even such a
/// token expires before its key does.
pub const MAX_TTL: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// How long a new key is published before it signs, at most, so that every node knows it when its first tokens arrive.
const MAX_SPREAD: Duration = Duration::from_secs(10 * 60);
/// If tokens of a subject are revoked up to a time in the near future, new ones are dated at that time. This is the
/// maximum difference, in seconds.
const MAX_POSTDATING: u64 = 60;
/// The maximum number of stored keys; two overlap during a rotation.
const MAX_KEYS: usize = 4;

/// Returns the Unix time before which a subject's tokens are revoked. Tokens must not be issued with an earlier time.
pub(crate) type RevokedBefore = dyn Fn(&Subject) -> Option<u64> + Send + Sync;

/// Storage for the signing keys. The file that contains them has a single owner, above this module.
pub trait SignerStore: Send + Sync {
    /// The stored keys.
    fn signers(&self) -> Vec<StoredSigner>;
    /// Replaces the stored keys; durable when this returns. Blocks on the disk.
    ///
    /// # Errors
    ///
    /// If writing fails; the previous keys are kept.
    fn store_signers(&self, signers: Vec<StoredSigner>) -> Result<(), PersistError>;
}

/// A signing key as stored on disk, in a file with mode 0600.
#[derive(Clone, Serialize, Deserialize)]
pub struct StoredSigner {
    /// PKCS #8, as base64.
    key: String,
    /// Certificates, leaf first, as base64 of their DER.
    chain: Vec<String>,
    /// Unix seconds.
    created_at: u64,
}

impl StoredSigner {
    /// This signing key with a new certificate from `ca` for the same period; `None` if `ca` has certified the key already, or
    /// certification fails.
    fn recertified(&self, ca: &Ca, identity: &NodeIdentity, now: UnixTime) -> Option<Self> {
        let decode = |der: &String| STANDARD.decode(der).ok();
        let chain: Chain = self.chain.iter().map(decode).collect::<Option<_>>()?;
        let (leaf, intermediates) = chain.split_first()?;
        let cluster = identity.cluster_id();
        // A root has no chain, so the key's certificate must lead to it. The chain of any other CA must follow that certificate.
        let is_certified_by_ca = match ca.chain() {
            [] => {
                let root = pem::certificates(ca.cert_pem().as_bytes()).ok()?.swap_remove(0);
                leads_to_for(&chain, cluster, &root, Usage::TokenSigning, now)
            }
            tail => intermediates.iter().map(Vec::as_slice).eq(tail.iter().map(|der| der.as_ref())),
        };
        if is_certified_by_ca {
            return None;
        }
        let certificate = PeerCertificate::parse(leaf).ok()?;
        let request = LeafRequest {
            spiffe: certificate.spiffe,
            sans: Vec::new(),
            grant: None,
            vouchers: Vec::new(),
            validity: Validity { not_before: certificate.not_before, not_after: certificate.not_after },
        };
        let leaf = ca.certify(&request, &certificate.public_key).ok()?;
        let chain = std::iter::once(&leaf).chain(ca.chain()).map(|der| STANDARD.encode(der)).collect();
        Some(Self { key: self.key.clone(), chain, created_at: self.created_at })
    }
}

impl fmt::Debug for StoredSigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredSigner").field("created_at", &self.created_at).finish_non_exhaustive()
    }
}

/// Why a token was not issued. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    /// This node has no CA to certify a key with.
    #[error("{0}")]
    NoCa(CaError),
    /// The requested validity is out of range.
    #[error("an access token must be valid for at least 1s and at most 30d, or a third of token_signer_ttl")]
    Ttl,
    /// No signing key is valid for that long, because the CA's certificate is not, or the lifetime was just raised.
    #[error(
        "the CA's certificate or the signing key expires before the token would; request a shorter validity"
    )]
    CaEnds,
    /// Nodes would refuse a token of that size.
    #[error(
        "the token would have {0} bytes, at most {MAX_TOKEN_BYTES} are allowed; it also names the tokens with which it is \
         issued: request a shorter scope, or use another token"
    )]
    TooLarge(usize),
    /// Tokens of the subject are revoked up to a time in the future.
    #[error(
        "tokens of {subject} that are issued before {} are revoked; try again then",
        Timestamp { seconds: i64::try_from(*before).unwrap_or(i64::MAX), nanos: 0 }
    )]
    Revoked {
        /// The subject.
        subject: Subject,
        /// The end of the revoked period, Unix seconds.
        before: u64,
    },
    /// The signing key could not be stored, so it is not used.
    #[error("the signing key could not be stored: {0}")]
    Persist(#[from] PersistError),
    /// Randomness or signing failed.
    #[error("the token could not be created: {0}")]
    Signing(String),
}

/// The properties of a new token.
#[derive(Clone, Debug)]
pub struct NewAccessToken {
    /// The subject.
    pub subject: Subject,
    /// The calls that the token allows.
    pub scope: Scope,
    /// The token's validity; zero for [`DEFAULT_TTL`].
    pub ttl: Duration,
    /// The tokens with which this token is issued, the most recent first, and then the admin behind them, if any.
    pub minters: Vec<Minter>,
}

/// A description of an issued token.
#[derive(Clone, Debug)]
pub struct IssuedToken {
    /// The token's id.
    pub jti: String,
    /// Unix seconds.
    pub issued_at: u64,
    /// Unix seconds.
    pub expires_at: u64,
    /// The coordinator that issued the token.
    pub issuer: SpiffeId,
    /// The id of the signing key.
    pub kid: String,
}

/// A stored key that was read and verified, ready to sign.
struct SigningKey {
    stored: StoredSigner,
    chain: Chain,
    key: EncodingKey,
    kid: String,
    not_after: u64,
}

impl SigningKey {
    /// Reads a `stored` key; `None` if it is damaged, is not trusted at `now`, or is certified for another node.
    fn read(stored: StoredSigner, identity: &NodeIdentity, now: UnixTime) -> Option<Self> {
        let chain: Chain =
            stored.chain.iter().map(|der| STANDARD.decode(der)).collect::<Result<_, _>>().ok()?;
        let certificate = identity.trust().verify(&chain, Usage::TokenSigning, now).ok()?;
        let key = VerifyingKey::from_spki(&certificate.public_key)?;
        let pkcs8 = STANDARD.decode(&stored.key).ok()?;
        if certificate.spiffe.name != identity.spiffe().name {
            return None;
        }
        Some(Self {
            chain,
            key: EncodingKey::from_ed_der(&pkcs8),
            kid: key.kid().to_owned(),
            not_after: certificate.not_after.as_secs(),
            stored,
        })
    }
}

/// Signs tokens on a coordinator; on other nodes, every request fails.
pub struct Issuer {
    identity: Arc<IdentityStore>,
    store: Arc<dyn SignerStore>,
    verifier: Arc<Verifier>,
    revoked_before: Box<RevokedBefore>,
    signer_ttl: Duration,
    /// Oldest first.
    keys: Mutex<Vec<SigningKey>>,
}

impl fmt::Debug for Issuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Issuer(..)")
    }
}

impl Issuer {
    /// Creates the issuer of a node. `verifier` learns its keys immediately; `revoked_before` provides the earliest
    /// issue time for each subject.
    pub fn new(
        identity: Arc<IdentityStore>,
        store: Arc<dyn SignerStore>,
        verifier: Arc<Verifier>,
        revoked_before: Box<RevokedBefore>,
    ) -> Self {
        Self { identity, store, verifier, revoked_before, signer_ttl: MAX_TTL * 3, keys: Mutex::default() }
    }

    /// Shortens the lifetime of signing keys. Tokens last at most a third of it.
    #[must_use]
    pub fn with_signer_ttl(self, ttl: Duration) -> Self {
        Self { signer_ttl: ttl.min(self.signer_ttl), ..self }
    }

    /// The interval at which [`Self::rotate`] should be called. It is a small part of the time to spread, so that a successor is
    /// created soon after it is due.
    pub fn rotation_interval(&self) -> Duration {
        (self.spread_time() / 10).max(Duration::from_secs(1))
    }

    /// How long a new key is published before it signs, so that every node knows it by then. It shrinks with a short
    /// `signer_ttl`, so that it stays a small part of a key's life.
    fn spread_time(&self) -> Duration {
        (self.signer_ttl / 20).min(MAX_SPREAD)
    }

    /// Whether `key` needs a successor, which must have spread by the time that the longest token no longer fits.
    fn needs_successor(&self, key: &SigningKey, now: UnixTime) -> bool {
        let created_at = key.stored.created_at;
        let lifetime = key.not_after.saturating_sub(created_at).min(self.signer_ttl.as_secs());
        // The longest token lasts a third of the lifetime, so the key stops fitting after two thirds. The successor comes
        // earlier, by twice its time to spread, but not within the first third, or a short-lived key would need a successor at
        // once.
        let lead_time = (2 * self.spread_time().as_secs()).min(lifetime / 3);
        now.as_secs() + lead_time >= created_at + lifetime * 2 / 3
    }

    fn keys(&self) -> MutexGuard<'_, Vec<SigningKey>> {
        lock(&self.keys)
    }

    /// The chains to publish, newest first.
    pub fn chains(&self) -> Vec<Chain> {
        self.keys().iter().rev().map(|key| key.chain.clone()).collect()
    }

    /// Loads, creates and replaces keys as necessary at `now`. Returns whether there is something new to publish.
    /// Blocks on the disk.
    ///
    /// # Errors
    ///
    /// If this node has no key and cannot create one.
    pub fn rotate(&self, now: UnixTime) -> Result<bool, IssueError> {
        let identity = self.identity.current();
        if identity.spiffe().role != Role::Coordinator {
            return Err(IssueError::NoCa(CaError::NotCa(identity.spiffe().to_string())));
        }
        let mut keys = self.keys();
        // 1. Take the keys, from the disk at first, and keep those that are usable.
        let stored = if keys.is_empty() {
            self.store.signers()
        } else {
            keys.iter().map(|key| key.stored.clone()).collect()
        };
        let count_before = keys.len();
        let (stored, mut changed) = self.recertify_if_ca_changed(stored, &identity, now);
        // Reading each key again drops the keys that have expired or are no longer trusted.
        let mut usable: Vec<_> =
            stored.into_iter().filter_map(|stored| SigningKey::read(stored, &identity, now)).collect();
        usable.sort_by_key(|key| key.stored.created_at);
        changed |= usable.len() != count_before;
        if changed && !usable.is_empty() {
            self.store.store_signers(usable.iter().map(|key| key.stored.clone()).collect())?;
        }
        // 2. Create a key if there is none, or the newest needs a successor.
        if usable.last().is_none_or(|newest| self.needs_successor(newest, now)) {
            match self.create_key(&identity, now) {
                Ok(key) => {
                    usable.push(key);
                    // Beyond the limit, the oldest keys are dropped.
                    let excess_count = usable.len().saturating_sub(MAX_KEYS);
                    usable.drain(..excess_count);
                    self.store.store_signers(usable.iter().map(|key| key.stored.clone()).collect())?;
                    changed = true;
                }
                Err(error) if usable.is_empty() => return Err(error),
                Err(error) => {
                    p2p_types::warn!(%error, "the token signer could not be replaced; the old one stays")
                }
            }
        }
        // 3. Sign with these keys, and let this node's verifier know them without waiting for gossip.
        *keys = usable;
        let chains: Vec<Chain> = keys.iter().map(|key| key.chain.clone()).collect();
        drop(keys);
        if self.verifier.signers().restore(&chains, &identity.trust(), now) {
            // The verifier's keys have changed. It will see no change when it next learns the keys from gossip, so its cache of
            // verified tokens must be cleared here: tokens of a removed key must not survive in it.
            self.verifier.clear_cache();
        }
        Ok(changed)
    }

    /// Certifies the keys again if this coordinator's CA has changed. After a rotation of the root or of the
    /// coordinator's own CA, the old certificates would no longer be trusted, nor would the tokens already issued.
    /// Returns the keys, and whether any has changed.
    fn recertify_if_ca_changed(
        &self,
        stored: Vec<StoredSigner>,
        identity: &NodeIdentity,
        now: UnixTime,
    ) -> (Vec<StoredSigner>, bool) {
        let files = self.identity.files();
        let Ok(ca) = Ca::load(&files.ca_cert, &files.ca_key) else { return (stored, false) };
        let mut changed = false;
        let certified = stored.into_iter().map(|signer| match signer.recertified(&ca, identity, now) {
            Some(recertified) => {
                changed = true;
                p2p_types::info!("a token signer has a new certificate, because the CA has changed");
                recertified
            }
            None => signer,
        });
        (certified.collect(), changed)
    }

    /// Creates a new key with its certificate.
    fn create_key(&self, identity: &NodeIdentity, now: UnixTime) -> Result<SigningKey, IssueError> {
        let files = self.identity.files();
        let ca = Ca::load(&files.ca_cert, &files.ca_key).map_err(IssueError::NoCa)?;
        ca.check(identity.cluster_id(), now).map_err(IssueError::NoCa)?;
        let to_error = |error: rcgen::Error| IssueError::Signing(error.to_string());
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).map_err(to_error)?;
        let own = identity.spiffe();
        let request = LeafRequest {
            spiffe: SpiffeId::new(own.cluster.clone(), Role::TokenSigner, own.name.clone()),
            sans: Vec::new(),
            grant: None,
            vouchers: Vec::new(),
            validity: Validity::lasting(now, self.signer_ttl),
        };
        let leaf = ca.certify(&request, &pair.subject_public_key_info()).map_err(IssueError::NoCa)?;
        let mut chain = vec![leaf.to_vec()];
        chain.extend(ca.chain().iter().map(|der| der.to_vec()));
        let stored = StoredSigner {
            key: STANDARD.encode(pair.serialize_der()),
            chain: chain.iter().map(|der| STANDARD.encode(der)).collect(),
            created_at: now.as_secs(),
        };
        p2p_types::info!(ttl_seconds = self.signer_ttl.as_secs(), "made a new token signer");
        SigningKey::read(stored, identity, now).ok_or_else(|| {
            IssueError::Signing("the CA's certificate is not one that this node trusts".to_owned())
        })
    }

    /// The key that signs a token which lasts until `expires_at`. The key must outlast the token. Of such `keys`, the newest that
    /// has had time to spread is chosen, or else the oldest.
    fn choose_key<'k>(&self, keys: &'k [SigningKey], now: u64, expires_at: u64) -> Option<&'k SigningKey> {
        let outlasts_token = |key: &SigningKey| key.not_after >= expires_at;
        for key in keys.iter().rev() {
            if outlasts_token(key) && key.stored.created_at + self.spread_time().as_secs() <= now {
                return Some(key);
            }
        }
        keys.iter().find(|key| outlasts_token(key))
    }

    /// Signs a token, with the claims of `delegation`. Blocks on the disk if there is no key yet.
    ///
    /// # Errors
    ///
    /// Each variant of [`IssueError`].
    pub fn issue(
        &self,
        new: &NewAccessToken,
        delegation: &super::Delegation,
        now: UnixTime,
    ) -> Result<(String, IssuedToken), IssueError> {
        if self.keys().is_empty() {
            self.rotate(now)?;
        }
        let now = now.as_secs();
        // A key is replaced when a third of its lifetime is left, and must outlast its tokens.
        let max_ttl = self.signer_ttl / 3;
        let ttl = if new.ttl.is_zero() { DEFAULT_TTL.min(max_ttl) } else { new.ttl };
        if ttl > max_ttl || ttl.as_secs() == 0 {
            return Err(IssueError::Ttl);
        }
        // If the subject's tokens are revoked up to a time in the future, the token is dated then, or it would be revoked, too.
        let issued_at = now.max((self.revoked_before)(&new.subject).unwrap_or(0));
        if issued_at > now + MAX_POSTDATING {
            return Err(IssueError::Revoked { subject: new.subject.clone(), before: issued_at });
        }
        // Counted from now, not from `issued_at`, so that a token cannot outlive the token with which it is issued.
        let expires_at = now.saturating_add(ttl.as_secs());
        if expires_at <= issued_at {
            return Err(IssueError::Revoked { subject: new.subject.clone(), before: issued_at });
        }
        let keys = self.keys();
        let key = self.choose_key(&keys, now, expires_at).ok_or(IssueError::CaEnds)?;
        let own = self.identity.current();
        let issuer = own.spiffe().clone();
        let mut id = [0; 16];
        aws_lc_rs::rand::fill(&mut id).map_err(|error| IssueError::Signing(error.to_string()))?;
        let jti: String = id.iter().map(|byte| format!("{byte:02x}")).collect();
        // No `nbf`: nodes whose clock is behind the coordinator's would refuse new tokens.
        let claims = Claims {
            iss: Some(issuer.to_string().into()),
            sub: Some(new.subject.as_str().into()),
            aud: Some(issuer.cluster.as_str().into()),
            iat: Some(issued_at),
            nbf: None,
            exp: Some(expires_at),
            jti: Some(jti.as_str().into()),
            scope: Some(new.scope.to_string().into()),
            minters: new.minters.iter().map(Into::into).collect(),
            may_issue: delegation.may_issue.iter().map(ToString::to_string).collect(),
            vouched: delegation.vouched,
        };
        let mut header = Header::new(Algorithm::EdDSA);
        header.typ = Some(TYPE.to_owned());
        header.kid = Some(key.kid.clone());
        let token =
            encode(&header, &claims, &key.key).map_err(|error| IssueError::Signing(error.to_string()))?;
        if token.len() > MAX_TOKEN_BYTES {
            return Err(IssueError::TooLarge(token.len()));
        }
        Ok((token, IssuedToken { kid: key.kid.clone(), issuer: issuer.clone(), jti, issued_at, expires_at }))
    }
}
