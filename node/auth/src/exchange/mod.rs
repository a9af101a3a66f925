//! Token exchange: decides which rule of `token_exchange` an OpenID Connect ID token satisfies. Issuing the
//! access token is left to [`crate::token`].
//!
//! | file | contents |
//! |---|---|
//! | `id_token` | parsing, and the claims that every ID token needs |
//! | `key_set` | an issuer's public keys, and the check of a signature |
//! | `key_cache` | when keys are fetched, and for how long they are used |
//! | `discovery` | the requests to an issuer |
//! | `rules` | matching verified claims against the rules |
//!
//! ```text
//! text ─▶ parse ─▶ issuer in a rule? ─▶ its keys ─▶ signature ─▶ required claims, time ─▶ first matching rule
//! ```

mod discovery;
mod id_token;
mod key_cache;
mod key_set;
mod rules;
#[cfg(test)]
mod tests;

pub use discovery::read_cas;
pub use id_token::Claims;
pub(crate) use id_token::InvalidToken;
pub use rules::find_rule;

use discovery::OidcProvider;
use id_token::IdToken;
use key_cache::KeyCache;
use p2p_config::exchange::ExchangeRule;
use p2p_identity::UnixTime;
use std::{collections::BTreeMap, sync::Mutex};

/// The method that exchanges tokens.
pub const METHOD: &str = "p2p.v1.TokenExchangeService/ExchangeToken";

/// Why an ID token was not verified.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// The token is at fault.
    #[error("the ID token is not valid: {0}")]
    Invalid(#[from] InvalidToken),
    /// No rule names the issuer that the token claims. That text is unverified.
    #[error("no token_exchange rule of this coordinator names the issuer of the ID token")]
    UnknownIssuer(String),
    /// The issuer cannot be reached, and no cached key helps.
    #[error("the keys of the ID token's issuer cannot be fetched: {0}")]
    KeysUnavailable(String),
}

/// Verifies ID tokens, and caches the keys of their issuers. Requests nothing until a token needs it.
#[derive(Debug, Default)]
pub struct IdTokenVerifier {
    caches: Mutex<BTreeMap<OidcProvider, KeyCache>>,
}

impl IdTokenVerifier {
    /// The claims of the token `compact`, if an issuer of `rules` has signed it, and it is valid now.
    pub async fn verify(&self, compact: &str, rules: &[ExchangeRule]) -> Result<Claims, VerifyError> {
        let token = IdToken::parse(compact)?;
        let Some(rule) = rules.iter().find(|rule| rule.issuer == token.issuer()) else {
            return Err(VerifyError::UnknownIssuer(id_token::shortened(token.issuer())));
        };
        let provider = OidcProvider::of(rule);
        let cache = self.cache_of(&provider, rules);
        let keys = cache.keys_for(token.key_id(), provider).await;
        let keys = keys.map_err(VerifyError::KeysUnavailable)?;
        Ok(token.verify(&keys, UnixTime::now())?)
    }

    /// The cache of `provider`. Drops the caches of providers that a reload has removed from `rules`.
    fn cache_of(&self, provider: &OidcProvider, rules: &[ExchangeRule]) -> KeyCache {
        let mut caches = p2p_types::lock(&self.caches);
        caches.retain(|known, _| rules.iter().any(|rule| OidcProvider::of(rule) == *known));
        caches.entry(provider.clone()).or_default().clone()
    }
}

/// For the fuzz target: reads an ID token from the first line of `bytes`, and a key set from the others.
#[cfg(feature = "testing")]
pub fn fuzz(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let (compact, key_set) = text.split_once('\n').unwrap_or((&text, ""));
    let verified = IdToken::parse(compact).and_then(|token| {
        // The fuzzer cannot sign, so the claims are also read without a signature.
        drop(token.unverified_claims().check(UnixTime::now()));
        drop(token.unverified_claims().for_audit());
        let keys = key_set::KeySet::parse(key_set.as_bytes()).map_err(|_| InvalidToken::UnknownKey)?;
        token.verify(&keys, UnixTime::now())
    });
    if let Err(error) = verified {
        assert!(!error.to_string().contains(char::is_control), "{error:?}");
    }
}
