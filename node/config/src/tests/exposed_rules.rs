//! Rules of `token_exchange` in drop-ins that other users can write.

use super::*;
use std::{
    fs::Permissions,
    os::unix::fs::{PermissionsExt as _, symlink},
};
use tempfile::TempDir;

const MAIN: &str = "node_id: c\ncoordinator_mode: true\n";

fn rules(subject: &str) -> String {
    let fields = "issuer: 'https://ci.example', audience: a, claims: {sub: main}, policy: true";
    format!("token_exchange: [{{{fields}, subject: {subject}}}]\n")
}

fn chmod(host: &TempDir, path: &str, mode: u32) {
    fs::set_permissions(host.path().join(path), Permissions::from_mode(mode)).unwrap();
}

/// A host with the folders `node.d`, `links` and `store`, and these files, which only their owner can write.
fn host(files: &[(&str, &str)]) -> TempDir {
    let host = tempfile::tempdir().unwrap();
    for folder in ["node.d", "links", "store"] {
        fs::create_dir(host.path().join(folder)).unwrap();
        chmod(&host, folder, 0o755);
    }
    for (path, text) in files {
        fs::write(host.path().join(path), text).unwrap();
        chmod(&host, path, 0o644);
    }
    host
}

fn read(host: &TempDir) -> Config {
    Config::from_yaml_at(MAIN, &host.path().join("node.yaml")).unwrap()
}

#[test]
fn only_the_rules_of_the_exposed_file_are_ignored() {
    let exposed = rules("stranger") + "listeners: [{listen: 2}]\n";
    let host = host(&[("node.d/a.yaml", &exposed), ("node.d/b.yaml", &rules("ci"))]);
    let mut config = read(&host);
    assert_eq!((config.token_exchange.len(), config.ignored().len()), (2, 0));
    for mode in [0o664, 0o646] {
        chmod(&host, "node.d/a.yaml", mode);
        config.apply_reloadable(read(&host));
        let [rule] = &config.token_exchange[..] else { panic!("{:?}", config.token_exchange) };
        assert_eq!(rule.subject.as_str(), "ci");
        assert!(config.drop_in_of("token_exchange", 0).unwrap().ends_with("b.yaml"));
        assert_eq!(config.listeners.len(), 1);
        let [warning] = config.ignored() else { panic!("{:?}", config.ignored()) };
        assert!(warning.contains(&format!("node.d/a.yaml has the mode {mode:04o}")), "{warning}");
    }
}

#[test]
fn every_folder_on_the_way_of_a_link_is_checked() {
    let host = host(&[("store/ci.yaml", &rules("ci"))]);
    symlink("../store/ci.yaml", host.path().join("links/ci.yaml")).unwrap();
    symlink("../links/ci.yaml", host.path().join("node.d/ci.yaml")).unwrap();
    assert_eq!(read(&host).token_exchange.len(), 1);
    for path in ["node.d", "links", "store", "store/ci.yaml"] {
        chmod(&host, path, 0o775);
        let config = read(&host);
        assert!(config.token_exchange.is_empty(), "{path}");
        assert!(config.ignored()[0].contains(&format!("{path} has the mode 0775")), "{:?}", config.ignored());
        chmod(&host, path, 0o755);
    }
}

#[test]
fn an_ignored_rule_need_not_be_valid_and_a_file_without_rules_is_not_named() {
    let host = host(&[
        ("node.d/a.yaml", "token_exchange: [{issuer: 5}]"),
        ("node.d/b.yaml", "token_exchange: []\nlisteners: [{listen: 2}]"),
    ]);
    chmod(&host, "node.d", 0o1777);
    let config = read(&host);
    let [warning] = config.ignored() else { panic!("{:?}", config.ignored()) };
    assert!(warning.contains("node.d/a.yaml are ignored"), "{warning}");
}
