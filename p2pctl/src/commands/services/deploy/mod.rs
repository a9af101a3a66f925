//! `p2pctl services deploy`: drains and restarts the servers of one host after the other, each under a lease.
//!
//! A *step* is what one run of the user's command restarts: a host, or one instance of it. Its *lease* keeps the instances
//! drained only while p2pctl renews it, and makes deploys of one service take turns.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | the flags, and the checks before anything changes |
//! | [`fleet`] | the steps: the hosts and instances to deploy, and the hosts that are left out |
//! | [`routing`] | whether calls have somewhere to go without a step, and whether the steps before it still serve |
//! | [`rollout`] | the order of a step's checks and phases |
//! | [`lease`] | a step's lease: its turn among other deploys, its renewal and its end |
//! | [`restart`] | the phases of one step |
//! | [`drain_wait`] | how long the calls in flight may take |
//! | [`probation`] [`verdict`] | the period of `--min-healthy`, and what its calls say about the release |
//! | [`command`] [`input`] [`descendants`] | the user's command, its standard input, and the processes that it starts |
//! | [`unserved`] | the count of the calls that found no instance during the deploy |
//! | [`plan`] [`progress`] [`report`] | the output before, during and after the steps |

mod command;
mod descendants;
mod drain_wait;
mod fleet;
mod input;
mod lease;
mod plan;
mod probation;
mod progress;
mod report;
mod restart;
mod rollout;
mod routing;
mod unserved;
mod verdict;

use crate::{
    error::{Failure, Outcome},
    help::ADVANCED,
    output::Output,
    session::Session,
};
use clap::Args;
use fleet::{DeployStep, Fleet};
use p2p_config::{InstanceName, parse_duration};
use p2p_types::{NodeId, ServiceName};
use report::DeployReport;
use restart::count_of_calls;
use rollout::Rollout;
use routing::Routing;
use std::time::Duration;
use unserved::UnservedCalls;

/// Runs a rolling deploy, which restarts one host at a time
///
/// Use it to deploy a new release without downtime. On each host, p2pctl drains the instances, runs your
/// command, and waits until the instances are healthy.
///
/// Before it starts, p2pctl checks that the restart will not
/// fail any calls. That needs another healthy instance, or a route with queue_timeout. Hosts that get no
/// traffic or whose calls fail are deployed first.
///
/// Your command runs on this machine, without a shell. p2pctl replaces {node} in the command with the node name
/// of each host. If the command contains {instance}, p2pctl deploys one instance at a time, and replaces
/// {instance} with its name. Every run of the command gets the same standard input.
///
/// After the restart, an instance must stay healthy for --min-healthy, and most of its calls must succeed.
/// It also fails if it answers no request, or almost only with 4xx although that is unusual for the service.
///
/// The deploy stops at the first failure. If an instance's calls fail during --min-healthy while those of
/// another instance succeed, the failing instance stays drained. Every other instance that the deploy has
/// drained is enabled again. If p2pctl is killed, that takes up to 15 seconds.
///
/// If another deploy of the same service is under way, this one waits for its turn.
///
/// Exit code 6 means that a host was down or an instance arrived too late, so the old release may still run. Exit
/// code 8 means that an instance was not healthy after --wait, or that the command ran longer than
/// --command-timeout.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl services deploy shop.Orders --all -- \\
      ssh {node} systemctl restart orders
  p2pctl services deploy shop.Orders -- systemctl restart orders
  p2pctl services deploy shop.Orders --all --dry-run -- \\
      ssh {node} systemctl restart orders@{instance}")]
