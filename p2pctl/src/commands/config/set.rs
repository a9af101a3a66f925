//! `p2pctl config set`, and the code shared with `unset`.
//!
//! An edit passes three stages before it is written. `plan` computes the new text. `check` validates that text as a
//! configuration. `preflight` tests the files and ports that it names on this host. Neither check refuses an edit for an error
//! that the file had before in another key, so that a broken file can be repaired step by step.

use super::{
    edit::{EditError, edit},
    effect, entries,
    file::{ConfigFile, FileOption, key},
    reload::{self, Reload},
    render::{self, Quotes},
};
use crate::{
    commands::host,
    error::{Exit, Failure, Outcome},
    output::{Output, quoted, quoted_path},
    session::Session,
};
use clap::Args;
use granit_parser::{Event, Parser};
use p2p_client::Endpoint;
use p2p_config::{Config, ConfigError, TakesEffect, raw};
use serde::Serialize;
use serde_yaml::Value;
use std::path::Path;

/// Changes settings in a configuration file
///
/// Use it instead of an editor, interactively or in scripts. p2pctl validates each value as the node would,
/// and replaces the file atomically. Comments, key order and quoting are preserved.
///
/// VALUE is YAML, as in --set of p2p-node. For example: 9001, true, 30s or '["10.0.0.5:8001"]'.
///
/// The output tells you whether the change needs a reload or a restart. With --reload, p2pctl reloads the
/// running node immediately. If the node rejects the change, p2pctl restores the file.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl config set port 9001 --file config/worker.yaml --dry-run
  p2pctl config set log_level info,p2p_node=debug --file config/worker.yaml
  p2pctl config set coordinator_addresses '[\"10.0.0.5:8001\", \"10.0.0.6:8001\"]' \\
      --file config/worker.yaml
  p2pctl config set labels '{disk: ssd}' --file config/worker.yaml
  p2pctl config set log_level debug --reload --file config/worker.yaml")]
pub(crate) struct SetArgs {
    /// Key to set
    #[arg(value_name = "KEY")]
    name: String,
    /// New value, as YAML
    #[arg(allow_hyphen_values = true)]
    value: String,
    /// More pairs of key and value. If any value is invalid, the file stays unchanged
    #[arg(value_name = "KEY VALUE", allow_negative_numbers = true)]
    more: Vec<String>,
    #[command(flatten)]
    pub(super) edit: EditOptions,
}

/// The options of every edit.
#[derive(Debug, Args)]
pub(super) struct EditOptions {
    #[command(flatten)]
    pub(super) file: FileOption,
    /// Show the change as a diff, without writing the file
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Reload the connected node after the change, like `config reload`
    #[arg(long, conflicts_with = "dry_run")]
    pub(super) reload: bool,
}

/// The new value of a key; `None` removes it.
pub(super) struct Edit<'a> {
    pub(super) key: &'a str,
    pub(super) takes_effect: TakesEffect,
    pub(super) value: Option<Value>,
}

/// The structured output. `key`, `before` and `after` describe the first edit.
#[derive(Serialize)]
pub(super) struct Change<'a> {
    file: String,
    key: &'a str,
    before: Option<Value>,
    after: Option<Value>,
    changed: bool,
    written: bool,
    takes_effect: &'static str,
    diff: String,
    /// The result of --reload.
    reload: Option<Reload>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    rolled_back: bool,
    #[serde(skip_serializing_if = "is_single")]
    settings: Vec<Setting<'a>>,
    #[serde(skip)]
    effect: TakesEffect,
}

#[derive(Serialize)]
struct Setting<'a> {
    key: &'a str,
    before: Option<Value>,
    after: Option<Value>,
    changed: bool,
}

