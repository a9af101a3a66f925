//! `p2pctl context remove`

use crate::{
    context::Contexts,
    error::{Exit, Outcome},
    output::Output,
};
use clap::Args;
use serde::Serialize;

/// Removes a context
///
/// Use it when a cluster no longer exists. The certificate files are kept. If you remove the current context,
/// no context is selected afterwards. You can safely run the command again.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl context remove staging")]
pub(crate) struct RemoveArgs {
    /// Name of the context, as shown by `p2pctl context list`
    name: String,
}

#[derive(Serialize)]
struct Removed<'a> {
    name: &'a str,
}

/// Runs the verb.
pub(super) fn run(args: &RemoveArgs, output: &Output) -> Outcome {
    let name = &args.name;
    let changed = Contexts::remove(|context| context.name == *name)?;
    output.changed(changed).object("Context", &Removed { name }, |_| {
        if changed {
            format!("changed: the context {name:?} is removed\n")
        } else {
            format!("unchanged: there is no context named {name:?}\n")
        }
    })?;
    Ok(Exit::Success)
}
