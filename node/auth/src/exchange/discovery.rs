//! Fetches the keys of an issuer, by way of its discovery document (OpenID Connect Discovery, section 4).

use super::{id_token::shortened, key_set::KeySet};
use p2p_config::exchange::ExchangeRule;
use reqwest::{Certificate, Client};
use serde::Deserialize;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

/// The time limit of each of the two requests.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum size of a response, in bytes. The key set of GitHub has about 8 KiB.
const MAX_RESPONSE_BYTES: usize = 256 * 1024;

/// An issuer, and the CAs that vouch for its server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Provider {
    issuer: String,
    ca_file: Option<PathBuf>,
}

#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
}

impl Provider {
    pub(super) fn of(rule: &ExchangeRule) -> Self {
        Self { issuer: rule.issuer.clone(), ca_file: rule.ca_file.clone() }
    }

    /// Fetches the keys, and logs a failure: while cached keys serve, no caller learns of it.
    pub(super) async fn fetch_keys(self) -> Result<KeySet, String> {
        let result = self.discover_keys().await;
        if let Err(error) = &result {
            p2p_runtime::warn!(
                issuer = self.issuer,
                error,
                "the keys of an ID token issuer cannot be fetched"
            );
        }
        result
    }

    async fn discover_keys(&self) -> Result<KeySet, String> {
        let ca_file = self.ca_file.clone();
        let client = tokio::task::spawn_blocking(move || client(ca_file.as_deref())).await;
        let client = client.map_err(|error| error.to_string())??;

        let url = format!("{}/.well-known/openid-configuration", self.issuer.trim_end_matches('/'));
        let document = get(&client, &url).await.map_err(|why| format!("{url}: {why}"))?;
        let Ok(Discovery { issuer, jwks_uri }) = serde_json::from_slice(&document) else {
            return Err(format!("{url}: the response is not a JSON object with issuer and jwks_uri"));
        };
        if issuer != self.issuer {
            return Err(format!("{url} names another issuer: {:?}", shortened(&issuer)));
        }
        let shown = format!("jwks_uri {:?}", shortened(&jwks_uri));
        if !jwks_uri.starts_with("https://") {
            return Err(format!("{shown} is not an https:// URL"));
        }
        let key_set = get(&client, &jwks_uri).await.map_err(|why| format!("{shown}: {why}"))?;
        KeySet::parse(&key_set).map_err(|why| format!("{shown}: {why}"))
    }
}

/// Reads the certificates of a rule's `ca_file`. Blocks.
pub fn read_cas(path: &Path) -> Result<Vec<Certificate>, String> {
    let pem = p2p_identity::pem::read(path).map_err(|error| format!("ca_file: {error}"))?;
    match Certificate::from_pem_bundle(&pem) {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) | Err(_) => Err(format!("ca_file: {} is not a file of PEM certificates", path.display())),
    }
}

/// A client that follows `https_proxy` and `no_proxy`. Each fetch has a new one, which reads the CAs again. Blocks.
fn client(ca_file: Option<&Path>) -> Result<Client, String> {
    let mut builder = Client::builder().https_only(true).timeout(TIMEOUT).user_agent("p2p-node");
    if let Some(path) = ca_file {
        builder = builder.tls_certs_only(read_cas(path)?);
    }
    builder.build().map_err(cause_of)
}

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
    p2p_transport::error_chain(&error.without_url())
}
