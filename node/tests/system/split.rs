//! A cluster is cut in two, serves in both halves, and heals. Its nodes are real processes in network namespaces, whose
//! links `scripts/lib/halves.sh` cuts and restores. Where a user may not create namespaces, the test is skipped.

#![expect(clippy::print_stdout, reason = "the times are figures for the reader of the run")]

use crate::support::{
    Binary, Certificates, Client, NAMELESS, NodeConfig, TestNode, greeter::HelloRequest, state_of, within,
};
use futures_util::future::join_all;
use p2p_proto::v1::{CreateJoinTokenRequest, ExamineRequest, MemberState, revoke_token_request::What};
use p2p_testkit::{assert_passed, is_rerun, rerun, skip};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};
use tonic::Request;

/// The hosts of each half.
const HALVES: [&[&str]; 2] = [&["c1", "w1", "g1"], &["c2", "w2", "g2", "w3"]];
/// Limits that only a defect exceeds: a silent member is suspected after a probe and declared down 7 s later; halves that
/// were cut off look for each other every 30 s.
const SPLIT: Duration = Duration::from_secs(30);
const HEAL: Duration = Duration::from_secs(60);
const PORT: u16 = 8001;

#[test]
fn a_cluster_cut_in_two_serves_in_both_halves_and_heals() {
    if is_rerun() {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        return runtime.block_on(split_and_heal());
    }
    let possible = Command::new(halves()).args(["enter", "true"]).output().expect("a shell");
    if !possible.status.success() {
        return skip(&format!("no namespaces here: {}", String::from_utf8_lossy(&possible.stderr)));
    }
    // The part inside is a process of its own, so that nothing is left when it ends, however it ends.
    assert_passed(&rerun(Command::new(halves()).arg("enter")));
}

fn halves() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../scripts/lib/halves.sh")
}

fn halves_do(arguments: &[&str]) {
    let done = Command::new(halves()).args(arguments).status().expect("a shell");
    assert!(done.success(), "halves.sh {arguments:?}");
}

/// A running node, and a client that reaches it even while the network is cut.
struct Host {
    node: TestNode,
    admin: Client,
}

impl Host {
    async fn start(certificates: &Certificates, binary: Binary, config: NodeConfig) -> Self {
        let node = TestNode::start(binary, placed(config)).await;
        let admin = certificates.client(&node, "admin").await;
        Self { node, admin }
    }

    fn name(&self) -> &str {
        &self.node.config.name
    }

    /// Checks that it sees all `others` in one of `states`.
    async fn sees(&self, others: &[&str], states: &[MemberState]) -> Result<(), String> {
        let members = self.admin.members().await.map_err(|status| status.to_string())?;
        for other in others {
            match state_of(&members, other) {
                Some(state) if states.contains(&state) => {}
                state => return Err(format!("{other} is {state:?} at {}", self.name())),
            }
        }
        Ok(())
    }
}

/// Places the node on its host in the network of `halves.sh`.
fn placed(config: NodeConfig) -> NodeConfig {
    let (half, number) = position(&config.name);
    let name = config.name.clone();
    config
        .set("bind_address", "0.0.0.0")
        .set("port", &PORT.to_string())
        .set("advertise_addresses", &format!("[{}]", address(&name)))
        .on(&name, [10, 78, half, number].into())
}

fn position(host: &str) -> (u8, u8) {
    let hosts = (1..).zip(HALVES).flat_map(|(half, hosts)| hosts.iter().map(move |host| (half, *host)));
    let (number, (half, _)) = (11..).zip(hosts).find(|(_, (_, name))| *name == host).expect("a host");
    (half, number)
}

fn address(host: &str) -> String {
    format!("10.77.0.{}:{PORT}", position(host).1)
}

/// Waits until each of `hosts` sees each of `others` in one of `states`.
async fn all_see(description: &str, hosts: &[&Host], others: &[&str], states: &[MemberState]) -> Duration {
    let limit = if states.contains(&MemberState::Down) { SPLIT } else { HEAL };
    let waits = hosts.iter().map(|host| within(limit, description, async || host.sees(others, states).await));
    join_all(waits).await.into_iter().max().expect("hosts")
}

