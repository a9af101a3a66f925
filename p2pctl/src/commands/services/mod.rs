//! `p2pctl services`: the services of the cluster, and the upstream processes of one node.

mod connect;
mod deploy;
pub(crate) mod deregister;
mod dropped;
pub(crate) mod list;
pub(crate) mod register;
pub(crate) mod state;
pub(crate) mod stats;

use crate::{commands::this_host::HostChange, error::Outcome, output::Output, session::Session};
use clap::{Args, Subcommand};
use p2p_config::InstanceName;
use p2p_proto::v1::{ServiceInfo, UpstreamInfo};
use p2p_types::ServiceName;
use std::fmt;

#[derive(Debug, Subcommand)]
pub(crate) enum ServicesCommand {
    List(list::ListArgs),
    Stats(stats::StatsArgs),
    Register(Box<register::RegisterArgs>),
    Deregister(deregister::DeregisterArgs),
    Deploy(deploy::DeployArgs),
    Enable(state::EnableArgs),
    Disable(state::DisableArgs),
    Drain(state::DrainArgs),
    Connect(connect::ConnectArgs),
}

impl ServicesCommand {
    /// What the verb changes, if it is about this host.
    pub(super) fn host_change(&self) -> Option<HostChange> {
        let changes_this_host = match self {
            Self::Register(_) | Self::Deregister(_) => true,
            Self::Deploy(args) => args.changes_this_host(),
            Self::Enable(args) => args.node_args.is_this_host(),
            Self::Disable(args) => args.node_args.is_this_host(),
            Self::Drain(args) => args.node_args.is_this_host(),
            Self::List(_) | Self::Stats(_) | Self::Connect(_) => false,
        };
        changes_this_host.then_some(HostChange::Node)
    }
}

/// Runs the verb.
pub(crate) async fn run(command: &ServicesCommand, session: &Session<'_>, output: &Output) -> Outcome {
    match command {
        ServicesCommand::List(args) => list::run(args, session, output).await,
        ServicesCommand::Stats(args) => stats::run(args, session, output).await,
        ServicesCommand::Register(args) => register::run(args, session, output).await,
        ServicesCommand::Deregister(args) => deregister::run(args, session, output).await,
        ServicesCommand::Deploy(args) => deploy::run(args, session, output).await,
        ServicesCommand::Enable(args) => state::enable(args, session, output).await,
        ServicesCommand::Disable(args) => state::disable(args, session, output).await,
        ServicesCommand::Drain(args) => state::drain(args, session, output).await,
        ServicesCommand::Connect(args) => connect::run(args, session, output).await,
    }
}

/// Upstreams of the connected node.
#[derive(Clone, Debug, Args)]
struct Target {
    /// Full name of the service, or the pattern that you registered
    #[arg(value_parser = parse_name)]
    name: ServiceName,
    /// Select only this instance. By default, all of the service's instances on the node are selected. An
    /// instance that was registered without a name is called `default`
    #[arg(long, value_name = "NAME")]
    instance: Option<InstanceName>,
}

impl Target {
    /// The upstreams of `service` that this target selects.
    fn upstreams<'a>(&self, service: &'a ServiceInfo) -> impl Iterator<Item = &'a UpstreamInfo> {
        let all = service.upstreams.iter();
        all.filter(|upstream| {
            self.instance.as_ref().is_none_or(|wanted| wanted.as_str() == upstream.instance)
        })
    }

    /// The first upstream that this target selects among the `services` that a node has listed.
    fn find_in<'a>(&self, services: &'a [ServiceInfo]) -> Option<&'a UpstreamInfo> {
        let service = services.iter().find(|service| service.name == self.name.as_str())?;
        self.upstreams(service).next()
    }
}

/// `NAME` or `NAME@INSTANCE`, as in requests.
impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.name)?;
        match &self.instance {
            Some(instance) => write!(f, "@{instance}"),
            None => Ok(()),
        }
    }
}

/// Parses the name of a service, or a pattern.
pub(super) fn parse_name(text: &str) -> Result<ServiceName, String> {
    ServiceName::or_pattern(text)
        .map_err(|_| "expected package.Service or 'package.*', as in shop.Orders; for HTTP and TCP also a name like shop-api".to_owned())
}

/// `name`, with the instance unless it is the default one.
fn with_instance(name: &str, instance: &str) -> String {
    if instance.is_empty() { name.to_owned() } else { format!("{name}@{instance}") }
}
