//! `p2pctl listeners`: the ports through which programs on a node's host reach services.

mod add;
mod list;
mod protocol;
mod remove;
mod selector;

pub(super) use protocol::await_protocol;
pub(super) use selector::Selector;

use crate::{
    commands::{
        config::list_edit::{ListChange, ListOptions},
        this_host::HostChange,
    },
    error::{Failure, Outcome},
    output::Output,
    session::Session,
};
use clap::Subcommand;
use p2p_config::{ListenAddress, Listener, origin::WebOrigin};
use p2p_policy::{PolicyListener, listener_target as target};
use p2p_proto::v1::{ListenerInfo, ServiceInfo};
use p2p_types::Protocol;

/// The configuration key that these verbs edit.
const KEY: &str = "listeners";

#[derive(Debug, Subcommand)]
pub(crate) enum ListenersCommand {
    Add(add::AddArgs),
    List(list::ListArgs),
    Remove(remove::RemoveArgs),
}

impl ListenersCommand {
    /// What the verb changes, if it is about this host's running node.
    pub(super) fn host_change(&self) -> Option<HostChange> {
        let reloads = match self {
            Self::Add(args) => args.edit.reloads(),
            Self::Remove(args) => args.edit.reloads() && !args.policy,
            Self::List(_) => false,
        };
        reloads.then_some(HostChange::FileAndNode)
    }
}

/// Runs the verb.
pub(crate) async fn run(command: &ListenersCommand, session: &Session<'_>, output: &Output) -> Outcome {
    match command {
        ListenersCommand::Add(args) => add::run(args, session, output).await,
        ListenersCommand::List(_) => list::run(session, output).await,
        ListenersCommand::Remove(args) => remove::run(args, session, output).await,
    }
}

pub(super) fn address(text: &str) -> Result<ListenAddress, &'static str> {
    let address = ListenAddress::parse(text).filter(|address| address.socket.port() != 0);
    address.ok_or("expected a port from 1 to 65535, localhost:PORT or IP:PORT")
}

pub(super) fn origin(text: &str) -> Result<WebOrigin, &'static str> {
    WebOrigin::parse(text)
        .ok_or("expected '*', or a scheme, a host and perhaps a port, as in https://app.example")
}

/// The listeners that the running node has from the policy. The list is empty if the command does not reload the node, or the
/// node does not respond: the file can still be edited.
async fn policy_listeners(options: &ListOptions, session: &Session<'_>) -> Vec<Listener> {
    if !options.reloads() {
        return Vec::new();
    }
    let Ok(connection) = session.connect().await else { return Vec::new() };
    let stats = session.response(connection.node_stats()).await.unwrap_or_default();
    stats.listeners.iter().filter(|listener| listener.from_policy).filter_map(listener_of).collect()
}

fn listener_of(info: &ListenerInfo) -> Option<Listener> {
    Some(Listener::of_policy(&PolicyListener {
        // An empty name does not parse.
        name: info.name.parse().ok(),
        namespace: info.namespace.parse().ok(),
        service: info.service.parse().ok(),
        protocol: info.protocol.parse().ok()?,
        ..PolicyListener::at(info.listen.parse().ok()?)
    }))
}

/// The entry for the service or pattern with this full name, if it has a provider.
pub(super) fn service_for<'a>(services: &'a [ServiceInfo], name: &str) -> Option<&'a ServiceInfo> {
    let covers =
        |pattern: &str, name: &str| pattern.strip_suffix('*').is_some_and(|prefix| name.starts_with(prefix));
    if let Some(service) = services.iter().find(|service| service.name == name) {
        return Some(service);
    }
    // An empty protocol means gRPC. Either name may be a pattern that covers the other.
    let mut grpc_services = services.iter().filter(|service| service.protocol.is_empty());
    grpc_services.find(|service| covers(&service.name, name) || covers(name, &service.name))
}

/// The protocol of the service or pattern with this full name, if it has a provider.
pub(super) fn protocol_of(services: &[ServiceInfo], name: &str) -> Option<Protocol> {
    Some(service_for(services, name)?.protocol.parse().unwrap_or(Protocol::Grpc))
}

/// Whether the service with this full name has a provider, and speaks gRPC.
pub(super) async fn is_grpc_service(name: &str, session: &Session<'_>) -> Result<bool, Failure> {
    let connection = session.connect().await?;
    let services = session.response(connection.list_services()).await?;
    Ok(protocol_of(&services, name) == Some(Protocol::Grpc))
}

/// Prints a change. `state` describes the listener after the change.
fn report(change: &ListChange, state: &str, options: &ListOptions, output: &Output) -> Result<(), Failure> {
    output.object("ListenerChange", change, |_| match (change.changed, options.dry_run) {
        (true, true) => change.diff.clone(),
        (true, false) => format!("changed: {state}\n"),
        (false, _) => format!("unchanged: {state}\n"),
    })
}
