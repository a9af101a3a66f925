//! `p2pctl listeners add`
//!
//! A listener has no TLS, so the node tells which *workload* (a caller that the policy names) a client is by its Unix user or its
//! container's bridge. A listener with `--workload` instead takes every client for that workload, so its address must never be
//! widened. A listener *covers* an address if it accepts that address's connections, as a wildcard does on its port. Two
//! listeners *overlap* if either covers the other's address.

use super::{KEY, address, await_protocol, origin, policy_listeners, report, target};
use crate::{
    command_line::CommandLine,
    commands::{config::list_edit::ListOptions, services},
    consent::SideEffects,
    error::{Exit, Failure, Outcome},
    help::ADVANCED,
    output::{Output, quoted},
    session::Session,
};
use clap::Args;
use p2p_config::{ListenAddress, Listener, origin::WebOrigin};
use p2p_transport::interfaces::Interface;
use p2p_types::{NodeId, Protocol, ServiceName, namespace::Namespace};
use serde_yaml::{Mapping, Value};
use std::net::{IpAddr, SocketAddr};

/// Opens a port on this host that leads to a service
///
/// Use it on the host where your client application runs. The application connects to the port without TLS or
/// a token. Then grant the application access with `p2pctl policy allow`.
///
/// To serve the clients and containers of many hosts at once, use `p2pctl policy allow --by-name` instead. You
/// need `listeners add` for --workload, and for addresses and ports that the policy may not open.
///
/// A listener for a TCP or HTTP service leads only to that service. If NAME is a gRPC service, or if you omit
/// NAME, the listener leads to all gRPC and HTTP services.
///
/// p2pctl adds the listener to the node's configuration file and reloads the node. Comments in the file are
/// preserved. If the reload fails, the file stays unchanged. You can safely run the command again.
///
/// If a listener already uses the port, a wildcard address such as 0.0.0.0:PORT extends that listener to all
/// addresses. Existing connections stay open.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl listeners add db.orders --listen 15432
  # For the local development cluster, pass the node's file
  p2pctl listeners add db.orders --listen 25432 \\
      --file .p2p-dev/coordinator-1/config.yaml")]
pub(crate) struct AddArgs {
    /// Name of the service
    #[arg(value_parser = services::parse_name)]
    name: Option<ServiceName>,
    /// Address to listen on. PORT accepts clients on this host. 0.0.0.0:PORT also accepts containers on the
    /// bridges that the policy lists. IP:PORT listens on one address
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    listen: ListenAddress,
    /// Protocol of the service: tcp, http or grpc. Needed only if the service is not registered yet
    #[arg(long, value_name = "NAME", requires = "name")]
    protocol: Option<Protocol>,
    /// Namespace of the service
    #[arg(long, value_name = "NAME")]
    #[arg(help_heading = ADVANCED)]
    namespace: Option<Namespace>,
    /// Treat every client of the listener as this workload, regardless of Unix user or bridge
    #[arg(long, value_name = "NAME")]
    #[arg(help_heading = ADVANCED)]
    workload: Option<NodeId>,
    /// Additional name to accept in the Host header; may be repeated. Also repeat the listener's previous names,
    /// or drop them with --yes
    #[arg(long = "host", value_name = "NAME")]
    #[arg(help_heading = ADVANCED)]
    hosts: Vec<String>,
    /// Also allow web pages from this origin to call the HTTP service (CORS); may be repeated. For example,
    /// `https://app.example`, or '*' for all origins
    #[arg(long = "allow-origin", value_name = "ORIGIN", value_parser = origin)]
    #[arg(help_heading = ADVANCED)]
    origins: Vec<WebOrigin>,
    /// Go ahead even if the listener loses names, or gives other machines the rights of its workload
    #[arg(long, short)]
    #[arg(help_heading = ADVANCED)]
    yes: bool,
    #[command(flatten)]
    pub(super) edit: ListOptions,
}

