//! A local cluster, running `p2pctl` against it, and golden files of sessions.

#![expect(unreachable_pub, reason = "a test binary exports nothing")]

pub mod golden;
pub mod host;
pub mod issuer;
pub mod node;
pub mod screen;
pub mod upstream;

use std::{
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
};

/// A cluster of `p2pctl dev` with one worker, stopped when dropped.
pub struct Dev {
    child: Child,
    pub directory: tempfile::TempDir,
    pub port: u16,
    /// The address of the web page, as printed.
    pub page: String,
}

/// The environment variables that `p2pctl` reads.
const ENVIRONMENT: [&str; 10] = [
    "P2PCTL_ENDPOINT",
    "P2PCTL_CA",
    "P2PCTL_CERT",
    "P2PCTL_KEY",
    "P2PCTL_TOKEN",
    "P2PCTL_ID_TOKEN",
    "P2PCTL_CONTEXT",
    "P2P_CONFIG",
    "NO_COLOR",
    "RUST_LOG",
];

/// The binary, to be run in `dir`, without these variables and with its own contexts.
pub fn p2pctl(dir: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_p2pctl"));
    for name in ENVIRONMENT {
        command.env_remove(name);
    }
    command.current_dir(dir).env("XDG_CONFIG_HOME", dir.join(".config")).stdin(Stdio::null());
    command
}

impl Dev {
    /// Starts the cluster and waits until it is ready.
    pub fn start() -> Self {
        Self::with(1, &[])
    }

    /// Like [`Self::start`], with `workers` workers and this environment.
    pub fn with(workers: u16, environment: &[(&str, &str)]) -> Self {
        let (directory, port) =
            (tempfile::tempdir().expect("a directory"), p2p_testkit::reserve_ports(workers + 1));
        let mut child = p2pctl(directory.path())
            .args(["dev", "--workers", &workers.to_string(), "--base-port", &port.to_string(), "--dir"])
            .arg(directory.path().join("dev"))
            .envs(environment.iter().copied())
            .stdout(Stdio::piped())
            .spawn()
            .expect("started");
        let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        let line =
            lines.map_while(Result::ok).find(|line| line.starts_with("In a browser")).unwrap_or_default();
        let page = line.rsplit(' ').next().unwrap_or_default().to_owned();
        let dev = Self { child, directory, port, page };
        assert!(!dev.page.is_empty(), "the cluster starts");
        dev
    }

    fn certificate(&self, file: &str) -> PathBuf {
        self.directory.path().join("dev/certs").join(file)
    }

    /// Runs a verb on the worker.
    pub fn at_worker(&self, as_admin: bool, arguments: &[&str]) -> Output {
        self.worker_command(as_admin, arguments).output().expect("ran")
    }

    /// The command `program`, to be run in `dir` with the variables that `p2pctl dev` tells users to export.
    pub fn environment(&self, program: &str, dir: &Path) -> Command {
        let mut command = Command::new(program);
        for name in ENVIRONMENT {
            command.env_remove(name);
        }
        command.current_dir(dir).stdin(Stdio::null());
        command.env("XDG_CONFIG_HOME", self.directory.path().join(".config"));
        command.env("P2PCTL_ENDPOINT", format!("127.0.0.1:{}", self.port));
        for (name, file) in [("CA", "ca_cert.pem"), ("CERT", "admin_cert.pem"), ("KEY", "admin_key.pem")] {
            command.env(format!("P2PCTL_{name}"), self.certificate(file));
        }
        command
    }

    /// The command that [`Self::at_worker`] runs.
    pub fn worker_command(&self, as_admin: bool, arguments: &[&str]) -> Command {
        let mut command = p2pctl(self.directory.path());
        command.args(["--endpoint", &format!("127.0.0.1:{}", self.port + 1)]);
        command.arg("--ca").arg(self.certificate("ca_cert.pem"));
        if as_admin {
            command.arg("--cert").arg(self.certificate("admin_cert.pem"));
            command.arg("--key").arg(self.certificate("admin_key.pem"));
        }
        command.args(arguments);
        command
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let id = i32::try_from(self.child.id()).ok().and_then(rustix::process::Pid::from_raw);
        let id = id.expect("a process id");
        rustix::process::kill_process(id, rustix::process::Signal::TERM).expect("a process of ours");
        self.child.wait().expect("a process of ours");
    }
}

/// Converts output to text.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The subcommands that the output of `--help` lists.
pub(crate) fn listed_verbs(help: &str) -> Vec<String> {
    let after_usage = help.lines().skip_while(|line| !line.starts_with("Usage:"));
    let mut verbs = Vec::new();
    for line in after_usage.take_while(|line| *line != "Options:") {
        // A name is indented by two spaces, and two spaces separate it from its description.
        let Some((name, _)) = line.strip_prefix("  ").and_then(|line| line.split_once("  ")) else {
            continue;
        };
        let is_verb =
            !name.is_empty() && name.chars().all(|letter| letter.is_ascii_lowercase() || letter == '-');
        if is_verb && name != "help" {
            verbs.push(name.to_owned());
        }
    }
    verbs
}
