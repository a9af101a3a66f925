//! `p2pctl config get`

use super::{
    default_of, entries,
    file::{FileOption, key},
    render,
};
use crate::{
    error::{Exit, Outcome},
    output::{Output, table::Table},
};
use clap::Args;
use serde::Serialize;
use serde_yaml::Value;

/// Shows the settings in a configuration file, or the value of one key
///
/// Use it to look up settings. For a single key, p2pctl prints only the value, which is convenient in
/// scripts.
///
/// If the file does not set the key, p2pctl prints the default. The command ignores overrides from the node's
/// environment variables and --set.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl config get --file config/worker.yaml
  p2pctl config get port --file config/worker.yaml
  p2pctl config get labels -o json --file config/worker.yaml")]
pub(crate) struct GetArgs {
    /// Key to show. By default, all keys that the file sets
    #[arg(value_name = "KEY")]
    name: Option<String>,
    #[command(flatten)]
    file: FileOption,
}

#[derive(Serialize)]
struct Setting {
    key: &'static str,
    value: Value,
    /// Whether the file sets the key; otherwise, the value is the default.
    set: bool,
}

/// Runs the verb.
pub(super) fn run(args: &GetArgs, output: &Output) -> Outcome {
    // An unknown key is reported before a missing file.
    let requested_key = args.name.as_deref().map(key).transpose()?;
    let entries = entries(&args.file.read()?)?;
    let setting = |key: &'static p2p_config::Key| {
        let entry = entries.iter().find(|(name, value)| name == key.name && !value.is_null());
        let value = entry.map_or_else(|| default_of(key), |(_, value)| value.clone());
        Setting { key: key.name, value, set: entry.is_some() }
    };
    if let Some(key) = requested_key {
        let value = setting(key).value;
        if render::redacted(&value) != value {
            output.prepare_for_secret()?;
        }
    }
    match requested_key {
        Some(key) => output.object("Setting", &setting(key), |_| {
            let value = setting(key).value;
            if value.is_null() { "\n".to_owned() } else { render::display(&value) + "\n" }
        })?,
        None => {
            // Only the list is redacted, because scripts edit the value of a single key and write it back.
            let redacted = |setting: Setting| Setting { value: render::redacted(&setting.value), ..setting };
            let settings: Vec<Setting> =
                p2p_config::keys().iter().map(setting).filter(|setting| setting.set).map(redacted).collect();
            output.list("SettingList", &settings, |_| {
                let mut table = Table::new(&["KEY", "VALUE"]);
                for setting in &settings {
                    table.row(vec![setting.key.into(), render::display(&setting.value).into()]);
                }
                table
            })?;
        }
    }
    Ok(Exit::Success)
}
