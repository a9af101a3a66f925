//! Keys and passwords are used and stored, but not printed.

use crate::support::{Dev, p2pctl, text};
use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    process::Output,
};

fn assert_redacted(output: &Output) {
    let printed = text(&output.stdout) + &text(&output.stderr);
    assert!(printed.contains("<redacted>") && !printed.contains("s3cret"), "{printed}");
}

#[test]
fn usage_errors_and_configurations_are_printed_without_secrets() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("node.yaml");
    let run = |arguments: &[&str]| {
        p2pctl(directory.path()).env("P2P_CONFIG", &file).args(arguments).output().expect("ran")
    };
    let invalid = format!("postgres://ada:s3cret /{}@127.0.0.1/orders", "s3cret".repeat(10));
    let valid = "[{name: db.a, upstream: 'tcp://127.0.0.1:1', health_url: 'http://127.0.0.1:2/?k=s3cret'}]";
    for format in ["table", "json"] {
        std::fs::write(&file, format!("node_id: a\nservices: [{{name: db.a, upstream: '{invalid}'}}]\n"))
            .expect("written");
        for arguments in [
            &["services", "register", "db.a", "--upstream", &invalid][..],
            &["services", "list", "--timeout", &invalid],
            &["config", "validate"],
            &["config", "get"],
            &["config", "diff"],
            &["config", "set", "services", valid],
            &["config", "unset", "services", "--dry-run"],
        ] {
            assert_redacted(&run(&[arguments, &["-o", format]].concat()));
        }
    }
    assert!(text(&run(&["config", "get", "services"]).stdout).contains("?k=s3cret"));
}

#[test]
fn the_key_of_a_health_url_reaches_only_its_server() {
    let dev = Dev::with(1, &[]);
    let address = p2p_testkit::reserve_address();
    let listener = TcpListener::bind(address).expect("a port");
    let server = std::thread::spawn(move || {
        listener.incoming().map_while(Result::ok).find_map(|mut stream| {
            let request = BufReader::new(&stream).lines().next()?.ok()?;
            stream.write_all(b"HTTP/1.0 503 Standby\r\n\r\n").ok();
            Some(request)
        })
    });
    let register = format!(
        "services register db.a --upstream tcp://{address} --health-url http://{address}/up?k=s3cret -o json"
    );
    assert_redacted(&dev.at_worker(true, &register.split(' ').collect::<Vec<_>>()));
    assert_eq!(server.join().expect("no panic").as_deref(), Some("GET /up?k=s3cret HTTP/1.1"));
    assert_redacted(&dev.at_worker(true, &["services", "list", "-o", "json"]));
}
