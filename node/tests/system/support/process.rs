//! A node as a child process.

use super::TIMEOUT;
use p2p_testkit::reserve_port;
use std::{
    collections::BTreeMap,
    env, fs,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, BufReader},
    process::{Child, Command},
    sync::watch,
};

/// The program to run.
#[derive(Clone, Copy, Debug)]
pub enum Binary {
    /// The daemon.
    Node,
    /// The example that provides `demo.v1.Greeter`.
    Greeter,
}

impl Binary {
    fn path(self) -> PathBuf {
        match self {
            Self::Node => env!("CARGO_BIN_EXE_p2p-node").into(),
            Self::Greeter => {
                let path = Self::Node.path().with_file_name("examples").join("greeter");
                assert!(
                    path.exists(),
                    "{} is missing; run `cargo test --workspace FILTER`, without `--test`, which builds it",
                    path.display()
                );
                path
            }
        }
    }
}

/// A node's configuration file.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    pub name: String,
    pub keys: BTreeMap<String, String>,
    /// The network namespace to run in, and the address at which the test reaches it there.
    pub host: Option<(String, IpAddr)>,
    /// Additional environment variables.
    pub environment: BTreeMap<String, String>,
    /// Additional command-line arguments.
    pub arguments: Vec<String>,
}

impl NodeConfig {
    /// The node `name`, with its certificate in `certificates`, on loopback. Its port of 0 stands for a new
    /// reserved one at each start.
    pub fn new(certificates: &Path, name: &str) -> Self {
        let config = Self {
            name: name.to_owned(),
            keys: BTreeMap::new(),
            host: None,
            environment: BTreeMap::new(),
            arguments: Vec::new(),
        };
        let role = if name.starts_with('c') { "true" } else { "false" };
        let file = |file: String| certificates.join(file).display().to_string();
        config
            .set("node_id", name)
            .set("port", "0")
            .set("bind_address", "127.0.0.1")
            .set("coordinator_mode", role)
            .set("rate_limit_enabled", "false")
            .set("ssl_cert_file", &file(format!("{name}_cert.pem")))
            .set("ssl_key_file", &file(format!("{name}_key.pem")))
            .set("ssl_ca_cert_file", &file("ca_cert.pem".to_owned()))
            .set("log_level", "info,p2p_node::server=debug")
    }

    /// The node `name`, which has no certificate yet and joins with the token in the file `token`. Its certificates go to
    /// its home directory.
    pub fn joining(name: &str, token: &Path) -> Self {
        let mut config = Self::new(Path::new("."), name).set("join_token_file", &token.display().to_string());
        for key in ["ssl_cert_file", "ssl_key_file", "ssl_ca_cert_file"] {
            config.keys.remove(key);
        }
        config
    }

    /// Sets a key to a YAML value.
    pub fn set(mut self, key: &str, value: &str) -> Self {
        self.keys.insert(key.to_owned(), value.to_owned());
        self
    }

    /// Lets every caller with credentials call the node's demo services, for tests whose subject is not authorization. By
    /// default, it would refuse a worker, and an admin that enters at another worker.
    pub fn open_to_authenticated(self) -> Self {
        self.set("access", "[{methods: ['demo.*'], allow: [authenticated]}]")
    }

    /// Sets an environment variable.
    pub fn variable(mut self, name: &str, value: &str) -> Self {
        self.environment.insert(name.to_owned(), value.to_owned());
        self
    }

    /// Runs it in the network namespace `host`, where the test reaches it at `address`.
    pub fn on(mut self, host: &str, address: IpAddr) -> Self {
        self.host = Some((host.to_owned(), address));
        self
    }

    pub fn seeds(self, seeds: &[&str]) -> Self {
        self.set("coordinator_addresses", &format!("[{}]", seeds.join(", ")))
    }

    /// The text of the configuration file.
    pub fn yaml(&self) -> String {
        self.keys.iter().map(|(key, value)| format!("{key}: {value}\n")).collect()
    }
}

/// A node's process. It is killed when this is dropped.
pub struct TestNode {
    pub config: NodeConfig,
    /// The address on which it listens.
    pub address: SocketAddr,
    /// Replaces a port of 0 in `config`, so that no other test gets the address when the process ends.
    port: u16,
    child: Child,
    log: watch::Receiver<String>,
    /// Holds the configuration file and the state directory.
    home: TempDir,
    _log_on_failure: LogOnFailure,
}

/// A node's name and log, whose end is printed if its test fails.
#[derive(Debug)]
struct LogOnFailure(String, watch::Receiver<String>);

