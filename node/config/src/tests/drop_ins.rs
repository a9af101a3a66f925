//! The drop-in directory, and errors inside lists.

use super::*;
use std::os::unix::fs::symlink;
use tempfile::TempDir;

const MAIN: &str =
    "node_id: n\nlisteners:\n  - listen: 1\nservices: [{name: db, upstream: 'tcp://localhost:9'}]\n";

fn host(files: &[(&str, &str)]) -> TempDir {
    let host = tempfile::tempdir().unwrap();
    fs::create_dir(host.path().join("node.d")).unwrap();
    for (name, text) in files {
        fs::write(host.path().join("node.d").join(name), text).unwrap();
    }
    host
}

fn read(host: &TempDir) -> Result<Config, String> {
    Config::from_yaml_at(MAIN, &host.path().join("node.yaml"))
        .map_err(|errors| errors.to_string().replace(&format!("{}/", host.path().display()), ""))
}

#[test]
fn drop_ins_add_in_the_order_of_their_names_and_leftovers_do_not() {
    let host = host(&[
        ("b.yml", "listeners: [{listen: 'localhost:3'}]"),
        ("a.yaml", "services:\nlisteners: [{listen: '2'}]"),
        ("target", "listeners: [{listen: 4}]"),
        ("empty.yaml", "---\n# nothing\n"),
        (".#a.yaml", "["),
        ("a.yaml~", "["),
        ("a.yaml.dpkg-old", "["),
    ]);
    symlink("target", host.path().join("node.d/c.yaml")).unwrap();
    symlink("/dev/null", host.path().join("node.d/masked.yaml")).unwrap();
    let mut config = yaml(MAIN).unwrap();
    config.apply_reloadable(read(&host).unwrap());
    let addresses: Vec<_> = config.listeners.iter().map(|listener| listener.listen.to_string()).collect();
    assert_eq!(addresses, ["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3", "127.0.0.1:4"]);
    assert_eq!(config.services.entries().len(), 1);
    assert_eq!(config.drop_in_of("listeners", 0), None);
    assert!(config.drop_in_of("listeners", 2).unwrap().ends_with("node.d/b.yml"));
}

#[test]
fn errors_and_clashes_name_their_files() {
    for (text, cause) in [
        ("port: 1", "only services, listeners and token_exchange"),
        ("service: []", "did you mean services?"),
        ("listeners: [", "not valid YAML"),
        ("listeners: {listen: 2}", "expected a list"),
        ("listeners: [{listen: x}]", "item 1: listen: \"x\""),
        ("listeners: [{listen: '127.0.0.1:1', service: db}]", "node.yaml:3"),
        ("listeners: [{listen: 9}]", "own listener"),
        ("services: [{name: db, upstream: 'tcp://localhost:8'}]", "node.yaml:4"),
    ] {
        let error = read(&host(&[("a.yaml", text)])).unwrap_err();
        assert!(error.contains("node.d/a.yaml:1") && error.contains(cause), "{text}: {error}");
    }
    let host = host(&[]);
    symlink("gone", host.path().join("node.d/a.yaml")).unwrap();
    assert!(read(&host).unwrap_err().starts_with("node.d/a.yaml: cannot be read"));
}

#[test]
fn limits_hold_for_all_files_together() {
    for (count, padding, cause) in [(256, 0, "at most 256"), (513, 0, "at most 512"), (5, 900_000, "4 MiB")] {
        let host = host(&[]);
        for port in 100..100 + count {
            let text = format!("listeners: [{{listen: {port}}}]\n{}", "#".repeat(padding));
            fs::write(host.path().join(format!("node.d/{port}.yaml")), text).unwrap();
        }
        let error = read(&host).unwrap_err();
        assert!(error.starts_with("node.d") && error.contains(cause), "{error}");
    }
}

#[test]
fn an_error_in_a_list_names_the_line_and_key_of_its_item() {
    for (text, start) in [
        ("coordinator_addresses:\n- a:1\n- b", "4: coordinator_addresses: found item 2: \"b\""),
        ("listeners:\n- listen: 1\n- listen: 2\n  workload: 2", "5: listeners: found item 2: workload: 2"),
        ("listeners:\n- listen: 1\n  servise: a", "4: listeners: found item 1: \"servise\""),
        (
            "access:\n- methods: [a.*]\n  allow:\n  - admin\n  - 5",
            "6: access: found item 1: allow: item 2: 5",
        ),
    ] {
        assert!(errors(text).starts_with(&format!("node.yaml:{start}")), "{}", errors(text));
    }
}