/// Runs the verb.
pub(super) async fn run(args: &AddArgs, session: &Session<'_>, output: &Output) -> Outcome {
    if args.listen.socket.ip().to_canonical().is_unspecified() && args.workload.is_some() {
        return Err(Failure::usage("a listener with --workload gives its rights to every client, so it takes one address, never a wildcard")
            .hint("Omit --workload, and name the containers' bridge with `p2pctl policy allow --interface`"));
    }
    let mut edit = args.edit.open(KEY, session).await?;
    // The listener that has the port already is changed; otherwise one is appended.
    let overlapping =
        edit.config.listeners.iter().enumerate().find(|(_, listener)| listener.overlaps(args.listen.socket));
    let (index, existing) = match overlapping {
        Some((index, listener)) => (index, Some(listener.clone())),
        None => (edit.items.len(), None),
    };
    let existing = existing.as_ref();
    if let Some(listener) = existing {
        check_overlap(args, listener)?;
    }
    let protocol = resolve_protocol(args, existing, session).await?;
    let desired = DesiredListener::new(args, protocol, existing);
    if let Some(listener) = existing
        && listener.target() != desired.target
    {
        return Err(port_taken(listener, edit.config.drop_in_of(KEY, index)));
    }

    // The policy is checked only if the command opens an address that is not open yet.
    if existing.is_none_or(|listener| !listener.covers(args.listen.socket)) {
        check_policy(&desired, &args.edit, session).await?;
    }

    if !args.edit.dry_run {
        side_effects(args, existing, &CommandLine::current()).require_consent(args.yes)?;
    }

    if existing.is_none() {
        edit.items.push(Value::Mapping(Mapping::new()));
    }
    for (field, value) in changed_fields(args, desired.service, protocol, existing) {
        edit.item_mut(index)?[field] = value;
    }
    let node = edit.config.node_id.clone();
    let change = edit.commit(session, output).await?;
    if existing.is_some() && args.edit.reloads() {
        check_open(desired.listen, session).await?;
    }

    report(&change, &desired.description(), &args.edit, output)?;
    if !args.edit.dry_run {
        for note in notes(args, &desired, existing, &node) {
            output.note(&note);
        }
    }
    Ok(Exit::Success)
}

/// The listener as it is after the command.
struct DesiredListener<'a> {
    /// The requested address, or the address of the existing listener if that listener covers the requested address.
    listen: SocketAddr,
    protocol: Protocol,
    /// The only service that the listener reaches; `None` for a gRPC listener, which reaches all services.
    service: Option<&'a ServiceName>,
    /// The full name or pattern of the services that the listener reaches.
    target: String,
    workload: Option<&'a NodeId>,
}

impl<'a> DesiredListener<'a> {
    fn new(args: &'a AddArgs, protocol: Protocol, existing: Option<&'a Listener>) -> Self {
        let mut listen = args.listen.socket;
        let mut workload = args.workload.as_ref();
        if let Some(existing) = existing {
            if existing.covers(args.listen.socket) {
                listen = existing.listen;
            }
            workload = workload.or(existing.workload.as_ref());
        }
        let service = if protocol.is_grpc() { None } else { args.name.as_ref() };
        Self { listen, protocol, service, target: target(args.namespace.as_ref(), service), workload }
    }

    fn description(&self) -> String {
        let Self { listen, target, .. } = self;
        match self.service {
            Some(_) => format!("{listen} leads to {target} ({})", self.protocol.as_str()),
            None => format!("{listen} leads to all gRPC and HTTP services ({target})"),
        }
    }
}

/// The refusal of a port whose `listener` leads elsewhere. `listeners remove` cannot close a listener that comes from a
/// `drop_in`.
fn port_taken(listener: &Listener, drop_in: Option<&str>) -> Failure {
    let listen = listener.listen;
    let message = format!("{listen} already leads to {}", listener.target());
    match drop_in {
        Some(file) => Failure::other(format!("{message}, in {file}")).hint("Choose another port"),
        None => Failure::other(message)
            .hint(&format!("Choose another port, or run `p2pctl listeners remove --listen {listen}`")),
    }
}

/// Refuses to take the port of a listener of the policy that leads elsewhere, whose clients would be cut off.
async fn check_policy(
    desired: &DesiredListener<'_>,
    options: &ListOptions,
    session: &Session<'_>,
) -> Result<(), Failure> {
    let declared = policy_listeners(options, session).await;
    match declared
        .iter()
        .find(|listener| listener.overlaps(desired.listen) && listener.target() != desired.target)
    {
        Some(other) => {
            let message =
                format!("{} already leads to {}, in the cluster's policy", other.label(), other.target());
            Err(Failure::other(message).hint("Choose another port"))
        }
        None => Ok(()),
    }
}

