//! `p2pctl listeners remove`

use super::{KEY, address, protocol_of, report, target, target_of};
use crate::{
    commands::{config::list_edit::ListOptions, services},
    error::{Exit, Failure, Outcome},
    output::Output,
    session::Session,
};
use clap::Args;
use p2p_core::{Protocol, ServiceName, namespace::Namespace};
use std::net::SocketAddr;

/// Closes the listeners of a service, or the listener at an address
///
/// Use it to undo `listeners add`. p2pctl edits the node's configuration file and reloads the node. The node
/// closes the open connections of the removed listeners. You can safely run the command again.
///
/// All gRPC services share a gRPC listener, so select a gRPC listener with --listen.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl listeners remove db.orders
  p2pctl listeners remove db.orders --file .p2p-dev/coordinator-1/config.yaml")]
pub(crate) struct RemoveArgs {
    /// Name of the service
    #[arg(value_parser = services::name, required_unless_present = "listen")]
    name: Option<ServiceName>,
    /// Remove only the listener at this PORT, localhost:PORT or IP:PORT
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    listen: Option<SocketAddr>,
    /// Namespace of the service
    #[arg(long, value_name = "NAME", requires = "name")]
    namespace: Option<Namespace>,
    #[command(flatten)]
    edit: ListOptions,
}

/// Runs the verb.
pub(super) async fn run(args: &RemoveArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let mut edit = args.edit.open(KEY, session).await?;
    let name = args.name.as_ref().map(|name| target(args.namespace.as_ref(), Some(name)));
    let listeners = edit.config.listeners.clone();
    // The address of a listener for all services, which --listen would have to name.
    let mut shared = None;
    // The loop goes backwards, so that a removal leaves the remaining indices valid.
    for (index, listener) in listeners.iter().enumerate().rev() {
        let is_shared = listener.service.is_none() && listener.namespace == args.namespace;
        let has_name = name.as_ref().is_none_or(|name| *name == target_of(listener));
        let is_meant = match args.listen {
            Some(listen) => listen == listener.listen && (has_name || is_shared),
            None => has_name,
        };
        if is_meant {
            // This fails for a listener of a drop-in.
            edit.item_mut(index)?;
            edit.check_unshared(listener.listen)?;
            edit.items.remove(index);
        } else if is_shared && args.listen.is_none() {
            shared = Some(listener.listen);
        } else if has_name
            && let Some(listen) = args.listen
            && listener.covers(listen)
        {
            let wider = listener.listen;
            return Err(Failure::other(format!("{listen} is only a part of the listener at {wider}"))
                .hint(&format!("To close all of it, pass --listen {wider}")));
        }
    }
    if !args.edit.no_reload
        && let Some(name) = &name
        && let Some(shared) = shared
    {
        refuse_grpc_service(name, shared, session).await?;
    }
    let change = edit.commit(session, output).await?;
    let of = name.map(|name| format!(" for {name}")).unwrap_or_default();
    let at = args.listen.map(|listen| format!(" at {listen}")).unwrap_or_default();
    report(&change, &format!("there is no listener{of}{at}"), &args.edit, output)?;
    Ok(Exit::Success)
}

/// Fails if `name` is a gRPC service, which has no listener of its own, and would stay reachable through the `shared` one.
async fn refuse_grpc_service(name: &str, shared: SocketAddr, session: &Session<'_>) -> Result<(), Failure> {
    let connection = session.connect().await?;
    let services = session.answer(connection.list_services()).await?;
    if protocol_of(&services, name) == Some(Protocol::Grpc) {
        return Err(Failure::usage(format!("{name} shares its listener with all gRPC and HTTP services"))
            .hint(&format!("To close it for all of them, add --listen {shared}")));
    }
    Ok(())
}
