//! `p2pctl doctor` against real nodes.

use crate::support::{
    Dev,
    golden::{assert_golden, session},
    node::Node,
    text,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    process::Output,
};

/// The findings of a run that must have some.
fn findings(output: &Output) -> Vec<Value> {
    assert_eq!(output.status.code(), Some(6), "{}{}", text(&output.stdout), text(&output.stderr));
    let document: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!((&document["schema"], &document["kind"]), (&"p2pctl/v1".into(), &"Findings".into()));
    document["items"].as_array().expect("a list").clone()
}

/// Backs up the CA, which doctor checks for.
fn back_up(node: &Node) {
    fs::write(node.path().join("passphrase"), "correct horse battery staple\n").expect("written");
    let backup = ["ca", "backup", "--ca-dir", ".", "--out", "ca.backup", "--passphrase-file", "passphrase"];
    let output = node.p2pctl(&backup);
    assert!(output.status.success(), "{}", text(&output.stderr));
}

#[test]
fn doctor_finds_certificates_that_end_soon_and_ends_with_six() {
    let mut node = Node::new(60);
    back_up(&node);
    // No node responds, but the files are checked anyway.
    let output = node.p2pctl(&["doctor", "--expires-within", "90d"]);
    assert_eq!(output.status.code(), Some(6), "{}", text(&output.stderr));
    assert!(text(&output.stdout).contains("ca_cert.pem"), "{}", text(&output.stdout));
    assert!(text(&output.stderr).contains("No node was examined: cannot reach"), "{}", text(&output.stderr));
    let output = node.p2pctl(&["doctor", "--expires-within", "1d"]);
    assert_eq!(output.status.code(), Some(5), "with nothing found, that it failed: {}", text(&output.stdout));

    node.start(&[]);
    let output = node.p2pctl(&["doctor", "--expires-within", "30d"]);
    assert_eq!(output.status.code(), Some(0), "{}{}", text(&output.stdout), text(&output.stderr));
    assert_eq!(text(&output.stdout), "no findings at c\n");

    let items = findings(&node.p2pctl(&["doctor", "--expires-within", "90d", "-o", "json"]));
    let subjects: Vec<_> = items.iter().filter_map(|item| item["subject"].as_str()).collect();
    let file = |name| node.path().join(name).display().to_string();
    assert_eq!(subjects, [&file("ca_cert.pem"), &file("admin_cert.pem"), "c"]);
    for item in &items {
        for field in ["check", "what", "why", "fix"] {
            assert!(item[field].as_str().is_some_and(|text| !text.is_empty()), "{field} of {item}");
        }
    }
}

#[test]
fn an_admin_with_a_new_certificate_has_no_findings() {
    let mut node = Node::new(3650);
    back_up(&node);
    node.start(&[]);
    let issued = node.p2pctl(&["certs", "issue", "--admin", "ann", "--out", "."]);
    assert!(issued.status.success(), "{}", text(&issued.stderr));
    let output = node.p2pctl(&["--cert", "ann_cert.pem", "--key", "ann_key.pem", "doctor"]);
    assert_eq!(output.status.code(), Some(0), "{}{}", text(&output.stdout), text(&output.stderr));
}

#[test]
fn local_findings_are_reported_with_their_fixes() {
    let mut node = Node::new(3650);
    node.start(&[]);
    let never_backed_up = session(node.path(), &["doctor"]);
    back_up(&node);
    let sound = session(node.path(), &["doctor"]);

    let file = |name: &str| node.path().join(name);
    let open =
        |name: &str, mode| fs::set_permissions(file(name), Permissions::from_mode(mode)).expect("ours");
    for (name, mode) in
        [("admin_key.pem", 0o640), ("c_key.pem", 0o644), ("node.yaml", 0o666), ("data", 0o750)]
    {
        open(name, mode);
    }
    fs::write(file("data/gossip_state.json.corrupt-1767225600"), "{").expect("written");
    let yaml = fs::read_to_string(file("node.yaml")).expect("there");
    let drifted = yaml.replace("connections_max: 100", "connections_max: 4000000000") + "log_format: json\n";
    fs::write(file("node.yaml"), drifted).expect("written");
    let reload = node.p2pctl(&["config", "reload"]);
    assert!(reload.status.success(), "{}", text(&reload.stderr));
    // The widths of the columns must not depend on the path of the directory.
    let much = session(node.path(), &["--cert admin_cert.pem --key admin_key.pem doctor"]);

    // Fix everything as the findings say.
    fs::write(file("node.yaml"), format!("{yaml}prot: 1\n")).expect("written");
    for (name, mode) in
        [("admin_key.pem", 0o600), ("c_key.pem", 0o600), ("node.yaml", 0o644), ("data", 0o700)]
    {
        open(name, mode);
    }
    fs::remove_file(file("data/gossip_state.json.corrupt-1767225600")).expect("there");
    let wrong = session(node.path(), &["config set connections_max 100 --file node.yaml --reload"]);
    fs::write(file("node.yaml"), &yaml).expect("written");
    let mended = session(node.path(), &["config reload", "doctor"]);

    let transcript = [never_backed_up, sound, much, wrong, mended].concat();
    // The limit of open files depends on the user that runs the tests.
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.expect("a limit");
    let transcript = node.steady(&transcript).replace(&format!("have {limit} files"), "have LIMIT files");
    let transcript = transcript
        .replace(&format!("connections_max {} --reload", limit / 2), "connections_max HALF --reload");
    assert_golden("doctor", &transcript);
}

