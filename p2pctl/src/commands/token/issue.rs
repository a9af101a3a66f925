//! `p2pctl token issue`

use crate::{
    error::{Exit, Failure, Outcome},
    output::{Output, printable},
    session::Session,
};
use clap::{ArgGroup, Args};
use p2p_auth::{Access, access_of, rights::flag_for};
use p2p_client::Connection;
use p2p_policy::NameGlob;
use p2p_proto::v1::{AccessTokenInfo, IssueTokenRequest};
use p2p_types::{
    Scope, ServiceName, Subject,
    method::is_reserved,
    rights::{ISSUE_TOKEN, Permissions, Right, parse_deployable},
    scope::MethodGlob,
    suggest::nearest,
    unix::{relative, unix_now},
};
use prost_reflect::DescriptorPool;
use serde::Serialize;
use std::time::Duration;

/// Issues an access token and prints it to stdout
///
/// Use it to give access to an application or a person without a certificate. A token can allow calling
/// services, viewing the cluster, deploying, or changing the policy.
///
/// Anyone who has the token can use it until it expires. Choose the narrowest scope and the shortest lifetime
/// that you need.
///
/// If the scope includes p2p.v1.AuthService/IssueToken, the holder can issue more tokens. The new tokens
/// cannot have a wider scope or a longer lifetime than the holder's token.
///
/// Only coordinators issue tokens. If necessary, p2pctl finds a coordinator automatically.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl token issue --subject ci --scope shop.Orders/Get --scope 'shop.Stock/*'
  p2pctl token issue --subject oncall --view
  p2pctl token issue --subject ci --deploy shop-api
  p2pctl token issue --subject ci --ttl 1h --scope 'shop.*' \\
      --scope p2p.v1.AuthService/IssueToken > ci.token
  p2pctl --token @ci.token token issue --subject ci-job-7 \\
      --scope shop.Orders/Get --ttl 10m")]
#[command(group = ArgGroup::new("grants").required(true).multiple(true))]
pub(crate) struct IssueArgs {
    /// Name of the token's holder, as shown to services, in logs and in revocations
    #[arg(long, value_name = "NAME")]
    subject: Subject,
    /// Methods that the holder may call, such as shop.Orders/Get, shop.Orders, 'shop.*' or '*'. Patterns such
    /// as 'shop.*' and '*' never match the built-in p2p. and grpc. services
    #[arg(long, value_name = "GLOB", group = "grants", num_args = 1..)]
    scope: Vec<String>,
    /// Allow the holder to use the web UI (/ui), top, doctor and the commands that list or explain
    #[arg(long, group = "grants")]
    view: bool,
    /// Allow the holder to drain and enable this service; may be repeated
    #[arg(long, value_name = "NAME", group = "grants", value_parser = parse_deployable)]
    deploy: Vec<ServiceName>,
    /// Allow the holder to use every `p2pctl policy` command
    #[arg(long, group = "grants")]
    policy: bool,
    /// Lifetime of the token, such as 15m, 24h or 30d
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = ttl)]
    ttl: Duration,
    /// Allow the holder to issue tokens for the subjects that match this pattern, such as 'ci-*'. The
    /// cluster's policy ignores any other subject in a token that the holder issues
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
    let ttl = p2p_config::parse_duration(text).map_err(|error| error.to_string())?;
    if ttl < Duration::from_secs(1) {
        Err("expected a duration of at least 1s, as in 24h".to_owned())
    } else {
        Ok(ttl)
    }
}

/// The scope that the flags request.
fn scope(args: &IssueArgs) -> Result<Scope, Failure> {
    let permissions = Permissions {
        scope: args.scope.clone(),
        view: args.view,
        deploy: args.deploy.clone(),
        policy: args.policy,
    };
    let mut globs = permissions.globs();
    // `--may-issue` would be useless without the right to call the method that issues tokens.
    if !args.may_issue.is_empty() && !globs.iter().any(|glob| glob == ISSUE_TOKEN) {
        globs.push(ISSUE_TOKEN.to_owned());
    }
    let scope = Scope::parse(&globs).map_err(|error| Failure::usage(format!("--scope: {error}")))?;
    scope.check_rights().map_err(|error| Failure::usage(error.to_string()))?;
    Ok(scope)
}

