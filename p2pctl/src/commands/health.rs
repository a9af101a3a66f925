//! `p2pctl health`

use super::http;
use crate::{
    error::{Exit, Outcome},
    output::{
        Output,
        table::{Cell, Table, Tone},
    },
    session::Session,
};
use clap::Args;
use reqwest::StatusCode;
use serde_json::{Map, Value};

/// Shows the health of one node
///
/// Use it in probes and scripts. The exit code is 0 if the node is healthy, 6 if degraded, 1 if not ready,
/// and 5 if unreachable.
///
/// The output is the node's own report. If you connect with an admin certificate, the report includes the
/// reasons.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl --ca certs/ca_cert.pem health
  p2pctl --endpoint 10.0.0.7:8001 health -o json")]
pub(crate) struct HealthArgs {
    /// Check only whether this node accepts calls, like /readyz. The state of other nodes is ignored
    #[arg(long)]
    ready: bool,
}

/// Runs the verb.
pub(crate) async fn run(args: &HealthArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let response = http::get(session, if args.ready { "/readyz" } else { "/health" }).await?;
    let ready = response.status.is_success();
    if !ready && response.status != StatusCode::SERVICE_UNAVAILABLE {
        return Err(response.failure("its health", session));
    }
    let health = parse(&response.body);
    let Some(health) = health else {
        let expected = if ready { "a health document" } else { "its health" };
        return Err(response.failure(expected, session));
    };
    output.object("Health", &health, |output| text(&health, output))?;
    Ok(exit(ready, &health))
}

/// Parses a health document. A 503 may have a problem document instead, whose status is a number.
fn parse(body: &str) -> Option<Map<String, Value>> {
    let document: Map<String, Value> = serde_json::from_str(body).ok()?;
    document.get("status").is_some_and(Value::is_string).then_some(document)
}

fn exit(ready: bool, health: &Map<String, Value>) -> Exit {
    match (ready, health.get("status").and_then(Value::as_str)) {
        (true, Some("healthy" | "ready")) => Exit::Success,
        (true, Some(_) | None) => Exit::Degraded,
        (false, _) => Exit::Failure,
    }
}

fn text(health: &Map<String, Value>, output: &Output) -> String {
    let mut lines = Table::lines("");
    let status = health.get("status").and_then(Value::as_str).unwrap_or_default();
    let tone = match status {
        "healthy" | "ready" => Tone::Good,
        "degraded" => Tone::Warn,
        _ => Tone::Bad,
    };
    lines.row(vec!["status".into(), Cell::new(status, tone)]);
    for (key, value) in health.iter().filter(|(key, _)| *key != "status") {
        push_rows(&mut lines, key, value);
    }
    output.render(&lines)
}

/// Adds a row for each scalar in `value`. Nested keys are joined with dots.
fn push_rows(lines: &mut Table, key: &str, value: &Value) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                push_rows(lines, &format!("{key}.{name}"), value);
            }
        }
        Value::Array(items) => {
            for item in items {
                push_rows(lines, key, item);
            }
        }
        Value::String(text) => lines.row(vec![key.into(), text.as_str().into()]),
        Value::Null | Value::Bool(_) | Value::Number(_) => {
            lines.row(vec![key.into(), value.to_string().into()])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    #[test]
    fn health_becomes_an_exit_code() {
        for (ready, body, expected) in [
            (true, r#"{"status":"healthy"}"#, Exit::Success),
            (true, r#"{"status":"degraded"}"#, Exit::Degraded),
            (false, r#"{"status":"starting"}"#, Exit::Failure),
        ] {
            assert_eq!(exit(ready, &parse(body).expect("a document")), expected);
        }
        assert!(parse(r#"{"status":503,"title":"not ready"}"#).is_none());
        assert!(parse("<html>").is_none());
    }

    #[test]
    fn reasons_stand_below_the_status() {
        let health = parse(r#"{"reasons":["a","b"],"cluster":{"alive":2},"status":"degraded"}"#);
        assert_eq!(
            text(&health.expect("a document"), &Output::new(Format::Table)),
            "status         degraded\ncluster.alive  2\nreasons        a\nreasons        b\n"
        );
    }
}
