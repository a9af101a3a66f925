//! `p2pctl services connect` against a local cluster.

use crate::support::{Dev, text};
use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{Shutdown, TcpListener, TcpStream},
    process::{Child, Command, Stdio},
};

/// A cluster whose TCP service `db.orders` greets, reads all input, and only then returns it.
fn cluster() -> Dev {
    let (dev, server) = (Dev::start(), TcpListener::bind("127.0.0.1:0").expect("a port"));
    let upstream = format!("tcp://{}", server.local_addr().expect("an address"));
    std::thread::spawn(move || {
        for mut stream in server.incoming().map_while(Result::ok) {
            let mut input = Vec::new();
            stream.write_all(b"hello ").and_then(|()| stream.read_to_end(&mut input)).expect("the input");
            stream.write_all(&input).expect("sent");
        }
    });
    let register = ["services", "register", "db.orders", "--upstream", &upstream, "--health", "none"];
    let registered = dev.at_worker(true, &register);
    assert!(registered.status.success(), "{}", text(&registered.stderr));
    dev
}

/// A running `connect --listen`.
struct Port(Child, String);

impl Port {
    fn open(dev: &Dev, name: &[&str]) -> Self {
        let arguments = [&["services", "connect", "--listen", "127.0.0.1:0"], name].concat();
        Self::of(dev.worker_command(true, &arguments))
    }

    fn of(mut command: Command) -> Self {
        let mut child = command.stderr(Stdio::piped()).spawn().expect("started");
        let mut line = String::new();
        BufReader::new(child.stderr.as_mut().expect("piped")).read_line(&mut line).expect("a line");
        Self(child, line.split(' ').nth(2).expect("an address").to_owned())
    }

    fn send(&self, request: &str) -> TcpStream {
        let mut stream = TcpStream::connect(&self.1).expect("connected");
        stream.write_all(request.as_bytes()).expect("sent");
        stream
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).expect("a process of ours");
    }
}

fn rest(stream: TcpStream) -> String {
    std::io::read_to_string(stream).expect("a clean end")
}

#[test]
fn a_failure_is_reported_before_standard_output_ends() {
    let dev = cluster();
    for _ in 0..5 {
        let mut command = dev.worker_command(true, &["services", "connect", "db.unknown"]);
        let command = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("started");
        // As ssh does with its ProxyCommand.
        std::io::read_to_string(child.stdout.take().expect("piped")).expect("an end");
        child.kill().expect("a process of ours");
        let error = text(&child.wait_with_output().expect("ran").stderr);
        assert!(error.contains("db.unknown"), "{error}");
    }
}

#[test]
fn a_tcp_service_is_reached_over_stdio_and_a_port_with_the_users_rights() {
    let dev = cluster();
    let over_stdio = |as_admin, name| {
        let mut command = dev.worker_command(as_admin, &["services", "connect", name]);
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("started");
        // A refused one may have exited already.
        child.stdin.take().expect("piped").write_all(b"world").ok();
        let output = child.wait_with_output().expect("ran");
        (output.status.success(), text(&output.stdout))
    };
    assert_eq!(over_stdio(true, "db.orders"), (true, "hello world".to_owned()));
    assert_eq!(over_stdio(false, "db.orders"), (false, String::new()));
    assert_eq!(over_stdio(true, "db.unknown"), (false, String::new()));

    let port = Port::open(&dev, &["db.orders"]);
    let streams = ["one", "two"].map(|word| port.send(word));
    streams.iter().for_each(|stream| stream.shutdown(Shutdown::Write).expect("closed"));
    assert_eq!(streams.map(rest), ["hello one", "hello two"]);

    let refused = dev.at_worker(true, &["services", "connect", "--listen", "0.0.0.0:0"]);
    assert!(text(&refused.stderr).contains("loopback"), "{}", text(&refused.stderr));
}

#[test]
fn a_port_for_all_services_serves_programs_but_no_web_page() {
    let dev = Dev::start();
    let port = Port::open(&dev, &[]);
    let post = |headers: &str| {
        rest(port.send(&format!(
            "POST /p2p.v1.SystemService/Echo HTTP/1.1\r\n{headers}\r\nconnection: close\r\n\
             content-type: application/json\r\ncontent-length: 17\r\n\r\n{{\"message\":\"tea\"}}"
        )))
    };
    let served = post("host: localhost");
    assert!(served.starts_with("HTTP/1.1 200") && served.contains("\"tea\""), "{served}");
    for page in ["host: localhost\r\norigin: https://example.com", "host: example.com"] {
        assert!(post(page).starts_with("HTTP/1.1 403"), "{page}");
    }
}