fn is_single(settings: &[Setting<'_>]) -> bool {
    settings.len() == 1
}

/// Runs the verb.
pub(super) async fn run(args: &SetArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let mut edits = vec![parse(&args.name, &args.value, &args.edit.file)?];
    for pair in args.more.chunks(2) {
        let [name, value] = pair else {
            return Err(Failure::usage(format!("{:?} has no value", pair[0]))
                .hint("Pass pairs of KEY VALUE, and quote a value that has spaces"));
        };
        edits.push(parse(name, value, &args.edit.file)?);
    }
    change(&args.edit, &edits, session, output).await
}

/// Parses one KEY VALUE pair. Refuses a value that is empty, or of which YAML would drop a part as a comment.
fn parse(name: &str, yaml: &str, file: &FileOption) -> Result<Edit<'static>, Failure> {
    let key = key(name)?;
    let value = raw::value_for(key.name, yaml).map_err(|errors| Failure::usage(errors.to_string()))?;
    if let Some(comment) = first_comment(yaml) {
        let message = format!("{}: `#{comment}` is a comment in YAML and would be lost", key.name);
        let text = render::line(&Value::from(yaml), Quotes::Double);
        return Err(Failure::usage(message).hint(&format!("To include the #, pass {text}, quotes included")));
    }
    if value.is_null() {
        return Err(Failure::usage(format!("{}: the value is empty", key.name)).hint(&format!(
            "`p2pctl config unset {} --file {}` restores the default; for an empty string, pass '\"\"'",
            key.name,
            quoted_path(&file.file)
        )));
    }
    Ok(Edit { key: key.name, takes_effect: key.takes_effect, value: Some(value) })
}

/// The first YAML comment in a value.
fn first_comment(value: &str) -> Option<String> {
    let mut events = Parser::new_from_str(value).map_while(Result::ok);
    events.find_map(|(event, _)| {
        let Event::Comment { value: text, .. } = event else { return None };
        Some(text.into_owned())
    })
}

/// Makes all `edits`, of which there is at least one; then reloads the node, if requested.
pub(super) async fn change(
    options: &EditOptions,
    edits: &[Edit<'_>],
    session: &Session<'_>,
    output: &Output,
) -> Outcome {
    // The node's file is requested before anything is written: reloading a node that reads another file would change nothing, and
    // report success.
    let file_of_node = if options.reload { Some(reload::file_of_node(session).await) } else { None };
    if let Some(Ok(node_file)) = &file_of_node {
        check_same_file(&options.file, node_file, &session.endpoint(), "omit --reload")?;
    }
    // 1. Plan, check and write the edits. The file is locked until the node has responded, so that no other edit builds on an
    // edit that is rolled back.
    let mut file = if options.dry_run { options.file.read() } else { options.file.read_to_change() }?;
    let PlannedChange { mut change, text } = plan(&file, edits)?;
    let mut may_start = true;
    if change.changed {
        check(&file, edits, &text, output)?;
        let node_decides = matches!(file_of_node, Some(Ok(_)));
        may_start = preflight(&file, &text, node_decides, output)?;
        if !options.dry_run {
            file.replace(&text)?;
            change.written = true;
        }
    }
    let previous = std::mem::replace(&mut file.text, text);
    // 2. Reload the node, which is never a dry run: --reload conflicts with --dry-run.
    let mut failure = None;
    let is_dry_run = false;
    match file_of_node {
        Some(Ok(_)) => match reload::request(session, is_dry_run).await {
            Ok(result) => change.reload = Some(result),
            Err(reload_failure) => failure = Some(reload_failure),
        },
        // Do not wait again for a node that has not responded.
        Some(Err(request_failure)) => failure = Some(request_failure),
        None => {}
    }
    // 3. Roll back a change that the node has refused.
    if change.written && change.reload.as_ref().is_some_and(|result| !result.accepted()) {
        failure = file.replace(&previous).err();
        change.rolled_back = failure.is_none();
        change.written = !change.rolled_back;
    }
    // 4. Report.
    output.object("ConfigChange", &change, |_| change.text(options.dry_run))?;
    if let Some(failure) = failure {
        if change.changed {
            return Err(failure.hint(&format!("The change to {} was saved", change.file)));
        }
        return Err(failure);
    }
    if let Some(result) = &change.reload {
        change.advise(result, &session.endpoint(), output);
        return Ok(result.exit());
    }
    if change.written && !may_start {
        output.note(&format!(
            "Updated {}, but the node would not start with it; fix what is noted above first.",
            change.file
        ));
    } else if change.written {
        output.note(&format!("Updated {}; {}.", change.file, effect::advice(change.effect)));
    } else if options.dry_run && !change.changed {
        output.note("Nothing would change.");
    }
    Ok(Exit::Success)
}

/// A change that is not written yet.
pub(super) struct PlannedChange<'a> {
    change: Change<'a>,
    /// The new text of the file.
    pub(super) text: String,
}

