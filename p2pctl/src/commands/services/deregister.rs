//! `p2pctl services deregister`

use super::Target;
use crate::{
    error::{Exit, Outcome},
    output::{Output, confirm},
    session::Session,
};
use clap::Args;
use serde::Serialize;

/// Removes a registered instance from the connected node
///
/// Use it when an instance is permanently gone. Calls in flight finish, and new calls go to other
/// instances. To wait for the calls in flight before you stop your server, run `services drain` first.
///
/// Also use it after you move a registered service into the node's configuration file and reload the node.
/// The entry in the file then keeps serving calls.
///
/// To remove a service that is defined in the configuration file, edit the file instead.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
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
    /// Whether an entry of the configuration goes on providing the service.
    configured: bool,
}

/// Runs the verb.
pub(crate) async fn run(args: &DeregisterArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let target = &args.target;
    confirm(
        &format!(
            "Deregister {target}? Unless the configuration lists it, new calls will go to other nodes or fail."
        ),
        args.yes,
    )?;
    let connection = session.connect().await?;
    let response = session.response(connection.deregister(&target.to_string())).await?;
    let body = Deregistered {
        name: target.name.as_str(),
        in_flight: response.in_flight,
        configured: response.configured,
    };
    output.changed(true).object("Deregistration", &body, |_| {
        if body.configured {
            return format!("deregistered {target}; the node goes on providing it by its configuration\n");
        }
        format!("deregistered {target}; {} calls still in flight\n", body.in_flight)
    })?;
    Ok(Exit::Success)
}