pub(crate) struct DeployArgs {
    /// Names of the services, or the patterns that you registered. Services on the same host are drained
    /// together
    #[arg(value_name = "NAME", required = true, value_parser = super::parse_name)]
    names: Vec<ServiceName>,
    /// Deploy to this node instead of the connected node. The requests go through a coordinator
    #[arg(long, value_name = "NODE", conflicts_with = "all")]
    node: Option<NodeId>,
    /// Deploy to every host that provides one of the services. The requests go through a coordinator
    #[arg(long)]
    all: bool,
    /// Deploy only this instance on each host. An instance that was registered without a name is called
    /// `default`
    #[arg(long, value_name = "NAME")]
    #[arg(help_heading = ADVANCED)]
    instance: Option<InstanceName>,
    /// How long a restarted instance may take to become healthy, including a reboot of its host
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = parse_wait)]
    wait: Duration,
    /// How long a restarted instance must stay healthy before the deploy goes on. Choose more than a bad
    /// release takes to crash. 0 turns this off, and also ignores failing calls
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = parse_duration)]
    min_healthy: Duration,
    /// Stop the command and its descendants, and fail the deploy, if the command runs longer than this. By
    /// default, there is no limit
    #[arg(long, value_name = "TIME", value_parser = parse_command_timeout)]
    #[arg(help_heading = ADVANCED)]
    command_timeout: Option<Duration>,
    /// How long to wait for calls in flight before they are cut. By default 30s. The default is shorter if
    /// no other instance is serving and the route has a queue_timeout, even while no call is queued. Streams and
    /// TCP connections then get 5s, and unanswered requests a third of the queue_timeout, but at least 5s
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    #[arg(help_heading = ADVANCED)]
    drain_wait: Option<Duration>,
    /// Deploy even if calls will fail during the restart
    #[arg(long)]
    allow_outage: bool,
    /// Print the plan and run the checks, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// Command that restarts your server, after `--`. For example: ssh {node} systemctl restart shop-api
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl DeployArgs {
    /// Whether the deploy is no dry run, and names no other node.
    pub(super) fn changes_this_host(&self) -> bool {
        self.node.is_none() && !self.all && !self.dry_run
    }
}

fn parse_wait(text: &str) -> Result<Duration, String> {
    let duration = parse_duration(text).map_err(|reason| reason.to_string())?;
    if duration.is_zero() {
        return Err("a deploy must see each host healthy before it drains the next".to_owned());
    }
    Ok(duration)
}

fn parse_command_timeout(text: &str) -> Result<Duration, String> {
    let duration = parse_duration(text).map_err(|reason| reason.to_string())?;
    if duration.is_zero() {
        return Err("for no limit, leave out the option".to_owned());
    }
    Ok(duration)
}

/// Runs the verb.
pub(crate) async fn run(args: &DeployArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let unchanged =
        |failure: Failure| Failure { says_unchanged: true, ..failure.line("Nothing was changed.") };
    let fleet = Fleet::find(args, session, output).await.map_err(unchanged)?;
    plan::print_left_out(&fleet.left_out, output);
    check_command(&args.command, &fleet.steps)?;
    plan::print(&fleet.steps, output);
    let routing = Routing {
        fleet: &fleet,
        allows_outage: args.allow_outage,
        judges_calls: !args.min_healthy.is_zero(),
        session,
        output,
    };
    for new_calls in routing.check_all(&fleet.steps).await.map_err(unchanged)? {
        // The token must outlast each step. No step has been timed yet, so only the timeouts say how long one may take.
        rollout::check_token(args, new_calls, Duration::ZERO, session).map_err(unchanged)?;
    }

    let mut report = DeployReport::new(&fleet);
    let mut result = Ok(());
    if !args.dry_run {
        let unserved = UnservedCalls::start(&fleet.connection, &args.names).await;
        result = Rollout::run(args, routing, &mut report).await;
        report.unserved_calls = unserved.count().await;
    }
    if let Some(note) = report.missing_evidence() {
        output.note(&note);
    }
    if let Some(calls @ 1..) = report.unserved_calls {
        output.note(&format!(
            "warning: {} found no instance during the deploy, and failed",
            count_of_calls(calls)
        ));
    }
    output.changed(report.has_changed()).object("Deployment", &report, |_| match result {
        Ok(()) => report.summary(args.dry_run),
        Err(_) => String::new(),
    })?;
    result.map_err(|failure| report.explain(failure))?;
    Ok(report.exit())
}

/// Checks that there are steps, that `command` can tell them apart, and that its program exists.
fn check_command(command: &[String], steps: &[DeployStep]) -> Result<(), Failure> {
    let Some(first) = steps.first() else { return Err(Failure::other("no host is left to deploy")) };
    let has_several_hosts = steps.iter().any(|step| step.node() != first.node());
    if has_several_hosts && !command::has_node_placeholder(command) {
        let text = "the command has no {node}, so it would do the same for every host";
        return Err(Failure::usage(text).hint("Write it as in `-- ssh {node} systemctl restart shop-api`."));
    }
    for step in steps {
        let argv = command::argv_for(command, &step.id)?;
        command::check_program(&argv[0])?;
    }
    Ok(())
}
