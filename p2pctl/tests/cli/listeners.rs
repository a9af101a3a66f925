//! `p2pctl listeners` with a running node.

use crate::support::{
    node::{Node, TIMEOUT},
    text,
};
use p2p_testkit::reserve_port;
use serde_json::{Value, json};
use std::{
    fs,
    io::Write as _,
    net::{TcpListener, TcpStream},
    time::{Duration, Instant},
};

#[track_caller]
fn expect(node: &Node, line: &str, code: i32, expected: &str) {
    let output = node.p2pctl(&line.split(' ').collect::<Vec<_>>());
    let printed = text(&output.stdout) + &text(&output.stderr);
    assert!(output.status.code() == Some(code) && printed.contains(expected), "{line}: {output:?}");
}

#[track_caller]
fn edit(node: &Node, line: &str, code: i32, expected: &str) {
    expect(node, &format!("listeners {line} --file node.yaml"), code, expected);
}

fn file(node: &Node) -> String {
    fs::read_to_string(node.path().join("node.yaml")).expect("a file")
}

/// Waits until the node's first listener meets `condition`.
fn await_listener(node: &Node, condition: impl Fn(&Value) -> bool) -> Value {
    let started = Instant::now();
    loop {
        let list: Value =
            serde_json::from_slice(&node.p2pctl(&["listeners", "list", "-o", "json"]).stdout).expect("JSON");
        if condition(&list["items"][0]) {
            return list["items"][0].clone();
        }
        assert!(started.elapsed() < TIMEOUT, "{list}");
        std::thread::sleep(Duration::from_millis(25));
    }
}

