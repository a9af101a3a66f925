//! Several endpoints: in `--endpoint`, in the environment and in a context.

use crate::support::{Dev, p2pctl, text};
use serde_json::Value;
use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::{TcpListener, TcpStream},
    process::{Command, Stdio},
    time::Duration,
};

/// An address that refuses connections.
fn refusing() -> String {
    format!("127.0.0.1:{}", p2p_testkit::reserve_port())
}

/// An address at which nothing responds, as long as its listener exists.
fn silent() -> (String, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    (listener.local_addr().expect("an address").to_string(), listener)
}

/// The addresses of the coordinator and the worker.
fn nodes(dev: &Dev) -> (String, String) {
    (format!("127.0.0.1:{}", dev.port), format!("127.0.0.1:{}", dev.port + 1))
}

/// p2pctl as an admin, with `endpoints` in its environment.
fn admin(dev: &Dev, endpoints: &[&str]) -> Command {
    let mut command = dev.environment(env!("CARGO_BIN_EXE_p2pctl"), dev.directory.path());
    command.env("P2PCTL_ENDPOINT", endpoints.join(","));
    command
}

/// The exit code, stdout and stderr.
fn run(command: &mut Command) -> (Option<i32>, String, String) {
    let output = command.output().expect("ran");
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

#[test]
fn commands_work_through_the_next_endpoint_and_name_it() {
    let dev = Dev::with(1, &[("P2PNODE_RATE_LIMIT_ENABLED", "false")]);
    let (coordinator, _) = nodes(&dev);
    let (silent, _listener) = silent();
    for first in [refusing(), silent] {
        for verb in ["cluster nodes", "metrics", "cluster join-token list"] {
            let (code, _, stderr) = run(admin(&dev, &[&first, &coordinator]).args(verb.split(' ')));
            assert_eq!(code, Some(0), "{verb}: {stderr}");
            assert!(stderr.contains(&format!("using {coordinator} instead of {first}")), "{verb}: {stderr}");
        }
    }
    let (code, _, stderr) = run(admin(&dev, &[&coordinator, &refusing()]).args(["cluster", "nodes"]));
    assert!(code == Some(0) && !stderr.contains("instead of"), "{stderr}");

    let (first, (second, _listener)) = (refusing(), self::silent());
    let (code, _, error) = run(admin(&dev, &[&first, &second]).args(["--timeout", "1s", "cluster", "nodes"]));
    assert_eq!(code, Some(5), "{error}");
    assert!(error.contains(&format!("{first}: connection refused")) && error.contains(&second), "{error}");
}

#[test]
fn a_token_that_may_write_goes_only_to_a_coordinator() {
    let dev = Dev::start();
    let (coordinator, worker) = nodes(&dev);
    let (code, token, stderr) =
        run(admin(&dev, &[&coordinator]).args(["token", "issue", "--subject", "ci", "--policy"]));
    assert_eq!(code, Some(0), "{stderr}");
    let history = |endpoints: &[&str]| {
        let mut command = admin(&dev, endpoints);
        command.env_remove("P2PCTL_CERT").env_remove("P2PCTL_KEY").env("P2PCTL_TOKEN", token.trim());
        run(command.args(["policy", "history"]))
    };

    let (code, _, stderr) = history(&[&worker, &coordinator]);
    assert!(code == Some(0) && stderr.contains(&format!("using {coordinator}")), "{stderr}");

    let down = refusing();
    let (code, _, error) = history(&[&down, &worker]);
    assert_eq!(code, Some(4), "{error}");
    assert!(error.contains(&format!("not sent to {worker}")), "{error}");
    assert!(error.contains(&format!("{down}: connection refused")), "{error}");

    let (code, _, error) = history(&[&down, &format!("http://{worker}")]);
    assert!(code == Some(2) && error.contains("endpoints of one kind"), "{error}");
}

#[test]
fn a_context_keeps_its_first_endpoint_where_earlier_releases_read_it() {
    let dev = Dev::start();
    let (down, (coordinator, _)) = (refusing(), nodes(&dev));
    let add = ["context", "add", "two", "--endpoint", &down, "--endpoint", &coordinator];
    let (code, _, stderr) = run(admin(&dev, &[&coordinator]).args(add));
    assert_eq!(code, Some(0), "{stderr}");
    let plain = |line: &str| run(p2pctl(dev.directory.path()).args(line.split(' ')));

    let (code, _, stderr) = plain("--context two cluster nodes");
    assert!(code == Some(0) && stderr.contains(&format!("using {coordinator}")), "{stderr}");
    let (_, table, _) = plain("context list");
    assert!(table.contains(&format!("{down},{coordinator}")), "{table}");

    let stored = std::fs::read(dev.directory.path().join(".config/p2pctl/config.yaml")).expect("saved");
    let stored: Value = serde_yaml::from_slice(&stored).expect("YAML");
    let contexts = stored["contexts"].as_array().expect("a list");
    let named = |name: &str| contexts.iter().find(|context| context["name"] == name).expect("saved");
    assert_eq!(named("two")["endpoint"], down.as_str());
    assert_eq!(named("two")["other_endpoints"], serde_json::json!([coordinator]));
    assert_eq!(named("dev").get("other_endpoints"), None);
}

#[test]
fn services_connect_moves_to_the_next_endpoint_when_its_node_dies() {
    let dev = Dev::start();
    let (coordinator, worker) = nodes(&dev);
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    let upstream = format!("tcp://{}", server.local_addr().expect("an address"));
    std::thread::spawn(move || {
        for mut stream in server.incoming().map_while(Result::ok) {
            stream.write_all(b"hello").ok();
        }
    });
    let register = ["services", "register", "db.orders", "--upstream", &upstream, "--health", "none"];
    let (code, _, stderr) = run(admin(&dev, &[&coordinator]).args(register));
    assert_eq!(code, Some(0), "{stderr}");
    let info = dev.at_worker(true, &["rpc", "call", "p2p.v1.SystemService/GetInfo", "--node", "worker-1"]);
    let info: Value = serde_json::from_slice(&info.stdout).expect("JSON");
    let pid = i32::try_from(info["pid"].as_i64().expect("a number")).expect("a process id");
    let pid = rustix::process::Pid::from_raw(pid).expect("a process id");

    let mut command = admin(&dev, &[&worker, &coordinator]);
    command.args(["services", "connect", "db.orders", "--listen", "127.0.0.1:0", "--protocol", "tcp"]);
    let mut port = command.stderr(Stdio::piped()).spawn().expect("started");
    let mut line = String::new();
    BufReader::new(port.stderr.as_mut().expect("piped")).read_line(&mut line).expect("a line");
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).expect("a process of ours");
    while TcpStream::connect(&worker).is_ok() {
        std::thread::sleep(Duration::from_millis(10));
    }

    let greeting = TcpStream::connect(line.split(' ').nth(2).unwrap_or_default()).and_then(|stream| {
        stream.set_read_timeout(Some(Duration::from_secs(20)))?;
        std::io::read_to_string(stream)
    });
    port.kill().and_then(|()| port.wait()).expect("a process of ours");
    assert_eq!(greeting.expect(&line), "hello");
}