#[test]
fn a_port_follows_its_token_file_and_keeps_its_connections() {
    let dev = cluster();
    let path = dev.directory.path().join("token");
    let as_admin = |arguments: &[&str]| {
        let output = dev.at_worker(true, arguments);
        assert!(output.status.success(), "{}", text(&output.stderr));
        output.stdout
    };
    let issue = |scope| as_admin(&["token", "issue", "--subject", "ci", "--scope", scope]);
    let allowed = issue("db.*");
    let denied = issue("shop.*");
    std::fs::write(&path, &denied).expect("written");
    let arguments = ["--token", "@token", "services", "connect", "db.orders", "--listen", "127.0.0.1:0"];
    let port = Port::of(dev.worker_command(false, &arguments));
    let greeted = || {
        let mut stream = TcpStream::connect(&port.1)?;
        stream.read_exact(&mut [0; 6]).map(|()| stream)
    };
    let finish = |mut stream: TcpStream| {
        stream.write_all(b"bye").and_then(|()| stream.shutdown(Shutdown::Write)).expect("sent");
        assert_eq!(rest(stream), "bye");
    };
    greeted().expect_err("outside the token's scope");

    for contents in [&allowed[..], &denied[..denied.len() - 10], b""] {
        std::fs::write(&path, contents).expect("written");
        finish(greeted().expect("the last whole token counts"));
    }
    std::fs::remove_file(&path).expect("removed");
    let open = greeted().expect("the last whole token counts");
    std::fs::write(&path, &denied).expect("written");
    greeted().expect_err("outside the token's scope");
    finish(open);
}

#[test]
fn an_http_service_is_reached_by_its_port_or_its_name_but_not_by_foreign_pages() {
    let dev = Dev::start();
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    let upstream = format!("http://{}", server.local_addr().expect("an address"));
    std::thread::spawn(move || {
        for mut stream in server.incoming().map_while(Result::ok) {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            write!(stream, "HTTP/1.0 200 OK\r\n\r\n{head:?}").ok();
        }
    });
    let register = [
        "services",
        "register",
        "shop-api",
        "--upstream",
        &upstream,
        "--protocol",
        "http",
        "--health",
        "none",
    ];
    let registered = dev.at_worker(true, &register);
    assert!(registered.status.success(), "{}", text(&registered.stderr));
    for (arguments, host) in [
        (&["shop-api"][..], "localhost"),
        (&["shop-api", "--protocol", "http"], "localhost"),
        (&[], "shop-api.localhost"),
    ] {
        let port = Port::open(&dev, arguments);
        let get =
            |header| rest(port.send(&format!("GET /health HTTP/1.0\r\nhost: {host}\r\n{header}\r\n\r\n")));
        let response = get("authorization: Bearer own");
        assert!(
            ["GET /health", "Bearer own", "/admin/"].iter().all(|part| response.contains(part)),
            "{response}"
        );
        assert!(get("origin: http://other.example").starts_with("HTTP/1.0 403"));
    }
}

#[test]
fn a_port_warns_at_its_start_if_it_cannot_reach_its_service() {
    let dev = cluster();
    let token =
        text(&dev.at_worker(true, &["token", "issue", "--subject", "ci", "--scope", "shop.*"]).stdout);
    assert!(dev.at_worker(true, &["policy", "default", "deny"]).status.success());
    let connect = ["services", "connect", "db.orders", "--listen", "127.0.0.1:0"];
    let with_token = dev.worker_command(false, &[&["--token", token.trim()], &connect[..]].concat());
    for (mut command, reason) in [(with_token, "scope"), (dev.worker_command(true, &connect), "policy")] {
        let mut port = Port(command.stderr(Stdio::piped()).spawn().expect("started"), String::new());
        let mut lines = BufReader::new(port.0.stderr.take().expect("piped")).lines().map_while(Result::ok);
        let listening = lines.next().expect("a line");
        let warning = lines.next().expect("a line");
        assert!(
            warning.starts_with("warning: connections will be refused") && warning.contains(reason),
            "{warning}"
        );
        TcpStream::connect(listening.split(' ').nth(2).expect("an address")).expect("it still listens");
    }
}