#[test]
fn a_listener_gets_the_protocol_of_its_service_and_reports_its_clients() {
    let mut node = Node::new(60);
    node.start(&[]);
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    let upstream = server.local_addr().expect("an address");
    for (protocol, scheme) in [("tcp", "tcp"), ("http", "http")] {
        let name = format!("{protocol}.orders --namespace staging");
        let register = format!(
            "services register {name} --upstream {scheme}://{upstream} --protocol {protocol} --health tcp"
        );
        let port = reserve_port();
        let add = format!("add {name} --listen {port}");
        expect(&node, &register, 0, &format!("p2pctl policy allow staging.{protocol}.orders --workload "));
        edit(&node, &add, 0, &format!("p2pctl policy allow staging.{protocol}.orders "));
        edit(&node, &add, 0, "unchanged");
        assert!(file(&node).contains("\nlisteners:\n  - {listen: "), "{}", file(&node));
        let listener = await_listener(&node, |listener| listener["providers"] == json!(["c"]));
        assert_eq!((&listener["protocol"], &listener["last_refusal"]), (&json!(protocol), &Value::Null));

        let mut client = TcpStream::connect(("127.0.0.1", port)).expect("open");
        if protocol == "http" {
            await_listener(&node, |listener| listener["connections"] == 1);
            client.write_all(b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n").expect("sent");
        }
        await_listener(&node, |listener| listener["last_refusal"]["reason"].is_string());
        expect(&node, "listeners list", 0, "may not call");
        drop(client);
        await_listener(&node, |listener| listener["connections"] == 0);
        edit(&node, &format!("remove {name}"), 0, "no listener");
        await_listener(&node, Value::is_null);
        edit(&node, &format!("remove {name}"), 0, "unchanged");
    }
}

#[test]
fn an_edit_waits_for_the_rate_limit() {
    let mut node = Node::new(60);
    node.start(&[("P2PNODE_RATE_LIMIT_ENABLED", "true"), ("P2PNODE_RATE_LIMIT_DEFAULT_BURST", "1")]);
    edit(&node, &format!("add db.a --protocol tcp --listen {}", reserve_port()), 0, "leads to db.a");
}

#[test]
fn failed_and_undone_edits_leave_the_file_as_it_was() {
    let mut node = Node::new(60);
    let [own, dropped_in, free] = std::array::from_fn(|_| reserve_port());
    let before = format!(
        "{}listeners: # ports\n  # orders\n  - {{listen: {own}, service: db.a}} # ours\n",
        file(&node)
    );
    fs::write(node.path().join("node.yaml"), &before).expect("written");
    fs::create_dir(node.path().join("node.d")).expect("created");
    fs::write(
        node.path().join("node.d/b.yaml"),
        format!("listeners: [{{listen: {dropped_in}, service: db.b}}]"),
    )
    .expect("written");
    node.start(&[]);
    let socket = TcpListener::bind("127.0.0.1:0").expect("a port");
    let busy = socket.local_addr().expect("an address");
    edit(&node, &format!("add shop.Orders --listen {free} --protocol grpc"), 0, "all gRPC");
    for (line, code, expected) in [
        (format!("remove --listen {free}"), 0, "no listener"),
        (format!("add db.a --listen localhost:{own}"), 0, "unchanged"),
        (format!("add db.b --listen {dropped_in}"), 0, "unchanged"),
        (format!("add db.c --protocol tcp --listen {free} --dry-run"), 0, "+  - "),
        (format!("add db.c --protocol tcp --listen {busy}"), 1, "Nothing was changed"),
        (format!("add db.c --protocol tcp --listen {own}"), 1, "already leads to db.a"),
        (format!("add db.c --protocol tcp --listen {dropped_in}"), 1, "b.yaml"),
        (format!("add db.c --protocol tcp --listen 0.0.0.0:{free} --workload a"), 2, "wildcard"),
        (format!("add db.c --listen {free}"), 3, "--protocol"),
        ("remove db.b".to_owned(), 1, "b.yaml"),
    ] {
        edit(&node, &line, code, expected);
        assert_eq!(file(&node), before, "{line}");
    }
}

#[test]
fn allowed_origins_add_up() {
    let mut node = Node::new(60);
    node.start(&[]);
    let add = format!("add --listen {} --allow-origin", reserve_port());
    edit(&node, &format!("{add} https://a.example"), 0, "leads to");
    edit(&node, &format!("{add} *"), 0, "leads to");
    edit(&node, &format!("{add} https://A.example/"), 0, "unchanged");
    edit(&node, &format!("{add} a.example"), 2, "a scheme");
    let config: Value = serde_yaml::from_str(&file(&node)).unwrap();
    assert_eq!(config["listeners"][0]["allowed_origins"], json!(["https://a.example", "*"]));
}

#[test]
fn the_policy_keeps_its_port_and_each_command_names_the_listeners_it_has_closed() {
    let mut node = Node::new(60);
    node.start(&[("P2PNODE_POLICY_LISTENER_PORTS", "[1024-65535]")]);
    let [declared, own] = std::array::from_fn(|_| reserve_port());
    let allow =
        format!("policy allow db --workload shop --user 7 --nodes c --providers c --listen {declared}");
    expect(&node, &format!("--timeout 1s {allow}"), 3, "pass --protocol");
    expect(&node, &format!("{allow} --protocol tcp"), 0, &format!("clients connect to 127.0.0.1:{declared}"));
    expect(&node, &allow, 0, "Nothing was changed");
    await_listener(&node, |listener| listener["open"] == true && listener["from_policy"] == true);
    expect(&node, "policy allow db --workload shop --listen 0.0.0.0:15432", 2, "only loopback");

    edit(&node, &format!("add api --protocol http --listen {declared}"), 1, "in the cluster's policy");
    edit(&node, "remove db", 1, "repeat this command with --policy");
    edit(&node, &format!("add db --protocol tcp --listen {own}"), 0, "leads to db");
    edit(&node, "remove db", 0, &format!("127.0.0.1:{own} is closed"));

    fs::write(node.path().join("next.yaml"), "default: deny").expect("written");
    for verb in ["diff", "apply"] {
        expect(
            &node,
            &format!("policy {verb} next.yaml"),
            0,
            &format!("closes the listener 127.0.0.1:{declared}"),
        );
    }
    await_listener(&node, Value::is_null);
}

#[test]
fn diff_warns_of_the_ports_and_bridges_that_a_node_lacks() {
    let mut node = Node::new(60);
    node.start(&[("P2PNODE_POLICY_LISTENER_PORTS", "[5432]")]);
    let policy = "workloads: {shop: {nodes: [c], interface: br-missing}}\n\
        listeners: [{listen: 5432, nodes: [c]}, {listen: 6379, nodes: [c]}]";
    fs::write(node.path().join("next.yaml"), policy).expect("written");
    let warnings = text(&node.p2pctl(&["policy", "diff", "next.yaml"]).stderr);
    assert!(warnings.contains("has a bridge br-missing"), "{warnings}");
    assert!(warnings.contains("the port 6379 on c") && !warnings.contains("5432"), "{warnings}");
}

#[test]
fn allow_names_the_node_that_cannot_open_the_port() {
    let mut node = Node::new(60);
    node.start(&[("P2PNODE_POLICY_LISTENER_PORTS", "[1024-65535]")]);
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = server.local_addr().expect("bound");
    let allow = format!(
        "policy allow db --workload shop --user 7 --nodes c --providers c --protocol tcp --listen {address}"
    );
    expect(&node, &allow, 6, &format!("warning: c: it has not opened the listener {address} for db"));
    expect(&node, &allow, 0, "Nothing was changed");
    drop(server);
    expect(&node, "config reload", 0, "");
    await_listener(&node, |listener| listener["open"] == true);
}

#[test]
fn register_mentions_its_source_and_the_other_loopback_address() {
    let mut node = Node::new(60);
    node.start(&[]);
    let register = format!("services register db --upstream tcp://127.0.0.1:{}", reserve_port());
    expect(&node, &register, 0, "Unless it is in a container, the server sees all clients as 127.0.0.1");
    expect(&node, &register, 0, "if it listens only on [::1], write localhost");
    expect(&node, &format!("{register} --source-address 127.0.0.6"), 0, "sees all clients as 127.0.0.6");
}