/// Applies `edits` to a copy of the file's text, and describes the change.
pub(super) fn plan<'a>(file: &ConfigFile, edits: &'a [Edit<'a>]) -> Result<PlannedChange<'a>, Failure> {
    let entries = entries(file)?;
    let mut text = file.text.clone();
    let mut settings = Vec::<Setting<'_>>::new();
    for Edit { key, value, .. } in edits {
        if settings.iter().any(|setting| setting.key == *key) {
            return Err(Failure::usage(format!("{key} is given more than once")).hint("Nothing was written"));
        }
        let splice = edit(&text, key, value.as_ref()).map_err(|error| edit_failure(file, key, &error))?;
        let before = entries.iter().find(|(name, _)| name == key).map(|(_, value)| render::redacted(value));
        settings.push(Setting {
            key,
            before,
            after: value.as_ref().map(render::redacted),
            changed: splice.is_some(),
        });
        if let Some(splice) = splice {
            text = splice.apply(&text);
        }
    }
    let changed = text != file.text;
    // The keys that change decide when the edit takes effect; if no key changes, all keys decide.
    let mut relevant = edits.iter().zip(&settings).filter(|(_, setting)| setting.changed == changed);
    let needs_restart = relevant.any(|(edit, _)| edit.takes_effect == TakesEffect::AtStart);
    let effect = if needs_restart { TakesEffect::AtStart } else { TakesEffect::AtReload };
    let change = Change {
        file: file.name(),
        key: settings[0].key,
        before: settings[0].before.clone(),
        after: settings[0].after.clone(),
        changed,
        written: false,
        takes_effect: effect::label(effect),
        diff: if changed { p2p_types::redact::message(&file.patch(&text)) } else { String::new() },
        reload: None,
        rolled_back: false,
        settings,
        effect,
    };
    Ok(PlannedChange { change, text })
}

/// Sets several keys of an existing file, without checking their values. Returns the keys that have changed.
pub(crate) fn update<'a>(path: &Path, settings: &'a [(String, Value)]) -> Result<Vec<&'a str>, Failure> {
    let file = FileOption { file: path.to_owned() }.read_to_change()?;
    // Reports a syntax error with its position.
    entries(&file)?;
    let mut text = file.text.clone();
    let mut changed = Vec::new();
    for (key, value) in settings {
        if let Some(splice) =
            edit(&text, key, Some(value)).map_err(|error| edit_failure(&file, key, &error))?
        {
            text = splice.apply(&text);
            changed.push(key.as_str());
        }
    }
    if !changed.is_empty() {
        file.replace(&text)?;
    }
    Ok(changed)
}

impl Change<'_> {
    /// The output for people.
    fn text(&self, dry_run: bool) -> String {
        if dry_run {
            return self.diff.clone();
        }
        let mut text = String::new();
        if !self.rolled_back {
            for setting in &self.settings {
                text += &describe_setting(
                    setting.key,
                    setting.before.as_ref(),
                    setting.after.as_ref(),
                    setting.changed,
                );
            }
        }
        if let Some(reload) = &self.reload {
            text += &reload.text();
        }
        text
    }

    /// Prints notes on the result of the reload.
    fn advise(&self, result: &Reload, node: &Endpoint, output: &Output) {
        if self.rolled_back {
            return output.note(&format!(
                "The node keeps its previous configuration, and {} was restored.",
                self.file
            ));
        }
        let is_unapplied =
            |setting: &&Setting<'_>| setting.changed && result.accepted() && !result.has_changed(setting.key);
        for Setting { key, .. } in self.settings.iter().filter(is_unapplied) {
            output.note(&format!(
                "The reload did not change {key}: {}, which the node at {node} reads, has the value already in force, or the \
                 node's environment or --set overrides it.",
                result.file()
            ));
        }
        result.advise(output);
    }
}

