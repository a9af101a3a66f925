//! The options of `p2pctl policy allow` that add a listener.
//!
//! `--by-name` and `--listen` add a listener to the policy, which each node of the workload then opens. A TCP or HTTP listener
//! leads to one service, and a gRPC listener to all services of a namespace, so the service's protocol must be found first.
//! `is_file` means that the command edits a file (`--file`), and so should work without a cluster.

use super::{connect::command_for_containers, edit::refused_edit, methods};
use crate::{
    commands::listeners,
    error::{Exit, Failure},
    help::ADVANCED,
    session::Session,
};
use clap::Args;
use p2p_config::{ListenAddress, origin::WebOrigin, policy::parse_host};
use p2p_policy::PolicyListener;
use p2p_types::{NodeId, Protocol, ServiceName, host_name, host_name::HostName, namespace::Namespace};
use p2pctl_edit::policy::{Draft, Methods};
use std::net::SocketAddr;

/// The options that add a listener.
#[derive(Debug, Args)]
pub(super) struct ListenOptions {
    /// Let the workload's clients connect to SERVICE.p2p.internal. Any port works, also from containers. All
    /// gRPC services share the name grpc.p2p.internal
    #[arg(long, requires = "workload")]
    by_name: bool,
    /// Port to open on the workload's nodes: PORT, or a loopback address and port. By default, nodes accept
    /// the ports 10000 to 19999. A port for a gRPC service leads to all gRPC and HTTP services
    #[arg(long, value_name = "ADDRESS", value_parser = parse_address, requires = "workload")]
    #[arg(help_heading = ADVANCED)]
    listen: Option<ListenAddress>,
    /// Namespace that the listener of a gRPC service leads to. By default, that of the registered service
    #[arg(long, value_name = "NAME", requires = "workload")]
    #[arg(help_heading = ADVANCED)]
    namespace: Option<Namespace>,
    /// Your own name for the service, such as db.internal; may be repeated. An HTTP or gRPC listener accepts
    /// it in the Host header, in addition to its previous names. With --by-name, the output has its DNS record
    #[arg(long = "host", value_name = "NAME", value_parser = parse_host, requires = "workload")]
    #[arg(help_heading = ADVANCED)]
    hosts: Vec<String>,
    /// Also allow web pages from this origin to call the HTTP service (CORS); may be repeated. For example,
    /// `https://app.example`, or '*' for all origins
    #[arg(long = "allow-origin", value_name = "ORIGIN", value_parser = listeners::origin, requires = "workload")]
    #[arg(help_heading = ADVANCED)]
    origins: Vec<WebOrigin>,
}

impl ListenOptions {
    /// Whether the options request a listener.
    pub(super) fn are_given(&self) -> bool {
        self.by_name || self.listen.is_some()
    }

    /// Fails if an option describes a listener, but none is requested.
    pub(super) fn check(&self) -> Result<(), Failure> {
        if !self.are_given() && (!self.hosts.is_empty() || !self.origins.is_empty()) {
            return Err(Failure::usage("--host and --allow-origin need --by-name or --listen"));
        }
        Ok(())
    }

    /// The user's own names for the service.
    pub(super) fn hosts(&self) -> &[String] {
        &self.hosts
    }

    /// Fails if an option can have no effect on the listener of the TCP service `target`.
    fn check_for_tcp(&self, target: &str) -> Result<(), Failure> {
        if !self.origins.is_empty() {
            return Err(Failure::usage(format!("--allow-origin is for HTTP, and {target} speaks tcp")));
        }
        if !self.hosts.is_empty() && !self.by_name {
            return Err(Failure::usage(format!("{target} speaks tcp, so --host needs --by-name")));
        }
        Ok(())
    }

    /// The address of a listener with this `name`.
    fn address(&self, name: Option<&HostName>) -> Result<ListenAddress, Failure> {
        let Some(name) = name else {
            return self.listen.ok_or_else(|| Failure::usage("pass --by-name or --listen"));
        };
        let port = match self.listen {
            None => host_name::PORT,
            Some(given) if given.is_localhost => given.socket.port(),
            Some(given) if host_name::is_in_range(given.socket.ip()) => return Ok(given),
            Some(_) => {
                let range = host_name::RANGE;
                return Err(Failure::usage(format!(
                    "with --by-name, --listen is a port, or IP:PORT with an IP in {range}"
                )));
            }
        };
        Ok(ListenAddress { socket: SocketAddr::new(name.address().into(), port), is_localhost: false })
    }
}

fn parse_address(text: &str) -> Result<ListenAddress, &'static str> {
    let address = listeners::address(text)?;
    let ip = address.socket.ip().to_canonical();
    if !ip.is_loopback() {
        return Err(
            "the policy opens only loopback addresses; for others, run `p2pctl listeners add` on the host",
        );
    }
    Ok(ListenAddress { socket: SocketAddr::new(ip, address.socket.port()), ..address })
}

