//! Verification of access tokens.
//!
//! A token is a JWT that a coordinator has signed; its *compact* text is what the client sends. Checking a signature is too
//! costly for every call, so verified tokens are cached. Expiry and revocation are checked on every use, also after a cache hit.

use super::{
    LEEWAY, MAX_ISSUED_AHEAD, MAX_MINTERS, MAX_TOKEN_BYTES, TYPE,
    cache::TokenCache,
    claims::{Claims, Header, MinterClaims, Parts},
    refusal::TokenRefusal,
    signers::{Signer, Signers},
};
use http::HeaderValue;
use p2p_identity::UnixTime;
use p2p_telemetry::Metrics;
use p2p_types::{NodeId, Principal, Scope, Subject, TokenHolder};
use prometheus_client::metrics::counter::Counter;
use std::{
    borrow::Cow,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

/// The maximum number of verified tokens to cache; the least useful are evicted.
pub(crate) const CACHE_LIMIT: usize = 65_536;
/// The maximum length of a token's id, in bytes. Ours are 128 random bits in hexadecimal.
const MAX_JTI_LEN: usize = 64;

/// A minter: a token with which another token was issued, or an [admin's certificate](super::admin_minter).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Minter {
    /// The token's subject and id.
    pub holder: TokenHolder,
    /// When the token was issued, Unix seconds.
    pub issued_at: u64,
    /// The coordinator whose key signed the token.
    pub signer: NodeId,
}

/// A verified token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessToken {
    /// The token's subject and id.
    pub holder: TokenHolder,
    /// When the token was issued, Unix seconds.
    pub issued_at: u64,
    /// The token's last second of validity, Unix seconds.
    pub expires_at: u64,
    /// The calls that the token allows.
    pub scope: Scope,
    /// The coordinator whose key signed the token.
    pub signer: NodeId,
    /// The id of that key.
    pub kid: Box<str>,
    /// The tokens with which this token was issued, the most recent first. Revoking any of them revokes this token, too.
    pub minters: Vec<Minter>,
    /// The token's subject as a header value for services.
    pub(crate) header: HeaderValue,
    /// For which subjects the token may issue others, and whether its own minter was entitled to choose its subject.
    pub(super) delegation: super::Delegation,
}

impl AccessToken {
    /// The principal that the token authenticates.
    pub(crate) fn principal(&self) -> Principal {
        Principal::Token(self.holder.clone())
    }

    /// The subject for which the token was issued.
    pub fn subject(&self) -> &Subject {
        &self.holder.subject
    }

    /// Everything by which the token can be revoked, itself first: the holder, issue time and signer of each token in its
    /// lineage.
    pub fn lineage(&self) -> impl Iterator<Item = (&TokenHolder, u64, &NodeId)> {
        let minters = self.minters.iter().map(|minter| (&minter.holder, minter.issued_at, &minter.signer));
        std::iter::once((&self.holder, self.issued_at, &self.signer)).chain(minters)
    }

    /// The minters for a token that is issued with this one.
    pub fn minters_for_child(&self) -> Vec<Minter> {
        let lineage = self.lineage().map(|(holder, issued_at, signer)| Minter {
            holder: holder.clone(),
            issued_at,
            signer: signer.clone(),
        });
        lineage.collect()
    }

    fn has_expired(&self, now: u64) -> bool {
        self.expires_at.saturating_add(LEEWAY) < now
    }
}

impl std::fmt::Debug for Verifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Verifier").field("signers", &self.signers).finish_non_exhaustive()
    }
}

/// Decides whether a genuine token is refused, because it was revoked.
pub(crate) type RevocationCheck = dyn Fn(&AccessToken) -> Option<TokenRefusal> + Send + Sync;

/// Verifies tokens and caches the results.
pub struct Verifier {
    signers: Signers,
    /// Called for each verification, including cached tokens.
    revocation_check: Box<RevocationCheck>,
    cache: TokenCache,
    /// Rises whenever the cache is cleared. An entry of an earlier generation is ignored.
    generation: AtomicU64,
    cache_hits: Counter,
    verifications: Counter,
}

