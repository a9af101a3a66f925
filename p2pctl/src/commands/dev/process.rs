//! Child processes that never outlive p2pctl.
//!
//! Each child has a pipe as stdin, and exits when the pipe closes, which the kernel does however p2pctl ends. Each child is in
//! its own process group, so that Ctrl-C reaches only p2pctl, which then shuts them down gracefully.

use super::plan::{Plan, PlannedNode};
use crate::error::{Exit, Failure};
use anyhow::Context as _;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use p2p_types::NodeId;
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs::{self, File},
    future::Future,
    net::TcpListener,
    pin::Pin,
    process::{ExitStatus, Stdio},
    time::Duration,
};
use tokio::process::{Child, ChildStdin, Command};

/// The time that nodes have to leave the cluster after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// The number of log lines shown for a node that fails.
const TAIL_LINES: usize = 15;

/// Fails if a port is in use.
pub(super) fn check_ports(plan: &Plan) -> Result<(), Failure> {
    for node in &plan.nodes {
        if let Err(error) = TcpListener::bind(node.address) {
            let message = format!("port {} for {} cannot be used: {error}", node.address.port(), node.id);
            return Err(Failure::other(message).hint("Choose others with --base-port"));
        }
    }
    Ok(())
}

type ExitFuture = Pin<Box<dyn Future<Output = (NodeId, ExitStatus)>>>;

/// The running nodes.
pub(super) struct Children {
    /// A child stops when its stdin is closed.
    stdins: Vec<ChildStdin>,
    pids: Vec<(NodeId, u32)>,
    exits: FuturesUnordered<ExitFuture>,
}

impl Children {
    /// Starts all nodes of the plan. If a node cannot be started, the nodes that already run are stopped.
    pub(super) fn start(plan: &Plan) -> Result<Self, Failure> {
        let mut children = Self { stdins: vec![], pids: vec![], exits: FuturesUnordered::new() };
        for node in &plan.nodes {
            let mut child = spawn(plan, node)?;
            children.stdins.extend(child.stdin.take());
            children.pids.extend(child.id().map(|pid| (node.id.clone(), pid)));
            children.exits.push(wait(node.id.clone(), child));
        }
        Ok(children)
    }

    /// Waits for the next node to exit; forever, if no node is left.
    pub(super) async fn exited(&mut self) -> (NodeId, String) {
        match self.exits.next().await {
            Some((node, status)) => {
                self.pids.retain(|(running, _)| *running != node);
                (node, status.to_string())
            }
            None => std::future::pending().await,
        }
    }

    /// The number of running nodes.
    pub(super) fn running(&self) -> usize {
        self.exits.len()
    }

    /// The process id of a running node.
    pub(super) fn pid(&self, node: &NodeId) -> Option<u32> {
        self.pids.iter().find(|(running, _)| running == node).map(|(_, pid)| *pid)
    }

    /// Sends SIGTERM to all nodes, and kills the remaining nodes after [`STOP_TIMEOUT`] or once `kill_now` completes.
    pub(super) async fn stop(mut self, kill_now: impl Future<Output = ()>) {
        self.signal(Signal::TERM);
        tokio::select! {
            () = self.all_exited() => return,
            () = tokio::time::sleep(STOP_TIMEOUT) => {}
            () = kill_now => {}
        }
        self.signal(Signal::KILL);
        self.all_exited().await;
    }

    async fn all_exited(&mut self) {
        while self.running() > 0 {
            self.exited().await;
        }
    }

    /// Signals only children that were not reaped yet, whose process ids cannot have been reused.
    fn signal(&self, signal: Signal) {
        let pids = self.pids.iter().filter_map(|(_, pid)| Pid::from_raw(i32::try_from(*pid).ok()?));
        for pid in pids {
            // A process that has already exited needs no signal.
            kill_process(pid, signal).ok();
        }
    }
}

fn spawn(plan: &Plan, node: &PlannedNode) -> Result<Child, Failure> {
    let program = std::env::current_exe().context("cannot find the p2pctl program itself")?;
    let log_path = plan.log(&node.id);
    let log = File::create(&log_path).with_context(|| format!("cannot write {}", log_path.display()))?;
    let errors = log.try_clone().with_context(|| format!("cannot write {}", log_path.display()))?;
    let child = Command::new(program)
        .arg("dev-node")
        .arg("--config")
        .arg(plan.config(&node.id))
        .stdin(Stdio::piped())
        .stdout(log)
        .stderr(errors)
        .process_group(0)
        .kill_on_drop(true)
        .spawn();
    Ok(child.with_context(|| format!("cannot start {}", node.id))?)
}

fn wait(node: NodeId, mut child: Child) -> ExitFuture {
    Box::pin(async move {
        // Waiting for a child fails only if it was already reaped, so it has exited.
        let status = child.wait().await.unwrap_or_default();
        (node, status)
    })
}

/// The failure of a node that exited before the cluster was ready, with the end of its log.
pub(super) fn early_exit(plan: &Plan, node: &NodeId, status: &str) -> Failure {
    let message = format!("{node} exited during startup ({status}). {}", plan.log_advice(node));
    with_tail(Failure::other(message), plan, node)
}

/// The failure of a node that does not see all others in time, with the end of its log.
pub(super) fn not_converged(plan: &Plan, node: &NodeId, timeout: Duration, state: &str) -> Failure {
    let message = format!("{node} {state} after {timeout:?}. {}", plan.log_advice(node));
    let mut failure = Failure::timed_out(message);
    failure.exit = Exit::TimedOut;
    with_tail(failure, plan, node)
}

fn with_tail(mut failure: Failure, plan: &Plan, node: &NodeId) -> Failure {
    let log = fs::read(plan.log(node)).unwrap_or_default();
    let tail = tail(&String::from_utf8_lossy(&log));
    if !tail.is_empty() {
        failure.message.push_str(&format!("\n{tail}"));
    }
    failure
}

fn tail(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    let last_lines = &lines[lines.len().saturating_sub(TAIL_LINES)..];
    last_lines.iter().map(|line| format!("  | {line}")).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn a_taken_port_is_named_before_anything_starts() {
        let port = p2p_testkit::reserve_ports(2) + 1;
        let _taken = TcpListener::bind(("127.0.0.1", port)).expect("binds");
        let plan = Plan::new(Path::new("x"), 1, port - 1).expect("a plan");
        let failure = check_ports(&plan).expect_err("taken");
        assert!(failure.message.contains(&format!("port {port} for worker-1 cannot be used")), "{failure:?}");
        assert!(failure.message.contains("--base-port"), "{failure:?}");
    }

    #[test]
    fn only_the_end_of_a_log_is_printed() {
        let log: String = (1..=20).map(|line| format!("line {line}\n")).collect();
        let last_lines = tail(&log);
        assert!(
            last_lines.starts_with("  | line 6\n") && last_lines.ends_with("  | line 20"),
            "{last_lines}"
        );
        assert_eq!(tail(""), "");
    }
}
