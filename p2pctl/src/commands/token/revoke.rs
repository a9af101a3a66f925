//! `p2pctl token revoke`

use crate::{
    error::{Exit, Failure, Outcome},
    output::Output,
    session::{Session, TokenSource},
};
use clap::Args;
use p2p_client::{Connection, Endpoint, Token};
use p2p_proto::{
    Timestamp,
    v1::{RevocationInfo, RevokeSubject, RevokeTokenRequest, revoke_token_request::What},
};
use p2p_types::{
    Subject,
    unix::{relative, unix_now},
};
use serde::Serialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

/// Revokes access tokens on all nodes, permanently
///
/// Use it when a token has leaked, or to revoke all tokens of a subject. Select the tokens with --jti,
/// --token or --subject. You need an admin certificate.
///
/// When the command returns, the revocation is saved on a coordinator's disk. Within a second, every node
/// rejects calls with the token and closes the connections that used the token.
///
/// The command does not ask for confirmation, because a leak is urgent and a new token is easy to issue.
#[derive(Debug, Args)]
#[command(override_usage = "p2pctl token revoke --subject NAME | --jti ID | --token TOKEN")]
#[command(after_help = "\
Examples:
  p2pctl token revoke --jti 6f0d2c1e9b8a47d5a3c4e5f600112233
  p2pctl token revoke --token @leaked.token
  p2pctl token revoke --subject ci
  p2pctl token revoke --subject ci --before 2h")]
pub(crate) struct RevokeArgs {
    /// Id of the token, as shown by `token inspect`
    #[arg(long, value_name = "ID")]
    jti: Option<String>,
    /// Token to revoke. @FILE reads a file, and - reads stdin. P2PCTL_TOKEN is ignored
    #[arg(long, value_name = "TOKEN|@FILE|-", allow_hyphen_values = true)]
    token: Option<TokenSource>,
    /// Revoke all tokens of this subject, including tokens that are issued within the next minute
    #[arg(long, value_name = "NAME")]
    subject: Option<Subject>,
    /// Also revoke tokens that are issued before this time. Give a date such as 2026-12-24T18:00:00Z, or a
    /// duration from now such as 2h
    #[arg(long, value_name = "TIME", requires = "subject", value_parser = before)]
    before: Option<i64>,
}

/// The structured output.
#[derive(Serialize)]
struct Revoked<'a> {
    what: &'a str,
    name: &'a str,
    before: Option<String>,
    expires_at: Option<String>,
}

fn time(at: &Option<Timestamp>) -> Option<String> {
    at.as_ref().map(|at| rfc3339(at.seconds))
}

/// Parses `--before`, a future date or a duration from now, into Unix seconds.
fn before(text: &str) -> Result<i64, String> {
    if let Ok(time) = OffsetDateTime::parse(text, &Rfc3339) {
        let time = time.unix_timestamp();
        return if time > unix_now() { Ok(time) } else { Err("the time must be in the future".to_owned()) };
    }
    let ahead = p2p_config::parse_duration(text)
        .map_err(|_| "expected a time as in 2026-12-24T18:00:00Z, or a duration, as in 2h".to_owned())?;
    Ok(unix_now().saturating_add_unsigned(ahead.as_secs()))
}

/// Runs the verb.
pub(crate) async fn run(args: &RevokeArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let request = RevokeTokenRequest { what: Some(revocation_target(args, session)?) };
    let revoke = async |connection: &Connection| connection.revoke_token(request.clone()).await;
    let info = session.at_coordinator_without_token(output, revoke).await?;
    let body = Revoked {
        what: &info.kind,
        name: &info.name,
        before: time(&info.before),
        expires_at: time(&info.expires_at),
    };
    output.changed(true).object("Revocation", &body, |_| describe_revocation(&info, unix_now()))?;
    if args.jti.is_some() {
        output.note(
            "Nodes keep no list of issued tokens, so p2pctl cannot tell whether one has this id. `p2pctl token inspect` \
             shows the id of a token.",
        );
    }
    Ok(Exit::Success)
}

