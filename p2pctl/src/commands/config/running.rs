//! Compares a file with the configuration of a running node.

use super::{effect, file::ConfigFile, render};
use crate::{
    error::{Exit, Failure, Outcome},
    output::{Output, table::Table},
    session::Session,
};
use p2p_config::{Config, GivenBy, TakesEffect, raw};
use p2p_proto::v1::{GetConfigResponse, Setting};
use serde::Serialize;
use serde_yaml::Value;

#[derive(Debug, PartialEq, Serialize)]
struct Difference {
    key: String,
    file: Value,
    /// Null if the node is of another release, which does not have the key.
    running: Value,
    given_by: String,
    takes_effect: &'static str,
    #[serde(skip)]
    reason: &'static str,
}

/// Shows how `file` differs from the configuration of the session's node.
pub(super) async fn diff(file: &ConfigFile, session: &Session<'_>, output: &Output) -> Outcome {
    let config = Config::from_yaml_at(&file.text, &file.path).map_err(|errors| {
        Failure::other(errors.to_string()).hint("Only a file that the node accepts can be compared")
    })?;
    let connection = session.connect().await?;
    let running = session.response(connection.config()).await?;
    let differences = differences(&config, &running);
    // A node that reads another file, and has another name from that file, is not the node that `file` is meant for.
    let is_file_of_node = std::fs::canonicalize(&running.file).ok() == file.path.canonicalize().ok();
    let other_name = differences
        .iter()
        .find(|difference| difference.key == "node_id" && difference.given_by == GivenBy::File.as_str());
    if !is_file_of_node && let Some(name) = other_name {
        let running = render::display(&name.running);
        let endpoint = session.endpoint();
        return Err(Failure::usage(format!(
            "{} is for {}, but the node at {endpoint} is {running}",
            file.name(),
            config.node_id
        ))
        .hint(&format!("Select {} with --endpoint HOST:{}", config.node_id, config.port)));
    }
    output.list("RunningDifferenceList", &differences, |_| {
        let mut table = Table::new(&["KEY", "FILE", "RUNNING", "WHY"]);
        for difference in &differences {
            let display =
                |value: &Value| if value.is_null() { String::new() } else { render::display(value) };
            let file = display(&difference.file);
            let running = display(&difference.running);
            table.row(vec![
                difference.key.as_str().into(),
                file.into(),
                running.into(),
                difference.reason.into(),
            ]);
        }
        table
    })?;
    if differences.is_empty() {
        output.note("All settings of the file are in force.");
    }
    if !running.file.is_empty() {
        output.note(&format!("The node at {} reads {}.", session.endpoint(), running.file));
    }
    Ok(Exit::Success)
}

/// The keys whose value in `file` differs from the node's current value, or which the file sets and the node does not know.
fn differences(file: &Config, running: &GetConfigResponse) -> Vec<Difference> {
    let mut differences = Vec::new();
    for (key, value) in file.values() {
        let is_set_in_file = file.given_by(key) != GivenBy::Default;
        let Some(current) = running.settings.iter().find(|setting| setting.key == key.name) else {
            if is_set_in_file {
                differences.push(Difference {
                    key: key.name.to_owned(),
                    file: render::redacted(&value),
                    running: Value::Null,
                    given_by: String::new(),
                    takes_effect: effect::label(key.takes_effect),
                    reason: "unknown to the node",
                });
            }
            continue;
        };
        // Some defaults depend on the host, so two defaults are not compared.
        if !is_set_in_file && current.given_by == GivenBy::Default.as_str() {
            continue;
        }
        let current_value = raw::value(&current.value, key.name).unwrap_or_default();
        if current_value != value {
            differences.push(Difference {
                key: key.name.to_owned(),
                file: render::redacted(&value),
                running: render::redacted(&current_value),
                given_by: current.given_by.clone(),
                takes_effect: effect::label(key.takes_effect),
                reason: reason_for_difference(current, key.takes_effect),
            });
        }
    }
    differences
}

/// The reason why the node's value differs from the file's.
fn reason_for_difference(current: &Setting, effect: TakesEffect) -> &'static str {
    let is_given_by = |source: GivenBy| current.given_by == source.as_str();
    if is_given_by(GivenBy::Environment) {
        "set in the node's environment"
    } else if is_given_by(GivenBy::Argument) {
        "set with --set"
    } else {
        match effect {
            TakesEffect::AtReload => "not reloaded",
            TakesEffect::AtStart => "not restarted",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setting(key: &str, value: &str, given_by: &str) -> Setting {
        Setting { key: key.into(), value: value.into(), given_by: given_by.into(), ..Setting::default() }
    }

    #[test]
    fn only_what_means_something_else_differs() {
        let file = Config::from_yaml(
            "node_id: a\nshutdown_grace: 10000ms\nport: 9001\nzone: b\nlog_level: warn\ncalls_max: 5\n",
            "f",
        )
        .expect("valid");
        let running = GetConfigResponse {
            settings: vec![
                setting("node_id", "\"a\"", "argument"),
                setting("shutdown_grace", "\"10s\"", "default"),
                setting("port", "8001", "file"),
                setting("zone", "\"c\"", "environment"),
                setting("log_level", "\"info\"", "default"),
                // The default of a node in another directory.
                setting("ssl_ca_cert_file", "\"/elsewhere/ca_cert.pem\"", "default"),
                setting("key_of_a_newer_release", "5", "file"),
            ],
            ..GetConfigResponse::default()
        };
        let found: Vec<_> = differences(&file, &running)
            .into_iter()
            .map(|difference| (difference.key, difference.running, difference.reason))
            .collect();
        let difference = |key: &str, running: Value, reason| (key.to_owned(), running, reason);
        assert_eq!(
            found,
            [
                difference("port", 8001.into(), "not restarted"),
                difference("zone", "c".into(), "set in the node's environment"),
                difference("calls_max", Value::Null, "unknown to the node"),
                difference("log_level", "info".into(), "not reloaded"),
            ]
        );
    }
}
