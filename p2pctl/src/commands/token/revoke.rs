//! `p2pctl token revoke`

use super::{
    misspelling::{NameCheck, describe_gaps, read_records},
    records::Records,
};
use crate::{
    commands::cluster::receipt::{unconfirmed, unreachable},
    error::{Exit, Failure, Outcome},
    output::Output,
    session::{Session, TokenSource},
};
use clap::Args;
use p2p_client::{Connection, Endpoint, Token};
use p2p_proto::{
    Timestamp,
    v1::{
        ConfirmRevocationResponse, RevocationInfo, RevokeSubject, RevokeTokenRequest, RevokeTokenResponse,
        revoke_token_request::What,
    },
};
use p2p_types::{
    Subject,
    advice::quoted,
    unix::{relative, unix_now},
};
use serde::Serialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

/// Revokes access tokens on all nodes, permanently
///
/// Use it when a token has leaked, or to revoke all tokens of a subject. Select the tokens with --jti,
/// --token or --subject. You need an admin certificate, or you must be root on a coordinator's host.
///
/// Every reachable node at once rejects calls with the token, and closes the connections that used the token.
/// A node that is cut off accepts the token until it reaches another node. The command waits until the live
/// members confirm the revocation, and names the members that have not.
///
/// p2pctl also checks the name against the records of issued tokens. An unknown name is revoked all the same.
///
/// The command does not ask for confirmation, because a leak is urgent and a new token is easy to issue.
#[derive(Debug, Args)]
#[command(override_usage = "p2pctl token revoke --subject NAME | --jti ID | --token TOKEN")]
#[command(after_help = "\
Examples:
  p2pctl token revoke --jti 6f0d2c1e9b8a47d5a3c4e5f600112233
  p2pctl token revoke --token @leaked.token
  p2pctl token revoke --subject ci
  p2pctl token revoke --subject ci --before 2h

Exit code 6 means that the name may be misspelt, or that a live member has not confirmed the revocation.")]
pub(crate) struct RevokeArgs {
    /// Id of the token, as shown by `token list` or `token inspect`
    #[arg(long, value_name = "ID")]
    jti: Option<String>,
    /// Token to revoke. @FILE reads a file, and - reads stdin. P2PCTL_TOKEN is ignored
    #[arg(long, value_name = "TOKEN|@FILE|-", allow_hyphen_values = true)]
    token: Option<TokenSource>,
    /// Revoke all existing tokens of this subject. A token that you issue afterwards works, unless its
    /// coordinator issues it within a minute and has not yet heard of the revocation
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
    #[serde(flatten)]
    confirmations: Option<Confirmations<'a>>,
    similar: Option<&'a str>,
}

/// The members that enforce the revocation, in the structured output.
#[derive(Serialize)]
struct Confirmations<'a> {
    nodes: u32,
    enforced: u32,
    missing: &'a [String],
    unreachable: &'a [String],
}

/// The result of asking the members to confirm a revocation.
enum Receipt {
    Collected(ConfirmRevocationResponse),
    /// The coordinator's release collects no confirmations.
    Unsupported,
    /// The request has failed, for this reason.
    Failed(String),
}

impl Receipt {
    async fn collect(connection: &Connection, revoked: &RevokeTokenResponse) -> Self {
        if revoked.signed.is_empty() {
            return Self::Unsupported;
        }
        match connection.confirm_revocation(revoked).await {
            Ok(response) => Self::Collected(response),
            Err(error) => Self::Failed(error.to_string()),
        }
    }

