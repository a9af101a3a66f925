//! How lists and events show the active instance of a service.

use crate::support::{Dev, node::TIMEOUT, text};
use serde_json::Value;
use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::{SocketAddr, TcpListener},
    time::Instant,
};

/// A server that responds to every request with 200.
fn primary() -> SocketAddr {
    let address = p2p_testkit::reserve_address();
    let listener = TcpListener::bind(address).expect("a port");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            if BufReader::new(&stream).lines().map_while(Result::ok).any(|line| line.is_empty()) {
                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").ok();
            }
        }
    });
    address
}

#[test]
fn lists_and_events_name_the_active_instance() {
    let dev = Dev::with(1, &[("P2PNODE_RATE_LIMIT_ENABLED", "false")]);
    let run = |arguments: &str| {
        let output = dev.at_worker(true, &arguments.split(' ').collect::<Vec<_>>());
        assert!(output.status.success(), "{}", text(&output.stderr));
        text(&output.stdout)
    };
    let awaits = |arguments: &str, expected: &str| {
        let since = Instant::now();
        loop {
            let printed = run(arguments);
            if printed.contains(expected) {
                return printed;
            }
            assert!(since.elapsed() < TIMEOUT, "no {expected:?} in {printed}");
        }
    };
    let json = |arguments: &str| -> Value { serde_json::from_str(&run(arguments)).expect("JSON") };
    for (instance, role) in [("a", "active"), ("b", "inactive")] {
        let server = primary();
        run(&format!(
            "services register db --instance {instance} --upstream tcp://{server} --health-url http://{server}/ --one-active --yes"
        ));
        awaits("services list", &format!("worker-1/{instance}({role})"));
    }
    let stats = run("services stats db --by instance");
    assert!(stats.contains(" active for ") && stats.contains(" inactive"), "{stats}");

    run("services drain db --instance a");
    awaits("cluster events", "db moved from worker-1/a to worker-1/b");
    let events = json("cluster events -o json");
    let items = events["items"].as_array().expect("items");
    let change = items.iter().rfind(|event| event["kind"] == "active_instance").expect("a change");
    let listed = json("services list -o json");
    let providers = listed["items"][0]["providers"].as_array().expect("providers");
    let active = providers.iter().find(|provider| provider["instance"] == "b").expect("the instance");
    assert_eq!(active["active_since"], change["at"]);
    assert!(!run("cluster why worker-1").contains("moved"));
}
