//! `p2pctl listeners add`

use super::{KEY, address, protocol_of, report, target, target_of};
use crate::{
    commands::{config::list_edit::ListOptions, services},
    error::{Exit, Failure, Outcome},
    output::{Output, quoted},
    session::Session,
};
use clap::Args;
use p2p_core::{NodeId, Protocol, ServiceName, namespace::Namespace, suggest::nearest};
use p2p_node::config::{Listener, origin::WebOrigin};
use p2p_transport::interfaces::Interface;
use serde_yaml::{Mapping, Value};
use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

/// The pause between looks for a service that was registered elsewhere a moment ago.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Opens a port on this host that leads to a service
///
/// Use it on the host of a client, which then needs neither TLS nor a token. It adds the listener to the node's file, keeping
/// comments, and reloads the node; if that fails, nothing changes. It can be repeated. For a gRPC service, or without a NAME,
/// the port leads to all gRPC and HTTP services. `p2pctl policy allow` says who may use them. A wildcard widens
/// the listener that has its port, and keeps that one's connections.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl listeners add db.orders --listen 25432 \\
      --file .p2p-dev/coordinator-1/config.yaml")]
pub(crate) struct AddArgs {
    /// The service
    #[arg(value_parser = services::name)]
    name: Option<ServiceName>,
    /// PORT for users of this host; 0.0.0.0:PORT also for containers whose bridge the policy names; or one IP:PORT
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    listen: SocketAddr,
    /// What the service speaks: tcp, http or grpc; needed only before it is registered
    #[arg(long, value_name = "NAME", requires = "name")]
    protocol: Option<Protocol>,
    /// The namespace of the service
    #[arg(long, value_name = "NAME")]
    namespace: Option<Namespace>,
    /// Treat every caller as this workload, whatever its Unix user or bridge
    #[arg(long, value_name = "NAME")]
    workload: Option<NodeId>,
    /// Further name to accept in the Host header; may be repeated, and replaces the listener's earlier names
    #[arg(long = "host", value_name = "NAME")]
    hosts: Vec<String>,
    /// Also let pages of this origin, such as `https://app.example`, use the HTTP service; '*' for all; may be repeated
    #[arg(long = "allow-origin", value_name = "ORIGIN", value_parser = origin)]
    origins: Vec<WebOrigin>,
    #[command(flatten)]
    edit: ListOptions,
}

fn origin(text: &str) -> Result<WebOrigin, &'static str> {
    WebOrigin::parse(text)
        .ok_or("expected '*', or a scheme, a host and perhaps a port, as in https://app.example")
}

/// Runs the verb.
pub(super) async fn run(args: &AddArgs, session: &Session<'_>, output: &Output) -> Outcome {
    if args.listen.ip().to_canonical().is_unspecified() && args.workload.is_some() {
        return Err(Failure::usage("a listener with --workload gives its rights to every client, so it takes one address, never a wildcard")
            .hint("Omit --workload, and name the containers' bridge with `p2pctl policy allow --interface`"));
    }
    let mut edit = args.edit.open(KEY, session).await?;
    let found = edit.config.listeners.iter().cloned().enumerate().find(|(_, it)| it.overlaps(args.listen));
    let existing = found.as_ref().map(|(_, listener)| listener);
    existing.map_or(Ok(()), |listener| check_overlap(args, listener))?;
    let listen = existing.filter(|it| it.covers(args.listen)).map_or(args.listen, |it| it.listen);
    let protocol = protocol(args, existing, session).await?;
    let service = args.name.as_ref().filter(|_| !protocol.is_grpc());
    let wanted = target(args.namespace.as_ref(), service);
    if let Some((index, listener)) = &found
        && target_of(listener) != wanted
    {
        let listen = listener.listen;
        let taken = format!("{listen} already leads to {}", target_of(listener));
        return Err(match edit.config.drop_in_of(KEY, *index) {
            Some(file) => Failure::other(format!("{taken}, in {file}")).hint("Choose another port"),
            None => Failure::other(taken)
                .hint(&format!("Choose another port, or run `p2pctl listeners remove --listen {listen}`")),
        });
    }
    let index = found.as_ref().map_or(edit.items.len(), |(index, _)| *index);
    if existing.is_none() {
        edit.items.push(Value::Mapping(Mapping::new()));
    }
    for (field, value) in changed_fields(args, service, protocol, existing) {
        edit.item_mut(index)?[field] = value;
    }
    let workload = args.workload.as_ref().or_else(|| existing?.workload.as_ref());
    let next = next_command(args, workload, edit.config.node_id.as_str());
    let change = edit.commit(session, output).await?;
    if existing.is_some() && args.edit.reloads() {
        check_open(listen, session).await?;
    }
    let state = match service {
        Some(_) => format!("{listen} leads to {wanted} ({})", protocol.word()),
        None => format!("{listen} leads to all gRPC and HTTP services ({wanted})"),
    };
    report(&change, &state, &args.edit, output)?;
    if !args.edit.dry_run {
        for what in existing.map(|before| replaced(args, protocol, before)).unwrap_or_default() {
            output.note(&format!("Replaced {what}."));
        }
        if listen != args.listen {
            output.note(&format!(
                "It includes {}. To narrow it, first run `p2pctl listeners remove --listen {listen}`.",
                args.listen
            ));
        }
        exposure(listen, workload).iter().for_each(|note| output.note(note));
        // A listener without a name may serve only Prometheus, which needs no rule.
        if args.name.is_some() {
            output.note(&format!("If no rule admits its clients yet, run as an admin: {next}"));
        }
    }
    Ok(Exit::Success)
}

