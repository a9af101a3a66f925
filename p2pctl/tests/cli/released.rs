//! The compatibility promises (docs/upgrading.md), against what the released commits wrote into `tests/released`.

use crate::support::{p2pctl, text};
use std::{fs, path::Path, process::Command};
use tempfile::TempDir;

const RELEASES: [&str; 12] = [
    "f5b34c1", "14e6974", "6daf612", "38bfc5d3", "8425918a", "3cfdbcd8", "17c2f31c", "eab7b9d7", "877ef9a4",
    "c16daf84", "37f04bd1", "932bf4c7",
];

/// A copy of the fixtures of `release` that only this user can read.
fn fixtures(release: &str) -> TempDir {
    let home = tempfile::tempdir().expect("a directory");
    let script = "umask 077 && cp -rT \"$0/tests/released/$1\" . && install -Dm 600 contexts.yaml .config/p2pctl/config.yaml";
    let copied = Command::new("sh")
        .args(["-c", script, env!("CARGO_MANIFEST_DIR"), release])
        .current_dir(&home)
        .status();
    assert!(copied.expect("started").success());
    home
}

fn run(home: &Path, line: &str) -> String {
    let output = p2pctl(home).args(line.split_whitespace()).output().expect("started");
    assert!(output.status.success(), "{line}: {}", text(&output.stderr));
    text(&output.stdout)
}

#[test]
fn ca_backups_restore_every_file() {
    for home in RELEASES.map(fixtures) {
        let read = |path: String| fs::read_to_string(home.path().join(path)).unwrap();
        for (kind, files) in
            [("root", &["cert", "key"][..]), ("intermediate", &["cert", "key", "issuer_cert"])]
        {
            run(
                home.path(),
                &format!("ca restore {kind}.backup --ca-dir restored-{kind} --passphrase-file passphrase"),
            );
            for file in files {
                assert_eq!(
                    read(format!("restored-{kind}/ca_{file}.pem")),
                    read(format!("{kind}/ca_{file}.pem"))
                );
            }
        }
    }
}

#[test]
fn contexts_are_read_and_written_back_whole() {
    for home in RELEASES.map(fixtures) {
        let read = |path| {
            serde_yaml::from_slice::<serde_json::Value>(&fs::read(home.path().join(path)).unwrap()).unwrap()
        };
        assert_eq!(run(home.path(), "context current").trim(), "office");
        run(home.path(), "context use shop");
        assert_eq!(run(home.path(), "context current").trim(), "shop");
        run(home.path(), "context use office");
        assert_eq!(read(".config/p2pctl/config.yaml"), read("contexts.yaml"));
    }
}

#[test]
fn a_context_still_presents_the_file_of_its_token() {
    // `context add` wrote the contexts of the later releases.
    for home in ["877ef9a4", "37f04bd1", "932bf4c7"].map(fixtures) {
        let output = p2pctl(home.path()).args(["--context", "laptop", "cluster", "nodes"]).output().unwrap();
        // The fixtures lack that file, so p2pctl dials nobody.
        assert!(text(&output.stderr).contains("/srv/dana.token"), "{}", text(&output.stderr));
    }
}

#[test]
fn the_configuration_of_a_host_loads() {
    for home in RELEASES.map(fixtures) {
        let yaml = fs::read_to_string(home.path().join("node.yaml")).unwrap();
        let config = p2p_config::Config::from_yaml(&yaml, "test").unwrap();
        assert_eq!((config.node_id.as_str(), config.coordinator_mode), ("c1", true));
    }
}

#[test]
fn verbs_and_flags_remain() {
    let home = tempfile::tempdir().unwrap();
    for (verb, flags) in
        include_str!("../released/932bf4c7/flags.txt").lines().map(|line| line.split_once(':').unwrap())
    {
        let help = run(home.path(), &format!("{verb} --help"));
        for flag in flags.split_whitespace() {
            assert!(help.split([' ', ',', '.', '[', '\n']).any(|word| word == flag), "{verb} {flag}");
        }
    }
}
