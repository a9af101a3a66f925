//! `p2pctl config unset`

use super::{
    entries,
    file::key,
    set::{Edit, EditOptions, change},
};
use crate::{error::Outcome, output::Output, session::Session};
use clap::Args;
use p2p_config::TakesEffect;

/// Removes settings from a configuration file, so that the defaults apply
///
/// Use it to reset a key. To see the default first, run `p2pctl config show-defaults KEY`.
///
/// p2pctl removes the lines of the setting, including any comments on those lines. Comments above the setting
/// are kept.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl config unset rate_limit_rpc_requests --file config/worker.yaml \\
      --dry-run
  p2pctl config unset rate_limit_rpc_requests --file config/worker.yaml")]
pub(crate) struct UnsetArgs {
    /// Keys to remove
    #[arg(value_name = "KEY", required = true)]
    names: Vec<String>,
    #[command(flatten)]
    pub(super) edit: EditOptions,
}

/// Runs the verb.
pub(super) async fn run(args: &UnsetArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let mut edits = Vec::new();
    for name in &args.names {
        let takes_effect = match key(name) {
            Ok(key) => key.takes_effect,
            // An unknown key can be removed, because the node rejects a file that has one.
            Err(_) if file_has_entry(&args.edit, name) => TakesEffect::AtReload,
            Err(failure) => return Err(failure),
        };
        edits.push(Edit { key: name, takes_effect, value: None });
    }
    change(&args.edit, &edits, session, output).await
}

/// Whether the file has an entry with this `name`.
fn file_has_entry(edit: &EditOptions, name: &str) -> bool {
    let entries = edit.file.read().and_then(|file| entries(&file));
    entries.is_ok_and(|entries| entries.iter().any(|(key, _)| key == name))
}