impl Drop for LogOnFailure {
    #[expect(clippy::print_stderr, reason = "the test harness captures it")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.1.borrow();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("-- the log of {}\n{}", self.0, lines[lines.len().saturating_sub(60)..].join("\n"));
        }
    }
}

/// How a process ended.
#[derive(Debug)]
pub struct Outcome {
    pub code: Option<i32>,
    /// Its standard error.
    pub log: String,
}

impl TestNode {
    /// Starts a node and waits until it listens.
    pub async fn start(binary: Binary, config: NodeConfig) -> Self {
        let home = tempfile::tempdir().expect("a temporary directory");
        // This is a first start, even if another node of the test has used the same certificate.
        if let Some(cert) = config.keys.get("ssl_cert_file") {
            p2p_identity::start_mark::clear(Path::new(cert)).expect("removed");
        }
        Self::start_in(binary, config, home).await
    }

    /// Starts a second process with this node's name. This one is paused meanwhile, or the second would find it and exit.
    pub async fn start_duplicate(&self, binary: Binary, config: NodeConfig) -> Self {
        self.signal(rustix::process::Signal::STOP);
        let duplicate = Self::start(binary, config).await;
        self.signal(rustix::process::Signal::CONT);
        duplicate
    }

    async fn start_in(binary: Binary, config: NodeConfig, home: TempDir) -> Self {
        let port = reserve_port();
        let (child, log) = spawn(binary, &config, home.path(), port);
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let _log_on_failure = LogOnFailure(config.name.clone(), log.clone());
        let mut node = Self { config, address, port, child, log, home, _log_on_failure };
        let line = node.logs("listening").await;
        // The log is text or JSON.
        let address = line.split_whitespace().find_map(|field| field.strip_prefix("address="));
        let address = address.or_else(|| line.split_once("\"address\":\"")?.1.split('"').next());
        node.address = address.and_then(|text| text.parse().ok()).expect("the log names the address");
        if let Some((_, address)) = node.config.host {
            node.address.set_ip(address);
        }
        node
    }

    /// Restarts the node, with the state that it left, on a new port.
    pub async fn start_again(mut self, binary: Binary) -> Self {
        self.child.wait().await.expect("the first process has ended");
        Self::start_in(binary, self.config, self.home).await
    }

    /// Runs a node that is expected to end by itself.
    pub async fn run(config: &NodeConfig) -> Outcome {
        let home = tempfile::tempdir().expect("a temporary directory");
        let (child, log) = spawn(Binary::Node, config, home.path(), reserve_port());
        outcome(child, log).await
    }

    /// Runs a node, and sends it SIGTERM after `event`, whether it has started by then or not.
    pub async fn run_until<T>(config: &NodeConfig, event: impl Future<Output = T>) -> Outcome {
        let home = tempfile::tempdir().expect("a temporary directory");
        let (child, log) = spawn(Binary::Node, config, home.path(), reserve_port());
        let _guard = event.await;
        let id = child.id().and_then(|id| rustix::process::Pid::from_raw(id.cast_signed())).expect("running");
        rustix::process::kill_process(id, rustix::process::Signal::TERM).expect("signalled");
        outcome(child, log).await
    }

    /// Runs a node with the text `yaml` as its configuration file.
    pub async fn run_yaml(yaml: &str) -> Outcome {
        let home = tempfile::tempdir().expect("a temporary directory");
        let file = home.path().join("node.yaml");
        fs::write(&file, yaml).expect("written");
        let (child, log) = spawn_command(Command::new(Binary::Node.path()), &file, home.path());
        outcome(child, log).await
    }

    /// Changes the configuration file, triggers a reload, and waits for a log line with `text`.
    pub async fn reloads(&mut self, adjust: impl FnOnce(NodeConfig) -> NodeConfig, text: &str) -> String {
        self.rewrite(adjust);
        let before = self.log().len();
        self.signal(rustix::process::Signal::HUP);
        self.logs_after(before, text).await
    }

    /// Changes the configuration file.
    pub fn rewrite(&mut self, adjust: impl FnOnce(NodeConfig) -> NodeConfig) {
        self.config = adjust(self.config.clone());
        write(&self.config, self.home.path(), self.port);
    }

    /// Its state directory.
    pub fn state_directory(&self) -> PathBuf {
        self.home.path().join("state")
    }

    /// A file in its working directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Waits for a log line with `text` and returns it.
    pub async fn logs(&mut self, text: &str) -> String {
        self.logs_after(0, text).await
    }

    /// Like [`Self::logs`], but ignores the first `skipped` bytes of the log.
    async fn logs_after(&mut self, skipped: usize, text: &str) -> String {
        let waiting = self.log.wait_for(|log| log[skipped..].contains(text));
        let is_logged = tokio::time::timeout(TIMEOUT, waiting).await.is_ok_and(|result| result.is_ok());
        let log = self.log();
        assert!(is_logged, "{} did not log {text:?}:\n{log}", self.config.name);
        log[skipped..].lines().find(|line| line.contains(text)).expect("it contains the text").to_owned()
    }

