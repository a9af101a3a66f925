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

#[test]
fn doctor_finds_nothing_in_a_new_cluster() {
    let dev = support::Dev::start();
    let output = support::p2pctl(dev.directory.path()).arg("doctor").output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", support::text(&output.stdout));
}

#[test]
fn allow_by_name_prints_the_address_and_remove_takes_the_name() {
    let port = p2p_testkit::reserve_port();
    let dev = support::Dev::with(1, &[("P2PNODE_POLICY_LISTENER_PORTS", "[1024-65535]")]);
    let run = |line: &str, code: i32| {
        let output = support::p2pctl(dev.directory.path()).args(line.split(' ')).output().unwrap();
        let printed = support::text(&output.stdout) + &support::text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{line}: {printed}");
        printed
    };
    let allow =
        "policy allow db.orders --workload me --user 7 --nodes worker-1 --providers worker-1 --protocol tcp";
    let printed = run(&format!("{allow} --by-name --listen {port} --host db.internal"), 0);
    assert!(printed.contains(&format!("clients connect to 127.191.218.94:{port}")), "{printed}");
    assert!(printed.contains("`127.191.218.94 db.internal`"), "{printed}");
    assert!(!printed.contains("policy_listener_ports"), "the node allows the port: {printed}");

    assert!(run(&format!("{allow} --host db.internal"), 2).contains("need --by-name or --listen"));
    assert!(run(&format!("{allow} --by-name --allow-origin *"), 2).contains("is for HTTP"));

    let printed = run("listeners remove --listen db.orders.p2p.internal --policy", 0);
    assert!(printed.contains(&format!("closes the listener db.orders.p2p.internal:{port}")), "{printed}");
}

#[test]
fn the_address_of_the_page_has_a_token_that_only_reads() {
    let dev = support::Dev::start();
    let (page, token) = dev.page.split_once("#token=").unwrap();
    assert_eq!(page, format!("https://127.0.0.1:{}/ui", dev.port));
    let run = |line: &str| {
        let mut command = support::p2pctl(dev.directory.path());
        command.env("P2PCTL_TOKEN", token).args(line.split(' ')).output().unwrap().status.code()
    };
    assert_eq!(run("cluster nodes"), Some(0));
    for line in [
        "cluster evict worker-1 --yes",
        "token issue --subject a --scope a.*",
        "cluster join-token create --node a",
    ] {
        assert_eq!(run(line), Some(4), "{line}");
    }
}

#[test]
fn the_next_cluster_replaces_dev_as_the_current_context_and_errors_name_it() {
    let dev = support::Dev::start();
    let run = |line: &str| support::p2pctl(dev.directory.path()).args(line.split(' ')).output().unwrap();
    assert!(
        run(&format!("certs generate --cluster-id shop --endpoint 127.0.0.1:{}", dev.port)).status.success()
    );
    assert_eq!(support::text(&run("context current").stdout), "shop\n");
    // The node at that address has another CA.
    let output = support::text(&run("cluster nodes").stderr);
    assert!(output.contains("You are using the context shop"), "{output}");
}

#[test]
fn a_smaller_cluster_misses_no_worker_of_a_larger_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let port = p2p_testkit::reserve_ports(3).to_string();
    for (workers, is_expected) in [("2", true), ("1", false), ("2", true)] {
        let arguments = ["dev", "--once", "--workers", workers, "--base-port", &port];
        let output = support::p2pctl(dir.path()).args(arguments).output().unwrap();
        assert!(output.status.success(), "{}", support::text(&output.stderr));
        let state = std::fs::read(dir.path().join(".p2p-dev/coordinator-1/data/gossip_state.json")).unwrap();
        let state: serde_json::Value = serde_json::from_slice(&state).unwrap();
        assert_eq!(
            ["expected", "stopped"].iter().any(|list| state[list]["worker-2"].is_object()),
            is_expected
        );
    }
}
