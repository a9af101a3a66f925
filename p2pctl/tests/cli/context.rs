//! Contexts: what writes them, and what takes precedence over them.

use crate::support::{
    Dev,
    golden::{assert_golden, session},
    node::Node,
    p2pctl, text,
};
use std::{
    fs::{self, File},
    path::Path,
    process::Stdio,
    time::Duration,
};

#[test]
fn contexts_are_written_chosen_and_never_replaced_in_silence() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut transcript = session(
        dir.path(),
        &[
            "context list",
            "context current",
            "context list -o json",
            "certs generate --out shop --cluster-id shop --node a --san 10.0.0.5 --san shop.example",
            "context current",
            "certs generate --out bank --cluster-id bank --node a --san bank.example",
            "context list",
            "certs generate --out shop --node b",
            "certs generate --out shop --node c --endpoint 10.0.0.6:9001",
            "certs generate --out shop --node d --days 0",
            "context list",
            "context use bank",
            "context use bank",
            "context current -o yaml",
            "context list -o json",
            "context use bnk",
            "context use nothing-like-it",
            "--context sho cluster nodes",
            "certs generate --self-signed --out alone",
            "certs verify shop/a_cert.pem",
        ],
    );
    fs::remove_file(dir.path().join("bank/admin_cert.pem")).expect("made");
    transcript.push_str(&session(dir.path(), &["cluster nodes"]));
    let removal = ["context remove bank", "context remove bank -o json", "context list"];
    transcript.push_str(&session(dir.path(), &removal));
    // Column widths depend on the directory.
    let line = |line: &str| match line.contains("DIR/") && !line.contains('"') {
        true => {
            line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect::<Vec<_>>().join("  ")
        }
        false => line.to_owned(),
    };
    let transcript: Vec<String> = transcript.lines().map(line).collect();
    assert_golden("contexts", &(transcript.join("\n") + "\n"));
}

#[test]
fn add_saves_the_given_files_and_no_token() {
    let dir = tempfile::tempdir().expect("a directory");
    fs::write(dir.path().join("dana.token"), "a.b.c\n").expect("written");
    let add = "context add dana --endpoint 10.0.0.1:8001 --ca shop/ca_cert.pem";
    session(dir.path(), &["certs generate --out shop --cluster-id shop"]);
    let transcript = session(
        dir.path(),
        &[
            "context add dana --ca shop/ca_cert.pem",
            "context add dana --endpoint 10.0.0.1:8001",
            "context add dana --endpoint 10.0.0.1:8001 --ca dana.token",
            &format!("{add} --token a.b.c"),
            &format!("{add} --token -"),
            &format!("{add} --token @missing.token"),
            &format!("{add} --token @/dev/null"),
            &format!("{add} --cert shop/admin_cert.pem"),
            &format!("{add} --token @dana.token"),
            &format!("{add} --token @./dana.token"),
            add,
            "context use dana",
            "context current -o yaml",
            "context add local --endpoint unix:/run/p2p/node.sock -o json",
        ],
    );
    assert_golden("contexts_add", &transcript);
    assert!(
        !fs::read_to_string(dir.path().join(".config/p2pctl/config.yaml")).expect("saved").contains("a.b.c")
    );
}

#[test]
fn a_new_cluster_does_not_take_the_context_of_another_with_its_name() {
    let dir = tempfile::tempdir().expect("a directory");
    let generate = |more: &[&str]| {
        let output =
            p2pctl(dir.path()).args(["certs", "generate", "--cluster-id", "shop"]).args(more).output();
        let output = output.expect("ran");
        let contexts = fs::read_to_string(dir.path().join(".config/p2pctl/config.yaml")).expect("written");
        assert!(output.status.success(), "{}", text(&output.stderr));
        (contexts, text(&output.stderr))
    };
    let (before, _) = generate(&["--out", "old", "--endpoint", "10.0.0.5:8001"]);
    let (after, printed) = generate(&["--out", "new", "--endpoint", "10.0.0.6:8001"]);
    assert_eq!(after, before);
    assert!(
        printed.contains("Context shop was left unchanged")
            && printed.contains("--endpoint 10.0.0.6:8001 --ca "),
        "{printed}"
    );
    let (renewed, _) = generate(&["--out", "old", "--node", "b", "--endpoint", "10.0.0.7:8001"]);
    assert!(renewed.contains("10.0.0.7:8001"), "its own cluster renews it: {renewed}");
    let (grown, _) = generate(&["--out", "old", "--node", "c", "--san", "10.0.0.8"]);
    assert_eq!(grown, renewed, "a node that is added is not asked in place of the one before");
}