    fn confirmations(&self) -> Option<Confirmations<'_>> {
        let Self::Collected(response) = self else { return None };
        Some(Confirmations {
            nodes: response.nodes,
            enforced: response.enforced,
            missing: &response.missing,
            unreachable: &response.unreachable,
        })
    }

    fn lacks_confirmations(&self) -> bool {
        match self {
            Self::Collected(response) => !response.missing.is_empty(),
            Self::Unsupported => false,
            Self::Failed(_) => true,
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Collected(response) => {
                format!("enforced on {} of {} nodes\n", response.enforced, response.nodes)
                    + &unconfirmed(&response.missing)
                    + &unreachable(&response.unreachable)
            }
            Self::Unsupported => {
                "this coordinator's release collects no confirmations; the members learn of it by gossip\n"
                    .to_owned()
            }
            Self::Failed(reason) => {
                format!("could not collect confirmations: {reason}; the members learn of it by gossip\n")
            }
        }
    }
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
    // A token that is passed in full has no name to misspell.
    let has_name = args.subject.is_some() || args.jti.is_some();
    let revoke = async |connection: &Connection| {
        let revoked = connection.revoke_token(request.clone()).await?;
        // From here on, nothing fails the command: the revocation is in force.
        let receipt = Receipt::collect(connection, &revoked).await;
        let records = if has_name { read_records(connection).await } else { Ok(Records::default()) };
        Ok((revoked.revocation.unwrap_or_default(), receipt, records))
    };
    let (info, receipt, records) = session.at_coordinator_without_token(output, revoke).await?;
    let admin = records.as_ref().ok().and_then(|records| admin_instead(args, records));
    let name_check = match &records {
        Ok(records) if admin.is_none() => check_name(args, records),
        Ok(_) | Err(_) => NameCheck::NoFinding,
    };
    let body = Revoked {
        what: &info.kind,
        name: &info.name,
        before: time(&info.before),
        expires_at: time(&info.expires_at),
        confirmations: receipt.confirmations(),
        similar: name_check.similar(),
    };
    let text = describe_revocation(&info, args.before, unix_now()) + &receipt.text();
    output.changed(true).object("Revocation", &body, |_| text.clone())?;
    for gap in describe_gaps(&records) {
        output.note(&gap);
    }
    if let Some(advice) = name_advice(args, &info.name, &name_check) {
        output.note(&advice);
    }
    if let Some(admin) = admin {
        output.note(&format!(
            "No subject {admin} is on record, but an admin is. To remove that admin, run `p2pctl certs revoke --admin {}`",
            quoted(admin)
        ));
    }
    let is_in_doubt = receipt.lacks_confirmations() || name_check.similar().is_some() || admin.is_some();
    Ok(if is_in_doubt { Exit::Degraded } else { Exit::Success })
}

/// The subject of `args`, if the `records` know it only as the name of an admin.
fn admin_instead<'a>(args: &'a RevokeArgs, records: &Records) -> Option<&'a str> {
    let name = args.subject.as_ref()?.as_str();
    if records.admins.contains(name) && !records.subjects.contains(name) { Some(name) } else { None }
}

/// Looks for the subject or id of `args` in the `records`.
fn check_name(args: &RevokeArgs, records: &Records) -> NameCheck {
    if let Some(subject) = &args.subject {
        return NameCheck::of(subject.as_str(), &records.subjects);
    }
    let Some(id) = &args.jti else { return NameCheck::NoFinding };
    NameCheck::of(id, &records.tokens.iter().map(|token| token.id.clone()).collect())
}

/// What to tell the user if the records lack the revoked `name`.
fn name_advice(args: &RevokeArgs, name: &str, check: &NameCheck) -> Option<String> {
    let (noun, flag) = if args.subject.is_some() { ("subject", "--subject") } else { ("token", "--jti") };
    match check {
        NameCheck::NoFinding => None,
        NameCheck::Unknown if args.subject.is_some() => {
            Some(format!("No subject {name} is on record; check the spelling."))
        }
        NameCheck::Unknown => Some(format!(
            "No token {name} is on record; check the id. Tokens that are valid for an hour or less have no record."
        )),
        NameCheck::Similar(similar) => {
            // A value that begins with a hyphen would pass for an option.
            let separator = if similar.starts_with('-') { '=' } else { ' ' };
            let before = args.before.map(|time| format!(" --before {}", rfc3339(time))).unwrap_or_default();
            Some(format!(
                "No {noun} {name} is on record, but {similar} is. If you meant that {noun}, run `p2pctl token revoke \
                 {flag}{separator}{}{before}`",
                quoted(similar)
            ))
        }
    }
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

/// `before` is `--before`. Without it, the revocation's own time is a minute ahead, although new tokens work at once.
fn describe_revocation(info: &RevocationInfo, before: Option<i64>, now: i64) -> String {
    let name = &info.name;
    let until = relative(info.expires_at.as_ref(), now);
    if info.before.is_none() {
        return format!("revoked token {name}; the revocation is kept until it has expired, {until}\n");
    }
    let tokens = match before {
        Some(time) => format!("all tokens of {name} issued before {}", rfc3339(time)),
        None => format!("all existing tokens of {name}"),
    };
    format!("revoked {tokens}; the revocation is kept until they have expired, {until}\n")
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
            describe_revocation(&token, None, 0),
            "revoked token ab; the revocation is kept until it has expired, in 1d\n"
        );
        let subject = RevocationInfo { kind: "subject".into(), name: "ci".into(), before: time(60), ..token };
        assert_eq!(
            describe_revocation(&subject, None, 0),
            "revoked all existing tokens of ci; the revocation is kept until they have expired, in 1d\n"
        );
        assert_eq!(
            describe_revocation(&subject, Some(60), 0),
            "revoked all tokens of ci issued before 1970-01-01T00:01:00Z; the revocation is kept until they \
             have expired, in 1d\n"
        );
    }
}
