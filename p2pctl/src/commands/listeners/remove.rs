//! `p2pctl listeners remove`

use super::{KEY, address, protocol_of, report, target};
use crate::{
    commands::{config::list_edit::ListOptions, services},
    error::{Exit, Failure, Outcome},
    output::Output,
    session::Session,
};
use clap::Args;
use p2p_core::{Protocol, ServiceName, namespace::Namespace};
use std::net::SocketAddr;

const HOW_IN_POLICY: &str = "To close it, save the policy with `p2pctl policy get`, remove the entry or this node from \
    `listeners`, and run `p2pctl policy apply`";

/// Closes the listeners of a service, or the listener at an address
///
/// Use it to undo `listeners add`. p2pctl edits the node's configuration file and reloads the node. The node
/// closes the open connections of the removed listeners. You can safely run the command again.
///
/// All gRPC services share a gRPC listener, so select a gRPC listener with --listen.
///
/// To close a listener that comes from the cluster's policy, remove its entry from the policy instead.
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
    let count = edit.items.len();
    // The address of a listener for all services, which --listen would have to name.
    let mut shared = None;
    // The loop goes backwards, so that a removal leaves the remaining indices valid.
    for (index, listener) in listeners.iter().enumerate().rev() {
        let is_shared = listener.service.is_none() && listener.namespace == args.namespace;
        let has_name = name.as_ref().is_none_or(|name| *name == listener.target());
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
    let is_in_file = edit.items.len() < count;
    if !is_in_file && let Some(listen) = in_policy(args, name.as_deref(), session).await? {
        return Err(Failure::other(format!("the listener {listen} comes from the cluster's policy"))
            .hint(HOW_IN_POLICY));
    }
    let change = edit.commit(session, output).await?;
    if is_in_file && let Some(listen) = in_policy(args, name.as_deref(), session).await? {
        let state = format!(
            "the listener {listen} now comes from the cluster's policy, and not from this node's file"
        );
        report(&change, &state, &args.edit, output)?;
        output.note(HOW_IN_POLICY);
        return Ok(Exit::Success);
    }
    let of = name.map(|name| format!(" for {name}")).unwrap_or_default();
    let at = args.listen.map(|listen| format!(" at {listen}")).unwrap_or_default();
    report(&change, &format!("there is no listener{of}{at}"), &args.edit, output)?;
    Ok(Exit::Success)
}

/// The address of a listener that the command means, and that the running node has from the policy.
async fn in_policy(
    args: &RemoveArgs,
    name: Option<&str>,
    session: &Session<'_>,
) -> Result<Option<String>, Failure> {
    if !args.edit.reloads() {
        return Ok(None);
    }
    let connection = session.connect().await?;
    let stats = session.answer(connection.node_stats()).await?;
    for listener in stats.listeners.into_iter().filter(|it| it.from_policy) {
        let is_shared = listener.service.is_empty();
        let full_name = match listener.namespace.as_str() {
            "" => listener.service,
            namespace => format!("{namespace}.{}", listener.service),
        };
        let has_name = name.is_none_or(|name| name == full_name);
        let is_meant = match args.listen {
            Some(listen) => listen.to_string() == listener.listen && (has_name || is_shared),
            None => has_name,
        };
        if is_meant {
            return Ok(Some(listener.listen));
        }
    }
    Ok(None)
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