/// What the command would do besides what `args` name. `typed` is the command line that they come from.
fn side_effects(args: &AddArgs, existing: Option<&Listener>, typed: &CommandLine) -> SideEffects {
    let mut side_effects = SideEffects::default();
    let listen = args.listen.socket;

    let dropped = existing.map(|listener| dropped_hosts(args, listener)).unwrap_or_default();
    if !dropped.is_empty() {
        let mut keeping = typed.clone();
        for host in dropped {
            side_effects.add(format!("refuse requests for the name {host} at {listen}"));
            keeping.add("--host", host);
        }
        side_effects.offer("keep the listener's names", keeping.to_string());
    }

    if let Some(workload) = &args.workload
        && existing.is_none_or(|listener| listener.workload != args.workload)
        && faces_other_machines(listen.ip())
    {
        side_effects.add(format!(
            "give other machines the rights of {workload} without credentials, since the interface with {} has the default route",
            listen.ip()
        ));
        // Another address would overlap an existing listener.
        if existing.is_none() {
            let mut on_loopback = typed.clone();
            on_loopback.set("--listen", &listen.port().to_string());
            side_effects.offer("allow only clients on this host", on_loopback.to_string());
        }
    }
    side_effects
}

/// Whether the interface with `ip` has the default route.
fn faces_other_machines(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    if ip.is_loopback() {
        return false;
    }
    let Ok(Some(interface)) = Interface::with_address(ip) else { return false };
    interface.has_default_route().unwrap_or(false)
}

/// The names of the `existing` listener that `--host` does not repeat.
fn dropped_hosts<'a>(args: &AddArgs, existing: &'a Listener) -> Vec<&'a str> {
    if args.hosts.is_empty() {
        return Vec::new();
    }
    let is_repeated = |host: &str| args.hosts.iter().any(|given| given.eq_ignore_ascii_case(host));
    existing.hosts.iter().map(String::as_str).filter(|host| !is_repeated(host)).collect()
}

/// Notes on the settings that the listener has lost, on the clients that it admits, and on what to do next.
fn notes(
    args: &AddArgs,
    desired: &DesiredListener<'_>,
    existing: Option<&Listener>,
    node: &NodeId,
) -> Vec<String> {
    let mut notes = Vec::new();
    if let Some(existing) = existing {
        for setting in replaced_settings(args, desired.protocol, existing) {
            notes.push(format!("Replaced {setting}."));
        }
    }
    if desired.listen != args.listen.socket {
        notes.push(format!(
            "It includes {}. To narrow it, first run `p2pctl listeners remove --listen {}`.",
            args.listen.socket, desired.listen
        ));
    }
    notes.extend(exposure_notes(desired.listen, desired.workload));
    // A listener without a name gets no advice on rules: its only client may be Prometheus, which needs none.
    if args.name.is_some() {
        let next = next_command(args, desired.workload, node.as_str());
        notes.push(format!("If no rule allows its clients yet, run as an admin: {next}"));
    }
    notes
}

/// Refuses to merge two addresses if either has a workload, whose rights would reach other clients or be lost.
fn check_overlap(args: &AddArgs, existing: &Listener) -> Result<(), Failure> {
    let listen = existing.listen;
    if listen == args.listen.socket || (existing.workload.is_none() && args.workload.is_none()) {
        return Ok(());
    }
    Err(Failure::other(format!(
        "{} overlaps the listener at {listen}, and one of them has a workload",
        args.listen.socket
    ))
    .hint(&format!("Choose another port, or run `p2pctl listeners remove --listen {listen}`")))
}

