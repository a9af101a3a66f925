//! `p2pctl ca backup` and `restore`, as scripts run them, and `rotate` on a terminal.

use crate::support::{self, Dev, screen::Screen};
use rustix::process::{Signal, kill_process};
use std::{fs, path::Path, process::Output};

fn p2pctl(dir: &Path, args: &[&str]) -> Output {
    support::p2pctl(dir).args(args).output().expect("p2pctl runs")
}

fn works(dir: &Path, args: &[&str]) -> String {
    let output = p2pctl(dir, args);
    assert_eq!(output.status.code(), Some(0), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

fn fails(dir: &Path, args: &[&str], code: i32) -> String {
    let output = p2pctl(dir, args);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{args:?}: {stderr}");
    assert!(output.stdout.is_empty());
    stderr
}

#[test]
fn a_lost_ca_comes_back_from_its_backup() {
    let directory = tempfile::tempdir().expect("a directory");
    let dir = directory.path();
    fs::write(dir.join("pass"), "correct horse battery\n").expect("written");
    fs::write(dir.join("wrong"), "wrong horse battery\n").expect("written");
    works(dir, &["certs", "generate", "--cluster-id", "shop"]);
    let backup = ["ca", "backup", "--out", "ca.backup", "--passphrase-file", "pass"];
    assert_eq!(works(dir, &backup), "ca.backup\n");
    assert!(fails(dir, &backup, 1).contains("ca.backup exists and is not overwritten"));

    let text = fs::read_to_string(dir.join("ca.backup")).expect("a backup");
    assert!(text.starts_with("-----BEGIN AGE ENCRYPTED FILE-----"));
    let restore = |file: &'static str, pass: &'static str| {
        ["ca", "restore", file, "--ca-dir", "new", "--passphrase-file", pass]
    };
    assert!(fails(dir, &restore("ca.backup", "wrong"), 4).contains("wrong passphrase"));
    fs::write(dir.join("cut"), &text[..text.len() / 2]).expect("written");
    assert!(fails(dir, &restore("cut", "pass"), 1).contains("cut: the backup is damaged or cut short"));
    assert!(fails(dir, &restore("pass", "pass"), 1).contains("pass: not an age file"));
    assert!(fails(dir, &restore("nowhere", "pass"), 3).contains("cannot read nowhere"));
    assert!(!dir.join("new").exists());

    works(dir, &restore("ca.backup", "pass"));
    for file in ["ca_cert.pem", "ca_key.pem"] {
        let read = |folder: &str| fs::read_to_string(dir.join(folder).join(file)).expect("a file");
        assert_eq!(read("certs"), read("new"), "{file}");
    }
    assert!(
        fails(dir, &restore("ca.backup", "pass"), 1).contains("ca_key.pem exists; a CA is never overwritten")
    );
    // The restored CA can still issue certificates.
    works(dir, &["certs", "generate", "--out", "new", "--node", "w-2"]);
    works(dir, &["certs", "verify", "--ca", "certs/ca_cert.pem", "new/w-2_cert.pem"]);
}

#[test]
fn an_invalid_ca_or_passphrase_fails_with_one_sentence() {
    let directory = tempfile::tempdir().expect("a directory");
    let dir = directory.path();
    let json = fails(dir, &["-o", "json", "ca", "backup", "--out", "x"], 1);
    assert!(json.contains(r#""schema":"p2pctl/v1""#) && json.contains("ca_cert.pem"), "{json}");
    works(dir, &["certs", "generate"]);
    fs::write(dir.join("short"), "hunter2\n").expect("written");
    let short = fails(dir, &["ca", "backup", "--out", "x", "--passphrase-file", "short"], 2);
    assert!(short.contains("at least 12 characters"), "{short}");
    let missing = fails(dir, &["ca", "backup", "--out", "x", "--passphrase-file", "nowhere"], 2);
    assert!(missing.contains("cannot read the passphrase from nowhere"), "{missing}");
    assert!(!dir.join("x").exists());
}

#[test]
fn the_root_is_replaced_only_after_confirmation() {
    let directory = tempfile::tempdir().expect("a directory");
    let rotate = |more: &[&str], code: i32| {
        let nowhere = ["--endpoint", "http://127.0.0.1:1", "ca", "rotate"];
        fails(directory.path(), &[&nowhere, more].concat(), code)
    };
    for more in [[].as_slice(), &["--no-wait"], &["--force", "w-7"]] {
        let prompt = rotate(more, 2);
        assert!(prompt.contains("Replace the root") && prompt.contains("Pass --yes to confirm"), "{prompt}");
    }
    // With --status or --yes it proceeds to call the node, which is not there.
    for more in [["--status"].as_slice(), &["--yes"], &["--force", "w-7", "--yes"]] {
        assert!(rotate(more, 5).contains("cannot reach"));
    }
}

#[test]
fn a_rotation_reports_that_it_waits() {
    let dev = Dev::start();
    let mut rotate = dev.environment(env!("CARGO_BIN_EXE_p2pctl"), dev.directory.path());
    let mut screen = Screen::open(rotate.args(["ca", "rotate", "--yes"]));
    screen.wait_for("| waiting for 1 node (");
    // The rest of the rotation is tested with the node.
    kill_process(screen.pid(), Signal::KILL).expect("a process of ours");
}
