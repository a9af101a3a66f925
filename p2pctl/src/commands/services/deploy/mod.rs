//! `p2pctl services deploy`: drains, restarts and enables the servers of one host after the other.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | the flags, the order of the steps, and the report |
//! | [`fleet`] | the hosts and instances to deploy, and those that are left out |
//! | [`routing`] | whether calls have somewhere to go without a host, and whether the hosts before it still serve |
//! | [`restart`] | the steps at one host, which end by enabling what they have drained |
//! | [`command`] | the user's command |

mod command;
mod fleet;
mod restart;
mod routing;

use crate::{
    error::{Exit, Failure, Outcome},
    output::{Output, printable},
    session::Session,
    signals::Stop,
};
use clap::Args;
use fleet::{Fleet, LeftOut};
use p2p_core::{NodeId, ServiceName};
use p2p_node::config::{InstanceName, parse_duration};
use restart::Restart;
use routing::Routing;
use serde::Serialize;
use std::time::Duration;

/// Restarts servers without failing calls: drains each host, runs your command, and waits until it is healthy
///
/// Use it to deploy a new release. It begins only if calls have somewhere to go: another instance, or a route with
/// queue_timeout. Hosts that serve nothing come first. It stops at the first failure, and however it ends, it enables what
/// it has drained. The command runs here, without a shell, with {node} replaced by the host's node id. Exit code 6 means
/// that a host was down and keeps its old release; 8 that a server was not healthy after --wait.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl services deploy shop.Orders -- systemctl restart orders
  p2pctl services deploy shop.Orders --all -- \\
      ssh {node} systemctl restart orders")]
pub(crate) struct DeployArgs {
    /// The services, or the patterns under which they were registered. Those of one host are drained together
    #[arg(value_name = "NAME", required = true, value_parser = super::name)]
    names: Vec<ServiceName>,
    /// Deploy this member instead of the connected node, through the first coordinator
    #[arg(long, value_name = "NODE", conflicts_with = "all")]
    node: Option<NodeId>,
    /// Deploy every host that provides one of the services, through the first coordinator
    #[arg(long)]
    all: bool,
    /// Only this instance, instead of all on each host; `default` is the one without a name
    #[arg(long, value_name = "NAME")]
    instance: Option<InstanceName>,
    /// How long a restarted server may take to become healthy
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = positive)]
    wait: Duration,
    /// How long calls in flight may take before their streams are ended; by default 30s, or 5s if new calls wait meanwhile
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    drain_wait: Option<Duration>,
    /// Go on although calls will fail while a host restarts
    #[arg(long)]
    allow_outage: bool,
    /// The command that restarts the server, such as: ssh {node} systemctl restart shop-api
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

fn positive(text: &str) -> Result<Duration, String> {
    let duration = parse_duration(text).map_err(|why| why.to_string())?;
    if duration.is_zero() {
        return Err("a deploy must see each host healthy before it drains the next".to_owned());
    }
    Ok(duration)
}

/// What a deploy has done.
#[derive(Debug, Serialize)]
struct Report {
    /// The hosts whose command has succeeded, in order.
    restarted: Vec<NodeId>,
    left_out: Vec<LeftOut>,
}

/// Runs the verb.
pub(crate) async fn run(args: &DeployArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let unchanged = |failure: Failure| failure.hint_unchanged("Nothing was changed");
    let fleet = Fleet::find(args, session, output).await.map_err(unchanged)?;
    for LeftOut { node_id, reason } in &fleet.left_out {
        output.note(&printable(&format!("{node_id} is left out: {}", reason.text())));
    }
    if fleet.hosts.is_empty() {
        return Err(Failure::other("no host is left to deploy"));
    }
    if fleet.hosts.len() > 1 && !command::names_its_host(&args.command) {
        let text = "the command has no {node}, so it would do the same for every host";
        return Err(Failure::usage(text).hint("Write it as in `-- ssh {node} systemctl restart shop-api`"));
    }
    let routing = Routing { fleet: &fleet, allows_outage: args.allow_outage, session, output };
    routing.check_all().await.map_err(unchanged)?;

    let mut report = Report { restarted: Vec::new(), left_out: fleet.left_out.clone() };
    let deployed = deploy_each(args, &routing, &mut report).await;
    if let Err(failure) = deployed {
        return Err(failure.hint(&report.progress(&fleet)));
    }
    output
        .changed(!report.restarted.is_empty())
        .object("Deployment", &report, |_| format!("restarted {}\n", listed(&report.restarted)))?;
    let misses_a_host = report.left_out.iter().any(|host| host.reason == fleet::Reason::Down);
    Ok(if misses_a_host { Exit::Degraded } else { Exit::Success })
}

/// Deploys the hosts in turn, and records each in `report`. After each host, checks that the earlier ones still serve.
async fn deploy_each(args: &DeployArgs, routing: &Routing<'_>, report: &mut Report) -> Result<(), Failure> {
    let Routing { fleet, session, output, .. } = *routing;
    let mut stop = Stop::listen()?;
    let mut deployed = Vec::new();
    for planned in &fleet.hosts {
        // An admin may have disabled an instance since the plan was made.
        let look = session.answer(fleet.look_again(planned));
        let host = restart::unless_stopped(&mut stop, look).await?;
        if host.instances.is_empty() {
            output.note(&format!("{} is left out: {}", host.node, fleet::Reason::Disabled.text()));
            report.left_out.push(LeftOut { node_id: host.node.clone(), reason: fleet::Reason::Disabled });
            continue;
        }
        let calls = restart::unless_stopped(&mut stop, routing.check_now(&host)).await?;
        let restart = Restart { args, fleet, host: &host, session, output };
        restart.run(calls, &mut stop, &mut report.restarted).await?;
        restart::unless_stopped(&mut stop, routing.check_restarted(&deployed)).await?;
        deployed.push(host);
    }
    Ok(())
}

impl Report {
    /// How far a deploy that has failed has come.
    fn progress(&self, fleet: &Fleet) -> String {
        let others = fleet.hosts.iter().map(|host| host.node.clone());
        let others: Vec<NodeId> = others.filter(|node| !self.restarted.contains(node)).collect();
        format!(
            "The deploy has stopped. Restarted: {}. Not restarted: {}",
            listed(&self.restarted),
            listed(&others)
        )
    }
}

fn listed(nodes: &[NodeId]) -> String {
    if nodes.is_empty() {
        return "none".to_owned();
    }
    nodes.iter().map(NodeId::as_str).collect::<Vec<_>>().join(", ")
}
