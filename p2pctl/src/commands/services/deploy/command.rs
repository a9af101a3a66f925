//! The user's command, which restarts the servers of one host.

use crate::{
    error::Failure,
    output::{Output, printable, quoted},
    signals::Stop,
};
use p2p_core::NodeId;
use rustix::process::{Pid, Signal, kill_process};
use std::{io, time::Duration};
use tokio::process::{Child, Command};

/// How long the command has to end after SIGTERM, once the deploy is interrupted.
const GRACE: Duration = Duration::from_secs(5);

/// What stands for the host's node id in the command.
const PLACEHOLDER: &str = "{node}";

pub(super) fn names_its_host(command: &[String]) -> bool {
    command.iter().any(|word| word.contains(PLACEHOLDER))
}

/// The words of `command` for the host `node`.
pub(super) fn words_for(command: &[String], node: &NodeId) -> Vec<String> {
    command.iter().map(|word| word.replace(PLACEHOLDER, node.as_str())).collect()
}

/// `words` as one would type them.
pub(super) fn shown(words: &[String]) -> String {
    words.iter().map(|word| quoted(word)).collect::<Vec<_>>().join(" ")
}

pub(super) fn interrupted() -> Failure {
    Failure::other("interrupted by a signal")
}

/// Runs `words` without a shell, until they end or a signal asks to stop.
pub(super) async fn run(words: &[String], stop: &mut Stop, output: &Output) -> Result<(), Failure> {
    let (program, arguments) = words.split_first().expect("the command line requires a command");
    let mut command = Command::new(program);
    // ssh and sudo can pass the environment on to a worker, which must never see a token that may write.
    command.args(arguments).env_remove("P2PCTL_TOKEN").env_remove("P2PCTL_ID_TOKEN");
    if output.format().is_structured() {
        command.stdout(io::stderr());
    }
    let cannot_run =
        |error: io::Error| Failure::other(printable(&format!("cannot run {}: {error}", quoted(program))));
    let mut child = command.spawn().map_err(|error| {
        cannot_run(error)
            .hint("The command runs without a shell; for a line of shell code, begin with `sh -c`")
    })?;
    let status = tokio::select! {
        biased;
        () = stop.asked() => {
            terminate(&mut child).await;
            return Err(interrupted());
        }
        status = child.wait() => status.map_err(cannot_run)?,
    };
    if !status.success() {
        return Err(Failure::other(printable(&format!("`{}` has failed ({status})", shown(words)))));
    }
    Ok(())
}

/// Ends `child`, so that it does not restart a server that is enabled again. Errors mean that it has ended already.
async fn terminate(child: &mut Child) {
    let Some(id) = child.id() else { return };
    if let Ok(id) = i32::try_from(id)
        && let Some(pid) = Pid::from_raw(id)
    {
        kill_process(pid, Signal::TERM).ok();
    }
    if tokio::time::timeout(GRACE, child.wait()).await.is_err() {
        child.kill().await.ok();
    }
}
