//! `p2pctl config` with a running node: reloading its file, and comparing the file with the current settings.

use crate::support::{
    golden::{assert_golden, session},
    node::Node,
    text,
};
use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
};

#[test]
fn a_drop_in_with_rules_that_others_can_write_is_named_and_stops_nothing() {
    let mut node = Node::new(60);
    let file = node.path().join("node.d/ci.yaml");
    fs::create_dir(node.path().join("node.d")).expect("created");
    let rule = "{issuer: 'https://ci.example', audience: a, claims: {sub: me}, subject: ci, policy: true}";
    fs::write(&file, format!("token_exchange: [{rule}]")).expect("written");
    fs::set_permissions(&file, Permissions::from_mode(0o666)).expect("ours");
    node.start(&[]);
    for (command, code) in [("config reload", 0), ("config validate --file node.yaml", 0), ("doctor", 6)] {
        let output = node.p2pctl(&command.split(' ').collect::<Vec<_>>());
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert!(printed.contains("node.d/ci.yaml are ignored"), "{command}: {printed}");
        assert_eq!(output.status.code(), Some(code), "{command}: {printed}");
    }
}

#[test]
fn drop_ins_are_checked_and_reloaded_but_never_copied() {
    let mut node = Node::new(60);
    node.start(&[]);
    let run = |command: &str| node.p2pctl(&command.split(' ').collect::<Vec<_>>());
    let write = |name: &str, text: &str| fs::write(node.path().join(name), text).expect("written");
    fs::create_dir(node.path().join("node.d")).expect("created");
    let orders = "services: [{name: drop.Orders, upstream: 'unix:/nonexistent/orders.sock'}]";
    write("node.d/a.yaml", orders);
    let set = run("config set services [] --reload --file node.yaml");
    assert!(text(&set.stdout).contains("applied: services"), "{set:?}");
    assert!(!fs::read_to_string(node.path().join("node.yaml")).expect("there").contains("drop.Orders"));

    for broken in [orders, &orders.replace("Orders", "Stock, descriptors: missing.pb")] {
        write("node.d/b.yaml", broken);
        for command in ["config reload", "config validate --file node.yaml -o json"] {
            let refused = run(command);
            let printed = format!("{refused:?}");
            assert!(!refused.status.success() && printed.contains("node.d/b.yaml"), "{printed}");
        }
    }
    write("node.d/b.yaml", "");
    assert!(text(&run("config diff --running --file node.yaml").stderr).contains("are in force"));
}

#[test]
fn settings_are_applied_and_pending_settings_are_listed() {
    let mut node = Node::new(60);
    node.start(&[("P2PNODE_ZONE", "east")]);
    let transcript = session(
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
    assert_golden("config_reload", &node.steady(&transcript));

    let other = node.path().join("other.yaml");
    fs::write(&other, "port: 7\n").expect("written");
    let refused = node.p2pctl(&["config", "set", "port", "8", "--reload", "--file", "other.yaml"]);
    let stderr = text(&refused.stderr);
    assert!(refused.status.code() == Some(2) && stderr.contains("reads another file"), "{stderr}");
    assert_eq!(
        fs::read_to_string(&other).expect("there"),
        "port: 7\n",
        "the wrong node would have read its own"
    );
    // Without --file, the file of a host set up by `p2pctl init` is used. The advice must name the file that the node
    // reads.
    let refused = node.p2pctl(&["config", "set", "calls_max", "79", "--reload"]);
    let stderr = text(&refused.stderr);
    let advised =
        stderr.split_once("pass --file ").and_then(|(_, file)| file.split_once(';')).expect(&stderr).0;
    let done = node.p2pctl(&["config", "set", "calls_max", "79", "--reload", "--file", advised]);
    assert!(done.status.success() && text(&done.stdout).contains("applied: calls_max"), "{done:?}");
}

#[test]
fn an_edit_stays_if_the_node_is_down_and_is_rolled_back_if_it_refuses() {
    let mut node = Node::new(60);
    let unheard = node.p2pctl(&["config", "set", "calls_max", "5", "--reload", "--file", "node.yaml"]);
    let stderr = text(&unheard.stderr);
    assert_eq!(unheard.status.code(), Some(5), "{stderr}");
    assert!(stderr.contains("The change to node.yaml was saved"), "{stderr}");
    assert!(text(&unheard.stdout).contains("changed: calls_max is 5, was not set"));

    node.start(&[]);
    let file = node.path().join("node.yaml");
    let proper = fs::read_to_string(&file).expect("there");
    fs::write(&file, format!("{proper}prot: 1\nlog_level: inof\n")).expect("written");
    let transcript = session(
        node.path(),
        &[
            "config reload",
            "config reload -o json",
            "config set calls_max 6 --reload --file node.yaml",
            "config diff --running --file node.yaml",
        ],
    );
    assert_golden("config_reload_refused", &node.steady(&transcript));
    fs::write(&file, proper).expect("written");
    let reload = node.p2pctl(&["config", "reload"]);
    assert_eq!(text(&reload.stdout), "unchanged: the node is up to date with its file\n");
}

#[test]
fn several_settings_change_together_or_not_at_all() {
    let mut node = Node::new(60);
    node.start(&[]);
    let read = || fs::read_to_string(node.path().join("node.yaml")).expect("there");
    let before = read();
    let transcript = session(
        node.path(),
        &[
            "config set zone a access_log gone/a.jsonl --reload --file node.yaml",
            "config set zone a audit_log gone/a.jsonl --file node.yaml",
            "config set zone a state_directory node.yaml/state --reload --file node.yaml -o json",
            "config set access_log off --file node.yaml",
            "config set zone a zone b --file node.yaml",
            "config set zone a calls_max --file node.yaml",
            "config set public_cert_file c_cert.pem public_key_file c_key.pem --reload --file node.yaml",
            "config unset public_cert_file public_key_file --file node.yaml",
        ],
    );
    assert_golden("config_several", &node.steady(&transcript));
    assert_eq!(read(), before);
}

#[test]
fn missing_paths_in_a_file_for_another_host_do_not_fail_validation() {
    let node = Node::new(60);
    let yaml = "node_id: w\naudit_log: gone/a.jsonl\nservices: [{upstream: 'http://127.0.0.1:1', proto: [a.proto]}]\n";
    fs::write(node.path().join("w.yaml"), yaml).expect("written");
    let validate = || node.p2pctl(&["config", "validate", "--file", "w.yaml"]);
    let output = validate();
    let stderr = text(&output.stderr);
    assert!(output.status.success(), "{output:?}");
    assert!(stderr.contains("note: audit_log: ") && stderr.contains("note: services: "), "{stderr}");
    fs::write(node.path().join("a.proto"), "no proto").expect("written");
    assert_eq!(validate().status.code(), Some(1), "it compiles on no host");
}