/// Refuses to merge two addresses if either has a workload, whose rights would reach other clients or be lost.
fn check_overlap(args: &AddArgs, existing: &Listener) -> Result<(), Failure> {
    let listen = existing.listen;
    if listen == args.listen || (existing.workload.is_none() && args.workload.is_none()) {
        return Ok(());
    }
    Err(Failure::other(format!(
        "{} overlaps the listener at {listen}, and one of them has a workload",
        args.listen
    ))
    .hint(&format!("Choose another port, or run `p2pctl listeners remove --listen {listen}`")))
}

/// Whom a listener beyond loopback admits.
fn exposure(listen: SocketAddr, workload: Option<&NodeId>) -> Vec<String> {
    let ip = listen.ip().to_canonical();
    if ip.is_loopback() {
        return Vec::new();
    }
    let Some(workload) = workload else {
        return vec!["It admits users of this host, and containers whose bridge the policy names. Any other client is reset.".to_owned()];
    };
    let mut notes = vec![format!(
        "The rights of {workload} follow the address {ip}, which Docker may hand to the next project. A listener at 0.0.0.0 \
         without --workload knows containers by their bridge instead."
    )];
    if let Ok(Some(interface)) = Interface::with_address(ip)
        && interface.has_default_route().is_ok_and(|has| has)
    {
        notes.push(format!(
            "warning: the interface with {ip} has the default route, so other machines get the rights of {workload} without credentials"
        ));
    }
    notes
}

