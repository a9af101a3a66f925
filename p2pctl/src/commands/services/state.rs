//! `p2pctl services enable`, `disable` and `drain`

use super::{Target, upstreams, with_instance};
use crate::{
    error::{Exit, Failure, Outcome},
    output::{Output, confirm, printable, progress::waiting},
    session::Session,
};
use clap::Args;
use p2p_client::Connection;
use p2p_node::config::format_duration;
use p2p_proto::v1::{ServiceInfo, ServiceState, UpstreamInfo};
use std::time::{Duration, Instant};

/// The polling interval while a service drains.
const LOOK: Duration = Duration::from_millis(500);
/// A service counts as drained after this time without calls in flight: nodes that have not heard of it yet may still call.
const QUIET: Duration = Duration::from_secs(1);
const WAITING: &str = "waiting for calls in flight";

/// Enables a disabled or drained service on the connected node
///
/// Use it after `disable` or `drain`. The service stays enabled across restarts.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl services enable shop.Orders")]
pub(crate) struct EnableArgs {
    #[command(flatten)]
    target: Target,
}

/// Disables a service on the connected node immediately
///
/// Use it to take a broken process out of service. Calls in flight continue; new calls, including those already on their
/// way, go to other nodes or are refused. The service stays disabled across restarts, until `enable`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl services disable shop.Orders --yes
  p2pctl services enable shop.Orders")]
pub(crate) struct DisableArgs {
    #[command(flatten)]
    target: Target,
    /// Skip the confirmation prompt; required without a terminal
    #[arg(long, short)]
    yes: bool,
}

/// Drains a service on the connected node: new calls go elsewhere, and calls in flight can finish
///
/// Use it before you stop or replace the process, so that no call fails. The service stays drained across restarts, until
/// `enable`. Exit code 8 means that calls were still in flight after --wait; the service keeps draining.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl services drain shop.Orders
  p2pctl services drain shop.Orders --wait 2m --end-streams
  p2pctl services enable shop.Orders")]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    target: Target,
    /// How long to wait for calls in flight; 0 does not wait
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = p2p_node::config::parse_duration)]
    wait: Duration,
    /// End the streams that outlast --wait with UNAVAILABLE, so that their clients open them elsewhere
    #[arg(long)]
    end_streams: bool,
}

/// Runs `enable`.
pub(crate) async fn enable(args: &EnableArgs, session: &Session<'_>, output: &Output) -> Outcome {
    set(&args.target, ServiceState::Serving, session, output).await
}

/// Runs `disable`.
pub(crate) async fn disable(args: &DisableArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let question = format!("Disable {} on this node? New calls will go to other nodes or fail.", args.target);
    confirm(&question, args.yes)?;
    set(&args.target, ServiceState::Disabled, session, output).await
}

async fn set(target: &Target, to: ServiceState, session: &Session<'_>, output: &Output) -> Outcome {
    let connection = session.connect().await?;
    let service = session.answer(connection.set_service_state(&target.to_string(), to)).await?;
    show(&service, target, output)?;
    Ok(Exit::Success)
}

/// Runs `drain`.
pub(crate) async fn drain(args: &DrainArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let connection = session.connect().await?;
    let (target, name) = (&args.target, args.target.to_string());
    let mut service = session.answer(connection.set_service_state(&name, ServiceState::Draining)).await?;
    let mut settled =
        waiting(WAITING, settles(args.wait, target, &connection, session, &mut service)).await?;
    if args.end_streams && (!settled || args.wait.is_zero()) {
        let ended = session.answer(connection.end_streams(&name)).await?;
        output.note(&format!("Ended {ended} stream{}.", if ended == 1 { "" } else { "s" }));
        let wait = args.wait.min(2 * QUIET);
        settled = waiting(WAITING, settles(wait, target, &connection, session, &mut service)).await?;
    }
    show(&service, target, output)?;
    if settled {
        return Ok(Exit::Success);
    }
    Err(Failure::timed_out(format!(
        "{} calls to {name} were still in flight after {}; it keeps draining, and `p2pctl services list` shows them",
        in_flight(&service, target),
        format_duration(args.wait)
    )))
}

/// Waits until the service has had no calls in flight for [`QUIET`], for at most `wait`. Returns whether all calls have
/// finished, and leaves the latest state in `service`.
async fn settles(
    wait: Duration,
    target: &Target,
    connection: &Connection,
    session: &Session<'_>,
    service: &mut ServiceInfo,
) -> Result<bool, Failure> {
    let (began, mut quiet) = (Instant::now(), Instant::now());
    while !wait.is_zero() && quiet.elapsed() < QUIET {
        if began.elapsed() >= wait {
            return Ok(in_flight(service, target) == 0);
        }
        tokio::time::sleep(LOOK).await;
        *service = look(connection, target.name.as_str(), session).await?;
        if in_flight(service, target) > 0 {
            quiet = Instant::now();
        }
    }
    Ok(true)
}

async fn look(connection: &Connection, name: &str, session: &Session<'_>) -> Result<ServiceInfo, Failure> {
    let services = connection.list_services().await.map_err(|error| session.call_failure(&error))?;
    let found = services.into_iter().find(|service| service.name == name);
    found.ok_or_else(|| Failure::not_found(format!("{name} was deregistered in the meantime")))
}

fn in_flight(service: &ServiceInfo, target: &Target) -> u32 {
    upstreams(service)
        .iter()
        .filter(|upstream| target.includes(upstream))
        .map(|upstream| upstream.in_flight)
        .sum()
}

fn show(service: &ServiceInfo, target: &Target, output: &Output) -> Result<(), Failure> {
    let chosen = || upstreams(service).iter().filter(|upstream| target.includes(upstream));
    output.object("Service", service, |_| chosen().map(|upstream| told(&service.name, upstream)).collect())
}

fn told(name: &str, upstream: &UpstreamInfo) -> String {
    let (state, problem) = match (upstream.state(), upstream.problem.as_str()) {
        (ServiceState::Serving, problem) if !problem.is_empty() => {
            ("not serving yet", format!("; the process is not ready: {problem}"))
        }
        (state, _) => (state.word(), String::new()),
    };
    let (name, calls) = (with_instance(name, &upstream.instance), upstream.in_flight);
    printable(&format!("{name} is {state} on this node, {calls} calls in flight{problem}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_tells_the_state_and_why_a_service_that_was_enabled_does_not_serve() {
        let service = |state: ServiceState, problem: &str| UpstreamInfo {
            state: state.into(),
            problem: problem.into(),
            in_flight: 2,
            ..UpstreamInfo::default()
        };
        assert_eq!(
            told("shop.Orders", &service(ServiceState::Draining, "it is gone")),
            "shop.Orders is draining on this node, 2 calls in flight\n"
        );
        assert_eq!(
            told("shop.Orders", &service(ServiceState::Serving, "")),
            "shop.Orders is serving on this node, 2 calls in flight\n"
        );
        assert_eq!(
            told("shop.Orders", &service(ServiceState::Serving, "it is gone")),
            "shop.Orders is not serving yet on this node, 2 calls in flight; the process is not ready: it is gone\n"
        );
    }
}
