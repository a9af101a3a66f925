//! The output of verbs that query a node, when all is well, as a golden file.

use crate::support::{
    golden::{assert_golden, session},
    node::Node,
    upstream::descriptors,
};
use std::{fs, net::TcpListener};

/// The line without the parts that differ between runs: tokens, their ids, and ages.
fn stable(line: &str) -> String {
    if line.starts_with("eyJ") {
        return "TOKEN\n".to_owned();
    }
    let id = line.split_once("its id is ").map(|(before, _)| format!("{before}its id is ID\n"));
    let age = line.strip_suffix(" ago").and_then(|line| line.rsplit_once("  "));
    id.or(age.map(|(before, _)| format!("{before}  AGO\n"))).unwrap_or_else(|| format!("{line}\n"))
}

#[test]
fn a_node_lists_its_cluster_its_services_and_their_methods() {
    let mut node = Node::new(3650);
    node.start(&[]);
    // It accepts connections, which is enough for its health check.
    let process = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = process.local_addr().expect("an address").port().to_string();
    fs::write(node.path().join("stock.bin"), descriptors("Stock")).expect("written");
    let register = format!(
        "services register shop.Stock --upstream http://127.0.0.1:{port} --descriptors stock.bin --health tcp"
    );
    let commands = [
        "health",
        "metrics p2p_calls_limit",
        "cluster nodes",
        "cluster status",
        register.as_str(),
        "services list",
        "rpc list",
        "rpc describe p2p.v1.SystemService/Echo",
        r#"rpc call p2p.v1.SystemService/Echo '{"message": "hi"}'"#,
        "token issue --subject ci --scope p2p.v1.SystemService/Echo --ttl 90m",
    ];
    let transcript = session(node.path(), &commands);
    let transcript: String = transcript.lines().map(stable).collect();
    let transcript = transcript.replace(&port, "UPSTREAM").replace(env!("CARGO_PKG_VERSION"), "VERSION");
    assert_golden("cluster", &node.steady(&transcript));
}
