//! Requests an ID token from GitHub Actions.

use crate::{
    error::Failure,
    output::{Output, progress::waiting},
};
use p2p_transport::error_chain;
use reqwest::{Client, StatusCode, Url};
use serde::Deserialize;
use std::{env, time::Duration};

/// The time limit of one request.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The pauses between attempts. GitHub's own toolkit also retries, because the service fails now and then.
const PAUSES: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(4)];
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// Where a job with the permission `id-token: write` gets ID tokens.
pub(super) struct TokenService {
    url: String,
    bearer: String,
}

#[derive(Deserialize)]
struct Response {
    value: String,
}

enum RequestError {
    /// Another attempt may succeed.
    Transient(String),
    Permanent(String),
}

impl From<reqwest::Error> for RequestError {
    fn from(error: reqwest::Error) -> Self {
        Self::Transient(error_chain(&error.without_url()))
    }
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
        let failed = |why: &str| format!("GitHub Actions gave no ID token: {why}");
        let mut pauses = PAUSES.into_iter();
        loop {
            let why = match waiting("requesting an ID token", self.attempt(url.clone())).await {
                Ok(token) => return Ok(token),
                Err(RequestError::Permanent(why)) => return Err(Failure::other(failed(&why))),
                Err(RequestError::Transient(why)) => why,
            };
            let Some(pause) = pauses.next() else { return Err(Failure::unreachable(failed(&why))) };
            output.note(&format!("{}; trying again in {pause:?}", failed(&why)));
            tokio::time::sleep(pause).await;
        }
    }

    async fn attempt(&self, url: Url) -> Result<String, RequestError> {
        let client = Client::builder().timeout(TIMEOUT).user_agent("p2pctl").build()?;
        let mut response = client.get(url).bearer_auth(&self.bearer).send().await?;
        let status = response.status();
        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            return Err(RequestError::Transient(format!("status {status}")));
        }
        if !status.is_success() {
            return Err(RequestError::Permanent(format!("status {status}")));
        }
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            body.extend_from_slice(&chunk);
            if body.len() > MAX_RESPONSE_BYTES {
                return Err(RequestError::Permanent("its response is too large".to_owned()));
            }
        }
        match serde_json::from_slice(&body) {
            Ok(Response { value }) => Ok(value),
            Err(_) => Err(RequestError::Permanent("its response holds no token".to_owned())),
        }
    }
}
