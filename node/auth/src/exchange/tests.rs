use super::{
    id_token::IdToken,
    key_cache::{Issuer, KeyCache},
    key_set::{KeySet, MAX_KEYS},
    *,
};
use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use jsonwebtoken::{Algorithm, EncodingKey, jwk::Jwk};
use p2p_config::Config;
use proptest::prelude::*;
use serde_json::{Value, json};
use std::{
    assert_matches,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::time::{sleep, timeout};

const NOW: u64 = 1_800_000_000;
const ISSUER: &str = "https://ci.example";
const HEADER: &str = r#"{"alg":"ES256","kid":"k1","typ":"JWT","x5t":"ignored","vendor":[1]}"#;

/// An issuer's key with the id `k1`.
struct Signer(EncodingKey);

impl Signer {
    fn new() -> Self {
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        Self(EncodingKey::from_ec_der(&pair.serialize_der()))
    }

    fn jwk(&self) -> Value {
        let mut jwk =
            serde_json::to_value(Jwk::from_encoding_key(&self.0, Algorithm::ES256).unwrap()).unwrap();
        jwk["kid"] = "k1".into();
        jwk
    }

    fn sign(&self, header: &str, claims: &str) -> String {
        sign(header, claims, &self.0, Algorithm::ES256)
    }

    /// Verifies `token` with this key.
    fn verify(&self, token: &str) -> Result<Claims, InvalidToken> {
        verify(token, &[self.jwk()])
    }

    /// Verifies a token whose claims differ from [`claims`] by `changes`.
    fn verify_with(&self, changes: Value) -> Result<Claims, InvalidToken> {
        self.verify(&self.sign(HEADER, &claims(changes)))
    }
}

fn sign(header: &str, claims: &str, key: &EncodingKey, algorithm: Algorithm) -> String {
    let signed = format!("{}.{}", URL_SAFE_NO_PAD.encode(header), URL_SAFE_NO_PAD.encode(claims));
    format!("{signed}.{}", jsonwebtoken::crypto::sign(signed.as_bytes(), key, algorithm).unwrap())
}

fn key_set(keys: &[Value]) -> Result<KeySet, String> {
    KeySet::parse(json!({"keys": keys}).to_string().as_bytes())
}

fn verify(token: &str, keys: &[Value]) -> Result<Claims, InvalidToken> {
    IdToken::parse(token)?
        .verify(&key_set(keys).unwrap(), UnixTime::since_unix_epoch(Duration::from_secs(NOW)))
}

/// Valid claims with `changes`, in which null removes a claim.
fn claims(changes: Value) -> String {
    let mut claims = json!({"iss": ISSUER, "sub": "main", "aud": "prod", "exp": NOW + 300, "project": 20});
    let fields = claims.as_object_mut().unwrap();
    fields.extend(changes.as_object().unwrap().clone());
    fields.retain(|_, value| !value.is_null());
    claims.to_string()
}

fn rules() -> Vec<ExchangeRule> {
    let text = format!(
        "node_id: c1
coordinator_mode: true
token_exchange:
- {{issuer: 'https://other.example', audience: prod, claims: {{sub: fork}}, subject: other, view: true}}
- {{issuer: '{ISSUER}', audience: prod, claims: {{sub: main, project: '20'}}, subject: first, deploy: [api]}}
- {{issuer: '{ISSUER}', audience: prod, claims: {{sub: main, project: '20'}}, subject: second, policy: true}}
- {{issuer: '{ISSUER}', audience: smoke, claims: {{sub: main}}, subject: smoke, scope: [api]}}"
    );
    Config::from_yaml(&text, "node.yaml").unwrap().token_exchange
}

/// The subject that a token with these `changes` gets, or the log's text on why it gets none.
fn outcome(changes: Value, audience: Option<&str>) -> Result<String, String> {
    let claims = Signer::new().verify_with(changes).unwrap();
    match find_rule(&rules(), &claims, audience) {
        Ok(rule) => Ok(rule.subject.to_string()),
        Err(mismatch) => Err(mismatch.to_string()),
    }
}

#[test]
fn the_first_matching_rule_decides() {
    assert_eq!(outcome(json!({}), None).unwrap(), "first");
    assert_eq!(outcome(json!({"project": "20"}), None).unwrap(), "first");
    assert_eq!(outcome(json!({"aud": ["x", "smoke"]}), None).unwrap(), "smoke");
    assert_eq!(outcome(json!({"aud": ["prod", "smoke"]}), Some("smoke")).unwrap(), "smoke");
}

#[test]
fn a_mismatch_names_the_claim() {
    for (changes, reason) in [
        (json!({"aud": "production"}), "claim aud"),
        (json!({"iss": "https://ci.example/"}), "claim aud"),
        (json!({"sub": "fork"}), r#"rule 2: claim sub is "fork", not "main""#),
        (json!({"sub": "Main"}), "claim sub"),
        (json!({"project": 200}), r#"claim project is "200""#),
        (json!({"project": null}), "claim project is missing"),
        (json!({"project": ["20"]}), "claim project is missing, or is a list"),
    ] {
        let message = outcome(changes, None).unwrap_err();
        assert!(message.contains(reason), "{message}");
    }
    let message = outcome(json!({}), Some("smoke")).expect_err("the token lacks that audience");
    assert!(message.contains("lacks the audience of --audience"), "{message}");
}

#[test]
fn required_claims_and_times_are_checked() {
    let signer = Signer::new();
    for (changes, error) in [
        (json!({"iss": null}), InvalidToken::Field("iss")),
        (json!({"iss": [ISSUER]}), InvalidToken::Field("iss")),
        (json!({"sub": null}), InvalidToken::Field("sub")),
        (json!({"aud": null}), InvalidToken::Field("aud")),
        (json!({"aud": []}), InvalidToken::Field("aud")),
        (json!({"exp": null}), InvalidToken::Field("exp")),
        (json!({"exp": "9999999999"}), InvalidToken::Field("exp")),
        (json!({"exp": NOW - 61}), InvalidToken::Expired(61)),
        (json!({"exp": -1}), InvalidToken::Expired(NOW)),
        (json!({"nbf": NOW + 61}), InvalidToken::NotYetValid(61)),
        (json!({"nbf": "now"}), InvalidToken::Field("nbf")),
        (json!({"iss": "spiffe://shop/coordinator/c1"}), InvalidToken::AccessToken),
        (json!({"padding": "x".repeat(16 * 1024)}), InvalidToken::TooLarge),
    ] {
        assert_eq!(signer.verify_with(changes).unwrap_err(), error);
    }
    for changes in [json!({"exp": NOW - 60}), json!({"nbf": NOW + 60}), json!({"exp": 1.9e9})] {
        signer.verify_with(changes).unwrap();
    }
}

#[test]
fn duplicate_fields_are_refused() {
    let signer = Signer::new();
    for first in [r#"{"sub":"fork","#, r#"{"s\u0075b":"fork","#, r#"{"project":1,"#] {
        let token = signer.sign(HEADER, &claims(json!({})).replacen('{', first, 1));
        assert_eq!(signer.verify(&token).unwrap_err(), InvalidToken::Json("payload"));
    }
    let token = signer.sign(&HEADER.replacen('{', r#"{"alg":"none","#, 1), &claims(json!({})));
    assert_eq!(signer.verify(&token).unwrap_err(), InvalidToken::Json("header"));
}

#[test]
fn only_the_issuers_public_key_verifies() {
    let signer = Signer::new();
    let claims = claims(json!({}));
    let refusal = |token: String| signer.verify(&token).unwrap_err();

    let unsigned = signer.sign(r#"{"alg":"none"}"#, &claims);
    assert_eq!(refusal(format!("{}.", unsigned.rsplit_once('.').unwrap().0)), InvalidToken::Algorithm);
    let public_key = EncodingKey::from_secret(signer.jwk().to_string().as_bytes()).unwrap();
    let hmac = sign(r#"{"alg":"HS256","kid":"k1"}"#, &claims, &public_key, Algorithm::HS256);
    assert_eq!(refusal(hmac), InvalidToken::Algorithm);

    let other = Signer::new();
    assert_eq!(refusal(other.sign(HEADER, &claims)), InvalidToken::Signature);
    let own_key = json!({"alg": "ES256", "jwk": other.jwk()}).to_string();
    assert_eq!(refusal(other.sign(&own_key, &claims)), InvalidToken::Signature);
    let other_family = refusal(signer.sign(&HEADER.replace("ES256", "RS256"), &claims));
    assert!(other_family.to_string().contains("another algorithm"), "{other_family}");
    assert_eq!(refusal(signer.sign(&HEADER.replace("k1", "k2"), &claims)), InvalidToken::UnknownKey);
    assert_eq!(
        refusal(signer.sign(&HEADER.replace("vendor", "crit"), &claims)),
        InvalidToken::CriticalExtension
    );
    assert_eq!(refusal("a.b".to_owned()), InvalidToken::NotJwt);
}

#[test]
fn unusable_keys_are_skipped_and_large_sets_refused() {
    let signer = Signer::new();
    let token = signer.sign(r#"{"alg":"ES256"}"#, &claims(json!({})));
    let unusable = [json!({"kty": "AKP"}), json!({"kty": "oct", "k": "c2VjcmV0"}), json!(1)];
    let short = json!({"kty": "RSA", "n": "AQAB", "e": "AQAB"});
    let causes = ["malformed", "shared secret", "malformed", "2048 to 8192 bits"];
    for (key, cause) in unusable.iter().chain([&short]).zip(causes) {
        let error = verify(&token, std::slice::from_ref(key)).unwrap_err().to_string();
        assert!(error.starts_with("its issuer's key cannot be used") && error.contains(cause), "{error}");
    }
    verify(&token, &[&unusable[..], &[Signer::new().jwk(), signer.jwk()]].concat()).unwrap();
    for (field, value) in [("use", "enc"), ("alg", "ES384")] {
        let mut jwk = signer.jwk();
        jwk[field] = value.into();
        verify(&token, &[jwk]).unwrap_err();
    }
    key_set(&vec![signer.jwk(); MAX_KEYS]).unwrap();
    key_set(&vec![signer.jwk(); MAX_KEYS + 1]).unwrap_err();
}

#[test]
fn an_rsa_key_may_have_a_sign_byte_and_plain_base64() {
    let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap();
    let key = EncodingKey::from_rsa_der(rsa_private_key(&pair.serialize_der()));
    let token = sign(r#"{"alg":"RS256"}"#, &claims(json!({})), &key, Algorithm::RS256);
    let mut jwk = serde_json::to_value(Jwk::from_encoding_key(&key, Algorithm::RS256).unwrap()).unwrap();
    let modulus = URL_SAFE_NO_PAD.decode(jwk["n"].as_str().unwrap()).unwrap();
    for bytes in [modulus.clone(), [&[0], &modulus[..]].concat()] {
        for text in [URL_SAFE_NO_PAD.encode(&bytes), STANDARD.encode(&bytes)] {
            jwk["n"] = text.into();
            verify(&token, std::slice::from_ref(&jwk)).unwrap();
        }
    }
}

/// The PKCS #1 key in the PKCS #8 document of a 2048-bit key.
fn rsa_private_key(pkcs8: &[u8]) -> &[u8] {
    &pkcs8[26..]
}

#[test]
fn the_audit_log_gets_the_run_and_a_refusal_is_escaped() {
    let changes =
        json!({"sub": "a\n\u{1b}b", "run_id": "7", "job_id": 8, "sha": "c".repeat(999), "actor": "x"});
    let claims = Signer::new().verify_with(changes).unwrap();
    assert_eq!(claims.to_string(), r#"iss "https://ci.example", sub "a\n\u{1b}b", aud "prod""#);
    let audited = claims.for_audit();
    assert_eq!(audited.keys().copied().collect::<Vec<_>>(), ["aud", "iss", "job_id", "run_id", "sha", "sub"]);
    assert_eq!((audited["job_id"].as_str(), audited["sha"].len()), ("8", 512));
}

#[tokio::test]
async fn an_unknown_issuer_gets_no_cache_and_no_request() {
    let verifier = IdTokenVerifier::default();
    let token = Signer::new().sign(HEADER, &claims(json!({"iss": "https://unknown.example"})));
    for rules in [Vec::new(), rules()] {
        assert_matches!(verifier.verify(&token, &rules).await, Err(VerifyError::UnknownIssuer(_)));
    }
    assert!(verifier.caches.lock().unwrap().is_empty());
}

proptest! {
    #[test]
    fn a_token_with_one_changed_byte_is_refused(position: prop::sample::Index, byte in 0x20_u8..0x7f) {
        let signer = Signer::new();
        let mut token = signer.sign(HEADER, &claims(json!({}))).into_bytes();
        let position = position.index(token.len());
        prop_assume!(token[position] != byte);
        token[position] = byte;
        prop_assert!(signer.verify(str::from_utf8(&token).unwrap()).is_err());
    }
}

/// An issuer that takes a second to respond, and counts its requests.
#[derive(Clone, Default)]
struct Mock {
    /// The id of its key; `None` while it is down.
    published: Arc<Mutex<Option<&'static str>>>,
    fetches: Arc<AtomicUsize>,
}

impl Issuer for Mock {
    async fn fetch_keys(&self) -> Result<KeySet, String> {
        self.fetches.fetch_add(1, Ordering::Relaxed);
        sleep(Duration::from_secs(1)).await;
        let mut key = Signer::new().jwk();
        key["kid"] = self.published.lock().unwrap().ok_or("down")?.into();
        key_set(&[key])
    }
}

#[derive(Clone, Default)]
struct Cached {
    cache: KeyCache,
    issuer: Mock,
}

impl Cached {
    /// Whether the key `id` is known, if the issuer now has the key `published`, or is down.
    async fn has(&self, id: &str, published: Option<&'static str>) -> Result<bool, String> {
        *self.issuer.published.lock().unwrap() = published;
        Ok(self.cache.clone().keys_for(Some(id), self.issuer.clone()).await?.has(Some(id)))
    }

    fn fetches(&self) -> usize {
        self.issuer.fetches.load(Ordering::Relaxed)
    }
}

#[tokio::test(start_paused = true)]
async fn a_withdrawn_key_ends_after_an_hour() {
    let cached = Cached::default();
    assert_eq!(cached.has("old", Some("old")).await, Ok(true));
    sleep(Duration::from_mins(59)).await;
    assert_eq!(cached.has("old", Some("new")).await, Ok(true));
    sleep(Duration::from_mins(2)).await;
    assert_eq!(cached.fetches(), 2);
    assert_eq!(cached.has("old", Some("new")).await, Ok(false));
}

#[tokio::test(start_paused = true)]
async fn a_cached_key_waits_for_no_fetch() {
    let cached = Cached::default();
    assert_eq!(cached.has("k", Some("k")).await, Ok(true));
    // First during the lookup of another key, then during the refresh.
    timeout(Duration::from_millis(500), cached.has("other", Some("k"))).await.unwrap_err();
    for (delay, fetches) in [(Duration::ZERO, 2), (Duration::from_secs(3599), 3)] {
        sleep(delay).await;
        assert_eq!(cached.fetches(), fetches);
        assert_eq!(timeout(Duration::ZERO, cached.has("k", Some("k"))).await, Ok(Ok(true)));
    }
}

#[tokio::test(start_paused = true)]
async fn unused_keys_are_forgotten_after_a_day() {
    let cached = Cached::default();
    assert_eq!(cached.has("old", Some("old")).await, Ok(true));
    sleep(Duration::from_hours(25)).await;
    let fetches = cached.fetches();
    sleep(Duration::from_hours(5)).await;
    assert_eq!(cached.fetches(), fetches);
    assert_eq!(cached.has("old", Some("new")).await, Ok(false));
}

#[tokio::test(start_paused = true)]
async fn an_unknown_key_is_looked_up_once_a_minute() {
    let cached = Cached::default();
    assert_eq!(cached.has("first", Some("first")).await, Ok(true));
    assert_eq!(cached.has("second", Some("second")).await, Ok(true));
    sleep(Duration::from_secs(58)).await;
    assert_eq!(cached.has("third", Some("third")).await, Ok(false));
    sleep(Duration::from_secs(1)).await;
    assert_eq!(cached.has("third", Some("third")).await, Ok(true));
    assert_eq!(cached.fetches(), 3);
}

#[tokio::test(start_paused = true)]
async fn cached_keys_serve_for_a_day_of_an_outage() {
    let cached = Cached::default();
    assert_eq!(cached.has("k", Some("k")).await, Ok(true));
    assert_eq!(cached.has("new", None).await, Err("down".to_owned()));
    assert_eq!(cached.has("new", None).await, Err("down".to_owned()));
    assert_eq!(cached.fetches(), 2, "a failure is not retried at once");
    sleep(Duration::from_hours(23)).await;
    assert_eq!(cached.has("k", None).await, Ok(true));
    sleep(Duration::from_mins(70)).await;
    assert_eq!(cached.has("k", None).await, Err("down".to_owned()));
    sleep(Duration::from_secs(10)).await;
    assert_eq!(cached.has("k", Some("k")).await, Ok(true));
}

#[tokio::test(start_paused = true)]
async fn callers_share_a_fetch_even_if_they_hang_up() {
    let cached = Cached::default();
    for _ in 0..5 {
        timeout(Duration::from_millis(100), cached.has("k", Some("k"))).await.unwrap_err();
    }
    assert_eq!(cached.has("k", Some("k")).await, Ok(true));
    assert_eq!(cached.fetches(), 1);
}