#[test]
fn unreachable_peers_are_reported_as_the_nodes_see_them() {
    let dev = Dev::with(2, &[("P2PNODE_CONNECTIONS_MAX", "100"), ("P2PNODE_RATE_LIMIT_ENABLED", "false")]);
    let doctor = || dev.at_worker(true, &["doctor", "-o", "json"]);
    let checks = |items: &[Value]| -> Vec<String> {
        items.iter().map(|item| format!("{} {}", item["subject"], item["check"]).replace('"', "")).collect()
    };
    // Without its mark, the CA is treated as permanent.
    std::fs::remove_file(dev.directory.path().join("dev/certs/ca_disposable")).expect("made by dev");
    assert_eq!(checks(&findings(&doctor())), ["coordinator-1 ca_backup"]);

    let info = dev.at_worker(true, &["rpc", "call", "p2p.v1.SystemService/GetInfo", "--node", "worker-2"]);
    let info: Value = serde_json::from_slice(&info.stdout).expect("JSON");
    let id = info["pid"].as_i64().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
    let id = id.expect("a process id");
    kill_process(id, Signal::STOP).expect("a process of ours");
    let items = findings(&doctor());
    kill_process(id, Signal::CONT).expect("a process of ours");
    let about_it: Vec<_> = items.iter().filter(|item| item["subject"] == "worker-2").collect();
    let [finding] = about_it[..] else { panic!("a silent node is listed once: {about_it:?}") };
    let description = finding["what"].as_str().expect("text");
    assert!(
        description
            .contains("none of the examined nodes (coordinator-1, worker-1) can reach it at 127.0.0.1:"),
        "{description}"
    );

    // Without an admin's certificate, the caller learns what members may know, and that this is not everything.
    let cert_path = |name: &str| dev.directory.path().join("dev/certs").join(name);
    let mut worker = dev.worker_command(false, &["doctor"]);
    worker.arg("--cert").arg(cert_path("worker-1_cert.pem")).arg("--key").arg(cert_path("worker-1_key.pem"));
    let worker = worker.output().expect("ran");
    let printed = text(&worker.stdout);
    assert!(printed.contains("coordinator-1") && printed.contains("was refused: "), "{printed}");
    assert!(printed.contains("p2pctl token issue --view"), "{printed}");
    assert_eq!(worker.status.code(), Some(6), "that all is well is not known: {printed}");
    assert!(text(&worker.stdout).contains("no node could be examined"), "{}", text(&worker.stdout));
}

#[test]
fn addresses_that_lead_to_no_coordinator_are_reported_with_those_that_do() {
    let dev = Dev::with(2, &[("P2PNODE_RATE_LIMIT_ENABLED", "false")]);
    let file = dev.directory.path().join("dev/worker-1/config.yaml");
    let advice_for = |list: &str| {
        let set =
            ["config", "set", "coordinator_addresses", list, "--reload", "--file", file.to_str().unwrap()];
        let output = dev.at_worker(true, &set);
        assert!(output.status.success(), "{}", text(&output.stderr));
        let doctor = dev.at_worker(true, &["doctor", "-o", "json"]);
        if doctor.status.success() {
            return None;
        }
        let items = findings(&doctor);
        let finding = items.iter().find(|item| item["check"] == "coordinator_addresses")?;
        assert_eq!(finding["subject"], "worker-1");
        Some(finding["fix"].as_str().unwrap().split('\'').nth(1).unwrap().to_owned())
    };
    let nodes = dev.at_worker(true, &["cluster", "nodes", "-o", "json"]);
    let nodes: Value = serde_json::from_slice(&nodes.stdout).unwrap();
    let coordinator = nodes["items"][0]["addresses"].to_string();
    let other_worker = nodes["items"][2]["addresses"].to_string();
    for wrong in ["[127.0.0.1:1]", "[]", &other_worker] {
        assert_eq!(advice_for(wrong).as_ref(), Some(&coordinator), "{wrong}");
    }
    assert_eq!(advice_for(&coordinator), None);
    assert_eq!(advice_for(&coordinator.replace("127.0.0.1", "localhost")), None);
}
