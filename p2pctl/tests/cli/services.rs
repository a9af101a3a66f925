//! `p2pctl services` against a local cluster. Calls to upstreams are tested with the node.

use crate::support::{Dev, text, upstream::descriptors};
use serde_json::Value;
use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    process::{Child, Output, Stdio},
};

fn succeeds(output: &Output) -> String {
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

/// Runs `list` with `--watch`, and returns each printed list as JSON.
fn watched(dev: &Dev, list: &[&str]) -> (Child, impl Iterator<Item = Value>) {
    let mut command = dev.worker_command(true, &[list, &["--watch", "-o", "json"]].concat());
    let mut watch = command.stdout(Stdio::piped()).spawn().expect("started");
    let lines = BufReader::new(watch.stdout.take().expect("piped")).lines();
    (watch, lines.map(|line| serde_json::from_str(&line.expect("a line")).expect("JSON")))
}

#[test]
fn a_service_is_registered_listed_drained_disabled_enabled_and_deregistered() {
    let dev = Dev::start();
    let services = |arguments: &[&str]| dev.at_worker(true, &[&["services"], arguments].concat());
    let listed = || -> Value {
        let json = succeeds(&services(&["list", "-o", "json"]));
        let list: Value = serde_json::from_str(&json).expect("JSON");
        assert_eq!((&list["schema"], &list["kind"]), (&"p2pctl/v1".into(), &"ServiceList".into()));
        list["items"].as_array().expect("a list").first().cloned().unwrap_or_default()
    };
    assert_eq!(listed(), Value::Null);
    let none = services(&["list"]);
    assert!(
        text(&none.stderr).starts_with("No node provides a service now: `p2pctl services register "),
        "{}",
        text(&none.stderr)
    );

    // It accepts connections, which is enough for its health check.
    let process = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", process.local_addr().expect("an address"));
    let (mut watch, lists) = watched(&dev, &["cluster", "nodes"]);
    let mut is_listed = lists.map(|list| {
        let nodes = list["items"].as_array().expect("a list");
        nodes.iter().any(|node| node["services"][0] == "shop.Stock")
    });
    assert_eq!(is_listed.next(), Some(false), "before it is registered");
    let file = dev.directory.path().join("stock.bin");
    std::fs::write(&file, descriptors("Stock")).expect("written");
    let file = file.display().to_string();
    let register = ["register", "shop.Stock", "--upstream", &url, "--descriptors", &file, "--health", "tcp"];
    let registered = services(&register);
    let table = succeeds(&registered);
    assert!(table.contains("shop.Stock  serving  worker-1") && table.contains(&url), "{table}");
    let hint = text(&registered.stderr);
    assert!(hint.contains("p2pctl rpc describe shop.Stock"), "{hint}");

    assert!(is_listed.by_ref().any(|registered| registered), "the list is printed again when it has changed");
    watch.kill().and_then(|()| watch.wait()).expect("ended");

    let service = listed();
    assert_eq!((&service["name"], &service["state"]), (&"shop.Stock".into(), &"serving".into()));
    assert_eq!(service["providers"][0]["node_id"], "worker-1");
    assert_eq!(
        (&service["upstream"]["url"], &service["upstream"]["health"]),
        (&url.as_str().into(), &"tcp".into())
    );
    assert!(service["upstream"]["lease_expires_at"].is_null(), "{service}");
    let wide = succeeds(&services(&["list", "-o", "wide"]));
    assert!(wide.contains("IN-FLIGHT") && wide.contains("tcp") && wide.contains("Get"), "{wide}");

    let (mut watch, lists) = watched(&dev, &["services", "list"]);
    let mut states = lists.map(|list| list["items"][0]["state"].clone());
    assert_eq!(states.next(), Some("serving".into()));
    let drained = succeeds(&services(&["drain", "shop.Stock", "--wait", "10s"]));
    assert_eq!(drained, "shop.Stock is draining on this node, 0 calls in flight\n");
    let at_once = succeeds(&services(&["drain", "shop.Stock", "--wait", "100ms"]));
    assert_eq!(at_once, drained, "with nothing in flight no wait is too short");
    let ending = services(&["drain", "shop.Stock", "--wait", "0", "--end-streams"]);
    assert!(succeeds(&ending) == drained && text(&ending.stderr).contains("Ended 0 streams"));
    assert_eq!(listed()["state"], "draining");
    assert_eq!(states.next(), Some("draining".into()), "the list is printed again when a state has changed");
    watch.kill().and_then(|()| watch.wait()).expect("ended");
    let typo = services(&["drain", "shop.Stokc"]);
    let stderr = text(&typo.stderr);
    assert!(typo.status.code() == Some(3) && stderr.contains("did you mean shop.Stock?"), "{stderr}");
    let unconfirmed = services(&["disable", "shop.Stock"]);
    let stderr = text(&unconfirmed.stderr);
    assert!(unconfirmed.status.code() == Some(2) && stderr.contains("Pass --yes to confirm"), "{stderr}");
    assert_eq!(listed()["state"], "draining", "without a terminal or a word nothing is disabled");
    let disabled = succeeds(&services(&["disable", "shop.Stock", "--yes"]));
    assert!(disabled.starts_with("shop.Stock is disabled on this node"), "{disabled}");
    assert!(succeeds(&services(&["enable", "shop.Stock"])).starts_with("shop.Stock is serving on this node"));
    assert_eq!(listed()["state"], "serving");
    let unconfirmed = services(&["deregister", "shop.Stock"]);
    let stderr = text(&unconfirmed.stderr);
    assert!(unconfirmed.status.code() == Some(2) && stderr.contains("Pass --yes to confirm"), "{stderr}");
    assert_eq!(listed()["state"], "serving", "without a terminal or a word nothing is forgotten");
    let gone = succeeds(&services(&["deregister", "shop.Stock", "--yes"]));
    assert_eq!(gone, "deregistered shop.Stock; 0 calls still in flight\n");
    assert_eq!(listed(), Value::Null);

    for (arguments, exit, reason) in [
        (vec!["drain", "shop.Stock"], 3, "this node has no upstream for shop.Stock"),
        (vec!["register", "shop.Stock", "--upstream", "http://192.0.2.1:1"], 4, "register_remote_upstreams"),
        (vec!["register", "shop.Stock", "--upstream", "127.0.0.1:1"], 2, "http://HOST:PORT"),
        (vec!["register", "shop", "stock"], 2, "upstream"),
        (vec!["register", "shop.Stock", "--upstream", "http://127.0.0.1:1"], 1, "refuses connections"),
        (
            vec!["register", "shop.Stock", "--upstream", &url, "--descriptors", "no.bin"],
            2,
            "cannot read no.bin",
        ),
    ] {
        let output = services(&arguments);
        let errors = text(&output.stderr);
        assert!(
            output.status.code() == Some(exit) && errors.contains(reason),
            "{:?}: {errors}",
            output.status
        );
    }
    let anonymous = dev.at_worker(false, &["services", "deregister", "shop.Stock", "--yes"]);
    assert_eq!(anonymous.status.code(), Some(4), "{}", text(&anonymous.stderr));
}

#[test]
fn instances_are_registered_from_a_proto_file_and_changed_one_by_one() {
    let dev = Dev::start();
    let services = |arguments: &[&str]| dev.at_worker(true, &[&["services"], arguments].concat());
    let states = || -> Vec<String> {
        let list: Value = serde_json::from_str(&succeeds(&services(&["list", "-o", "json"]))).expect("JSON");
        let upstreams = list["items"][0]["upstreams"].as_array().cloned().unwrap_or_default();
        upstreams.iter().map(|one| format!("{} {}", one["instance"], one["state"]).replace('"', "")).collect()
    };
    let process = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", process.local_addr().expect("an address"));
    let file = dev.directory.path().join("stock.proto").display().to_string();
    let register = |instance: &str| {
        services(&[
            "register",
            "--upstream",
            &url,
            "--proto",
            &file,
            "--health",
            "tcp",
            "--instance",
            instance,
        ])
    };
    let stock = "syntax = \"proto3\"; package shop;\nservice Stock { rpc Get(Item) returns (Item); }\n";

    std::fs::write(&file, stock).expect("written");
    let refused = register("blue");
    let stderr = text(&refused.stderr);
    assert!(
        refused.status.code() == Some(2) && stderr.contains("stock.proto:2:") && stderr.contains("Item"),
        "{stderr}"
    );
    assert_eq!(states(), [""; 0]);

    std::fs::write(&file, format!("{stock}message Item {{}}")).expect("written");
    succeeds(&register("blue"));
    let second = text(&register("green").stderr);
    assert!(second.contains("p2pctl rpc describe shop.Stock") && !second.contains("Replaced"), "{second}");
    let again = text(&register("blue").stderr);
    assert!(again.contains(&format!("Replaced shop.Stock@blue at {url}.")), "{again}");

    succeeds(&services(&["drain", "shop.Stock", "--instance", "blue", "--wait", "0"]));
    assert_eq!(states(), ["blue draining", "green serving"]);
    let typo = services(&["deregister", "shop.Stock", "--instance", "bleu", "--yes"]);
    assert!(typo.status.code() == Some(3) && text(&typo.stderr).contains("blue"), "{}", text(&typo.stderr));
    succeeds(&services(&["deregister", "shop.Stock", "--instance", "green", "--yes"]));
    assert_eq!(states(), ["blue draining"]);
}

#[test]
fn a_drain_that_ends_before_the_calls_reports_that() {
    let dev = Dev::start();
    let services = |arguments: &[&str]| dev.at_worker(true, &[&["services"], arguments].concat());
    let process = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", process.local_addr().expect("an address"));
    // It begins to speak HTTP/2, and responds to nothing.
    std::thread::spawn(move || {
        let connections = process.incoming().map(|connection| {
            let mut connection = connection.expect("a connection");
            connection.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).expect("empty settings");
            connection
        });
        connections.collect::<Vec<_>>()
    });
    let file = dev.directory.path().join("stock.bin");
    std::fs::write(&file, descriptors("Stock")).expect("written");
    let file = file.display().to_string();
    succeeds(&services(&[
        "register",
        "shop.Stock",
        "--upstream",
        &url,
        "--descriptors",
        &file,
        "--health",
        "tcp",
    ]));
    let mut call = dev.worker_command(true, &["rpc", "call", "shop.Stock/Get", "--timeout", "60s"]);
    let mut call = call.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("started");
    let in_flight = || {
        let list: Value = serde_json::from_str(&succeeds(&services(&["list", "-o", "json"]))).expect("JSON");
        list["items"][0]["upstream"]["in_flight"] == 1
    };
    while !in_flight() {
        assert!(call.try_wait().expect("a child").is_none(), "the call waits for its answer");
    }
    let drained = services(&["drain", "shop.Stock", "--wait", "100ms"]);
    let stderr = text(&drained.stderr);
    assert!(
        drained.status.code() == Some(8) && stderr.contains("1 calls to shop.Stock were still in flight"),
        "{stderr}"
    );
    call.kill().and_then(|()| call.wait()).expect("ended");
}
