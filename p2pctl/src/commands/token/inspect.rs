//! `p2pctl token inspect`

use crate::{
    error::{Exit, Failure, Outcome},
    output::{
        Output,
        table::{Cell, Table, Tone},
    },
    session::{Session, TokenSource},
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use clap::Args;
use p2p_proto::{Timestamp, v1::VerifyTokenResponse};
use p2p_types::unix::{relative, unix_now};
use serde::Serialize;
use serde_json::{Map, Value};

/// Shows the contents of an access token, and whether the node accepts the token
///
/// Use it when a call is denied, or to see what a token allows. p2pctl decodes the header and the claims
/// without verifying the signature.
///
/// If the node is reachable, p2pctl also asks the node to verify the token. Exit code 4 means that the node
/// rejects the token.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl token inspect @ci.token
  p2pctl --token @ci.token token inspect
  p2pctl token inspect @ci.token -o json | jq .claims.scope")]
pub(crate) struct InspectArgs {
    /// Token to inspect. @FILE reads a file, and - reads stdin. By default, the token in --token
    #[arg(value_name = "TOKEN|@FILE|-", allow_hyphen_values = true)]
    token: Option<TokenSource>,
}

/// The structured output. It leaves out the token itself, which is a secret.
#[derive(Serialize)]
struct Inspected {
    header: Map<String, Value>,
    claims: Map<String, Value>,
    verdict: Option<Verdict>,
}

/// A node's verdict on the token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Verdict {
    node: String,
    accepted: bool,
    reason: Option<String>,
    message: Option<String>,
}

/// Runs the verb.
pub(crate) async fn run(args: &InspectArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let source = args.token.as_ref().or(session.global().token.as_ref());
    let source = source.ok_or_else(|| Failure::usage("no token given. Pass TOKEN, @FILE or -"))?;
    let token = source.read()?;
    let (header, claims) = decode(&token)?;
    let verdict = match verdict(&token, session).await {
        Ok(verdict) => Some(verdict),
        Err(failure) => {
            output.note(&format!("Not checked by a node: {}", failure.message));
            None
        }
    };
    let inspected = Inspected { header, claims, verdict };
    output.object("AccessTokenInspection", &inspected, |output| text(&inspected, output, unix_now()))?;
    Ok(match &inspected.verdict {
        Some(verdict) if !verdict.accepted => Exit::Denied,
        Some(_) | None => Exit::Success,
    })
}

/// Requests the node's verdict on `token`. Connects without the token: the node would refuse a request that is authenticated
/// with an invalid token.
async fn verdict(token: &str, session: &Session<'_>) -> Result<Verdict, Failure> {
    let connection = session.connect_to_send_token(token.parse().ok().as_ref()).await?;
    let response = session.response(connection.verify_token(token)).await?;
    let VerifyTokenResponse { node_id, accepted, reason, message, info: _ } = response;
    let non_empty = |text: String| (!text.is_empty()).then_some(text);
    Ok(Verdict { node: node_id, accepted, reason: non_empty(reason), message: non_empty(message) })
}

type Object = Map<String, Value>;

/// Decodes the header and the claims of `token`, without verifying its signature.
fn decode(token: &str) -> Result<(Object, Object), Failure> {
    let not_a_token = || {
        Failure::usage(
            "this is not an access token: expected three base64url parts separated by dots, the first two with JSON",
        )
    };
    let parts: Vec<&str> = token.split('.').collect();
    let [header, claims, _signature] = parts.as_slice() else { return Err(not_a_token()) };
    let object = |part: &str| {
        let json = URL_SAFE_NO_PAD.decode(part).ok()?;
        serde_json::from_slice::<Object>(&json).ok()
    };
    object(header).zip(object(claims)).ok_or_else(not_a_token)
}

fn text(inspected: &Inspected, output: &Output, now: i64) -> String {
    let mut lines = Table::lines("");
    for (prefix, fields) in [("header.", &inspected.header), ("", &inspected.claims)] {
        for (name, value) in fields {
            let label = format!("{prefix}{name}");
            for line in values(name, value, now) {
                lines.row(vec![label.as_str().into(), line.into()]);
            }
        }
    }
    if let Some(verdict) = &inspected.verdict {
        let (label, tone) = if verdict.accepted {
            ("accepts it".to_owned(), Tone::Good)
        } else {
            (format!("refuses it: {}", verdict.message.as_deref().unwrap_or("no reason given")), Tone::Bad)
        };
        lines.row(vec![format!("node {}", verdict.node).into(), Cell::new(label, tone)]);
    }
    output.render(&lines)
}

/// The lines that display a value: times also relative to `now`, each glob of the scope on its own line.
fn values(name: &str, value: &Value, now: i64) -> Vec<String> {
    match (name, value) {
        ("iat" | "exp" | "nbf", Value::Number(seconds)) => {
            let at = seconds.as_i64().map(|seconds| Timestamp { seconds, nanos: 0 });
            vec![format!("{seconds} ({})", relative(at.as_ref(), now))]
        }
        ("scope", Value::String(scope)) => scope.split(' ').map(p2p_types::portable::unescape).collect(),
        (_, Value::String(text)) => vec![text.clone()],
        (_, Value::Null | Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_)) => {
            vec![value.to_string()]
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    fn token() -> String {
        let part = |json: &str| URL_SAFE_NO_PAD.encode(json);
        let header = part(r#"{"typ":"at+jwt","alg":"EdDSA"}"#);
        format!("{header}.{}.c2ln", part(r#"{"sub":"ci","exp":3700,"scope":"shop.* bank.*"}"#))
    }

    #[test]
    fn claims_are_printed_without_any_node() {
        let (header, claims) = decode(&token()).expect("a token");
        let verdict = Verdict {
            node: "w1".into(),
            accepted: false,
            reason: Some("expired".into()),
            message: Some("the token has expired".into()),
        };
        let inspected = Inspected { header, claims, verdict: Some(verdict) };
        let printed = text(&inspected, &Output::new(Format::Table), 100);
        for line in [
            "header.alg  EdDSA",
            "sub         ci",
            "exp         3700 (in 1h)",
            "scope       shop.*",
            "scope       bank.*",
            "node w1     refuses it: the token has expired",
        ] {
            assert!(printed.contains(line), "{line:?} in\n{printed}");
        }
        let json = serde_json::to_string(&inspected).expect("serializes");
        assert!(json.contains(r#""verdict":{"node":"w1","accepted":false,"reason":"expired""#), "{json}");
    }

    #[test]
    fn what_is_no_token_is_a_usage_error() {
        for bad in ["", "a", "a.b.c", "e30.e30", "e30.e30.x.y", "e30.WzFd.x"] {
            assert_eq!(decode(bad).expect_err(bad).exit, Exit::Usage, "{bad}");
        }
    }
}
