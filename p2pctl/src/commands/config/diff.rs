//! `p2pctl config diff`

use super::{default_of, entries, file::FileOption, render, running};
use crate::{
    error::{Exit, Outcome},
    output::{Output, table::Table},
    session::Session,
};
use clap::Args;
use p2p_config::{Key, parse_duration};
use serde::Serialize;
use serde_yaml::Value;
use std::time::Duration;

/// Shows how a configuration file differs from the defaults, or from the running node
///
/// Use it to see which settings of a node you have customized. Keys that have the default value are omitted.
///
/// With --running, the output lists the settings in the file that the node is not using, with the reason.
/// Either the node needs a reload or restart, or an environment variable or --set overrides the file.
///
/// For --running, connect as an admin, or as the node's Unix user through the local socket.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl config diff --file config/worker.yaml
  p2pctl config diff --file config/coordinator.yaml -o json
  p2pctl config diff --running --file .p2p-dev/coordinator-1/config.yaml")]
pub(crate) struct DiffArgs {
    #[command(flatten)]
    file: FileOption,
    /// Compare with the connected node instead of the defaults
    #[arg(long)]
    pub(super) running: bool,
}

#[derive(Serialize)]
struct Difference {
    key: &'static str,
    value: Value,
    /// Null if the node determines the default at start.
    default: Value,
}

/// Runs the verb.
pub(super) async fn run(args: &DiffArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let file = args.file.read()?;
    if args.running {
        return running::diff(&file, session, output).await;
    }
    let entries = entries(&file)?;
    let differences = differences(&entries);
    output.list("ConfigDifferenceList", &differences, |_| {
        let mut table = Table::new(&["KEY", "FILE", "DEFAULT"]);
        for difference in &differences {
            let default = if difference.default.is_null() {
                String::new()
            } else {
                render::display(&difference.default)
            };
            table.row(vec![difference.key.into(), render::display(&difference.value).into(), default.into()]);
        }
        table
    })?;
    let is_unknown = |name: &String| p2p_config::keys().iter().all(|key| key.name != name);
    for (name, _) in entries.iter().filter(|(name, _)| is_unknown(name)) {
        let name = p2p_types::redact::Redacted::new(name);
        let argument = crate::output::quoted(&name.to_string());
        output.note(&format!(
            "{name} is not a key, so the node rejects the file: remove it with `p2pctl config unset {argument} --file {}`.",
            crate::output::quoted(&file.name())
        ));
    }
    Ok(Exit::Success)
}

/// The keys to which `entries` give another value than their default.
fn differences(entries: &[(String, Value)]) -> Vec<Difference> {
    let mut differences = Vec::new();
    for key in p2p_config::keys() {
        let Some((_, value)) = entries.iter().find(|(name, value)| name == key.name && !value.is_null())
        else {
            continue;
        };
        let default = default_of(key);
        if *value != default && !is_same_duration(key, value, &default) {
            differences.push(Difference { key: key.name, value: render::redacted(value), default });
        }
    }
    differences
}

/// Whether `value` and `default` are the same duration, like 10 and "10s".
fn is_same_duration(key: &Key, value: &Value, default: &Value) -> bool {
    if !default.is_string() || !key.is_duration() {
        return false;
    }
    let duration = |value: &Value| -> Option<Duration> { parse_duration(&render::display(value)).ok() };
    duration(value).is_some() && duration(value) == duration(default)
}
