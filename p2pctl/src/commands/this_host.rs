//! The rule that a command about "this host" means this host.
//!
//! A saved context takes precedence over the socket of this host's node. Without this check, `services register` with 127.0.0.1
//! would publish a server of the context's host, and `services deploy` would drain one host and restart another.
//!
//! `--yes` does not skip the check, since scripts pass that flag to `deregister` and `disable` in any case. The user chooses with
//! `--endpoint` or `--context`.

use crate::{
    cli::Command,
    command_line::CommandLine,
    consent::SideEffects,
    context::SOCKET,
    error::Failure,
    session::{self, Session},
};
use p2p_client::{ConnectOptions, Endpoint};
use p2p_proto::v1::GetInfoResponse;
use p2p_transport::interfaces::Interface;
use std::{io, net::IpAddr, path::Path, time::Duration};

/// What a command about this host changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HostChange {
    /// Only the connected node.
    Node,
    /// A file on this host, which the connected node then reloads.
    FileAndNode,
}

/// What `command` changes, if it is about this host. A dry run changes nothing.
pub(super) fn change_of(command: &Command) -> Option<HostChange> {
    if let Command::Services(command) = command {
        return command.host_change();
    }
    if let Command::Listeners(command) = command {
        return command.host_change();
    }
    if let Command::Config(command) = command {
        return command.host_change();
    }
    None
}

/// Stops the command if this host has a node, but the saved current context leads to another node.
pub(super) async fn check(change: HostChange, session: &Session<'_>) -> Result<(), Failure> {
    let global = session.global();
    let Some(context) = &global.endpoint_context else { return Ok(()) };
    if global.context.is_some() || !has_socket() {
        return Ok(());
    }
    let Some(other) = other_node(session).await else { return Ok(()) };

    let mut on_this_host = CommandLine::current();
    on_this_host.add("--endpoint", &format!("unix:{SOCKET}"));
    let mut side_effects = SideEffects::default();
    side_effects
        .add(format!("act on {other} instead of this host's node, since the current context is {context}"));
    side_effects.offer("act on this host", on_this_host.to_string());
    match change {
        HostChange::Node => {
            let mut with_context = CommandLine::current();
            with_context.add("--context", context);
            side_effects.offer(format!("act on {other}"), with_context.to_string());
        }
        // With `--context`, the command would still edit the file of this host.
        HostChange::FileAndNode => {
            side_effects.offer(format!("act on {other}, run this on its host"), on_this_host.to_string());
        }
    }
    Err(side_effects.stop())
}

/// Whether this host has a node's socket. Its directory hides it from users outside the node's group.
fn has_socket() -> bool {
    match Path::new(SOCKET).metadata() {
        Ok(_) => true,
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    }
}

/// The name of the session's node, unless that is this host's node.
async fn other_node(session: &Session<'_>) -> Option<String> {
    if session.endpoint().socket() == Some(Path::new(SOCKET)) {
        return None;
    }
    let connected = connected_node(session).await;
    if let Some(connected) = &connected
        && let Some(own) = own_node(session.global().timeout).await
    {
        let is_own = connected.node_id == own.node_id && connected.started_at == own.started_at;
        return if is_own { None } else { Some(connected.node_id.clone()) };
    }
    // One of the nodes is down, or does not tell this caller who it is, so the address decides.
    let endpoint = session.endpoint();
    if is_on_this_host(&endpoint).await {
        return None;
    }
    Some(connected.map_or_else(|| format!("the node at {endpoint}"), |connected| connected.node_id))
}

async fn connected_node(session: &Session<'_>) -> Option<GetInfoResponse> {
    session.connect().await.ok()?.info().await.ok()
}

async fn own_node(timeout: Duration) -> Option<GetInfoResponse> {
    let socket: Endpoint = format!("unix:{SOCKET}").parse().expect("a socket's path is an endpoint");
    let mut options = ConnectOptions::new(socket);
    options.timeout = timeout;
    session::connect(&options).await.ok()?.info().await.ok()
}

/// Whether `endpoint` is a socket or an address of this host.
async fn is_on_this_host(endpoint: &Endpoint) -> bool {
    if endpoint.socket().is_some() {
        return true;
    }
    let is_own = |ip: IpAddr| ip.is_loopback() || matches!(Interface::with_address(ip), Ok(Some(_)));
    let Ok(mut addresses) = tokio::net::lookup_host(endpoint.authority()).await else { return false };
    addresses.any(|address| is_own(address.ip()))
}
