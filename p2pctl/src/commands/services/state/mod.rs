//! `p2pctl services enable`, `disable` and `drain`

mod controlled;
mod lease_client;
pub(super) mod serving;
mod watched;

use controlled::ControlledService;
pub(super) use lease_client::LeaseClient;
pub(super) use watched::WatchedServices;

use super::{Target, with_instance};
use crate::{
    error::{Exit, Failure, Outcome},
    output::{Output, confirm, printable, progress::with_progress},
    session::Session,
};
use clap::Args;
use p2p_config::format_duration;
use p2p_proto::v1::{ServiceInfo, ServiceState, UpstreamInfo};
use p2p_types::NodeId;
use std::time::{Duration, Instant};

/// The polling interval while a service drains or starts.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A service is considered drained after this time without calls in flight. Until then, nodes that have not learnt of the drain
/// may still call it.
pub(super) const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// How long `enable` waits without --wait.
const ENABLE_WAIT: Duration = Duration::from_secs(30);
const DRAIN_PROGRESS: &str = "waiting for calls in flight";

/// The node whose service is changed.
#[derive(Debug, Args)]
pub(super) struct NodeArgs {
    /// Act on this node instead of the connected node, for example on a node behind NAT. The request goes
    /// through the first coordinator
    #[arg(long, value_name = "NODE")]
    node: Option<NodeId>,
}

impl NodeArgs {
    /// Whether the arguments name no other node.
    pub(super) fn is_this_host(&self) -> bool {
        self.node.is_none()
    }

    fn name(&self) -> &str {
        self.node.as_ref().map_or("this node", NodeId::as_str)
    }
}

/// Enables a disabled or drained service on the connected node
///
/// Use it after `disable` or `drain`. The command waits until the instance passes a health check and the
/// other nodes learn of the change. The service stays enabled across restarts.
///
/// Exit code 8 means that the instance was not ready after --wait. The instance still gets calls as soon as
/// it is ready.
///
/// A standby instance counts as ready even though it fails the health check. The standby's port must accept
/// connections, and another instance must be serving.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl services enable shop.Orders
  p2pctl services enable shop.Orders --wait 2m")]
pub(crate) struct EnableArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    pub(super) node_args: NodeArgs,
    /// Fail if the instance is not ready within this time. Use 0 to return immediately. By default, p2pctl
    /// waits 30s and then only prints a warning
    #[arg(long, value_name = "TIME", value_parser = p2p_config::parse_duration)]
    wait: Option<Duration>,
}

/// Disables a service on the connected node immediately
///
/// Use it to take a broken instance out of service. Calls in flight continue. New calls go to other nodes or
/// are rejected, including calls that are already on the way to this node.
///
/// The service stays disabled across restarts, until you run `services enable`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl services disable shop.Orders --yes
  p2pctl services enable shop.Orders")]
pub(crate) struct DisableArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    pub(super) node_args: NodeArgs,
    /// Skip the confirmation prompt; required without a terminal
    #[arg(long, short)]
    yes: bool,
}

/// Drains a service on the connected node: new calls go elsewhere, and calls in flight can finish
///
/// Use it before you stop your server, so that no call fails. To drain and restart in one step, use
/// `services deploy`.
///
/// The service stays drained across restarts, until you run `services enable` or deploy the service.
///
/// Exit code 8 means that calls were still in flight after --wait. The service keeps draining in that case.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl services drain shop.Orders
  p2pctl services drain shop.Orders --wait 2m --end-streams
  p2pctl services drain shop.Orders --node coordinator-1
  p2pctl services enable shop.Orders")]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    pub(super) node_args: NodeArgs,
    /// How long to wait for calls in flight. Use 0 to return immediately
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = p2p_config::parse_duration)]
    wait: Duration,
    /// After --wait, close the remaining streams and cancel unanswered requests, such as long polls
    #[arg(long)]
    end_streams: bool,
}

/// Runs `enable`.
pub(crate) async fn enable(args: &EnableArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let wait = args.wait.unwrap_or(ENABLE_WAIT);
    let (controlled, service) = ControlledService::connect_and_set(
        &args.target,
        &args.node_args,
        ServiceState::Serving,
        wait,
        session,
        output,
    )
    .await?;
    let changed = controlled.changed;
    let mut enabled = WatchedServices::of_service(&controlled, service);
    let mut result = Ok(());
    if !wait.is_zero() {
        let serving = serving::until_serving(&mut enabled, Instant::now(), wait, session, output);
        result = with_progress("waiting until it serves", serving).await;
    }
    print_states(&enabled.services[0], &args.target, &args.node_args, &output.changed(changed))?;
    match result {
        // The service is enabled in any case, so an instance that is not ready is a failure only with an explicit `--wait`.
        Err(failure) if args.wait.is_none() => output.note(&format!("warning: {}", failure.message)),
        result => result?,
    }
    Ok(Exit::Success)
}

