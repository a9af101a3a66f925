//! An edit of one list in a node's file, which is either applied by a reload or undone.
//!
//! `listeners add` and `listeners remove` use it. A *drop-in* is a further configuration file, which other tools install in a
//! directory beside the node's file. The node appends the drop-ins' items to the list, but p2pctl edits only the node's own file.

use super::{
    edit::as_block,
    entries,
    file::{ConfigFile, FileOption},
    reload,
    set::{Edit, check, check_same_file, plan, preflight},
};
use crate::{error::Failure, output::Output, session::Session};
use clap::Args;
use p2p_config::{Config, GivenBy, TakesEffect};
use serde::Serialize;
use serde_yaml::Value;

/// The options of verbs that edit a list.
#[derive(Debug, Args)]
pub(crate) struct ListOptions {
    #[command(flatten)]
    file: FileOption,
    /// Show the change as a diff, without writing the file
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Edit the file without reloading the node, for example when the node is not running
    #[arg(long)]
    pub(crate) no_reload: bool,
}

/// A list, read under the lock of its file.
pub(crate) struct ListEdit<'a> {
    options: &'a ListOptions,
    key: &'static str,
    file: ConfigFile,
    /// The configuration before the edit. In its list, the items of drop-ins follow the items of the file.
    pub(crate) config: Config,
    /// The items of the file itself, as written.
    pub(crate) items: Vec<Value>,
}

/// The structured output.
#[derive(Serialize)]
pub(crate) struct ListChange {
    file: String,
    pub(crate) changed: bool,
    written: bool,
    pub(crate) diff: String,
    reload: Option<reload::Reload>,
}

impl ListOptions {
    pub(crate) fn reloads(&self) -> bool {
        !self.dry_run && !self.no_reload
    }

    /// Reads the list `key`. Fails if the node to reload takes the list from another file, its environment or `--set`.
    pub(crate) async fn open(
        &self,
        key: &'static str,
        session: &Session<'_>,
    ) -> Result<ListEdit<'_>, Failure> {
        if self.reloads() {
            let advise =
                |failure: Failure| failure.hint("Nothing was written; --no-reload only edits the file");
            let connection = session.connect().await.map_err(advise)?;
            let running = session.response(connection.config()).await?;
            check_same_file(&self.file, &running.file, &session.endpoint(), "pass --no-reload")?;
            let overrides = [GivenBy::Environment.as_str(), GivenBy::Argument.as_str()];
            let is_overridden = running
                .settings
                .iter()
                .any(|setting| setting.key == key && overrides.contains(&setting.given_by.as_str()));
            if is_overridden {
                return Err(advise(Failure::other(format!(
                    "the node's environment or --set overrides {key}"
                ))));
            }
        }
        let file = if self.dry_run { self.file.read() } else { self.file.read_to_change() }?;
        let config = Config::from_yaml_at(&file.text, &file.path).map_err(|errors| {
            Failure::other(errors.to_string()).hint("Fix that first; nothing was written")
        })?;
        Ok(ListEdit { options: self, key, items: items(&file, key)?, file, config })
    }
}

/// The items of the list `key` in the file itself, without the items of drop-ins.
fn items(file: &ConfigFile, key: &str) -> Result<Vec<Value>, Failure> {
    let entry = entries(file)?.into_iter().find(|(name, _)| name == key);
    Ok(entry.and_then(|(_, value)| value.as_sequence().cloned()).unwrap_or_default())
}

impl ListEdit<'_> {
    /// The item at `index` of the configuration's list. Fails for an item of a drop-in, because the tool that installed the
    /// drop-in would overwrite the edit.
    pub(crate) fn item_mut(&mut self, index: usize) -> Result<&mut Value, Failure> {
        self.items.get_mut(index).ok_or_else(|| {
            let file =
                self.config.drop_in_of(self.key, index).map_or_else(|| self.file.name(), str::to_owned);
            Failure::other(format!("this entry of {} comes from {file}; nothing was written", self.key))
                .hint("Edit that file, and run `p2pctl config reload`")
        })
    }

    /// Fails if a drop-in has the listener at `address`, too, and so would keep it open.
    pub(crate) fn check_unshared(&self, address: std::net::SocketAddr) -> Result<(), Failure> {
        // Load the configuration with a minimal text in place of the file's, so that each listener comes from a drop-in.
        let Ok(drop_ins) = Config::from_yaml_at("node_id: any", &self.file.path) else { return Ok(()) };
        let index = drop_ins.listeners.iter().position(|listener| listener.listen == address);
        let Some(file) = index.and_then(|index| drop_ins.drop_in_of(self.key, index)) else { return Ok(()) };
        Err(Failure::other(format!("{file} has the listener {address}, too; nothing was written"))
            .hint("Remove it there first"))
    }

    /// Writes the items, and reloads the node even if they are unchanged: an earlier run may have been interrupted. If the
    /// reload fails, the file is restored.
    pub(crate) async fn commit(
        mut self,
        session: &Session<'_>,
        output: &Output,
    ) -> Result<ListChange, Failure> {
        let previous = self.file.text.clone();
        let changed = self.items != items(&self.file, self.key)?;
        let written = changed && !self.options.dry_run;
        let mut change =
            ListChange { file: self.file.name(), changed, written, diff: String::new(), reload: None };
        if changed {
            let edits = [Edit {
                key: self.key,
                takes_effect: TakesEffect::AtReload,
                value: Some(Value::Sequence(self.items.clone())),
            }];
            let text = plan(&self.file, &edits)?.text;
            let text = as_block(&text, self.key, &self.items.clone().into()).unwrap_or(text);
            change.diff = p2p_types::redact::message(&self.file.patch(&text));
            check(&self.file, &edits, &text, output)?;
            preflight(&self.file, &text, self.options.reloads(), output)?;
            if written {
                self.file.replace(&text)?;
                self.file.text = text;
            }
        }
        if !self.options.reloads() {
            return Ok(change);
        }
        let dry_run = false;
        let failure = match reload::request(session, dry_run).await {
            Ok(result) if result.accepted() => {
                result.advise(output);
                return Ok(ListChange { reload: Some(result), ..change });
            }
            Ok(result) => Failure::other(result.text().trim_end()).hint("Nothing was changed"),
            Err(failure) => {
                failure.hint("The file is as before; `p2pctl config reload` makes sure that the node is, too")
            }
        };
        if written {
            self.file.replace(&previous)?;
        }
        Err(failure)
    }
}
