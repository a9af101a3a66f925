//! `p2pctl context use`

use crate::{
    context::Contexts,
    error::{Exit, Outcome},
    output::Output,
};
use clap::Args;

/// Sets the current context
///
/// Use it to switch between clusters. Flags and environment variables take precedence over the context.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl context use dev
  p2pctl --context dev cluster nodes")]
pub(crate) struct UseArgs {
    /// Name of the context, as shown by `p2pctl context list`
    name: String,
}

/// Runs the verb.
pub(super) fn run(args: &UseArgs, output: &Output) -> Outcome {
    let contexts = Contexts::load()?;
    let was_current = matches!(contexts.current(), Ok(Some(current)) if current.name == args.name);
    let context = Contexts::choose(&args.name)?;
    output
        .changed(!was_current)
        .object("Context", &context, |_| format!("{} is the current context\n", context.name))?;
    Ok(Exit::Success)
}
