//! `--watch`: output that stays up to date, even if the connected node goes away.

use super::until_interrupted;
use crate::{
    error::{Failure, Outcome},
    output::Output,
    session::{FailoverConnection, Session},
};
use clap::Args;
use p2p_client::{CallError, Connection};
use std::time::Duration;

/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Clears the terminal and moves the cursor to its top left corner.
const CLEAR: &str = "\u{1b}[H\u{1b}[2J";

#[derive(Debug, Args)]
pub(super) struct WatchArgs {
    /// Keep the output up to date until you press Ctrl-C. If stdout is not a terminal, print the output again
    /// after each change
    #[arg(long)]
    pub(super) watch: bool,
}

/// Output that can be watched.
pub(super) trait Watched: Clone + PartialEq {
    /// Requests the current value from a node.
    async fn fetch(connection: &Connection) -> Result<Self, CallError>;

    /// The value without figures that differ at every poll, to detect other changes.
    fn without_volatile(self) -> Self;

    /// Prints one of several successive values.
    fn print(&self, output: &Output) -> Result<(), Failure>;
}

/// Polls a node and prints what it returns, until Ctrl-C.
pub(super) async fn watch<T: Watched>(session: &Session<'_>, output: &Output) -> Outcome {
    until_interrupted(poll_and_print::<T>(session, output)).await
}

/// Polls without end. On a terminal, each response replaces the screen; elsewhere, a response is printed only if it has changed.
async fn poll_and_print<T: Watched>(session: &Session<'_>, output: &Output) -> Result<!, Failure> {
    let mut cluster = FailoverConnection::open(session, output).await?;
    // Structured output is for programs, even on a terminal.
    let redraws = output.redraws() && !output.format().is_structured();
    let mut last_printed = None;
    loop {
        let current: T = cluster.retry(T::fetch).await?;
        let stable = Some(current.clone().without_volatile());
        if redraws {
            output.data(CLEAR)?;
        }
        if redraws || stable != last_printed {
            current.print(output)?;
            last_printed = stable;
        }
        // The redraw has erased the note about the change of nodes.
        if redraws && let Some(entry) = cluster.moved_to() {
            output.note(&format!("{} is unavailable; this is {entry}'s view", session.endpoint()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
