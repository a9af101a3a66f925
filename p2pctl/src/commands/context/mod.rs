//! `p2pctl context`: adds, lists, selects and removes contexts, which [`crate::context`] implements.

mod add;
mod choose;
mod current;
mod list;
mod remove;

use crate::{error::Outcome, output::Output, session::Session};
use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    Add(add::AddArgs),
    Use(choose::UseArgs),
    List(list::ListArgs),
    Current(current::CurrentArgs),
    #[command(alias = "delete")]
    Remove(remove::RemoveArgs),
}

/// Runs the verb.
pub(crate) fn run(command: &ContextCommand, session: &Session<'_>, output: &Output) -> Outcome {
    match command {
        ContextCommand::Add(args) => add::run(args, session, output),
        ContextCommand::Use(args) => choose::run(args, output),
        ContextCommand::List(_) => list::run(output),
        ContextCommand::Current(_) => current::run(output),
        ContextCommand::Remove(args) => remove::run(args, output),
    }
}
