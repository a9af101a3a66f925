//! `p2pctl config` with a running node: reloading its file, and comparing that with the settings in force.

use crate::support::{
    golden::{assert_golden, session},
    node::Node,
    text,
};
use std::fs;

#[test]
fn settings_are_put_into_force_and_what_is_not_is_shown() {
    let mut node = Node::new(60);
    node.start(&[("P2PNODE_ZONE", "east")]);
    let shown = session(
        node.path(),
        &[
            "config diff --running --file node.yaml",
            "config reload --dry-run",
            "config set calls_max 77 --file node.yaml",
            "config set zone west --file node.yaml",
            "config set gossip_interval_max 40 --file node.yaml",
            "config diff --running --file node.yaml",
            "config diff --running --file node.yaml -o json",
            "config reload --dry-run",
            "config reload",
            "config reload -o json",
            "config set calls_max 78 --reload --file node.yaml",
            "config set calls_max 78 --reload --file node.yaml",
            "config unset calls_max --reload --file node.yaml -o json",
            "config set zone north --reload --file node.yaml",
            "config unset gossip_interval_max --reload --file node.yaml",
            "config set port 9001 --reload --dry-run --file node.yaml",
        ],
    );
    assert_golden("config_reload", &node.steady(&shown));

    let other = node.path().join("other.yaml");
    fs::write(&other, "port: 7\n").expect("written");
    let refused = node.p2pctl(&["config", "set", "port", "8", "--reload", "--file", "other.yaml"]);
    let why = text(&refused.stderr);
    assert!(refused.status.code() == Some(2) && why.contains("reads another file"), "{why}");
    assert_eq!(
        fs::read_to_string(&other).expect("there"),
        "port: 7\n",
        "the wrong node would have read its own"
    );
    // Without --file, the file of a host set up by `p2pctl init` is used. The advice must name the file that the node
    // reads.
    let refused = node.p2pctl(&["config", "set", "calls_max", "79", "--reload"]);
    let why = text(&refused.stderr);
    let advised = why.split_once("pass --file ").and_then(|(_, file)| file.split_once(';')).expect(&why).0;
    let done = node.p2pctl(&["config", "set", "calls_max", "79", "--reload", "--file", advised]);
    assert!(done.status.success() && text(&done.stdout).contains("applied: calls_max"), "{done:?}");
}

#[test]
fn what_the_node_refuses_or_nobody_hears_is_said_and_the_file_stays_written() {
    let mut node = Node::new(60);
    let unheard = node.p2pctl(&["config", "set", "calls_max", "5", "--reload", "--file", "node.yaml"]);
    let why = text(&unheard.stderr);
    assert_eq!(unheard.status.code(), Some(5), "{why}");
    assert!(why.contains("The change to node.yaml was saved"), "{why}");
    assert!(text(&unheard.stdout).contains("changed: calls_max is 5, was not set"));

    node.start(&[]);
    let file = node.path().join("node.yaml");
    let proper = fs::read_to_string(&file).expect("there");
    fs::write(&file, format!("{proper}prot: 1\nlog_level: inof\n")).expect("written");
    let shown = session(
        node.path(),
        &[
            "config reload",
            "config reload -o json",
            "config set calls_max 6 --reload --file node.yaml",
            "config diff --running --file node.yaml",
        ],
    );
    assert_golden("config_reload_refused", &node.steady(&shown));
    fs::write(&file, proper).expect("written");
    let reload = node.p2pctl(&["config", "reload"]);
    assert_eq!(text(&reload.stdout), "unchanged: the node is up to date with its file\n");
}