impl Verifier {
    /// Creates a verifier with the keys of `signers` that also refuses the tokens for which `revocation_check` returns a refusal.
    pub fn new(signers: Signers, revocation_check: Box<RevocationCheck>, metrics: &Metrics) -> Self {
        let cache_hits = metrics.create("token_cache_hits", "Access tokens found in the cache");
        let verifications = metrics.create("tokens_verified", "Access tokens verified, cache hits excluded");
        metrics.register("token_signers", "Keys that verify access tokens", signers.count());
        let cache = TokenCache::new();
        Self { signers, revocation_check, cache, generation: AtomicU64::new(0), cache_hits, verifications }
    }

    /// The keys.
    pub fn signers(&self) -> &Signers {
        &self.signers
    }

    /// Verifies the token `compact` at `now`.
    ///
    /// # Errors
    ///
    /// The first problem found. Cheap checks come first, and the time after the signature, so that
    /// [`TokenRefusal::Expired`] implies that the token was genuine.
    pub fn verify(&self, compact: &str, now: UnixTime) -> Result<Arc<AccessToken>, TokenRefusal> {
        self.verify_bytes(compact.as_bytes(), now)
    }

    /// [`Self::verify`] for the bytes of a header, which need no decoding if they are in the cache.
    pub(crate) fn verify_bytes(
        &self,
        compact: &[u8],
        now: UnixTime,
    ) -> Result<Arc<AccessToken>, TokenRefusal> {
        if compact.len() > MAX_TOKEN_BYTES {
            return Err(TokenRefusal::TooLarge(compact.len()));
        }
        let now = now.as_secs();
        // Read first, so that a result based on older keys is not cached as newer.
        let generation = self.generation.load(Ordering::Acquire);
        if let Some(token) = self.cache.get(compact, generation) {
            if token.has_expired(now) {
                self.cache.remove(compact);
                return Err(TokenRefusal::Expired);
            }
            self.cache_hits.inc();
            self.check(&token)?;
            return Ok(token);
        }
        let token = Arc::new(self.verify_uncached(str::from_utf8(compact).unwrap_or_default(), now)?);
        self.verifications.inc();
        self.cache.insert(compact, generation, token.clone());
        self.check(&token)?;
        Ok(token)
    }

    /// Whether the token `compact` is in the cache, so that its signature need not be verified.
    pub(crate) fn is_cached(&self, compact: &str) -> bool {
        let generation = self.generation.load(Ordering::Acquire);
        compact.len() <= MAX_TOKEN_BYTES && self.cache.get(compact.as_bytes(), generation).is_some()
    }

    /// Refuses a verified token that was revoked since.
    ///
    /// # Errors
    ///
    /// [`TokenRefusal::Revoked`], [`TokenRefusal::StateLost`].
    pub(crate) fn check(&self, token: &AccessToken) -> Result<(), TokenRefusal> {
        match (self.revocation_check)(token) {
            Some(refusal) => Err(refusal),
            None => Ok(()),
        }
    }

    /// Clears the cache, so that every token is verified again. Call it when the signing keys have changed. A revocation needs no
    /// clearing, since cached tokens are checked, too.
    pub fn clear_cache(&self) {
        self.generation.fetch_add(1, Ordering::AcqRel);
        self.cache.clear();
    }

    /// Verifies a token that is not in the cache: its header, its signature, and then its claims.
    fn verify_uncached(&self, compact: &str, now: u64) -> Result<AccessToken, TokenRefusal> {
        let parts = Parts::split(compact)?;
        let header = Header::read(&parts.header)?;
        if header.typ.as_deref() != Some(TYPE) {
            return Err(TokenRefusal::Type);
        }
        if !matches!(&*header.alg, "EdDSA" | "ES256") {
            return Err(TokenRefusal::Algorithm);
        }
        // The key id is only used for this lookup; it is never a path, URL or query.
        let kid = header.kid.ok_or(TokenRefusal::UnknownKey)?;
        let signer = self.signers.find(&kid, now).ok_or(TokenRefusal::UnknownKey)?;
        if !signer.key.is_for(&header.alg) {
            return Err(TokenRefusal::Algorithm);
        }
        if !signer.key.verify(parts.signed, parts.signature) {
            return Err(TokenRefusal::Signature);
        }
        self.read_claims(&parts.claims, &signer, now)
    }

