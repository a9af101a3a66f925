//! `p2pctl context current`

use crate::{
    context::Contexts,
    error::{Exit, Failure, Outcome},
    output::Output,
};
use clap::Args;

/// Prints the name of the current context
///
/// Use it in scripts and shell prompts, or to see which cluster p2pctl uses by default. The exit code is 3 if
/// no context is selected.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl context current
  p2pctl context current -o json")]
pub(crate) struct CurrentArgs {}

/// Runs the verb.
pub(super) fn run(output: &Output) -> Outcome {
    let contexts = Contexts::load()?;
    let context = contexts.current()?.ok_or_else(|| {
        Failure::not_found("there is no current context")
            .hint("`p2pctl context use NAME` selects one; `p2pctl dev` and `certs generate` create them")
    })?;
    output.object("Context", context, |_| format!("{}\n", context.name))?;
    Ok(Exit::Success)
}
