//! Seeded sequences of `policy allow`, `disallow` and `default`, beside a plain set of grants and real calls.

use crate::support::{
    node::{Node, TIMEOUT},
    p2pctl, text,
};
use p2p_testkit::reserve_port;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    process::{Child, Stdio},
    time::{Duration, Instant},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

const SERVICES: [(&str, &str); 3] = [("db", "tcp"), ("api", "http"), ("shop.Stock", "grpc")];
const PATHS: [&str; 5] = ["db/Connect", "api/GET", "api/PUT", "shop.Stock/Get", "shop.Stock/Put"];
const TARGETS: [&str; 6] = ["db", "api", "api/GET", "shop.Stock", "shop.Stock/Put", "*"];
const CALLERS: [&str; 4] = ["workload:x", "workload:y", "admin", "node"];
const RESPONSE: &[u8] = b"HTTP/1.1 204 No Content\r\n\r\n";

async fn serve(listener: TcpListener, is_grpc: bool) {
    while let Ok((mut stream, _)) = listener.accept().await {
        tokio::spawn(async move {
            if !is_grpc {
                loop {
                    stream.read(&mut [0; 4096]).await.ok().filter(|count| *count > 0)?;
                    stream.write_all(RESPONSE).await.ok()?;
                }
            }
            let mut connection = h2::server::handshake(stream).await.ok()?;
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                let status = if request.uri().path().starts_with("/shop.") { "0" } else { "12" };
                let head = http::Response::builder()
                    .header("content-type", "application/grpc")
                    .header("grpc-status", status);
                respond.send_response(head.body(()).ok()?, true).ok();
            }
            Some(())
        });
    }
}

async fn responds(stream: &mut TcpStream, verb: &str) -> bool {
    let mut status = [0; 12];
    stream.write_all(format!("{verb} / HTTP/1.1\r\nhost: localhost\r\n\r\n").as_bytes()).await.is_ok()
        && stream.read_exact(&mut status).await.is_ok()
        && RESPONSE.starts_with(&status)
}

/// A node with a service of each protocol, and a port to each for each caller.
struct Rig {
    node: Node,
    ports: BTreeMap<(&'static str, &'static str), u16>,
    tunnels: Vec<Child>,
}

impl Drop for Rig {
    fn drop(&mut self) {
        for tunnel in &mut self.tunnels {
            tunnel.kill().and_then(|()| tunnel.wait()).expect("a process of ours");
        }
    }
}

