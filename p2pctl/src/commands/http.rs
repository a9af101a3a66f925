//! HTTP GET requests to the node, with the CA, certificate and token of the session.
//!
//! `health` and `metrics` use it, because they print the node's HTTP endpoints instead of calling gRPC methods.

use crate::{
    error::Failure,
    output::progress::with_progress,
    session::{RATE_LIMIT_WAIT, Session, connect},
};
use p2p_client::{ConnectError, ConnectOptions, connect_error, files_error, refusal};
use reqwest::{Certificate, Client, Response, StatusCode, header::RETRY_AFTER};
use std::time::{Duration, Instant};

/// The largest accepted body, in bytes; 10,000 metric series take about 2 MB.
const MAX_BODY_BYTES: usize = 64 * 1024 * 1024;

/// Timeout of the connection that finds out whether the TLS handshake stalls.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// A response.
pub(crate) struct HttpResponse {
    pub(crate) status: StatusCode,
    pub(crate) body: String,
}

/// Requests `path` from the session's node. A rate-limited request is repeated if that is possible within `RATE_LIMIT_WAIT`.
pub(crate) async fn get(session: &Session<'_>, path: &str) -> Result<HttpResponse, Failure> {
    let mut options = session.connect_options()?;
    if !options.others.is_empty() {
        // The HTTP client takes one address, so a connection without a token finds the first node that responds.
        session.connect_to_send_token(None).await?;
        options.endpoint = session.endpoint();
        options.others.clear();
    }
    let client = client(&options, session)?;
    let started = Instant::now();
    let response = loop {
        let mut request = client.get(options.endpoint.uri(path));
        // A token that may write is not sent: this client cannot check a node's role, so the token might reach a worker. The
        // token's rights to write would not authorize these requests anyway.
        if let Some(token) = options.token.as_ref().filter(|token| !token.may_write()) {
            request = request.header("authorization", token.header().clone());
        }
        let response = match with_progress(&format!("waiting for {}", options.endpoint), request.send()).await
        {
            Ok(response) => response,
            Err(error) => return Err(failure(&error, &options, session).await),
        };
        match retry_after(&response)
            .filter(|delay| started.elapsed().saturating_add(*delay) < RATE_LIMIT_WAIT)
        {
            Some(delay) => tokio::time::sleep(delay).await,
            None => break response,
        }
    };
    let status = response.status();
    let body = read(response, &options, session).await?;
    Ok(HttpResponse { status, body })
}

/// The delay that a 429 response requests.
fn retry_after(response: &Response) -> Option<Duration> {
    let seconds = response.headers().get(RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    if response.status() == StatusCode::TOO_MANY_REQUESTS { Some(Duration::from_secs(seconds)) } else { None }
}

impl HttpResponse {
    /// The failure for an unexpected response; `expected` names the requested resource, as in "its metrics".
    pub(crate) fn failure(&self, expected: &str, session: &Session<'_>) -> Failure {
        let endpoint = session.endpoint();
        let reason = self.problem().unwrap_or_else(|| self.status.to_string());
        let message = format!("{endpoint} did not return {expected}: {reason}");
        if self.status == StatusCode::UNAUTHORIZED {
            return Failure::unauthenticated(message).hint(
                "Pass --cert FILE --key FILE of an admin, or a --token from `p2pctl token issue --view`",
            );
        }
        if self.status == StatusCode::FORBIDDEN {
            return Failure::denied(message).hint(
                "Pass --cert FILE --key FILE of an admin, or a --token from `p2pctl token issue --view`",
            );
        }
        if self.status == StatusCode::NOT_FOUND {
            return Failure::not_found(message).hint("Is this a P2P node?");
        }
        Failure::other(message)
    }

    /// The detail of an RFC 9457 problem document, or else its title.
    fn problem(&self) -> Option<String> {
        let problem: serde_json::Value = serde_json::from_str(&self.body).ok()?;
        let text = problem.get("detail").or_else(|| problem.get("title"))?;
        Some(text.as_str()?.to_owned())
    }
}

fn client(options: &ConnectOptions, session: &Session<'_>) -> Result<Client, Failure> {
    let files_failure = |error: reqwest::Error| session.connect_failure(&files_error(&error));
    // Connect directly, as gRPC does: ignore the proxies in the environment.
    let mut builder = Client::builder().no_proxy().timeout(options.timeout).connect_timeout(options.timeout);
    if let Some(path) = options.endpoint.socket() {
        builder = builder.unix_socket(path);
    }
    if !options.endpoint.is_plain() {
        let no_ca = || session.connect_failure(&ConnectError::NoCa);
        let ca_pem = options.ca_pem.as_deref().ok_or_else(no_ca)?;
        builder = builder.tls_certs_only(Certificate::from_pem_bundle(ca_pem).map_err(files_failure)?);
        if let Some(identity) = &options.identity {
            let pem = [identity.cert_pem.as_slice(), b"\n", &identity.key_pem].concat();
            builder = builder.identity(reqwest::Identity::from_pem(&pem).map_err(files_failure)?);
        }
    }
    builder.build().map_err(files_failure)
}

/// Reads the body, of at most `MAX_BODY_BYTES`.
async fn read(
    mut response: Response,
    options: &ConnectOptions,
    session: &Session<'_>,
) -> Result<String, Failure> {
    let mut body = Vec::new();
    loop {
        match response.chunk().await {
            Ok(Some(chunk)) if body.len() + chunk.len() <= MAX_BODY_BYTES => body.extend_from_slice(&chunk),
            Ok(Some(_)) => {
                return Err(Failure::other(format!("the response is larger than {MAX_BODY_BYTES} bytes")));
            }
            Ok(None) => return Ok(String::from_utf8_lossy(&body).into_owned()),
            Err(error) => return Err(failure(&error, options, session).await),
        }
    }
}

/// Explains a failed request. If the node seems unreachable, a second connection finds out whether it refuses the certificate.
async fn failure(error: &reqwest::Error, options: &ConnectOptions, session: &Session<'_>) -> Failure {
    let endpoint = &options.endpoint;
    if error.is_timeout() {
        // reqwest does not say which step has timed out.
        let probe_options = ConnectOptions { timeout: options.timeout.min(STALL_TIMEOUT), ..options.clone() };
        if let Err(stalled @ ConnectError::Stalled { .. }) = connect(&probe_options).await {
            return session.connect_failure(&stalled);
        }
    }
    if error.is_timeout() && !error.is_connect() {
        return Failure::timed_out(format!("{endpoint} did not answer within {:?}", options.timeout))
            .hint("Use --timeout to wait longer");
    }
    let error = connect_error(error, endpoint);
    let refused = match error {
        ConnectError::Unreachable { .. } => refusal(options).await,
        ConnectError::NoCa
        | ConnectError::Files { .. }
        | ConnectError::Tls { .. }
        | ConnectError::Stalled { .. }
        | ConnectError::TimedOut { .. } => None,
    };
    session.connect_failure(&refused.unwrap_or(error))
}