/// Notes on the clients that a listener admits, if it listens beyond loopback.
fn exposure_notes(listen: SocketAddr, workload: Option<&NodeId>) -> Vec<String> {
    let ip = listen.ip().to_canonical();
    if ip.is_loopback() {
        return Vec::new();
    }
    let Some(workload) = workload else {
        return vec!["It allows users of this host, and containers whose bridge the policy names. Any other client is reset.".to_owned()];
    };
    let mut notes = vec![format!(
        "The rights of {workload} follow the address {ip}, which Docker may hand to the next project. A listener at 0.0.0.0 \
         without --workload knows containers by their bridge instead."
    )];
    if faces_other_machines(ip) {
        notes.push(format!(
            "The interface with {ip} has the default route, so other machines get the rights of {workload} without credentials."
        ));
    }
    notes
}

/// Determines the protocol of the service. Its providers decide. Without a provider, `--protocol` or the existing listener is the
/// fallback, and without a fallback this waits for a provider. With `--no-reload`, the node is contacted only if there is no
/// fallback.
async fn resolve_protocol(
    args: &AddArgs,
    existing: Option<&Listener>,
    session: &Session<'_>,
) -> Result<Protocol, Failure> {
    if args.name.is_none() {
        return Ok(Protocol::Grpc);
    }
    let name = target(args.namespace.as_ref(), args.name.as_ref());
    let mut fallback = args.protocol;
    // A repeated command must also succeed while the service is down.
    if fallback.is_none()
        && let Some(listener) = existing
        && listener.target() == name
    {
        fallback = Some(listener.protocol);
    }
    if args.edit.no_reload
        && let Some(protocol) = fallback
    {
        return Ok(protocol);
    }
    let advise = |failure: Failure| failure.hint("With --protocol and --no-reload, no node is needed");
    let connection = session.connect().await.map_err(advise)?;
    await_protocol(&name, args.protocol, fallback, &connection, session).await
}

/// Whether `listener` must change its address in order to accept at `address`.
fn is_widened(listener: &Listener, address: ListenAddress) -> bool {
    if listener.listen == address.socket {
        return address.is_localhost && !listener.is_localhost;
    }
    !listener.covers(address.socket)
}

/// The fields to write. An existing listener keeps what the command does not mention.
fn changed_fields(
    args: &AddArgs,
    service: Option<&ServiceName>,
    protocol: Protocol,
    existing: Option<&Listener>,
) -> Vec<(&'static str, Value)> {
    let mut fields = Vec::new();
    let needs_address = existing.is_none_or(|listener| is_widened(listener, args.listen));
    if needs_address {
        fields.push(("listen", Value::from(args.listen.to_string())));
    }
    if existing.is_none() {
        if let Some(namespace) = &args.namespace {
            fields.push(("namespace", namespace.as_str().into()));
        }
        if let Some(service) = service {
            fields.push(("service", service.as_str().into()));
        }
    }
    // An entry with a service and without a protocol is for TCP.
    let current_protocol = existing.map_or(Protocol::Tcp, |listener| listener.protocol);
    if service.is_some() && protocol != current_protocol {
        fields.push(("protocol", protocol.as_str().into()));
    }
    if let Some(workload) = &args.workload
        && existing.is_none_or(|listener| listener.workload != args.workload)
    {
        fields.push(("workload", workload.as_str().into()));
    }
    let has_same_hosts = existing.is_some_and(|listener| listener.hosts == args.hosts);
    if !args.hosts.is_empty() && !has_same_hosts {
        fields.push(("hosts", args.hosts.clone().into()));
    }
    let allowed = existing.map_or(&[][..], |listener| &listener.allowed_origins);
    let added: Vec<_> = args.origins.iter().filter(|origin| !allowed.contains(origin)).collect();
    if !added.is_empty() {
        fields.push(("allowed_origins", allowed.iter().chain(added).map(ToString::to_string).collect()));
    }
    fields
}

/// Describes the settings of the `existing` listener that this command replaces.
fn replaced_settings(args: &AddArgs, protocol: Protocol, existing: &Listener) -> Vec<String> {
    let mut lost = Vec::new();
    for host in dropped_hosts(args, existing) {
        lost.push(format!("the name {host}; to keep it, add --host {}", quoted(host)));
    }
    if let Some(old) = &existing.workload
        && let Some(new) = &args.workload
        && new != old
    {
        lost.push(format!("the workload {old}"));
    }
    if protocol != existing.protocol {
        lost.push(format!("the protocol {}", existing.protocol.as_str()));
    }
    lost
}