impl Rig {
    async fn start() -> Self {
        let mut rig = Self { node: Node::new(60), ports: BTreeMap::new(), tunnels: Vec::new() };
        let mut services = Vec::new();
        let mut listeners = Vec::new();
        let mut tunnels = Vec::new();
        for (service, protocol) in SERVICES {
            let is_grpc = protocol == "grpc";
            let server = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let upstream = format!(
                "{}://{}",
                if is_grpc { "http" } else { protocol },
                server.local_addr().expect("bound")
            );
            services.push(json!({"name": service, "protocol": protocol, "upstream": upstream}));
            tokio::spawn(serve(server, is_grpc));
            for caller in CALLERS {
                let port = reserve_port();
                rig.ports.insert((caller, service), port);
                let files = if caller == "node" { "c" } else { caller };
                match caller.strip_prefix("workload:") {
                    Some(name) if is_grpc => listeners.push(json!({"listen": port, "workload": name})),
                    Some(name) => listeners.push(json!({"listen": port, "workload": name, "service": service, "protocol": protocol})),
                    None => tunnels.push(format!(
                        "--cert {files}_cert.pem --key {files}_key.pem services connect {} --listen 127.0.0.1:{port}",
                        if is_grpc { "" } else { service }
                    )),
                }
            }
        }
        fs::create_dir(rig.node.path().join("node.d")).expect("created");
        let drop_in = json!({"services": services, "listeners": listeners});
        fs::write(rig.node.path().join("node.d/all.yaml"), drop_in.to_string()).expect("written");
        rig.node.start(&[]);
        for line in tunnels {
            let mut command = p2pctl(rig.node.path());
            command.args(line.split_whitespace()).stdout(Stdio::null()).stderr(Stdio::null());
            rig.tunnels.push(command.spawn().expect("started"));
        }
        let started = Instant::now();
        while rig.served().await.len() < 2 * PATHS.len() {
            assert!(started.elapsed() < TIMEOUT, "{:?}", rig.served().await);
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
        rig
    }

    /// Returns the standard output, and the standard error.
    #[track_caller]
    fn policy(&self, line: &str, code: i32) -> (String, String) {
        let output = self.node.p2pctl(&format!("policy {line}").split(' ').collect::<Vec<_>>());
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        (text(&output.stdout), text(&output.stderr))
    }

    async fn call(&self, caller: &'static str, path: &'static str) -> Option<bool> {
        let (service, method) = path.split_once('/')?;
        let mut stream = TcpStream::connect(("127.0.0.1", self.ports[&(caller, service)])).await.ok()?;
        if service != "shop.Stock" {
            return Some(responds(&mut stream, method).await);
        }
        let (mut client, connection) = h2::client::handshake(stream).await.ok()?;
        tokio::spawn(connection);
        let request = http::Request::post(format!("http://localhost/{path}"))
            .header("content-type", "application/grpc");
        let (response, _) = client.send_request(request.body(()).ok()?, true).ok()?;
        Some(response.await.ok()?.headers().get("grpc-status")? == "0")
    }

    async fn served(&self) -> BTreeSet<(&'static str, &'static str)> {
        let mut served = BTreeSet::new();
        for (caller, path) in calls() {
            if self.call(caller, path).await == Some(true) {
                served.insert((caller, path));
            }
        }
        served
    }

    /// What `policy who` promises.
    fn listed(&self) -> BTreeSet<(&'static str, &'static str)> {
        let list: Value = serde_json::from_str(&self.policy("who -o json", 0).0).expect("JSON");
        let is_listed = |(caller, path): &(&str, &str)| {
            let matches = |glob: &Value| covers(glob.as_str().expect("a glob"), path);
            let mut rows = list["items"].as_array().expect("rows").iter();
            // The rig's node is a coordinator.
            let names = [*caller, &format!("{caller} (coordinators only)")];
            rows.find(|row| names.iter().any(|name| row["caller"] == *name) && matches(&row["methods"]))
                .is_some_and(|row| {
                    !row["except"].as_array().expect("a list").iter().any(matches)
                        && (row["listener"] == true || !caller.starts_with("workload:"))
                })
        };
        calls().filter(is_listed).collect()
    }
}

fn calls() -> impl Iterator<Item = (&'static str, &'static str)> {
    CALLERS.into_iter().flat_map(|caller| PATHS.map(|path| (caller, path)))
}

fn covers(target: &str, path: &str) -> bool {
    path.starts_with(target.trim_end_matches('*'))
}

#[tokio::test(flavor = "multi_thread")]
async fn real_calls_agree_with_who_and_under_default_deny_with_the_grants() {
    let rig = Rig::start().await;
    fs::write(rig.node.path().join("p.yaml"), "workloads: {x: {nodes: [c]}, y: {nodes: [c]}}")
        .expect("written");
    for seed in 0..6 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut grants = BTreeSet::new();
        let mut default = "unset";
        rig.policy("apply p.yaml", 0);
        for steps_left in (0..10).rev() {
            let target = TARGETS.choose(&mut random).expect("a target");
            let name = ["x", "y"].choose(&mut random).expect("a workload");
            let named: BTreeSet<_> =
                calls().filter(|(caller, path)| caller.ends_with(name) && covers(target, path)).collect();
            match if steps_left == 0 { 0 } else { random.random_range(0..9) } {
                verb @ 0..3 => {
                    default = ["deny", "allow", "unset"][verb];
                    rig.policy(&format!("default {default}"), 0);
                }
                3 | 4 => {
                    rig.policy(
                        &format!("disallow {target} --workload {name}"),
                        if default == "allow" { 6 } else { 0 },
                    );
                    grants = &grants - &named;
                }
                _ => {
                    rig.policy(&format!("allow {target} --workload {name}"), 0);
                    grants.extend(named);
                }
            }
            let served = rig.served().await;
            assert_eq!(served, rig.listed(), "seed {seed}: {}", rig.policy("get", 0).0);
            let by_default = &served - &grants;
            assert!(served.is_superset(&grants), "seed {seed}: {served:?}");
            match default {
                "deny" => assert!(by_default.is_empty(), "seed {seed}: {by_default:?}"),
                "unset" => {
                    assert_eq!(by_default, calls().filter(|(caller, _)| !caller.contains(':')).collect())
                }
                _ => {}
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn default_deny_names_whom_it_locks_out_and_disallow_ends_connections() {
    let rig = Rig::start().await;
    let stderr = rig.policy("allow db --workload x --nodes c", 0).1;
    assert!(
        stderr.contains("admins, coordinators, and access tokens") && !stderr.contains("default deny"),
        "{stderr}"
    );
    let mut open = TcpStream::connect(("127.0.0.1", rig.ports[&("workload:x", "db")])).await.expect("open");
    assert!(responds(&mut open, "GET").await);

    let stderr = rig.policy("default deny", 0).1;
    for (service, _) in SERVICES {
        assert!(stderr.contains(&format!("admin has called {service} within")), "{stderr}");
    }
    assert!(!stderr.contains("x has called"), "{stderr}");

    rig.policy("disallow db --workload x", 0);
    tokio::time::timeout(TIMEOUT, open.read_to_end(&mut Vec::new())).await.expect("it ends").ok();
}

#[test]
fn concurrent_grants_at_two_coordinators_are_all_stored() {
    let mut first = Node::new(60);
    first.start(&[]);
    let mut second = Node::new(60);
    assert!(first.p2pctl(&["certs", "generate", "--out", ".", "--node", "d:coordinator"]).status.success());
    for file in ["ca_cert.pem", "ca_key.pem", "admin_cert.pem", "admin_key.pem", "d_cert.pem", "d_key.pem"] {
        fs::copy(first.path().join(file), second.path().join(file.replace("d_", "c_"))).expect("copied");
    }
    second.start(&[
        ("P2PNODE_NODE_ID", "d"),
        ("P2PNODE_COORDINATOR_ADDRESSES", &format!("[\"127.0.0.1:{}\"]", first.port)),
    ]);
    std::thread::scope(|scope| {
        for (number, node) in [&first, &second].repeat(4).into_iter().enumerate() {
            scope.spawn(move || {
                let output = node.p2pctl(&[
                    "policy",
                    "allow",
                    &format!("db{number}"),
                    "--workload",
                    "x",
                    "--nodes",
                    "c",
                    "--providers",
                    "c",
                ]);
                assert!(output.status.success(), "{output:?}");
            });
        }
    });
    for node in [&first, &second] {
        assert_eq!(text(&node.p2pctl(&["policy", "get"]).stdout).matches("workload:x").count(), 8);
    }
}
