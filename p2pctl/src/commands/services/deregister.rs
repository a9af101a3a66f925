//! `p2pctl services deregister`

use super::Target;
use crate::{
    error::{Exit, Outcome},
    output::{Output, confirm},
    session::Session,
};
use clap::Args;
use serde::Serialize;

/// Removes a registered process from the connected node
///
/// Use it when the process is gone for good. Calls in flight finish; to avoid losing calls that are still on their way,
/// drain the service first. Services from the node's configuration file must be removed there.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl services drain shop.Orders
  p2pctl services deregister shop.Orders --yes")]
pub(crate) struct DeregisterArgs {
    #[command(flatten)]
    target: Target,
    /// Skip the confirmation prompt; required without a terminal
    #[arg(long, short)]
    yes: bool,
}

/// The structured output.
#[derive(Serialize)]
struct Deregistered<'a> {
    name: &'a str,
    in_flight: u32,
}

/// Runs the verb.
pub(crate) async fn run(args: &DeregisterArgs, session: &Session<'_>, output: &Output) -> Outcome {
    confirm(&format!("Deregister {}? New calls will go to other nodes or fail.", args.target), args.yes)?;
    let connection = session.connect().await?;
    let in_flight = session.answer(connection.deregister_service(&args.target.to_string())).await?;
    let body = Deregistered { name: args.target.name.as_str(), in_flight };
    output.changed(true).object("Deregistration", &body, |_| {
        format!("deregistered {}; {in_flight} calls still in flight\n", args.target)
    })?;
    Ok(Exit::Success)
}