/// Runs `disable`.
pub(crate) async fn disable(args: &DisableArgs, session: &Session<'_>, output: &Output) -> Outcome {
    if session.global().token.is_some() {
        return Err(Failure::denied("no token may disable a service")
            .hint("Use `p2pctl services drain`, or ask an admin"));
    }
    let question = format!(
        "Disable {} on {}? New calls will go to other nodes or fail.",
        args.target,
        args.node_args.name()
    );
    confirm(&question, args.yes)?;
    let (disabled, service) = ControlledService::connect_and_set(
        &args.target,
        &args.node_args,
        ServiceState::Disabled,
        Duration::ZERO,
        session,
        output,
    )
    .await?;
    print_states(&service, &args.target, &args.node_args, &output.changed(disabled.changed))?;
    Ok(Exit::Success)
}

/// Runs `drain`.
pub(crate) async fn drain(args: &DrainArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let target = &args.target;
    let name = args.target.to_string();
    let (controlled, service) = ControlledService::connect_and_set(
        target,
        &args.node_args,
        ServiceState::Draining,
        args.wait,
        session,
        output,
    )
    .await?;
    if was_last_healthy_instance(&service, target) {
        output.note(&format!(
            "warning: this was the last healthy instance of {}; new calls fail until one serves, or wait if their route has a queue_timeout",
            target.name
        ));
    }
    let changed = controlled.changed;
    let mut drained = WatchedServices::of_service(&controlled, service);
    let mut is_idle = with_progress(DRAIN_PROGRESS, drained.wait_until_idle(args.wait, session)).await?;
    // With a wait of zero, `is_idle` is true without any check.
    if args.end_streams && (!is_idle || args.wait.is_zero()) {
        let ended = session.response(controlled.end_streams()).await?;
        output.note(&format!("Ended {ended} stream{}.", if ended == 1 { "" } else { "s" }));
        let wait = args.wait.min(2 * QUIET_PERIOD);
        is_idle = with_progress(DRAIN_PROGRESS, drained.wait_until_idle(wait, session)).await?;
    }
    print_states(&drained.services[0], target, &args.node_args, &output.changed(changed))?;
    if is_idle {
        return Ok(Exit::Success);
    }
    let advice = if args.end_streams { "" } else { ". For streams and long polls, add --end-streams" };
    Err(Failure::timed_out(format!(
        "{} calls to {name} were still in flight after {}; it keeps draining, and `p2pctl services list` shows them{advice}",
        drained.in_flight(),
        format_duration(args.wait)
    )))
}

/// Whether `target` is healthy, and no healthy instance is left to take its calls.
fn was_last_healthy_instance(service: &ServiceInfo, target: &Target) -> bool {
    target.upstreams(service).any(|upstream| upstream.healthy) && !is_served(service)
}

/// Whether some provider serves, and is neither ejected nor unresponsive, suspect or unreachable.
fn is_served(service: &ServiceInfo) -> bool {
    let mut serving = service.providers.iter().filter(|provider| provider.state() == ServiceState::Serving);
    serving.any(|provider| provider.condition.is_empty() && provider.ejection.is_empty())
}

fn print_states(
    service: &ServiceInfo,
    target: &Target,
    node_args: &NodeArgs,
    output: &Output,
) -> Result<(), Failure> {
    output.object("Service", service, |_| {
        target
            .upstreams(service)
            .map(|upstream| state_line(&service.name, upstream, node_args.name()))
            .collect()
    })
}

fn state_line(name: &str, upstream: &UpstreamInfo, node: &str) -> String {
    let (state, problem) = match (upstream.state(), upstream.problem.as_str()) {
        (ServiceState::Serving, problem) if upstream.standby_accepts => {
            ("on standby", format!("; {problem}"))
        }
        (ServiceState::Serving, problem) if !problem.is_empty() => {
            ("not serving yet", format!("; the process is not ready: {problem}"))
        }
        (ServiceState::Serving, _) if upstream.excluded => (
            ServiceState::Excluded.as_str(),
            "; `providers` in the policy does not list that node".to_owned(),
        ),
        (state, _) => (state.as_str(), String::new()),
    };
    let name = with_instance(name, &upstream.instance);
    let calls = upstream.in_flight;
    printable(&format!("{name} is {state} on {node}, {calls} calls in flight{problem}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_the_state_and_the_problem_of_an_enabled_service() {
        let service = |state: ServiceState, problem: &str| UpstreamInfo {
            state: state.into(),
            problem: problem.into(),
            in_flight: 2,
            ..UpstreamInfo::default()
        };
        assert_eq!(
            state_line("shop.Orders", &service(ServiceState::Draining, "it is gone"), "this node"),
            "shop.Orders is draining on this node, 2 calls in flight\n"
        );
        assert_eq!(
            state_line("shop.Orders", &service(ServiceState::Serving, ""), "this node"),
            "shop.Orders is serving on this node, 2 calls in flight\n"
        );
        assert_eq!(
            state_line("shop.Orders", &service(ServiceState::Serving, "it is gone"), "this node"),
            "shop.Orders is not serving yet on this node, 2 calls in flight; the process is not ready: it is gone\n"
        );
    }
}
