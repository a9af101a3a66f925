//! The user's command, which restarts the servers of one host.

use super::{descendants::ProcessTree, fleet::StepId, input::CommandInput};
use crate::{
    error::Failure,
    output::{Output, printable, quoted},
    signals::StopSignals,
};
use futures_util::future::OptionFuture;
use p2p_config::format_duration;
use rustix::{
    fs::{Access, access},
    process::Signal,
};
use std::{
    env, io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use tokio::process::{Child, Command};

/// How long the command has to end after SIGTERM, once it is interrupted or has timed out.
const TERMINATION_GRACE: Duration = Duration::from_secs(5);
const TERMINATION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The placeholder for the host's node id in the command.
const NODE_PLACEHOLDER: &str = "{node}";
/// The placeholder for the name of an instance.
const INSTANCE_PLACEHOLDER: &str = "{instance}";
/// A shell's variable, which contains [`INSTANCE_PLACEHOLDER`] but is not replaced.
const SHELL_VARIABLE: &str = "${instance}";

pub(super) fn has_node_placeholder(command: &[String]) -> bool {
    command.iter().any(|argument| argument.contains(NODE_PLACEHOLDER))
}

pub(super) fn has_instance_placeholder(command: &[String]) -> bool {
    command
        .iter()
        .flat_map(|argument| argument.split(SHELL_VARIABLE))
        .any(|part| part.contains(INSTANCE_PLACEHOLDER))
}

/// The program and arguments of `command`, with the placeholders replaced for `step`.
pub(super) fn argv_for(command: &[String], step: &StepId) -> Result<Vec<String>, Failure> {
    let instance = step.instance.clone().unwrap_or_default().to_string();
    // The name comes from the step's node, and must become neither an option nor a parent directory.
    if has_instance_placeholder(command) && instance.starts_with(['-', '.']) {
        let text = format!(
            "the instance {step} cannot stand for {INSTANCE_PLACEHOLDER}, because its name begins with - or ."
        );
        return Err(Failure::other(text).hint("Register it under another name."));
    }
    let mut argv = Vec::new();
    for argument in command {
        let parts: Vec<String> = argument
            .split(SHELL_VARIABLE)
            .map(|part| part.replace(INSTANCE_PLACEHOLDER, &instance))
            .collect();
        argv.push(parts.join(SHELL_VARIABLE).replace(NODE_PLACEHOLDER, step.node_id.as_str()));
    }
    Ok(argv)
}

/// `argv` as one would type it in a shell.
pub(super) fn command_line(argv: &[String]) -> String {
    argv.iter().map(|argument| quoted(argument)).collect::<Vec<_>>().join(" ")
}

pub(super) fn interrupted() -> Failure {
    Failure::other("interrupted by a signal")
}

/// A command that has been started.
pub(super) struct RunningCommand {
    child: Child,
    command_line: String,
}

/// Fails if `program` is no executable file, at its path or in a directory of `PATH`.
pub(super) fn check_program(program: &str) -> Result<(), Failure> {
    let is_executable = |path: &Path| path.is_file() && access(path, Access::EXEC_OK).is_ok();
    let candidates: Vec<PathBuf> = match env::var_os("PATH") {
        _ if program.contains('/') => vec![program.into()],
        Some(path) => env::split_paths(&path).map(|directory| directory.join(program)).collect(),
        // The system's default applies.
        None => return Ok(()),
    };
    if candidates.iter().any(|path| is_executable(path)) {
        return Ok(());
    }
    Err(cannot_run(program, "no such program, or it is not executable"))
}

fn cannot_run(program: &str, cause: impl std::fmt::Display) -> Failure {
    Failure::other(printable(&format!("cannot run {}: {cause}", quoted(program))))
        .line("The command runs without a shell; for a line of shell code, begin with `sh -c`.")
}

/// Starts `argv` without a shell.
pub(super) fn start(
    argv: &[String],
    input: &CommandInput,
    output: &Output,
) -> Result<RunningCommand, Failure> {
    let (program, arguments) = argv.split_first().expect("the command line requires a command");
    let mut command = Command::new(program);
    command.args(arguments).stdin(input.rewind()?);
    // ssh and sudo can pass the environment on to a worker, which must never see a token that may write.
    command.env_remove("P2PCTL_TOKEN").env_remove("P2PCTL_ID_TOKEN");
    // The command's output must not mix with the JSON or YAML on stdout.
    if output.format().is_structured() {
        command.stdout(io::stderr());
    }
    // The drain lapses once p2pctl is killed, so the command could restart a server that has calls again. Verbs run on the main
    // thread, which ends only with p2pctl.
    p2p_heap::kill_with_this_thread(command.as_std_mut());
    let child = command.spawn().map_err(|error| cannot_run(program, error))?;
    Ok(RunningCommand { child, command_line: printable(&command_line(argv)) })
}

impl RunningCommand {
    /// Waits until the command ends. Terminates the command at `timeout`, or when p2pctl gets a stop signal.
    pub(super) async fn finish(
        mut self,
        input: &mut CommandInput,
        timeout: Option<Duration>,
        stop: &mut StopSignals,
    ) -> Result<(), Failure> {
        let command_line = &self.command_line;
        let pipe = self.child.stdin.take();
        let expiry = OptionFuture::from(timeout.map(tokio::time::sleep));
        // Only the command's own exit returns at once. A signal, the timeout or an error of the input terminates the command. The
        // end of the input disables its branch, and the wait goes on.
        let failure = tokio::select! {
            biased;
            () = stop.received() => interrupted(),
            status = self.child.wait() => return match status {
                Ok(status) if status.success() => Ok(()),
                Ok(status) => Err(Failure::other(format!("`{command_line}` has failed ({status})"))),
                Err(error) => Err(Failure::other(format!("cannot wait for `{command_line}`: {error}"))),
            },
            Some(()) = expiry => {
                let timeout = format_duration(timeout.unwrap_or_default());
                Failure::timed_out(format!("`{command_line}` was stopped after {timeout} (--command-timeout)"))
            }
            Err(failure) = input.feed(pipe) => failure,
        };
        terminate(&mut self.child).await;
        Err(failure)
    }
}

/// Ends `child` and its descendants. A surviving descendant could restart a server that gets calls again.
async fn terminate(child: &mut Child) {
    let Some(id) = child.id() else { return };
    let mut tree = ProcessTree::of(id);
    tree.signal(Signal::TERM);
    let started_at = Instant::now();
    while tree.refresh() && started_at.elapsed() < TERMINATION_GRACE {
        tokio::time::sleep(TERMINATION_POLL_INTERVAL).await;
    }
    tree.signal(Signal::KILL);
    // An error means that the child has ended already.
    child.kill().await.ok();
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(instance: &str) -> StepId {
        StepId { node_id: "web-1".parse().unwrap(), instance: Some(instance.parse().unwrap()) }
    }

    #[test]
    fn a_shells_variable_is_no_placeholder() {
        let command = ["{node}:{instance} ${instance}".to_owned()];
        assert_eq!(argv_for(&command, &step("default")).unwrap(), ["web-1:default ${instance}"]);
        assert!(has_instance_placeholder(&command) && !has_instance_placeholder(&["${instance}".to_owned()]));
    }

    #[test]
    fn an_instance_name_becomes_no_option() {
        for name in ["-rf", ".."] {
            argv_for(&["{instance}".to_owned()], &step(name)).unwrap_err();
            argv_for(&["{node}".to_owned()], &step(name)).unwrap();
        }
    }
}
