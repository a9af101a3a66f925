//! `p2pctl token issue`

use crate::{
    error::{Exit, Failure, Outcome},
    output::{
        Output, printable,
        time::{relative, unix_now},
    },
    session::Session,
};
use clap::Args;
use p2p_client::Connection;
use p2p_core::{Scope, Subject, policy::NameGlob};
use p2p_proto::v1::{AccessTokenInfo, IssueTokenRequest};
use serde::Serialize;
use std::time::Duration;

const ISSUE_TOKEN: &str = "p2p.v1.AuthService/IssueToken";

/// Issues an access token and prints it to stdout
///
/// Use it to let a program or person without a certificate call certain methods through any node. Anyone who
/// has the token can use it until it expires, so choose the narrowest scope and the shortest lifetime that work.
/// A token whose scope names p2p.v1.AuthService/IssueToken can issue other tokens, whose scope and lifetime
/// cannot exceed its own. Only coordinators issue tokens; if necessary, p2pctl finds one.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl token issue --subject ci --scope shop.Orders/Get --scope 'shop.Stock/*'
  p2pctl token issue --subject viewer --scope p2p.v1.ClusterService/ListNodes
  p2pctl token issue --subject ci --ttl 1h --scope 'shop.*' \\
      --scope p2p.v1.AuthService/IssueToken | tee ci.token
  p2pctl --token @ci.token token issue --subject ci-job-7 \\
      --scope shop.Orders/Get --ttl 10m")]
pub(crate) struct IssueArgs {
    /// Name of the token's holder, as services, logs and revocations show it
    #[arg(long, value_name = "NAME")]
    subject: Subject,
    /// Methods that the token can call: shop.Orders/Get, 'shop.Orders/*', 'shop.*' or '*'; the last two
    /// never match p2p. and grpc. services
    #[arg(long, value_name = "GLOB", required = true, num_args = 1..)]
    scope: Vec<String>,
    /// Lifetime of the token, as in 15m, 24h or 30d
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = ttl)]
    ttl: Duration,
    /// Let the token issue others, but only for these subjects, as in 'ci-*'; the cluster's policy honours no other subject
    /// that it gives out
    #[arg(long, value_name = "GLOB", num_args = 1..)]
    may_issue: Vec<NameGlob>,
}

/// The structured output.
#[derive(Serialize)]
struct Issued<'a> {
    token: &'a str,
    #[serde(flatten)]
    info: &'a AccessTokenInfo,
}

fn ttl(text: &str) -> Result<Duration, String> {
    let ttl = p2p_node::config::parse_duration(text).map_err(|error| error.to_string())?;
    if ttl < Duration::from_secs(1) {
        Err("expected a duration of at least 1s, as in 24h".to_owned())
    } else {
        Ok(ttl)
    }
}

/// Runs the verb.
pub(crate) async fn run(args: &IssueArgs, session: &Session<'_>, output: &Output) -> Outcome {
    // One --scope may hold several globs, like the scope in the token.
    let mut globs: Vec<&str> = args.scope.iter().flat_map(|text| text.split_whitespace()).collect();
    if !args.may_issue.is_empty() && !globs.contains(&ISSUE_TOKEN) {
        globs.push(ISSUE_TOKEN);
    }
    let scope = Scope::parse(&globs).map_err(|error| Failure::usage(format!("--scope: {error}")))?;
    let request = IssueTokenRequest {
        subject: args.subject.to_string(),
        scope: scope.globs().iter().map(ToString::to_string).collect(),
        ttl_seconds: args.ttl.as_secs(),
        may_issue: args.may_issue.iter().map(ToString::to_string).collect(),
    };
    let issue = async |connection: &Connection| connection.issue_token(request.clone()).await;
    let issued = session.at_any_coordinator(output, issue).await?;
    let info = issued.info.unwrap_or_default();
    if info.may_issue.len() < args.may_issue.len() {
        return Err(Failure::other("the coordinator is too old for --may-issue; upgrade it"));
    }
    output.note(&hint(&info, unix_now()));
    let body = Issued { token: &issued.token, info: &info };
    // The response may come from any node and hold control characters.
    output.object("AccessToken", &body, |_| printable(&issued.token) + "\n")?;
    Ok(Exit::Success)
}

fn hint(info: &AccessTokenInfo, now: i64) -> String {
    format!(
        "{} can call {} with this token. It expires {}; its id is {}\nKeep it secret. Pass it with --token or \
         as `authorization: Bearer TOKEN`",
        info.subject,
        info.scope.join(", "),
        relative(info.expires_at.as_ref(), now),
        info.jti
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::Timestamp;

    #[test]
    fn the_hint_says_who_may_do_what_until_when() {
        let info = AccessTokenInfo {
            jti: "ab".into(),
            subject: "ci".into(),
            scope: vec!["shop.*".into(), "bank.Ledger/Read".into()],
            expires_at: Some(Timestamp { seconds: 3_700, nanos: 0 }),
            ..AccessTokenInfo::default()
        };
        let hint = hint(&info, 100);
        assert!(
            hint.starts_with(
                "ci can call shop.*, bank.Ledger/Read with this token. It expires in 1h; its id is ab\n"
            ),
            "{hint}"
        );
    }
}
