//! Replacing a process with `services drain` and `services enable`.

use crate::support::{Dev, text};
use serde_json::Value;
use std::{
    net::{SocketAddr, TcpListener},
    process::Output,
};

fn services(dev: &Dev, arguments: &str) -> Output {
    dev.at_worker(true, &["services"].into_iter().chain(arguments.split(' ')).collect::<Vec<_>>())
}

/// What it prints on stderr.
fn exits(code: i32, output: &Output) -> String {
    assert_eq!(output.status.code(), Some(code), "{}", text(&output.stderr));
    text(&output.stderr)
}

/// No regular check comes during a test.
fn register(dev: &Dev, instance: &str, address: SocketAddr) -> TcpListener {
    let process = TcpListener::bind(address).expect("a port");
    let line =
        format!("register db.main --instance {instance} --upstream tcp://{address} --health-interval 1h");
    exits(0, &services(dev, &line));
    process
}

#[test]
fn enable_waits_for_the_new_process_and_for_other_nodes() {
    let dev = Dev::with(1, &[("P2PNODE_RATE_LIMIT_ENABLED", "false")]);
    let address = p2p_testkit::reserve_address();
    let mut process = register(&dev, "blue", address);
    for target in ["db.main", "db.main --node worker-1"] {
        exits(0, &services(&dev, &format!("drain {target}")));
        drop(process);
        let early = services(&dev, &format!("enable {target} --wait 1s"));
        assert!(exits(8, &early).contains("refuses connections"));
        assert!(text(&early.stdout).contains("is not serving yet"));
        exits(0, &services(&dev, &format!("enable {target} --wait 0")));

        process = TcpListener::bind(address).expect("a port");
        let stderr = exits(0, &services(&dev, &format!("enable {target}")));
        assert!(!stderr.contains("warning") && !stderr.contains("could not"), "{stderr}");
        let mut at_coordinator = dev.environment(env!("CARGO_BIN_EXE_p2pctl"), dev.directory.path());
        let list = at_coordinator.args(["services", "list", "-o", "json"]).output().expect("ran");
        let list: Value = serde_json::from_slice(&list.stdout).expect("JSON");
        assert_eq!(list["items"][0]["state"], "serving");
    }
}

#[test]
fn drain_warns_only_of_the_last_healthy_instance() {
    let dev = Dev::start();
    let _processes = ["blue", "green"].map(|name| register(&dev, name, p2p_testkit::reserve_address()));
    for (instance, is_last) in [("blue", false), ("green", true)] {
        let stderr = exits(0, &services(&dev, &format!("drain db.main --instance {instance} --wait 0")));
        assert_eq!(stderr.contains("last healthy instance"), is_last, "{stderr}");
    }
}

#[test]
fn commands_that_wait_outlast_a_rate_limit() {
    let limit = "[{methods: [p2p.v1.RegistryService/SetServiceState, p2p.v1.RegistryService/ListServices], requests: 40, burst: 1}]";
    let dev = Dev::with(1, &[("P2PNODE_RATE_LIMIT_OVERRIDES", limit)]);
    let _process = register(&dev, "blue", p2p_testkit::reserve_address());
    exits(0, &services(&dev, "drain db.main"));
    assert_eq!(exits(0, &services(&dev, "enable db.main --wait 1m")), "");
}