/// Adds a listener for the service of the `named` methods to the nodes of `workload`, and returns it.
pub(super) async fn add(
    draft: &mut Draft,
    workload: &NodeId,
    options: &ListenOptions,
    named: &Methods,
    is_file: bool,
    session: &Session<'_>,
) -> Result<PolicyListener, Failure> {
    let target = methods::service(&named.glob).unwrap_or_else(|| named.glob.to_string());
    let protocol = protocol(draft, &target, named.protocol, is_file, session).await?;
    let mut service = None;
    let mut namespace = None;
    if protocol.is_grpc() {
        namespace = namespace_of(&target, options, is_file, session).await?;
    } else {
        let Ok(service_name) = target.parse::<ServiceName>() else {
            return Err(Failure::usage(format!(
                "a listener for {} leads to one service, not to {target}",
                protocol.as_str()
            )));
        };
        service = Some(service_name);
    }
    let mut name = None;
    if options.by_name {
        let host_name = HostName::of(namespace.as_ref(), service.as_ref());
        name = Some(host_name.map_err(|reason| {
            Failure::usage(format!("{target} can have no name: {reason}")).hint("Use --listen PORT")
        })?);
    }
    let ListenAddress { socket, is_localhost } = options.address(name.as_ref())?;
    let mut listener =
        PolicyListener { is_localhost, name, namespace, service, protocol, ..PolicyListener::at(socket) };
    // TCP has no Host header, and nodes refuse a policy in which a TCP listener has `hosts`.
    if protocol == Protocol::Tcp {
        options.check_for_tcp(&target)?;
    } else {
        listener.hosts.clone_from(&options.hosts);
        listener.allowed_origins = options.origins.iter().map(ToString::to_string).collect();
    }
    draft.listen(workload, listener.clone()).map_err(refused_edit)?;
    let declared = draft.policy().workloads.get(workload.as_str());
    if !options.by_name && declared.is_some_and(|workload| workload.interface.is_some()) {
        draft.notes.push(format!(
            "Containers cannot reach {socket}. For them, use --by-name instead of --listen, or run on each host: {}",
            command_for_containers(&target, &socket.port().to_string())
        ));
    }
    Ok(listener)
}

/// The namespace of the gRPC service or pattern `target`. Its clients call it without that prefix, so the listener must add it.
async fn namespace_of(
    target: &str,
    options: &ListenOptions,
    is_file: bool,
    session: &Session<'_>,
) -> Result<Option<Namespace>, Failure> {
    if let Some(given) = &options.namespace {
        if given.strip(target).is_none() {
            return Err(Failure::usage(format!("{target} is not in the namespace {given}"))
                .hint(&format!("Pass the service's full name, which begins with `{given}.`")));
        }
        return Ok(Some(given.clone()));
    }
    let list_services = async { session.response(session.connect().await?.list_services()).await };
    let services = match list_services.await {
        Ok(services) => services,
        // The list is optional here: the protocol was found without it, so the user has declared what the service is.
        Err(failure) if is_file || failure.exit == Exit::Denied => Vec::new(),
        Err(failure) => return Err(failure),
    };
    let service = listeners::service_for(&services, target);
    let namespace = service.and_then(|service| service.namespace.parse::<Namespace>().ok());
    // A pattern such as `*` covers services of all namespaces.
    Ok(namespace.filter(|namespace| namespace.strip(target).is_some()))
}

/// The protocol of the service `name`. As with `listeners add`, its providers decide. Without providers, the `given` protocol or
/// an existing listener decides. For a file, a node is asked only if both of those are missing.
async fn protocol(
    draft: &Draft,
    name: &str,
    given: Option<Protocol>,
    is_file: bool,
    session: &Session<'_>,
) -> Result<Protocol, Failure> {
    let existing = draft.policy().listeners.iter().find(|listener| listener.target() == name);
    let fallback = given.or(existing.map(|listener| listener.protocol));
    if is_file && let Some(protocol) = fallback {
        return Ok(protocol);
    }
    let registered = async {
        let connection = session.connect().await?;
        listeners::await_protocol(name, given, fallback, &connection, session).await
    };
    match registered.await {
        Ok(protocol) => Ok(protocol),
        // A token that may only change the policy cannot list the services, so the fallback must do.
        Err(failure) if failure.exit == Exit::Denied => {
            fallback.ok_or_else(|| failure.hint("Pass --protocol tcp, http or grpc"))
        }
        Err(failure) if is_file && failure.exit != Exit::NotFound => {
            Err(failure.hint("With --protocol, no node is needed"))
        }
        Err(failure) => Err(failure),
    }
}
