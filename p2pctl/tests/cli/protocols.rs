//! How HTTP services and names with hyphens are configured, registered and named in rules.

use crate::support::{Dev, p2pctl, text};
use std::{net::TcpListener, process::Output};

fn assert_prints(output: &Output, succeeds: bool, expected: &str) {
    let printed = text(&output.stdout) + &text(&output.stderr);
    assert!(output.status.success() == succeeds && printed.contains(expected), "{expected}: {printed}");
}

#[test]
fn settings_that_contradict_the_protocol_are_refused_with_their_cause() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("node.yaml");
    let service = |fields| format!("services: [{{upstream: 'http://127.0.0.1:1', {fields}}}]");
    let listener = |fields| format!("listeners: [{{listen: '127.0.0.1:2', {fields}}}]");
    for (entry, reason) in [
        (service("name: shop-api"), "no hyphens"),
        (service("name: shop, health_url: /up"), "a path alone"),
        (service("name: shop, protocol: rest"), "grpc, http or tcp"),
        (service("name: shop, protocol: tcp"), "needs an upstream tcp://"),
        (service("name: 'shop.*', protocol: http"), "needs one name"),
        (service("name: shop, protocol: http, health: grpc"), "neither a schema"),
        (listener("protocol: http"), "needs a service"),
        (listener("service: shop, protocol: grpc"), "tcp or http"),
        (listener("service: shop, hosts: [shop.example]"), "hosts is for HTTP"),
        (listener("hosts: ['*.example']"), "port or wildcard"),
        (listener("hosts: ['shop.example:80']"), "port or wildcard"),
    ] {
        std::fs::write(&file, format!("node_id: a\n{entry}\n")).expect("written");
        let output = p2pctl(directory.path()).env("P2P_CONFIG", &file).args(["config", "validate"]).output();
        assert_prints(&output.expect("ran"), false, reason);
    }
}

#[test]
fn a_registered_http_service_is_listed_and_has_every_verb() {
    let dev = Dev::with(1, &[]);
    let address = p2p_testkit::reserve_address();
    let _server = TcpListener::bind(address).expect("a port");
    let run = |line: &str| dev.at_worker(true, &line.split(' ').collect::<Vec<_>>());
    let register = format!("services register shop-api --upstream http://{address}");
    assert_prints(&run(&register), false, "--protocol http");
    assert_prints(&run(&format!("{register} --protocol http")), true, "only a last resort");
    assert_prints(&run(&format!("{register} --protocol http --health tcp")), true, "connect shop-api");
    assert_prints(&run("services list -o yaml"), true, "protocol: http");
    for verb in ["GET", "PROPFIND", "M-SEARCH"] {
        assert_prints(&run(&format!("rpc explain shop-api/{verb}")), true, "callers that a rule names");
    }
}