/// Fails if the node to reload reads another file than the `edited` one, as far as their paths show. `node_file` is empty for a
/// node without a file. `without_reload` says how the verb skips the reload, for the advice.
pub(super) fn check_same_file(
    edited: &FileOption,
    node_file: &str,
    node: &Endpoint,
    without_reload: &str,
) -> Result<(), Failure> {
    let resolve = |path: &Path| std::fs::canonicalize(path).or_else(|_| std::path::absolute(path)).ok();
    if node_file.is_empty() || resolve(&edited.file) == resolve(Path::new(node_file)) {
        return Ok(());
    }
    let edited = edited.file.display();
    let advice = if Path::new(node_file).exists() {
        format!(
            "To change that file, pass --file {}; to reload another node, select it with --endpoint",
            quoted(node_file)
        )
    } else {
        format!(
            "Select the node that reads {edited} with --endpoint, or {without_reload} and reload that node separately"
        )
    };
    let message = format!("the node at {node} reads another file, {node_file}; nothing was written");
    Err(Failure::usage(message).hint(&advice))
}

/// Fails if the edit names a file or port that the node cannot use, unless the node is about to decide that itself, with its
/// own user and environment. Returns whether the node may start with the file.
pub(super) fn preflight(
    file: &ConfigFile,
    text: &str,
    node_decides: bool,
    output: &Output,
) -> Result<bool, Failure> {
    let Ok(config) = Config::from_yaml_at(text, &file.path) else { return Ok(false) };
    let previous = Config::from_yaml_at(&file.text, &file.path).ok();
    // An edit that repairs a file is not refused for what else is wrong with it.
    let is_repair = previous.is_none();
    let mut verdict = host::preflight_of(&file.path, config, previous)?;
    if is_repair {
        verdict.warnings = std::mem::take(&mut verdict.errors);
    }
    // If the node is about to reload, it reports itself whether it can listen.
    for warning in &verdict.warnings {
        let is_left_to_node = node_decides && verdict.unbound_listeners.contains(warning);
        if !is_left_to_node {
            output.note(&format!("note: {warning}"));
        }
    }
    if node_decides || verdict.errors.is_empty() {
        return Ok(!verdict.prevents_start);
    }
    Err(Failure::usage(verdict.errors.join("\n")).hint("Nothing was written"))
}

/// One line that says how the value of `key` has changed.
fn describe_setting(key: &str, before: Option<&Value>, after: Option<&Value>, changed: bool) -> String {
    match (after, before) {
        (Some(after), _) if !changed => format!("unchanged: {key} is {}\n", render::display(after)),
        (Some(after), Some(before)) => {
            format!("changed: {key} is {}, was {}\n", render::display(after), render::display(before))
        }
        (Some(after), None) => format!("changed: {key} is {}, was not set\n", render::display(after)),
        (None, Some(before)) => format!("changed: {key} is not set, was {}\n", render::display(before)),
        (None, None) => format!("unchanged: {key} is not set\n"),
    }
}

fn edit_failure(file: &ConfigFile, key: &str, error: &EditError) -> Failure {
    match error {
        EditError::Unreadable(reason) => Failure::other(reason.clone()),
        EditError::Form
        | EditError::Repeated
        | EditError::LosesComment { .. }
        | EditError::Anchored { .. } => {
            Failure::other(format!("{}: {key} {error}. Nothing was written", file.name()))
        }
    }
}

/// Fails if the node would report a validation error in an edited key, or a new error in another key.
pub(super) fn check(
    file: &ConfigFile,
    edits: &[Edit<'_>],
    text: &str,
    output: &Output,
) -> Result<(), Failure> {
    let validation_errors =
        |text: &str| Config::from_yaml_at(text, &file.path).err().map(|errors| errors.errors);
    let Some(after) = validation_errors(text) else { return Ok(()) };
    let identity_of = |error: &ConfigError| (error.key.clone(), error.problem.to_string());
    let before: Vec<_> = validation_errors(&file.text).unwrap_or_default().iter().map(identity_of).collect();
    let is_due_to_edit = |error: &&ConfigError| {
        edits.iter().any(|edit| error.key.as_deref() == Some(edit.key))
            || !before.contains(&identity_of(error))
    };
    let messages: Vec<String> = after.iter().filter(is_due_to_edit).map(ToString::to_string).collect();
    if !messages.is_empty() {
        return Err(Failure::usage(messages.join("\n")).hint("Nothing was written"));
    }
    output.note(&format!(
        "{} has other mistakes: `p2pctl config validate --file {}` shows them; the node would not start.",
        file.name(),
        quoted(&file.name())
    ));
    Ok(())
}