    /// Checks the claims of a token whose signature by `signer` is proven, and makes the token of them.
    fn read_claims(&self, json: &[u8], signer: &Signer, now: u64) -> Result<AccessToken, TokenRefusal> {
        let claims = Claims::read(json)?;
        let required =
            |claim: Option<Cow<'_, str>>, name| claim.map(Cow::into_owned).ok_or(TokenRefusal::Missing(name));
        // 1. The token names the coordinator whose key has signed it, and that coordinator's cluster.
        if required(claims.iss, "iss")? != signer.issuer.to_string() {
            return Err(TokenRefusal::Issuer);
        }
        if required(claims.aud, "aud")? != signer.issuer.cluster.as_str() {
            return Err(TokenRefusal::Audience);
        }
        // 2. The other required claims are present.
        let expires_at = claims.exp.ok_or(TokenRefusal::Missing("exp"))?;
        let issued_at = claims.iat.ok_or(TokenRefusal::Missing("iat"))?;
        let (subject, jti) = (required(claims.sub, "sub")?, required(claims.jti, "jti")?);
        let scope = required(claims.scope, "scope")?;
        // 3. The token is valid now, with allowances for clocks that differ.
        if expires_at <= issued_at {
            return Err(TokenRefusal::Malformed("it expires before it was issued"));
        }
        if expires_at.saturating_add(LEEWAY) < now {
            return Err(TokenRefusal::Expired);
        }
        let not_before = claims.nbf.unwrap_or(0);
        if not_before > now.saturating_add(LEEWAY) || issued_at > now.saturating_add(MAX_ISSUED_AHEAD) {
            return Err(TokenRefusal::NotYetValid);
        }
        // 4. The remaining claims are well-formed.
        let holder = parse_holder(&subject, &jti)?;
        let header = HeaderValue::from_str(holder.subject.as_str())
            .map_err(|_| TokenRefusal::Malformed("its subject cannot be sent as a header"))?;
        if claims.minters.len() > MAX_MINTERS {
            return Err(TokenRefusal::Malformed("it names more than 8 tokens with which it was issued"));
        }
        let may_issue = claims.may_issue.iter().map(|glob| glob.parse()).collect::<Result<_, _>>();
        let may_issue =
            may_issue.map_err(|_| TokenRefusal::Malformed("its may_issue is not a list of patterns"))?;
        Ok(AccessToken {
            delegation: super::Delegation { may_issue, vouched: claims.vouched },
            holder,
            issued_at,
            expires_at,
            // Releases up to 0.10.0 wrote a glob with a hyphen in an escaped form.
            scope: super::claims::unescape_globs(&scope).parse().map_err(TokenRefusal::Scope)?,
            signer: signer.issuer.name.clone(),
            kid: signer.key.kid().into(),
            minters: claims.minters.into_iter().map(parse_minter).collect::<Result<_, _>>()?,
            header,
        })
    }
}

fn parse_holder(subject: &str, jti: &str) -> Result<TokenHolder, TokenRefusal> {
    if jti.is_empty() || jti.len() > MAX_JTI_LEN || !jti.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(TokenRefusal::Malformed("its jti is not 1 to 64 visible ASCII characters"));
    }
    Ok(TokenHolder { subject: subject.parse()?, jti: jti.into() })
}

fn parse_minter(claims: MinterClaims) -> Result<Minter, TokenRefusal> {
    Ok(Minter {
        holder: parse_holder(&claims.sub, &claims.jti)?,
        issued_at: claims.iat,
        signer: claims.signer,
    })
}
