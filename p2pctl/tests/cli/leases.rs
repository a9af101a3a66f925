//! Which registrations keep their lease, and what `doctor` reports about the others.

use crate::support::{Dev, node::TIMEOUT, text};
use serde_json::Value;
use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::{SocketAddr, TcpListener},
    time::Instant,
};

/// A server that responds to every request with 503.
fn standby() -> SocketAddr {
    let address = p2p_testkit::reserve_address();
    let listener = TcpListener::bind(address).expect("a port");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            if BufReader::new(&stream).lines().map_while(Result::ok).any(|line| line.is_empty()) {
                stream.write_all(b"HTTP/1.1 503 Standby\r\ncontent-length: 0\r\n\r\n").ok();
            }
        }
    });
    address
}

#[test]
fn a_registration_has_a_lease_only_on_request() {
    let dev = Dev::with(1, &[]);
    let upstream = format!("--upstream=tcp://{}", p2p_testkit::reserve_address());
    for (flag, has_lease) in [("--yes", false), ("--lease=1d", true), ("--lease=0", false)] {
        let output = dev.at_worker(true, &["services", "register", "db", &upstream, flag, "-o", "json"]);
        let service: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        assert_eq!(service["upstreams"][0]["state"], "serving", "{service}");
        assert_eq!(service["upstreams"][0]["lease_expires_at"].is_string(), has_lease, "{flag}");
    }
}

#[test]
fn only_an_unresponsive_process_loses_its_lease_and_doctor_warns_before() {
    let dev = Dev::with(1, &[("P2PNODE_RATE_LIMIT_ENABLED", "false")]);
    let services = |arguments: &str| {
        let output =
            dev.at_worker(true, &["services"].into_iter().chain(arguments.split(' ')).collect::<Vec<_>>());
        assert!(output.status.success(), "{}", text(&output.stderr));
        text(&output.stdout)
    };
    let up = standby();
    let down = p2p_testkit::reserve_address();
    for (name, process, health, lease) in [
        ("db.standby", down, up, "1s"),
        ("db.unmonitored", up, down, "1s"),
        ("db.ending", down, down, "1h"),
        ("db.distant", down, down, "30d"),
        ("db.gone", down, down, "2s"),
    ] {
        services(&format!(
            "register {name} --upstream tcp://{process} --health-url http://{health}/ --health-interval 100ms --lease {lease}"
        ));
    }
    services("disable db.ending --yes");
    let since = Instant::now();
    while services("list").contains("db.gone") {
        assert!(since.elapsed() < TIMEOUT, "its lease never ends");
    }
    let listed = services("list");
    assert!(listed.contains("db.standby") && listed.contains("db.unmonitored"), "{listed}");

    let mut at_coordinator = dev.environment(env!("CARGO_BIN_EXE_p2pctl"), dev.directory.path());
    let output = at_coordinator.args(["doctor", "-o", "json"]).output().expect("ran");
    let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let leases = report["items"]
        .as_array()
        .expect("a list")
        .iter()
        .filter(|finding| finding["check"] == "lease_expiry");
    assert_eq!(
        leases.map(|finding| &finding["subject"]).collect::<Vec<_>>(),
        ["db.ending"],
        "{}",
        text(&output.stderr)
    );
    services("deregister db.ending --instance default --yes");
}
