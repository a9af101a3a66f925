//! `p2pctl token exchange`

use super::{github, issue};
use crate::{
    error::{Failure, Outcome},
    output::{Output, progress::with_progress},
    session::{Session, TokenSource, WAITING},
};
use clap::{Args, builder::NonEmptyStringValueParser};
use p2p_client::{CallError, ErrorKind};
use p2p_proto::v1::ExchangeTokenRequest;

/// Exchanges a CI job's ID token for an access token, and prints the access token to stdout
///
/// Use it in GitHub Actions or GitLab CI, so that the pipeline stores no token for your cluster. The rules
/// in the coordinator's token_exchange setting decide which jobs get a token, and what that token can do.
///
/// The job needs the cluster's CA certificate and the address of a coordinator. p2pctl never sends the ID
/// token to a worker.
///
/// In GitHub Actions, give the job the permission `id-token: write`, and pass --audience. In GitLab CI, list
/// P2PCTL_ID_TOKEN under the job's id_tokens.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl token exchange --audience shop-prod-deploy
  p2pctl token exchange --id-token @id.token -o json | jq .expires_at")]
pub(crate) struct ExchangeArgs {
    /// Audience of the coordinator's rule. Without --id-token, p2pctl requests an ID token for this audience
    /// from GitHub Actions
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    audience: Option<String>,
    /// OpenID Connect ID token to exchange. @FILE reads a file, and - reads stdin
    #[arg(long, env = "P2PCTL_ID_TOKEN", hide_env_values = true, value_name = "@FILE|-")]
    #[arg(allow_hyphen_values = true)]
    id_token: Option<TokenSource>,
}

/// Runs the verb.
pub(super) async fn run(args: &ExchangeArgs, session: &Session<'_>, output: &Output) -> Outcome {
    output.prepare_for_secret()?;
    let request = ExchangeTokenRequest {
        id_token: id_token(args, output).await?,
        audience: args.audience.clone().unwrap_or_default(),
    };
    let coordinator = session.connect_to_send_id_token().await?;
    let issued = with_progress(WAITING, coordinator.exchange_token(request)).await;
    let issued = issued.map_err(|error| failure(&error, session))?;
    issue::print(&issued.token, &issued.info.unwrap_or_default(), output)
}

async fn id_token(args: &ExchangeArgs, output: &Output) -> Result<String, Failure> {
    if let Some(source) = &args.id_token {
        let token = source.read()?;
        if token.is_empty() {
            return Err(Failure::usage("the ID token is empty"));
        }
        return Ok(token);
    }
    let Some(actions) = github::TokenService::of_this_job() else {
        return Err(Failure::usage("this job has no ID token")
            .hint("In GitHub Actions, add `id-token: write` to the job's permissions")
            .hint("In GitLab CI, list P2PCTL_ID_TOKEN under the job's id_tokens")
            .hint("Elsewhere, pass --id-token @FILE"));
    };
    let Some(audience) = &args.audience else {
        return Err(Failure::usage("--audience is required to request an ID token from GitHub Actions"));
    };
    actions.request(audience, output).await
}

/// The failure for `error`. The usual advice is about the caller's access token or certificate, which an exchange
/// does not need.
fn failure(error: &CallError, session: &Session<'_>) -> Failure {
    let message = error.to_string();
    let is_about_id_token = error.detail("credential").is_some();
    match error.kind() {
        // The user must copy the subject from this message, and GitHub's subjects look like URLs with a login.
        ErrorKind::Denied if is_about_id_token => Failure::denied(message)
            .verbatim()
            .hint("The coordinator's log names the claim that differs, in the line `token exchange refused`"),
        ErrorKind::Unauthenticated if is_about_id_token => Failure::unauthenticated(message),
        ErrorKind::Unreachable if is_about_id_token => Failure::unreachable(message).hint(
            "The coordinator must reach the issuer over HTTPS. Check the issuer's status, the coordinator's \
             https_proxy and the rule's ca_file. After a failure, the coordinator waits 10 s before it asks again",
        ),
        ErrorKind::Denied
        | ErrorKind::Unauthenticated
        | ErrorKind::Unreachable
        | ErrorKind::Tls
        | ErrorKind::NotFound
        | ErrorKind::DeadlineExceeded
        | ErrorKind::Other => session.call_failure(error),
    }
}
