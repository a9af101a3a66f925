//! Fetches the keys of an issuer, by way of its discovery document (OpenID Connect Discovery, section 4).
//!
//! An *issuer* is a service, such as GitHub Actions, that signs ID tokens for CI jobs. A coordinator needs the issuer's public
//! keys to verify such a token before it exchanges the token for an access token.

use super::{id_token::shortened, key_cache::Issuer, key_set::KeySet};
use http::HeaderValue;
use p2p_config::exchange::ExchangeRule;
use p2p_transport::connect::ProxyEnv;
use reqwest::{Certificate, Client, Proxy, Url};
use rustls::CertificateError;
use serde::Deserialize;
use std::{
    error::Error,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

/// The time limit of each of the two requests.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum size of a response, in bytes. The key set of GitHub has about 8 KiB.
const MAX_RESPONSE_BYTES: usize = 256 * 1024;

/// An issuer, and the CAs that verify its server's certificate.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OidcProvider {
    issuer: String,
    ca_file: Option<PathBuf>,
}

#[derive(Deserialize)]
struct DiscoveryDocument {
    issuer: String,
    jwks_uri: String,
}

impl Issuer for OidcProvider {
    /// Fetches the keys, and logs a failure: while cached keys are used, no caller learns of the failure.
    async fn fetch_keys(&self) -> Result<KeySet, String> {
        let result = self.discover_keys().await;
        if let Err(error) = &result {
            p2p_types::warn!(issuer = self.issuer, error, "the keys of an ID token issuer cannot be fetched");
        }
        result
    }
}

impl OidcProvider {
    pub(super) fn of(rule: &ExchangeRule) -> Self {
        Self { issuer: rule.issuer.clone(), ca_file: rule.ca_file.clone() }
    }

    /// Fetches the discovery document, and then the key set that it names.
    async fn discover_keys(&self) -> Result<KeySet, String> {
        let provider = self.clone();
        let client = tokio::task::spawn_blocking(move || provider.client()).await;
        let client = client.map_err(|error| error.to_string())??;

        let url = format!("{}/.well-known/openid-configuration", self.issuer.trim_end_matches('/'));
        let document = get(&client, &url).await.map_err(|reason| format!("{url}: {reason}"))?;
        let Ok(DiscoveryDocument { issuer, jwks_uri }) = serde_json::from_slice(&document) else {
            return Err(format!("{url}: the response is not a JSON object with issuer and jwks_uri"));
        };
        if issuer != self.issuer {
            return Err(format!("{url} names another issuer: {:?}", shortened(&issuer)));
        }
        let source_name = format!("jwks_uri {:?}", shortened(&jwks_uri));
        if !jwks_uri.starts_with("https://") {
            return Err(format!("{source_name} is not an https:// URL"));
        }
        let key_set = get(&client, &jwks_uri).await.map_err(|reason| format!("{source_name}: {reason}"))?;
        KeySet::parse(&key_set).map_err(|reason| format!("{source_name}: {reason}"))
    }

    /// Each fetch has a new client, which reads the CAs again. Blocks.
    fn client(&self) -> Result<Client, String> {
        let mut builder =
            Client::builder().https_only(true).timeout(TIMEOUT).user_agent("p2p-node").no_proxy();
        if let Some(proxy) = self.proxy(|name| std::env::var(name).ok())? {
            builder = builder.proxy(proxy);
        }
        if let Some(path) = &self.ca_file {
            let cas = read_cas(path).map_err(|error| {
                // Only the log gets the path: anybody can send a token that names this issuer.
                p2p_types::warn!(issuer = self.issuer, error, "the CAs of an ID token issuer cannot be read");
                "the ca_file of its rule cannot be used; the coordinator's log says why".to_owned()
            })?;
            builder = builder.tls_certs_only(cas);
        }
        builder.build().map_err(cause_of)
    }

    /// The proxy that the node's environment names, by the rules for connections to other nodes. reqwest has other rules.
    fn proxy(&self, variable: impl Fn(&str) -> Option<String>) -> Result<Option<Proxy>, String> {
        let Some(env) = ProxyEnv::read(variable) else { return Ok(None) };
        let server = match env.server() {
            Ok(server) => server,
            // An invalid proxy setting is no error for an issuer that is exempt from the proxy.
            Err(_) if self.issuer.parse().is_ok_and(|issuer| is_exempt(&env, &issuer)) => return Ok(None),
            Err(reason) => return Err(reason),
        };
        let address = format!("http://{}", server.authority);
        let mut proxy =
            Proxy::custom(move |url| if is_exempt(&env, url) { None } else { Some(address.clone()) });
        if let Some(credentials) = server.credentials {
            let header = HeaderValue::try_from(format!("Basic {credentials}")).expect("Base64 fits a header");
            proxy = proxy.custom_http_auth(header);
        }
        Ok(Some(proxy))
    }
}

/// Whether the environment exempts the host of `url` from the proxy.
fn is_exempt(env: &ProxyEnv, url: &Url) -> bool {
    url.host_str().is_some_and(|host| env.exempts(host.trim_matches(['[', ']'])))
}

/// Reads the certificates of a rule's `ca_file`. Blocks.
pub fn read_cas(path: &Path) -> Result<Vec<Certificate>, String> {
    let pem = p2p_identity::pem::read(path).map_err(|error| format!("ca_file: {error}"))?;
    match Certificate::from_pem_bundle(&pem) {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) | Err(_) => Err(format!("ca_file: {} is not a file of PEM certificates", path.display())),
    }
}

/// The body of a successful GET of `url`, up to [`MAX_RESPONSE_BYTES`].
async fn get(client: &Client, url: &str) -> Result<Vec<u8>, String> {
    let mut response = client.get(url).send().await.map_err(cause_of)?;
    if !response.status().is_success() {
        return Err(format!("status {}", response.status()));
    }
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(cause_of)? {
        if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
            return Err(format!("the response is larger than {MAX_RESPONSE_BYTES} bytes"));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

/// `error` with its sources, since reqwest's own message names no cause.
fn cause_of(error: reqwest::Error) -> String {
    if error.is_timeout() {
        return format!("no response within {} s", TIMEOUT.as_secs());
    }
    if let Some(refusal) = certificate_error(&error) {
        return format!("the server's certificate {}", explain(refusal));
    }
    p2p_types::error_chain(&error.without_url())
}

/// The TLS certificate error among the sources of `error`, if there is one.
fn certificate_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a CertificateError> {
    if let Some(rustls::Error::InvalidCertificate(refusal)) = error.downcast_ref() {
        return Some(refusal);
    }
    // The `source` of an I/O error skips the error that it wraps.
    match error.downcast_ref::<io::Error>() {
        Some(wrapper) => certificate_error(wrapper.get_ref()?),
        None => certificate_error(error.source()?),
    }
}

/// What is wrong with a certificate, as the end of a sentence.
fn explain(refusal: &CertificateError) -> String {
    #[expect(clippy::wildcard_enum_match_arm, reason = "foreign, non-exhaustive enum")]
    match refusal {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "is from a CA that the coordinator does not trust; set the rule's ca_file to that CA".to_owned()
        }
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("expired on {}", p2p_identity::rfc3339(*not_after))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid until {}", p2p_identity::rfc3339(*not_before))
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "does not list the URL's host among its subject alternative names".to_owned()
        }
        // The verifier's own error type is not exported.
        CertificateError::Other(other) if other.to_string().contains("CaUsedAsEndEntity") => {
            "is that of a CA; give the server one with basicConstraints CA:FALSE".to_owned()
        }
        other => format!("cannot be used: {other}"),
    }
}