/// The tokens to revoke. Exactly one of the three options must select them, so that no option is silently ignored.
fn revocation_target(args: &RevokeArgs, session: &Session<'_>) -> Result<What, Failure> {
    // This verb shares `--token` with the global option, which may come from `P2PCTL_TOKEN`. That is the caller's own token,
    // which must not be revoked by accident.
    let token = if session.global().token_is_flag() { args.token.as_ref() } else { None };
    match (&args.jti, token, &args.subject) {
        (Some(jti), None, None) => Ok(What::Jti(jti.clone())),
        (None, Some(token), None) => by_token(token.read()?, &session.endpoint()),
        (None, None, Some(subject)) => {
            let before = u64::try_from(args.before.unwrap_or(0)).unwrap_or(0);
            Ok(What::Subject(RevokeSubject { subject: subject.to_string(), before }))
        }
        _ => Err(Failure::usage("pass exactly one of --jti ID, --token TOKEN and --subject NAME")),
    }
}

/// Identifies the token `text` in a revocation request. Without TLS, the node may be a worker, which must not see a token that
/// may write. Such a token is identified by its id.
fn by_token(text: String, endpoint: &Endpoint) -> Result<What, Failure> {
    let Ok(token) = text.parse::<Token>() else { return Ok(What::Token(text)) };
    if !token.may_write() || !endpoint.is_plain() {
        return Ok(What::Token(text));
    }
    token.id().map(What::Jti).ok_or_else(|| Failure::usage("--token: nothing to revoke, since it has no id"))
}

fn describe_revocation(info: &RevocationInfo, now: i64) -> String {
    let until = relative(info.expires_at.as_ref(), now);
    match info.before.as_ref() {
        Some(before) => format!(
            "revoked all tokens of {} issued before {}; the revocation is kept until they have expired, {until}\n",
            info.name,
            rfc3339(before.seconds),
        ),
        None => {
            format!("revoked token {}; the revocation is kept until it has expired, {until}\n", info.name)
        }
    }
}

/// The time in RFC 3339 format; empty if it is out of range.
pub(super) fn rfc3339(unix_s: i64) -> String {
    let time = OffsetDateTime::from_unix_timestamp(unix_s).ok();
    time.and_then(|time| time.format(&Rfc3339).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_types::rights::Right;

    #[test]
    fn a_time_is_a_date_or_a_distance() {
        assert_eq!(before("2126-12-24T18:00:00Z"), Ok(4_953_808_800));
        let hour = before("1h").expect("a distance") - unix_now();
        assert!((3_599..=3_601).contains(&hour), "{hour}");
        for bad in ["", "yesterday", "2026-12-24", "-1h", "2020-01-01T00:00:00Z"] {
            assert!(before(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_socket_gets_only_the_id_of_a_token_that_may_write() {
        use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
        let token = |scope: &str| {
            format!("a.{}.c", URL_SAFE_NO_PAD.encode(format!(r#"{{"jti":"1f","scope":"{scope}"}}"#)))
        };
        let sent = |text: &str, at: &str| by_token(text.to_owned(), &at.parse().expect(at)).expect("a token");
        let (writer, caller) = (token(&Right::Policy.glob()), token("shop.Stock/*"));
        assert_eq!(sent(&writer, "unix:/run/p2p/node.sock"), What::Jti("1f".to_owned()));
        assert_eq!(sent(&writer, "c-1:8001"), What::Token(writer));
        assert_eq!(sent(&caller, "unix:/run/p2p/node.sock"), What::Token(caller));
    }

    #[test]
    fn the_output_says_what_is_revoked_and_until_when() {
        let time = |seconds| Some(Timestamp { seconds, nanos: 0 });
        let token = RevocationInfo {
            kind: "token".into(),
            name: "ab".into(),
            before: None,
            expires_at: time(86_400),
        };
        assert_eq!(
            describe_revocation(&token, 0),
            "revoked token ab; the revocation is kept until it has expired, in 1d\n"
        );
        let subject = RevocationInfo { kind: "subject".into(), name: "ci".into(), before: time(60), ..token };
        assert_eq!(
            describe_revocation(&subject, 0),
            "revoked all tokens of ci issued before 1970-01-01T00:01:00Z; the revocation is kept until they \
             have expired, in 1d\n"
        );
    }
}