/// Fails if the node has not opened `listen`. An accepted reload is no proof: it tolerates a port that was already busy when
/// the node started.
async fn check_open(listen: SocketAddr, session: &Session<'_>) -> Result<(), Failure> {
    let connection = session.connect().await?;
    let stats = session.response(connection.node_stats()).await?;
    if stats.listeners.iter().any(|listener| !listener.open && listener.listen == listen.to_string()) {
        return Err(
            Failure::other(format!("{listen} is configured, but not open")).hint("`p2pctl doctor` says why")
        );
    }
    Ok(())
}

/// The `policy allow` command that admits the listener's clients, with placeholders for what is not known.
fn next_command(args: &AddArgs, workload: Option<&NodeId>, node: &str) -> String {
    let service = match &args.name {
        Some(name) if name.package_pattern().is_none() => target(args.namespace.as_ref(), Some(name)),
        Some(_) | None => "SERVICE".to_owned(),
    };
    let caller = match workload {
        // `--nodes` would give this node all other grants of an existing workload.
        Some(workload) => {
            let command = format!("p2pctl policy allow {} --workload {workload}", quoted(&service));
            return format!("{command}  # for a new workload, add --nodes {node}");
        }
        None if args.listen.socket.ip().to_canonical().is_loopback() => "NAME --user USER",
        None => "NAME --interface BRIDGE",
    };
    format!("p2pctl policy allow {} --workload {caller} --nodes {node}", quoted(&service))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: AddArgs,
    }

    fn args(flags: &str) -> AddArgs {
        Line::try_parse_from(format!("add api --listen 8080 {flags}").split_whitespace()).unwrap().args
    }

    fn listener() -> Listener {
        let yaml = "node_id: a\nlisteners:\n- {listen: 8080, service: api, protocol: http, hosts: [old.example], workload: shop}\n";
        let config = p2p_config::Config::from_yaml(yaml, "test").unwrap();
        config.listeners.iter().last().unwrap().clone()
    }

    #[test]
    fn only_fields_that_differ_are_written() {
        let listener = listener();
        for (flags, protocol, existing, expected) in [
            ("", Protocol::Tcp, None, vec!["listen", "service"]),
            (
                "--namespace n --workload shop",
                Protocol::Http,
                None,
                vec!["listen", "namespace", "service", "protocol", "workload"],
            ),
            ("", Protocol::Http, Some(&listener), vec![]),
            ("--workload shop --host old.example", Protocol::Http, Some(&listener), vec![]),
            (
                "--workload cron --host new.example",
                Protocol::Tcp,
                Some(&listener),
                vec!["protocol", "workload", "hosts"],
            ),
        ] {
            let args = args(flags);
            let fields = changed_fields(&args, args.name.as_ref(), protocol, existing);
            assert_eq!(fields.iter().map(|(name, _)| *name).collect::<Vec<_>>(), expected, "{flags}");
        }
    }

    #[test]
    fn only_a_name_that_is_left_out_is_a_side_effect() {
        let typed = CommandLine::new("listeners add api --host new.example".split(' ').map(str::to_owned));
        let of = |flags: &str| side_effects(&args(flags), Some(&listener()), &typed);
        for flags in ["", "--host OLD.example --host new.example", "--workload cron"] {
            assert_eq!(of(flags), SideEffects::default(), "{flags}");
        }
        let message = of("--host new.example").stop().message;
        assert!(
            message.ends_with("p2pctl listeners add api --host new.example --host old.example"),
            "{message}"
        );
    }

    #[test]
    fn a_listener_loses_only_what_a_flag_replaces() {
        assert!(replaced_settings(&args(""), Protocol::Http, &listener()).is_empty());
        assert!(
            replaced_settings(&args("--host OLD.example --workload shop"), Protocol::Http, &listener())
                .is_empty()
        );
        assert_eq!(
            replaced_settings(&args("--host new.example --workload cron"), Protocol::Tcp, &listener()),
            [
                "the name old.example; to keep it, add --host old.example",
                "the workload shop",
                "the protocol http"
            ]
        );
    }
}