#[test]
fn a_context_that_is_saved_while_another_one_is_chosen_is_not_lost() {
    let dir = tempfile::tempdir().expect("a directory");
    let folder = dir.path().join(".config/p2pctl");
    let (file, contexts) =
        (folder.join("config.yaml"), "current: shop\ncontexts:\n- name: shop\n- name: bank\n");
    fs::create_dir_all(&folder).expect("made");
    fs::write(&file, contexts).expect("written");

    // Another p2pctl is about to save a context.
    let other = File::open(&folder).expect("there");
    other.lock().expect("free");
    let mut choosing =
        p2pctl(dir.path()).args(["context", "use", "bank"]).stdout(Stdio::null()).spawn().expect("started");
    std::thread::sleep(Duration::from_millis(500));
    assert!(choosing.try_wait().expect("ours").is_none(), "it waits for the other one");
    fs::write(&file, format!("{contexts}- name: new\n")).expect("written");
    drop(other);
    assert!(choosing.wait().expect("ended").success());
    let contexts = fs::read_to_string(&file).expect("there");
    assert!(contexts.contains("current: bank") && contexts.contains("name: new"), "{contexts}");
}

#[test]
fn a_file_that_holds_no_contexts_is_named_and_left_unchanged() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join(".config/p2pctl/config.yaml");
    fs::create_dir_all(file.parent().expect("a directory")).expect("made");
    fs::write(&file, "contexts: 5\n").expect("written");
    let transcript =
        session(dir.path(), &["context list", "cluster nodes", "certs generate", "config get prot"]);
    assert_golden("contexts_broken", &transcript);
    assert_eq!(fs::read_to_string(&file).expect("there"), "contexts: 5\n");
}

#[test]
fn a_context_applies_unless_a_flag_or_variable_overrides_it() {
    let dev = Dev::start();
    let dir = dev.directory.path();
    let run = |dir: &Path, args: &[&str]| {
        let output = p2pctl(dir).args(args).output().expect("ran");
        (output.status.code(), text(&output.stdout), text(&output.stderr))
    };
    let (code, nodes, errors) = run(dir, &["cluster", "nodes"]);
    assert!(code == Some(0) && nodes.contains("worker-1"), "{errors}");
    let endpoint = format!("127.0.0.1:{}", dev.port + 1);
    let (code, response, errors) =
        run(dir, &["--endpoint", &endpoint, "rpc", "call", "p2p.v1.SystemService/Echo", "{}"]);
    assert!(
        code == Some(0) && response.contains("worker-1"),
        "the certificate stays that of the context: {errors}"
    );
    let nobody =
        p2pctl(dir).env("P2PCTL_ENDPOINT", "127.0.0.1:1").args(["cluster", "nodes"]).output().expect("ran");
    assert_eq!(nobody.status.code(), Some(5), "{}", text(&nobody.stderr));
    let ca = dir.join("dev/certs/ca_cert.pem");
    let (code, _, errors) = run(dir, &["--ca", ca.to_str().expect("text"), "cluster", "nodes"]);
    assert_eq!(code, Some(4), "who names a CA is not taken for the context's admin: {errors}");

    // A second user, who knows the same cluster but has no current context.
    let other = tempfile::tempdir().expect("a directory");
    fs::create_dir_all(other.path().join(".config/p2pctl")).expect("made");
    let contexts = fs::read_to_string(dir.join(".config/p2pctl/config.yaml")).expect("written by dev");
    let contexts = contexts.replace("current: dev\n", "");
    fs::write(other.path().join(".config/p2pctl/config.yaml"), contexts).expect("written");
    let (code, ..) = run(other.path(), &["cluster", "nodes"]);
    assert_ne!(code, Some(0), "none is current");
    let (code, _, errors) = run(other.path(), &["--context", "dev", "cluster", "nodes"]);
    assert_eq!(code, Some(0), "{errors}");
    let named =
        p2pctl(other.path()).env("P2PCTL_CONTEXT", "dev").args(["cluster", "nodes"]).output().expect("ran");
    assert!(named.status.success(), "{}", text(&named.stderr));
}

#[test]
fn a_user_of_the_host_needs_no_context_at_the_socket_of_its_node() {
    let (mut node, anonymous) = (Node::new(60), tempfile::tempdir().expect("a directory"));
    let socket = node.path().join("node.sock").display().to_string();
    node.start(&[("P2PNODE_LISTEN_SOCKET", &socket)]);
    let endpoint = format!("unix:{socket}");
    let nodes =
        p2pctl(anonymous.path()).args(["--endpoint", &endpoint, "cluster", "nodes"]).output().expect("ran");
    assert!(text(&nodes.stdout).contains("c     coordinator  alive"), "{nodes:?}");
}
