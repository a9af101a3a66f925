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

/// Runs a rolling deploy: drains each host, runs your command, and waits until the instances are healthy
///
/// Use it to deploy a new release without downtime. Before it starts, p2pctl checks that the restart will not
/// fail any calls. That needs another healthy instance, or a route with queue_timeout. Hosts that get no
/// traffic are deployed first.
///
/// Your command runs on this machine, without a shell. p2pctl replaces {node} in the command with the node id
/// of each host.
///
/// The deploy stops at the first failure. Whether the deploy succeeds or fails, p2pctl enables every instance
/// that it drained.
///
/// Exit code 6 means that a host was down and still has the old release. Exit code 8 means that an instance
/// was not healthy after --wait.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl services deploy shop.Orders -- systemctl restart orders
  p2pctl services deploy shop.Orders --all -- \\
      ssh {node} systemctl restart orders")]
pub(crate) struct DeployArgs {
    /// Names of the services, or the patterns that you registered. Services on the same host are drained
    /// together
    #[arg(value_name = "NAME", required = true, value_parser = super::name)]
    names: Vec<ServiceName>,
    /// Deploy to this node instead of the connected node. The requests go through the first coordinator
    #[arg(long, value_name = "NODE", conflicts_with = "all")]
    node: Option<NodeId>,
    /// Deploy to every host that provides one of the services. The requests go through the first coordinator
    #[arg(long)]
    all: bool,
    /// Deploy only this instance on each host. An instance that was registered without a name is called
    /// `default`
    #[arg(long, value_name = "NAME")]
    instance: Option<InstanceName>,
    /// How long a restarted instance may take to become healthy
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = positive)]
    wait: Duration,
    /// How long to wait for calls in flight before open streams are closed. By default 30s, or 5s if new
    /// calls are queued in the meantime
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    drain_wait: Option<Duration>,
    /// Deploy even if calls will fail during the restart
    #[arg(long)]
    allow_outage: bool,
    /// Command that restarts your server, after `--`. For example: ssh {node} systemctl restart shop-api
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
