//! Runs `nft` and `ip`. A program runs in the network namespace of the thread that starts it.

use anyhow::{Context as _, Result, bail, ensure};
use std::{
    io::{self, Write as _},
    process::{Command, Stdio},
};

/// Runs a `script` of nftables, as one transaction.
pub(super) fn nft(script: &str) -> Result<()> {
    run("nft", "nftables", "--file", script).map(drop)
}

/// Runs one command of `ip` for each line of `commands`, until one fails. Returns what they print.
#[cfg(target_os = "linux")]
pub(super) fn ip(commands: &str) -> Result<String> {
    run("ip", "iproute2", "-batch", commands)
}

/// Runs `program` of `package`, which reads `input` if it gets `input_flag` and a hyphen. Returns its output.
fn run(program: &str, package: &str, input_flag: &str, input: &str) -> Result<String> {
    let mut command = Command::new(program);
    command.args([input_flag, "-"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = match command.spawn() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            bail!("the package {package} is not installed")
        }
        child => child.with_context(|| format!("cannot run {program}"))?,
    };
    // A program that fails may close its input early. Its own message says more than the broken pipe.
    child.stdin.take().expect("it is piped").write_all(input.as_bytes()).ok();
    let output = child.wait_with_output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program}: {}", errors.lines().next().unwrap_or("it has failed"));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
