//! `p2pctl config`: edits a node's configuration file, and compares it with the running node.
//!
//! | module | purpose |
//! |---|---|
//! | [`mod@file`] | the file option; reading the file, and replacing it atomically |
//! | [`list_edit`] | an edit of one list that is applied by a reload or undone, for other verbs |
//! | [`effect`] | when a running node applies a changed value |
//! | [`template`] | the file of a new node, with every key explained |
//! | [`patch`] | a change in the format of `diff -u` |
//! | [`reload`] | reloading a running node |
//! | [`running`] | comparison of a file with a running node |
//!
//! ```text
//! file ─ edit (p2pctl-edit) ─ parse the result as the node does ─ compare with the intent ─ replace atomically
//! ```

mod defaults;
mod diff;
pub(crate) mod effect;
pub(crate) mod file;
mod get;
mod init;
pub(crate) mod list_edit;
mod patch;
mod reload;
mod running;
mod set;
pub(crate) mod template;
mod unset;
mod validate;

use p2pctl_edit::yaml::{self as edit, render};
pub(crate) use render::display;
pub(crate) use set::update;

use crate::{
    commands::this_host::HostChange,
    error::{Failure, Outcome},
    output::Output,
    session::Session,
};
use clap::Subcommand;
use file::{ConfigFile, FileOption};
use p2p_config::raw;
use serde_yaml::Value;
use std::path::Path;

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    Init(init::InitArgs),
    Get(get::GetArgs),
    Set(set::SetArgs),
    Unset(unset::UnsetArgs),
    Validate(validate::ValidateArgs),
    Diff(diff::DiffArgs),
    ShowDefaults(defaults::ShowDefaultsArgs),
    Reload(reload::ReloadArgs),
}

impl ConfigCommand {
    /// Whether the verb connects to a node.
    pub(crate) fn connects(&self) -> bool {
        match self {
            Self::Reload(_) => true,
            Self::Set(args) => args.edit.reload,
            Self::Unset(args) => args.edit.reload,
            Self::Diff(args) => args.running,
            Self::Init(_) | Self::Get(_) | Self::Validate(_) | Self::ShowDefaults(_) => false,
        }
    }

    /// What the verb changes, if it is about this host's running node.
    pub(super) fn host_change(&self) -> Option<HostChange> {
        match self {
            Self::Reload(args) => (!args.dry_run).then_some(HostChange::Node),
            Self::Set(args) => args.edit.reload.then_some(HostChange::FileAndNode),
            Self::Unset(args) => args.edit.reload.then_some(HostChange::FileAndNode),
            Self::Init(_) | Self::Get(_) | Self::Validate(_) | Self::Diff(_) | Self::ShowDefaults(_) => None,
        }
    }
}

/// Runs the verb.
pub(crate) async fn run(command: &ConfigCommand, session: &Session<'_>, output: &Output) -> Outcome {
    match command {
        ConfigCommand::Init(args) => init::run(args, output),
        ConfigCommand::Get(args) => get::run(args, output),
        ConfigCommand::Set(args) => set::run(args, session, output).await,
        ConfigCommand::Unset(args) => unset::run(args, session, output).await,
        ConfigCommand::Validate(args) => validate::run(args, output),
        ConfigCommand::Diff(args) => diff::run(args, session, output).await,
        ConfigCommand::ShowDefaults(args) => defaults::run(args, output),
        ConfigCommand::Reload(args) => reload::run(args, session, output).await,
    }
}

/// The entries of the file.
fn entries(file: &ConfigFile) -> Result<Vec<(String, Value)>, Failure> {
    raw::entries(&file.text, &file.name())
        .map_err(|errors| Failure::other(errors.to_string()).hint("Fix it by hand; nothing was changed"))
}

/// The value of `key` as it stands in the file at `path`; null if the file does not set the key.
pub(crate) fn value_in(path: &Path, key: &str) -> Result<Value, Failure> {
    let entries = entries(&FileOption { file: path.to_owned() }.read()?)?;
    Ok(entries.into_iter().find(|(name, _)| name == key).map(|(_, value)| value).unwrap_or_default())
}

/// The default of a key; null if the node determines the default at start.
fn default_of(key: &p2p_config::Key) -> Value {
    raw::value(key.default, key.name).unwrap_or_default()
}
