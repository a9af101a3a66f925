//! `p2pctl config reload`, and the code shared with `set` and `unset`.

use crate::{
    error::{Exit, Failure, Outcome},
    output::{Output, printable, progress::with_progress},
    session::Session,
};
use clap::Args;
use p2p_proto::v1::ReloadResponse;
use serde::Serialize;

/// Reloads the configuration and certificates of the running node
///
/// Use it after you change the node's configuration file. Unlike SIGHUP, the command shows which changes were
/// applied and which changes need a restart. If the file has errors, the node keeps its current settings, and
/// p2pctl lists the errors and exits with code 1.
///
/// The node reads the file on its own host. The node's environment variables and --set still override the
/// file.
///
/// You must connect as an admin, or as the node's Unix user through the local socket.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl config reload --dry-run
  p2pctl config reload
  p2pctl config reload -o json | jq -r '.needs_restart[]'")]
pub(crate) struct ReloadArgs {
    /// Only show what would change
    #[arg(long)]
    pub(super) dry_run: bool,
}

/// The result of a reload.
#[derive(Debug, Serialize)]
pub(super) struct Reload {
    /// The node's file, as given to the node.
    file: String,
    dry_run: bool,
    accepted: bool,
    applied: Vec<String>,
    needs_restart: Vec<String>,
    certificates_replaced: bool,
    #[serde(rename = "mistakes")]
    errors: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ignored: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

/// Runs the verb.
pub(super) async fn run(args: &ReloadArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let reload = request(session, args.dry_run).await?;
    let has_changed = !reload.applied.is_empty() || reload.certificates_replaced;
    output.changed(has_changed).object("ConfigReload", &reload, |_| reload.text())?;
    reload.advise(output);
    Ok(reload.exit())
}

/// Reloads the session's node.
pub(super) async fn request(session: &Session<'_>, dry_run: bool) -> Result<Reload, Failure> {
    let connection = session.connect().await?;
    let reload = connection.reload(dry_run);
    let response = with_progress("the node reads its configuration", reload)
        .await
        .map_err(|error| session.call_failure(&error))?;
    Ok(Reload::new(response, dry_run))
}

/// The configuration file of the session's node; empty if the node has no file.
pub(super) async fn file_of_node(session: &Session<'_>) -> Result<String, Failure> {
    let connection = session.connect().await?;
    session.response(connection.config()).await.map(|running| running.file)
}

impl Reload {
    fn new(response: ReloadResponse, dry_run: bool) -> Self {
        Self {
            file: response.file,
            dry_run,
            accepted: response.accepted,
            applied: response.applied,
            needs_restart: response.needs_restart,
            certificates_replaced: response.certificates,
            errors: response.mistakes,
            ignored: response.ignored,
            warnings: response.warnings,
        }
    }

    /// One line for each key or validation error.
    pub(super) fn text(&self) -> String {
        if !self.accepted {
            return self.errors.iter().map(|error| format!("refused: {}\n", printable(error))).collect();
        }
        let would = if self.dry_run { "would be " } else { "" };
        let mut lines = String::new();
        for key in &self.applied {
            lines.push_str(&format!("{would}applied: {key}\n"));
        }
        if self.certificates_replaced {
            lines.push_str(&format!("{would}replaced: the certificates\n"));
        }
        for key in &self.needs_restart {
            lines.push_str(&format!("needs a restart: {key}\n"));
        }
        if lines.is_empty() { "unchanged: the node is up to date with its file\n".to_owned() } else { lines }
    }

    /// Prints what to do next, if anything.
    pub(super) fn advise(&self, output: &Output) {
        for warning in self.ignored.iter().chain(&self.warnings) {
            output.note(&format!("warning: {warning}"));
        }
        if !self.accepted {
            output.note("The node keeps its previous configuration. Fix its file, and reload again.");
        } else if !self.needs_restart.is_empty() {
            output.note("Restart the node for the remaining changes, as in `systemctl restart p2p-node`.");
        }
    }

    pub(super) fn accepted(&self) -> bool {
        self.accepted
    }

    pub(super) fn exit(&self) -> Exit {
        if self.accepted { Exit::Success } else { Exit::Failure }
    }

    /// Whether the reload found a new value for `key`.
    pub(super) fn has_changed(&self, key: &str) -> bool {
        self.applied.iter().chain(&self.needs_restart).any(|name| name == key)
    }

    pub(super) fn file(&self) -> &str {
        &self.file
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_and_each_error_has_its_line() {
        let keys = |keys: &[&str]| keys.iter().map(|key| (*key).to_owned()).collect();
        let response = ReloadResponse {
            accepted: true,
            applied: keys(&["calls_max", "zone"]),
            needs_restart: keys(&["port"]),
            certificates: true,
            ..ReloadResponse::default()
        };
        let done = Reload::new(response.clone(), false);
        assert_eq!(
            done.text(),
            "applied: calls_max\napplied: zone\nreplaced: the certificates\nneeds a restart: port\n"
        );
        assert!(Reload::new(response, true).text().starts_with("would be applied: calls_max\n"));
        assert!(done.has_changed("port") && done.has_changed("zone") && !done.has_changed("labels"));
        let nothing = ReloadResponse { accepted: true, ..ReloadResponse::default() };
        assert_eq!(Reload::new(nothing, false).text(), "unchanged: the node is up to date with its file\n");
        let refused =
            ReloadResponse { mistakes: keys(&["n.yaml:1: a", "n.yaml:2: b"]), ..Default::default() };
        let refused = Reload::new(refused, false);
        assert_eq!(refused.text(), "refused: n.yaml:1: a\nrefused: n.yaml:2: b\n");
        assert_eq!(refused.exit(), Exit::Failure);
    }
}