/// Runs the verb.
pub(crate) async fn run(args: &IssueArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let scope = scope(args)?;
    output.prepare_for_secret()?;
    let request = IssueTokenRequest {
        subject: args.subject.to_string(),
        scope: scope.globs().iter().map(ToString::to_string).collect(),
        ttl_seconds: args.ttl.as_secs(),
        may_issue: args.may_issue.iter().map(ToString::to_string).collect(),
    };
    let issue = async |connection: &Connection| connection.issue_token(request.clone()).await;
    // Over TLS, a token that may write is requested only of a node that presents a coordinator's certificate.
    let issued = if scope.may_write() {
        session.at_coordinator(output, issue).await?
    } else {
        session.at_any_coordinator(output, issue).await?
    };
    let info = issued.info.unwrap_or_default();
    print(&issued.token, &info, output)
}

/// Prints a new token to stdout, and what it allows to stderr.
pub(super) fn print(token: &str, info: &AccessTokenInfo, output: &Output) -> Outcome {
    for warning in info.scope.iter().filter_map(|glob| unusable_reason(&glob.parse().ok()?)) {
        output.note(&format!("warning: {warning}"));
    }
    output.note(&hint(info, unix_now()));
    // The response may come from any node and hold control characters.
    output.object("AccessToken", &Issued { token, info }, |_| printable(token) + "\n")?;
    Ok(Exit::Success)
}

/// The reason why no token can use `glob`. `None` if a token can use it, or if it names no built-in methods.
fn unusable_reason(glob: &MethodGlob) -> Option<String> {
    let text = glob.to_string();
    if !is_reserved(&text) || Right::of(glob).is_some() {
        return None;
    }
    let mut paths = Vec::new();
    for service in DescriptorPool::decode(p2p_proto::DESCRIPTORS).ok()?.services() {
        paths.extend(service.methods().map(|method| format!("{}/{}", service.full_name(), method.name())));
    }
    let mut matching = paths.iter().filter(|path| glob.matches(path)).peekable();
    let Some(first) = matching.peek().copied() else {
        let suggestion =
            nearest(&text, paths.iter().map(String::as_str)).map(|path| format!("; did you mean {path}?"));
        return Some(format!("{glob} matches no built-in method{}", suggestion.unwrap_or_default()));
    };
    if !matching.all(|path| matches!(access_of(path), Access::Admin | Access::Node)) {
        return None;
    }
    Some(match flag_for(first) {
        Some(flag) => format!("no token can call {glob} by its --scope; use {flag}"),
        None => format!("no token can call {glob}, which takes a certificate"),
    })
}

/// What a token with the scope `globs` can do, in words. Globs that no token can use are left out.
fn abilities(globs: &[String]) -> String {
    let mut abilities = Vec::new();
    let mut methods = Vec::new();
    for glob in
        globs.iter().filter_map(|glob| glob.parse().ok()).filter(|glob| unusable_reason(glob).is_none())
    {
        match Right::of(&glob) {
            Some(Right::View) => abilities.push("view the cluster".to_owned()),
            Some(Right::Deploy(service)) => abilities.push(format!("deploy {service}")),
            Some(Right::Policy) => abilities.push("change the policy".to_owned()),
            None => methods.push(glob.to_string()),
        }
    }
    if !methods.is_empty() {
        abilities.push(format!("call {}", methods.join(", ")));
    }
    if abilities.is_empty() { "do nothing".to_owned() } else { abilities.join(" and ") }
}

fn hint(info: &AccessTokenInfo, now: i64) -> String {
    format!(
        "{} can {} with this token. It expires {}; its id is {}\nKeep it secret. Pass it with --token or \
         as `authorization: Bearer TOKEN`",
        info.subject,
        abilities(&info.scope),
        relative(info.expires_at.as_ref(), now),
        info.jti
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scope_that_no_token_can_use_is_explained() {
        let reason = |glob: &str| unusable_reason(&glob.parse().unwrap()).unwrap_or_default();
        assert!(reason("p2p.v1.ClusterService/Evict").ends_with("takes a certificate"));
        assert!(reason("p2p.v1.GossipService/*").ends_with("takes a certificate"));
        assert!(reason("p2p.v1.PolicyService/ApplyPolicy").ends_with("use --policy"));
        assert!(reason("p2p.v1.ClusterService/ListNode").ends_with("ListNodes?"));
        for usable in ["p2p.v1.ClusterService/*", "p2p.view/*", "shop.*", "grpc.health.v1.Health/List"] {
            assert_eq!(reason(usable), "");
        }
    }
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
