//! `p2pctl dev --once`, as a new user runs it.

use crate::support;
use std::net::TcpListener;

#[test]
fn one_command_brings_up_a_cluster_that_routes_a_call_and_leaves_nothing_behind() {
    let dir = tempfile::tempdir().expect("a directory");
    let port = p2p_testkit::reserve_ports(3);
    let output = support::p2pctl(dir.path())
        .args(["dev", "--once", "--base-port", &port.to_string(), "--dir"])
        .arg(dir.path().join("dev"))
        .output()
        .expect("started");
    let screen = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{screen}\n{errors}");
    assert!(screen.contains("of 3 nodes is ready"), "{screen}");
    assert!(screen.contains("/NODE/config.yaml\nLogs "), "where the configurations are: {screen}");
    assert!(screen.contains(" at coordinator-1\nServed   by worker-2\n"), "{screen}");
    for port in port..port + 3 {
        TcpListener::bind(("127.0.0.1", port)).expect("nobody listens any more");
    }
}