/// The epoch of each member, as `host` knows it.
async fn epochs(host: &Host) -> BTreeMap<String, u64> {
    let members = host.admin.members().await.expect("a list");
    members.into_iter().map(|member| (member.node_id, member.epoch)).collect()
}

/// Makes calls through `entry` until a hundred in a row got a response within a second each. Returns how many failed, and
/// when the last of these ended.
async fn call_until_served(entry: &Host, cut: Instant) -> (u32, Duration) {
    let (mut failed, mut last, mut in_a_row) = (0, Duration::ZERO, 0);
    while in_a_row < 100 {
        assert!(cut.elapsed() < SPLIT, "calls through {} still fail: {failed} so far", entry.name());
        let mut request = Request::new(HelloRequest { name: "world".to_owned() });
        request.set_timeout(Duration::from_secs(1));
        if entry.admin.greeter().say_hello(request).await.is_ok() {
            in_a_row += 1;
        } else {
            (failed, last, in_a_row) = (failed + 1, cut.elapsed(), 0);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    (failed, last)
}

/// Asserts that calls on a new connection to `entry`, with a certificate and with a token, are served by the provider of
/// its half.
async fn serves(certificates: &Certificates, entry: &Host, provider: &str, token: &str) {
    let admin = certificates.client(&entry.node, "admin").await;
    let reply = admin.hello("world").await.expect("greeted");
    let is_verified = entry.name().starts_with('c') || entry.name() == provider;
    let caller = if is_verified { "spiffe://test/admin/admin" } else { NAMELESS };
    assert_eq!((reply.node.as_str(), reply.caller.as_str()), (provider, caller));
    let info = admin.call("p2p.v1.SystemService/GetInfo", provider, "{}").await.expect("answered");
    assert_eq!(info.node, provider, "asked by name");
    let anonymous = certificates.anonymous(&entry.node).await;
    assert_eq!(anonymous.verdict(token).await.as_deref(), Ok(""));
    let mut request = Request::new(HelloRequest { name: "world".to_owned() });
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().expect("a value"));
    let reply = anonymous.greeter().say_hello(request).await.expect("greeted").into_inner();
    assert_eq!((reply.node.as_str(), reply.caller.as_str()), (provider, "ci"));
}

/// The members that `host` cannot reach.
async fn unreached(host: &Host) -> Vec<String> {
    let examined =
        host.admin.system().examine(ExamineRequest {}).await.expect("an answer in time").into_inner();
    examined.legs.into_iter().filter(|leg| !leg.reason.is_empty()).map(|leg| leg.node_id).collect()
}

async fn split_and_heal() {
    halves_do(&["up", &HALVES[0].join(" "), &HALVES[1].join(" ")]);
    let certificates =
        Certificates::new(&["c1:coordinator", "w1:worker", "g1:worker", "w2:worker", "g2:worker"]);
    let (at_c1, at_c2) = (address("c1"), address("c2"));
    let start = async |binary, name: &str| {
        let config = certificates.config(name).open_to_authenticated().seeds(&[&at_c1, &at_c2]);
        Host::start(&certificates, binary, config).await
    };
    let join = async |coordinator: &Host, name: &str, role: &str| {
        let request =
            CreateJoinTokenRequest { role: role.to_owned(), node_id: name.to_owned(), ..Default::default() };
        let file = certificates.path(&format!("{name}.token"));
        fs::write(&file, coordinator.admin.join_token(request).await.expect("a token")).expect("written");
        Host::start(&certificates, Binary::Node, NodeConfig::joining(name, &file)).await
    };

    // A coordinator, a worker and a provider in each half. The second coordinator has its own CA.
    let c1 = start(Binary::Node, "c1").await;
    let c2 = join(&c1, "c2", "coordinator").await;
    let (w1, g1) = (start(Binary::Node, "w1").await, start(Binary::Greeter, "g1").await);
    let (w2, g2) = (start(Binary::Node, "w2").await, start(Binary::Greeter, "g2").await);
    let (first, second) = ([&c1, &w1, &g1], [&c2, &w2, &g2]);
    let everybody = [&first[..], &second[..]].concat();
    let names: Vec<&str> = everybody.iter().map(|host| host.name()).collect();
    let alive = [MemberState::Alive];
    all_see("all to join", &everybody, &names, &alive).await;
    for entry in &everybody {
        for provider in ["g1", "g2"] {
            entry.admin.awaits_provider("demo.v1.Greeter/SayHello", provider).await;
        }
    }
    let token = c1.admin.issue("ci", &["demo.*"]).await.expect("issued");
    let leaked = c1.admin.issue("leaked", &["demo.*"]).await.expect("issued");
    for host in &everybody {
        for token in [&token, &leaked] {
            host.admin.awaits_verdict(token, "").await;
        }
    }
    let before = epochs(&c1).await;

    // The cut.
    halves_do(&["cut"]);
    let cut = Instant::now();
    let doubted = [MemberState::Suspect, MemberState::Down];
    let (far_from_first, far_from_second) = (["c2", "w2", "g2"], ["c1", "w1", "g1"]);
    let await_states = async |description, states: &[MemberState]| {
        let (one, other) = tokio::join!(
            all_see(description, &first, &far_from_first, states),
            all_see(description, &second, &far_from_second, states)
        );
        one.max(other)
    };
    let calls = async || tokio::join!(call_until_served(&w1, cut), call_until_served(&w2, cut));
    let (suspect, down, failures) = tokio::join!(
        await_states("a doubt", &doubted),
        await_states("the end", &[MemberState::Down]),
        calls()
    );
    println!("cut: each half suspects the other after {suspect:?}, and declares it down after {down:?}");
    for (entry, (count, last)) in [("w1", failures.0), ("w2", failures.1)] {
        println!("cut: {count} calls through {entry} failed, the last one {last:?} after the cut");
    }

    // Both halves serve, verify, and change.
    for (entries, provider) in [(first, "g1"), (second, "g2")] {
        for entry in entries {
            serves(&certificates, entry, provider, &token).await;
            entry.sees(&[provider], &alive).await.expect("its own half is in order");
        }
    }
    // Each half reports which connections are broken.
    let (of_w1, of_w2) = tokio::join!(unreached(&w1), unreached(&w2));
    let in_order = |mut names: [&str; 3]| {
        names.sort_unstable();
        names.map(str::to_owned).to_vec()
    };
    assert_eq!((of_w1, of_w2), (in_order(far_from_first), in_order(far_from_second)));
    let w3 = join(&c2, "w3", "worker").await;
    all_see("the newcomer", &[&c2, &w2, &g2], &["w3"], &alive).await;
    let late = c2.admin.issue("ci", &["demo.*"]).await.expect("issued");
    serves(&certificates, &w3, "g2", &late).await;
    c1.admin.revoke(What::Token(leaked.clone())).await.expect("revoked");
    for (hosts, verdict) in [(first, "revoked"), (second, "")] {
        for host in hosts {
            host.admin.awaits_verdict(&leaked, verdict).await;
        }
    }
    println!("cut for {:?}: both halves call, verify, issue, revoke and enrol", cut.elapsed());

    // The repair.
    halves_do(&["restore"]);
    let everybody = [&everybody[..], &[&w3]].concat();
    let names = [&names[..], &["w3"]].concat();
    let healed = all_see("all to find each other", &everybody, &names, &alive).await;
    println!("restored: all nodes see each other alive after {healed:?}");
    let restored = Instant::now();
    for host in &everybody {
        host.admin.awaits_verdict(&leaked, "revoked").await;
        host.admin.awaits_verdict(&late, "").await;
        host.admin.awaits_verdict(&token, "").await;
        for provider in ["g1", "g2"] {
            host.admin.awaits_provider("demo.v1.Greeter/SayHello", provider).await;
        }
    }
    println!("restored: all nodes know what changed in either half {:?} later", restored.elapsed());
    for entry in [&w1, &w2] {
        // A provider that was slow or unreachable a moment ago gets fewer calls at first.
        let mut greeted = BTreeSet::new();
        within(HEAL, "calls at both providers", async || {
            let calls = join_all((0..20).map(|_| entry.admin.hello("world"))).await;
            greeted.extend(calls.into_iter().map(|reply| reply.expect("greeted").node));
            if greeted.iter().eq(["g1", "g2"]) { Ok(()) } else { Err(format!("{greeted:?}")) }
        })
        .await;
    }
    for host in &everybody {
        let mut now = epochs(host).await;
        now.remove("w3");
        assert_eq!(now, before, "no node has started anew");
    }
}
