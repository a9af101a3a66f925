//! Requests an ID token from GitHub Actions.
//!
//! An ID token is a short-lived OpenID Connect token in which GitHub attests the job's repository and workflow. `token exchange`
//! trades it for an access token, so that the job stores no secret. Its *audience* names whom it is meant for, and must match
//! that of a coordinator's rule.

use crate::{
    error::Failure,
    output::{Output, progress::with_progress},
};
use p2p_types::{error_chain, redact};
use reqwest::{Client, Url};
use serde::Deserialize;
use std::{env, time::Duration};

/// The time limit of one request.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The delays between attempts. The service fails now and then, also with 403 for a job that has just started.
const DELAYS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(4)];
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// Where a job with the permission `id-token: write` gets ID tokens.
pub(super) struct TokenService {
    url: String,
    bearer: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Response {
    /// The ID token.
    value: String,
    /// The reason why there is no ID token.
    message: String,
}

impl TokenService {
    /// The service that the runner has named in the environment, if any.
    pub(super) fn of_this_job() -> Option<Self> {
        let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
        Some(Self {
            url: variable("ACTIONS_ID_TOKEN_REQUEST_URL")?,
            bearer: variable("ACTIONS_ID_TOKEN_REQUEST_TOKEN")?,
        })
    }

    /// Requests an ID token for `audience`.
    pub(super) async fn request(&self, audience: &str, output: &Output) -> Result<String, Failure> {
        let mut url = Url::parse(&self.url)
            .map_err(|error| Failure::usage(format!("ACTIONS_ID_TOKEN_REQUEST_URL: {error}")))?;
        url.query_pairs_mut().append_pair("audience", audience);
        let mut delays = DELAYS.into_iter();
        loop {
            let failure = match with_progress("requesting an ID token", self.attempt(url.clone())).await {
                Ok(token) => return Ok(token),
                Err(reason) => format!("GitHub Actions gave no ID token: {reason}"),
            };
            let Some(delay) = delays.next() else { return Err(Failure::unreachable(failure)) };
            output.note(&format!("{}; trying again in {delay:?}", redact::message(&failure)));
            tokio::time::sleep(delay).await;
        }
    }

    async fn attempt(&self, url: Url) -> Result<String, String> {
        let cause = |error: reqwest::Error| error_chain(&error.without_url());
        let client = Client::builder().timeout(TIMEOUT).user_agent("p2pctl").build().map_err(cause)?;
        let mut response = client.get(url).bearer_auth(&self.bearer).send().await.map_err(cause)?;
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(cause)? {
            body.extend_from_slice(&chunk);
            if body.len() > MAX_RESPONSE_BYTES {
                return Err("its response is too large".to_owned());
            }
        }
        let Response { value, message } = serde_json::from_slice(&body).unwrap_or_default();
        if response.status().is_success() && !value.is_empty() {
            return Ok(value);
        }
        Err(format!("status {} {}", response.status(), message.escape_debug()).trim_end().to_owned())
    }
}