async fn protocol(
    args: &AddArgs,
    existing: Option<&Listener>,
    session: &Session<'_>,
) -> Result<Protocol, Failure> {
    if args.name.is_none() {
        return Ok(Protocol::Grpc);
    }
    let name = target(args.namespace.as_ref(), args.name.as_ref());
    // A repeat must also succeed while the service is down.
    let fallback =
        args.protocol.or_else(|| existing.filter(|it| target_of(it) == name).map(|it| it.protocol));
    if let Some(protocol) = fallback.filter(|_| args.edit.no_reload) {
        return Ok(protocol);
    }
    let advise = |failure: Failure| failure.hint("With --protocol and --no-reload, no node is needed");
    let connection = session.connect().await.map_err(advise)?;
    let started = Instant::now();
    loop {
        let services = session.answer(connection.list_services()).await?;
        if let Some(protocol) = protocol_of(&services, &name).or(fallback) {
            if args.protocol.is_some_and(|given| given != protocol) {
                return Err(Failure::usage(format!("{name} speaks {}; omit --protocol", protocol.word())));
            }
            return Ok(protocol);
        }
        if started.elapsed() >= session.global().timeout {
            let names = || services.iter().map(|service| service.name.as_str());
            let similar =
                names().find(|it| it.ends_with(&format!(".{name}"))).or_else(|| nearest(&name, names()));
            let similar = similar.map(|it| format!("Did you mean {it}? ")).unwrap_or_default();
            return Err(Failure::not_found(format!("no node provides {name}"))
                .hint(&format!("{similar}To add the listener first, pass --protocol tcp, http or grpc")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The fields to write. An existing listener keeps what the command does not mention.
fn changed_fields(
    args: &AddArgs,
    service: Option<&ServiceName>,
    protocol: Protocol,
    existing: Option<&Listener>,
) -> Vec<(&'static str, Value)> {
    let mut fields = Vec::new();
    if existing.is_none_or(|it| !it.covers(args.listen)) {
        fields.push(("listen", Value::from(args.listen.to_string())));
    }
    if existing.is_none() {
        fields.extend(args.namespace.as_ref().map(|it| ("namespace", Value::from(it.as_str()))));
        fields.extend(service.map(|it| ("service", Value::from(it.as_str()))));
    }
    if service.is_some() && protocol != existing.map_or(Protocol::Tcp, |it| it.protocol) {
        fields.push(("protocol", protocol.word().into()));
    }
    if existing.is_none_or(|it| it.workload != args.workload) {
        fields.extend(args.workload.as_ref().map(|it| ("workload", Value::from(it.as_str()))));
    }
    if !args.hosts.is_empty() && existing.is_none_or(|it| it.hosts != args.hosts) {
        fields.push(("hosts", args.hosts.clone().into()));
    }
    let allowed = existing.map_or(&[][..], |it| &it.allowed_origins);
    let added: Vec<_> = args.origins.iter().filter(|origin| !allowed.contains(origin)).collect();
    if !added.is_empty() {
        fields.push(("allowed_origins", allowed.iter().chain(added).map(ToString::to_string).collect()));
    }
    fields
}

/// What a listener had `before`, and loses.
fn replaced(args: &AddArgs, protocol: Protocol, before: &Listener) -> Vec<String> {
    let is_kept =
        |host: &str| args.hosts.is_empty() || args.hosts.iter().any(|it| it.eq_ignore_ascii_case(host));
    let hosts = before.hosts.iter().filter(|host| !is_kept(host));
    let workload =
        before.workload.as_ref().filter(|old| args.workload.as_ref().is_some_and(|new| new != *old));
    (hosts.map(|host| format!("the name {host}; to keep it, add --host {}", quoted(host))))
        .chain(workload.map(|name| format!("the workload {name}")))
        .chain((protocol != before.protocol).then(|| format!("the protocol {}", before.protocol.word())))
        .collect()
}

/// A reload tolerates a port that was already busy when the node started.
async fn check_open(listen: SocketAddr, session: &Session<'_>) -> Result<(), Failure> {
    let connection = session.connect().await?;
    let stats = session.answer(connection.node_stats()).await?;
    if stats.listeners.iter().any(|it| !it.open && it.listen == listen.to_string()) {
        return Err(
            Failure::other(format!("{listen} is configured, but not open")).hint("`p2pctl doctor` says why")
        );
    }
    Ok(())
}

fn next_command(args: &AddArgs, workload: Option<&NodeId>, node: &str) -> String {
    let service = args
        .name
        .as_ref()
        .filter(|name| name.package_pattern().is_none())
        .map_or_else(|| "SERVICE".to_owned(), |name| target(args.namespace.as_ref(), Some(name)));
    let is_loopback = args.listen.ip().to_canonical().is_loopback();
    let caller = workload
        .map_or(if is_loopback { "NAME --user USER" } else { "NAME --interface BRIDGE" }, NodeId::as_str);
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
        let yaml = "node_id: a\nlisteners:\n- {listen: '127.0.0.1:8080', service: api, protocol: http, hosts: [old.example], workload: shop}\n";
        let config = p2p_node::config::Config::from_yaml(yaml, "test").unwrap();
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
    fn a_listener_loses_only_what_a_flag_replaces() {
        assert!(replaced(&args(""), Protocol::Http, &listener()).is_empty());
        assert!(
            replaced(&args("--host OLD.example --workload shop"), Protocol::Http, &listener()).is_empty()
        );
        assert_eq!(
            replaced(&args("--host new.example --workload cron"), Protocol::Tcp, &listener()),
            [
                "the name old.example; to keep it, add --host old.example",
                "the workload shop",
                "the protocol http"
            ]
        );
    }
}
