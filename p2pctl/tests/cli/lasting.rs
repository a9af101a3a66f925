//! `--watch` and `--follow` continue when the responding node dies.

use crate::support::Dev;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::{
    collections::BTreeSet,
    io::{BufRead as _, BufReader},
    net::{Shutdown, TcpListener, TcpStream},
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, channel},
    time::Duration,
};

/// A time that only a defect exceeds.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A running command, and its output line by line.
struct Running {
    child: Child,
    data: Receiver<String>,
    stderr: Receiver<String>,
}

fn lines(from: impl std::io::Read + Send + 'static) -> Receiver<String> {
    let (sender, lines) = channel();
    std::thread::spawn(move || {
        BufReader::new(from).lines().map_while(Result::ok).all(|line| sender.send(line).is_ok())
    });
    lines
}

impl Running {
    /// Runs a verb on the worker.
    fn start(dev: &Dev, arguments: &[&str]) -> Self {
        Self::of(&mut dev.worker_command(true, arguments))
    }

    fn of(command: &mut Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("started");
        let data = lines(child.stdout.take().expect("piped"));
        let stderr = lines(child.stderr.take().expect("piped"));
        Self { child, data, stderr }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.child.kill().expect("a process of ours");
        self.child.wait().expect("a process of ours");
    }
}

/// The lines up to and including the first line that is `expected`.
fn until(lines: &Receiver<String>, expected: impl Fn(&str) -> bool) -> Vec<String> {
    let mut received = Vec::new();
    loop {
        let line = lines.recv_timeout(TIMEOUT).unwrap_or_else(|_| panic!("no such line after {received:#?}"));
        received.push(line);
        if expected(received.last().expect("just come")) {
            return received;
        }
    }
}

#[test]
fn when_the_responding_node_stops_another_node_continues_without_duplicates() {
    let dev = Dev::with(2, &[("P2PNODE_RATE_LIMIT_ENABLED", "false")]);
    let info = dev.at_worker(true, &["rpc", "call", "p2p.v1.SystemService/GetInfo", "--node", "worker-1"]);
    let info: Value = serde_json::from_slice(&info.stdout).expect("JSON");
    let worker = info["pid"].as_i64().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);

    let events = Running::start(&dev, &["cluster", "events", "--follow", "-o", "json"]);
    let nodes = Running::start(&dev, &["cluster", "nodes", "--watch"]);
    let status = Running::start(&dev, &["cluster", "status", "--watch"]);
    let mut printed = until(&events.data, |line| line.contains("worker-2"));
    until(&nodes.data, |line| line.starts_with("worker-2"));
    until(&status.data, |line| line.starts_with("members       3 alive"));
    kill_process(worker.expect("a process id"), Signal::KILL).expect("a process of ours");

    let is_down = |line: &str| line.contains(r#""node_id":"worker-1""#) && line.contains(r#""to":"down""#);
    printed.extend(until(&events.data, is_down));
    until(&nodes.data, |line| line.starts_with("worker-1") && line.contains("down"));
    until(&status.data, |line| line == "problem       worker-1 is down");
    for running in [&events, &nodes, &status] {
        let gone = format!("lost 127.0.0.1:{}; continuing with 127.0.0.1:", dev.port + 1);
        until(&running.stderr, |line| line.contains(&gone));
    }

    // Events that the next node repeats are not printed again.
    let mut changes = BTreeSet::new();
    for line in &printed {
        let event: Value = serde_json::from_str(line).expect("JSON");
        let change = ["node_id", "from", "to"].map(|field| event[field].to_string());
        if change[1] != change[2] {
            assert!(changes.insert(change), "told twice: {line}\n{printed:#?}");
        }
    }
}

#[test]
fn a_tap_is_opened_again_with_the_certificate_that_its_files_hold_by_then() {
    let dev = Dev::start();
    let front = TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoint = front.local_addr().expect("an address").to_string();
    let (accepted, connections) = channel();
    let port = dev.port;
    std::thread::spawn(move || {
        for client in front.incoming().map_while(Result::ok) {
            let node = TcpStream::connect(("127.0.0.1", port)).expect("connected");
            for ends in [[&client, &node], [&node, &client]] {
                let [mut from, mut to] = ends.map(|end| end.try_clone().expect("a socket"));
                std::thread::spawn(move || std::io::copy(&mut from, &mut to));
            }
            accepted.send(client).ok();
        }
    });
    let cut = || connections.try_iter().for_each(|client| drop(client.shutdown(Shutdown::Both)));
    let mut command = dev.environment(env!("CARGO_BIN_EXE_p2pctl"), dev.directory.path());
    let tap = Running::of(command.args(["--endpoint", &endpoint, "rpc", "tap"]));
    until(&tap.stderr, |line| line.contains("Waiting for calls"));
    let replace = |part: &str| {
        let [from, to] = ["worker-1", "admin"]
            .map(|name| dev.directory.path().join(format!("dev/certs/{name}_{part}.pem")));
        std::fs::copy(from, to).expect("copied");
    };

    replace("cert");
    cut();
    until(&tap.stderr, |line| line.contains("opened again"));
    // Now the pair is whole, and a worker may not tap.
    replace("key");
    cut();
    until(&tap.stderr, |line| line.starts_with("error"));
}
