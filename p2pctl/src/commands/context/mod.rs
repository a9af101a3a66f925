//! `p2pctl context`: lists, selects and removes contexts, which [`crate::context`] implements.

mod choose;
mod current;
mod list;
mod remove;

use crate::{error::Outcome, output::Output};
use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    Use(choose::UseArgs),
    List(list::ListArgs),
    Current(current::CurrentArgs),
    #[command(alias = "delete")]
    Remove(remove::RemoveArgs),
}

/// Runs the verb.
pub(crate) fn run(command: &ContextCommand, output: &Output) -> Outcome {
    match command {
        ContextCommand::Use(args) => choose::run(args, output),
        ContextCommand::List(_) => list::run(output),
        ContextCommand::Current(_) => current::run(output),
        ContextCommand::Remove(args) => remove::run(args, output),
    }
}