    /// The log so far, which lags behind a running node. To expect a line, use [`Self::logs`].
    pub fn log(&self) -> String {
        self.log.borrow().clone()
    }

    pub fn process_id(&self) -> Option<u32> {
        self.child.id()
    }

    /// Its resident memory.
    pub fn resident_bytes(&self) -> u64 {
        let status = format!("/proc/{}/status", self.process_id().expect("it runs"));
        let status = std::fs::read_to_string(status).expect("this is Linux");
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("resident memory");
        line.trim().strip_suffix(" kB").and_then(|number| number.parse::<u64>().ok()).expect("a number")
            * 1024
    }

    pub fn signal(&self, signal: rustix::process::Signal) {
        let id = self.child.id().and_then(|id| i32::try_from(id).ok()).expect("it runs");
        let id = rustix::process::Pid::from_raw(id).expect("a process id");
        rustix::process::kill_process(id, signal).expect("signalled");
        // A process on another core keeps running until the signal reaches it; its state shows when it has stopped
        // (proc_pid_stat(5)).
        let stops = signal == rustix::process::Signal::STOP;
        let state =
            || std::fs::read_to_string(format!("/proc/{}/stat", id.as_raw_nonzero())).unwrap_or_default();
        let until = std::time::Instant::now() + TIMEOUT;
        while stops && !state().rsplit(')').next().is_some_and(|rest| rest.starts_with(" T")) {
            assert!(std::time::Instant::now() < until, "it does not stop");
            std::thread::yield_now();
        }
    }

    /// Waits until the process has ended, and its log is complete.
    pub async fn ends(&mut self) -> ExitStatus {
        exit_status(&self.config.name, &mut self.child, &mut self.log).await
    }
}

fn spawn(binary: Binary, config: &NodeConfig, home: &Path, port: u16) -> (Child, watch::Receiver<String>) {
    let file = write(config, home, port);
    let mut command = match &config.host {
        None => Command::new(binary.path()),
        Some((host, _)) => {
            let mut command = Command::new("nsenter");
            command.arg(format!("--net=/run/netns/{host}")).arg(binary.path());
            command
        }
    };
    command.envs(&config.environment).args(&config.arguments);
    spawn_command(command, &file, home)
}

/// Writes the configuration file of a node to `home`.
fn write(config: &NodeConfig, home: &Path, port: u16) -> PathBuf {
    let file = home.join("node.yaml");
    let state = home.join("state").display().to_string();
    let mut config = config.clone();
    config.keys.entry("state_directory".to_owned()).or_insert(state);
    if let Some(value) = config.keys.get_mut("port").filter(|value| *value == "0") {
        *value = port.to_string();
    }
    fs::write(&file, config.yaml()).expect("written");
    file
}

fn spawn_command(mut command: Command, file: &Path, home: &Path) -> (Child, watch::Receiver<String>) {
    let own_keys = env::vars_os().map(|(key, _)| key);
    for key in own_keys.filter(|key| key.to_string_lossy().starts_with("P2PNODE_")) {
        command.env_remove(key);
    }
    let mut child = command
        .arg("--config")
        .arg(file)
        .current_dir(home)
        .env("NO_COLOR", "1")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("the node starts");
    let (sender, log) = watch::channel(String::new());
    tokio::spawn(keep(child.stderr.take().expect("piped"), sender));
    (child, log)
}

/// Collects the log until the process closes it.
async fn keep(stderr: impl AsyncRead + Unpin, log: watch::Sender<String>) {
    let mut lines = BufReader::new(stderr).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        log.send_modify(|log| {
            log.push_str(&line);
            log.push('\n');
        });
    }
}

/// Waits for the end of the process and of its log, whose last lines may still be in the pipe when the process exits.
async fn exit_status(name: &str, child: &mut Child, log: &mut watch::Receiver<String>) -> ExitStatus {
    let ending = async {
        // The reader drops its sender at the end of the log.
        while log.changed().await.is_ok() {}
        child.wait().await.expect("waited")
    };
    let Ok(status) = tokio::time::timeout(TIMEOUT, ending).await else {
        panic!("{name} does not end:\n{}", *log.borrow());
    };
    status
}

async fn outcome(mut child: Child, mut log: watch::Receiver<String>) -> Outcome {
    let status = exit_status("the node", &mut child, &mut log).await;
    let log = log.borrow().clone();
    Outcome { code: status.code(), log }
}
