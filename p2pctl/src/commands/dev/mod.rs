//! `p2pctl dev`: a local cluster with one process per node.
//!
//! | module | purpose |
//! |---|---|
//! | [`plan`] | names, ports and files of the nodes, decided before anything starts |
//! | [`files`] | the directory with its lock, certificates and configurations |
//! | [`process`] | child processes that never outlive p2pctl |
//! | [`converge`] | waits until all nodes see each other, and makes the first routed call |
//! | [`page`] | the token for the web page |
//! | [`screen`] | the output |
//! | [`node`] | the hidden verb that each child runs |

mod converge;
mod files;
pub(crate) mod node;
mod page;
mod plan;
mod process;
mod screen;

use crate::{
    context::{self, Context},
    error::{Exit, Failure, Outcome},
    output::{Output, progress::with_progress},
    signals::StopSignals,
};
use clap::Args;
use plan::Plan;
use process::Children;
use std::{path::PathBuf, time::Instant};

/// Starts a local cluster of one coordinator and some workers
///
/// Use it to try P2P Core, or to develop a service against a real cluster. The command lists the nodes and
/// makes a test call. Press Ctrl-C to stop all nodes.
///
/// The command saves a context named dev, so that p2pctl connects without flags. It also prints a link to the
/// web UI, which is valid for one day.
///
/// All files are in one directory. The next start reuses these files, including any settings that you
/// changed.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl dev
  p2pctl dev --workers 5 --base-port 9001 --dir scratch
  p2pctl dev --once")]
pub(crate) struct DevArgs {
    /// Number of workers, in addition to the coordinator
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=50))]
    workers: u16,
    /// Port of the coordinator. The workers use the next higher ports
    #[arg(long, value_name = "PORT", default_value_t = 8001, value_parser = clap::value_parser!(u16).range(1..))]
    base_port: u16,
    /// Directory for certificates, configurations, state and logs
    #[arg(long, default_value = ".p2p-dev")]
    dir: PathBuf,
    /// Stop all nodes after the test call, without saving a context
    #[arg(long)]
    once: bool,
}

/// Runs the verb.
pub(crate) async fn run(args: &DevArgs, output: &Output) -> Outcome {
    let started = Instant::now();
    let mut stop = StopSignals::listen()?;
    let plan = Plan::new(&args.dir, args.workers, args.base_port)?;
    let _lock = files::lock(&plan.dir)?;
    process::check_ports(&plan)?;
    files::write(&plan, output)?;

    let mut children = Children::start(&plan)?;
    let outcome = tokio::select! {
        outcome = serve(args, &plan, &mut children, started, output) => outcome,
        () = stop.received() => Ok(Exit::Success),
    };
    if !args.once && outcome.is_ok() {
        output.note("Stopping all nodes. Press Ctrl-C again to kill them.");
    }
    children.stop(stop.received()).await;
    outcome
}

/// Waits for the nodes and prints them. With `--once`, returns then; otherwise, when all nodes have exited.
async fn serve(
    args: &DevArgs,
    plan: &Plan,
    children: &mut Children,
    started: Instant,
    output: &Output,
) -> Outcome {
    output.note(&format!("Starting {} nodes in {} ...", plan.nodes.len(), plan.dir.display()));
    let converged = async {
        tokio::select! {
            call = converge::converge_and_call(plan) => call,
            (node, status) = children.exited() => Err(process::early_exit(plan, &node, &status)),
        }
    };
    let (coordinator, call) = with_progress("waiting until all nodes see each other", converged).await?;
    let endpoint = plan.coordinator().address.to_string();
    let context = Context::of_admin(context::DEV, Some(endpoint), &plan.certificate_dir());
    let is_current_context =
        if args.once { None } else { context.and_then(|context| context.save_with_note(output)) };
    let screen = screen::Screen::new(plan, children, call, started.elapsed(), is_current_context);
    let needs_page_token = !args.once && !output.format().is_structured();
    let token = if needs_page_token { page::token(&coordinator, output).await } else { None };
    drop(coordinator);
    output.object("DevCluster", &screen, |output| screen.text(output, args.once, token.as_deref()))?;
    if args.once {
        return Ok(Exit::Success);
    }
    loop {
        let (node, status) = children.exited().await;
        let running = children.running();
        output.note(&format!(
            "{node} has exited ({status}); {running} nodes are still running. {}",
            plan.log_advice(&node)
        ));
        if running == 0 {
            return Err(Failure::other("all nodes have exited"));
        }
    }
}
