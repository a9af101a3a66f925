//! The compatibility promises (docs/upgrading.md), against what the released commits wrote into `tests/released`.

#[rustfmt::skip]
mod paths;

use crate::support::{Binary, NodeConfig, TestNode};
use p2p_node::config::Config;
use prost_reflect::{DescriptorPool, FieldDescriptor, MethodDescriptor};
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::UNIX_EPOCH,
};
use tempfile::TempDir;

/// Its interface includes those of the releases before it.
const LATEST: &str = "c16daf84";
const RELEASES: [&str; 10] = [
    "f5b34c1", "14e6974", "6daf612", "38bfc5d3", "8425918a", "3cfdbcd8", "17c2f31c", "eab7b9d7", "877ef9a4",
    LATEST,
];

/// `first` and the releases after it.
fn since(first: &str) -> &[&str] {
    &RELEASES[RELEASES.iter().position(|release| *release == first).expect("a release")..]
}

fn fixture(release: &str, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(release).join(name)
}

fn read(release: &str, name: &str) -> String {
    fs::read_to_string(fixture(release, name)).expect("a fixture")
}

fn run(command: &mut Command) -> String {
    let output = command.output().expect("started");
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

/// Starts a node on a copy of its released files, at the time of their writing. It has no peers that could repair a loss.
async fn start(release: &str, name: &str) -> (TestNode, reqwest::Client, TempDir) {
    start_without(release, name, &[]).await
}

async fn start_without(release: &str, name: &str, lost: &[&str]) -> (TestNode, reqwest::Client, TempDir) {
    let home = tempfile::tempdir().expect("a directory");
    let path = |file| home.path().join(file).display().to_string();
    run(Command::new("cp").arg("-rT").arg(fixture(release, name)).arg(home.path()));
    run(Command::new("chmod").args(["-R", "go="]).arg(home.path()));
    for file in lost {
        fs::remove_file(home.path().join(file)).expect("a fixture");
    }
    let now = i128::from(UNIX_EPOCH.elapsed().expect("after 1970").as_secs());
    let age = now - read(release, "written_at.txt").trim().parse::<i128>().expect("seconds");
    let options = ["-shared", "-fPIC", &format!("-DAGE_SECONDS={age}"), "-o", &path("sandbox.so")];
    run(Command::new("cc").args(options).arg(fixture("..", "system/released/sandbox.c")));
    let config = NodeConfig::new(home.path(), name)
        .set("state_directory", &path("state"))
        .set("listen_socket", &path("socket"))
        .variable("LD_PRELOAD", &path("sandbox.so"));
    let http = reqwest::Client::builder().no_proxy().unix_socket(path("socket")).build().expect("a client");
    (TestNode::start(Binary::Node, config).await, http, home)
}

async fn call(http: &reqwest::Client, method: &str, params: &Value) -> Value {
    let request = json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": params});
    let response = http.post("http://localhost/rpc").json(&request).send().await.expect("a response");
    response.json().await.expect("JSON")
}

/// Whether `now` equals `released`, apart from added fields.
fn covers(now: &Value, released: &Value) -> bool {
    match (now, released) {
        (Value::Object(_), Value::Object(fields)) => {
            fields.iter().all(|(name, value)| covers(&now[name], value))
        }
        (Value::Array(now), Value::Array(items)) => {
            now.len() == items.len() && now.iter().zip(items).all(|(a, b)| covers(a, b))
        }
        _ => now == released,
    }
}

#[tokio::test]
async fn state_files_and_journals_open_whole() {
    for (release, name) in RELEASES.into_iter().flat_map(|it| [(it, "c1"), (it, "c2"), (it, "w1")]) {
        let (node, http, home) = start(release, name).await;
        let exchanges: Vec<Value> =
            serde_json::from_str(&read(release, &format!("{name}/responses.json"))).unwrap();
        assert!(exchanges.len() >= 5);
        for released in exchanges {
            let now = call(&http, released["method"].as_str().unwrap(), &released["params"]).await;
            assert!(covers(&now["result"], &released["result"]), "{name}: {now:#} instead of {released:#}");
        }
        // What no response shows: the members, the settings of registrations, and the rotation that waits for w1.
        for file in fs::read_dir(fixture(release, name).join("state")).unwrap().map(Result::unwrap) {
            let now = fs::read(home.path().join("state").join(file.file_name())).expect("not moved aside");
            if matches!(
                file.file_name().to_str(),
                Some(
                    "gossip_state.json"
                        | "ca_rotation.json"
                        | "trust_bundle.json"
                        | "service_state.json"
                        | ".file_names.json"
                )
            ) {
                let now: Value = serde_json::from_slice(&now).unwrap();
                let mut released: Value = serde_json::from_slice(&fs::read(file.path()).unwrap()).unwrap();
                let epoch = released.as_object_mut().unwrap().remove("epoch");
                assert!(epoch.is_none_or(|epoch| now["epoch"].as_u64() > epoch.as_u64()));
                // The start for which the expected and the stopped members hold.
                for key in ["expected_in", "stopped_in"] {
                    let start = released.as_object_mut().unwrap().remove(key);
                    assert!(start.is_none() || now[key] == now["epoch"]);
                }
                // A stopped member gets its `member_absent_after` anew at each start.
                for (node, member) in
                    released.get_mut("stopped").and_then(Value::as_object_mut).into_iter().flatten()
                {
                    let since = member.as_object_mut().unwrap().remove("down_since").unwrap();
                    assert!(now["stopped"][node]["down_since"].as_u64() >= since.as_u64());
                }
                assert!(covers(&now, &released), "{name}: {now:#} instead of {released:#}");
            }
        }
        assert!(!node.log().contains("ERROR") && !node.log().contains("damaged"), "{}", node.log());
    }
}

#[tokio::test]
async fn the_stored_policy_is_enforced_and_the_one_before_it_can_be_restored() {
    for release in since("14e6974") {
        let (_node, http, _home) = start(release, "c1").await;
        // The workload runs on other nodes.
        for (principal, allowed) in [("workload:orders", false), ("alice", true), ("bob", false)] {
            let params = json!({"method": "shop.Orders/Get", "principal": principal});
            let explained = call(&http, "p2p.v1.PolicyService/Explain", &params).await;
            assert_eq!(explained["result"]["allowed"], allowed, "{explained:#}");
        }
        let rollback = json!({"baseVersion": 2, "rollback": true});
        let applied = call(&http, "p2p.v1.PolicyService/ApplyPolicy", &rollback).await;
        assert_eq!(applied["result"]["document"], "default: allow\n", "{applied:#}");
    }
}

#[tokio::test]
async fn a_stored_rule_for_an_http_service_is_enforced() {
    for release in since("38bfc5d3") {
        let (_node, http, _home) = start(release, "c1").await;
        // `others:default` leaves bob to the default, which denies.
        for (principal, allowed) in [("alice", true), ("bob", false)] {
            let params = json!({"method": "shop-api/GET", "principal": principal});
            let explained = call(&http, "p2p.v1.PolicyService/Explain", &params).await;
            assert_eq!(explained["result"]["allowed"], allowed, "{explained:#}");
        }
    }
}

#[tokio::test]
async fn either_marker_keeps_a_node_closed_that_has_lost_its_policy() {
    for release in since("6daf612") {
        for marker in ["state/policy_held", "c1_cert.pem.policy_held"] {
            let (mut node, _http, _home) = start_without(release, "c1", &["state/policy.json", marker]).await;
            node.logs("it has held one, but policy.json is missing").await;
        }
    }
}

#[tokio::test]
async fn stopped_members_retirements_and_the_mark_of_a_join_still_count() {
    for release in since("eab7b9d7") {
        let (_node, http, _home) = start(release, "w1").await;
        let listed = call(&http, "p2p.v1.ClusterService/ListNodes", &json!({})).await;
        let member =
            |name| listed["result"]["nodes"].as_array().unwrap().iter().find(|it| it["nodeId"] == name);
        assert_eq!(member("w1").unwrap()["ephemeral"], true, "{listed:#}");
        assert_eq!(member("resting").unwrap()["state"], "MEMBER_STATE_LEFT", "{listed:#}");
        assert_eq!(member("spot"), None);
    }
}

#[tokio::test]
async fn a_node_that_joined_as_permanent_still_keeps_its_name() {
    for release in since("877ef9a4") {
        assert!(p2p_node::persist::marks::has_joined_as_permanent(&fixture(release, "c2/state")));
        let (_node, _http, home) = start(release, "c1").await;
        let stored = fs::read(home.path().join("state/gossip_state.json")).unwrap();
        let stored: Value = serde_json::from_slice(&stored).unwrap();
        assert_eq!(stored["stopped"]["resting"]["keeps_name"], true, "{stored:#}");
    }
}

#[tokio::test]
async fn a_token_has_the_right_that_it_was_issued_with_and_no_other() {
    let acts = [
        ("view", "p2p.v1.SystemService/GetInfo", json!({}), 200),
        // This node does not provide the service.
        ("deploy", "p2p.v1.RegistryService/EndStreams", json!({"name": "shop-api"}), 404),
        ("policy", "p2p.v1.PolicyService/CheckPolicy", json!({"document": "default: allow"}), 200),
    ];
    for release in since("877ef9a4") {
        let tokens: Value = serde_json::from_str(&read(release, "rights.json")).unwrap();
        let (_node, http, _home) = start(release, "c1").await;
        for (right, token) in tokens.as_object().unwrap() {
            for (needed, method, params, admitted) in &acts {
                let post =
                    http.post(format!("http://localhost/{method}")).bearer_auth(token.as_str().unwrap());
                let status = post.json(params).send().await.unwrap().status();
                let expected = if right == needed { *admitted } else { 403 };
                assert_eq!(status, expected, "{method} with --{right}");
            }
        }
    }
}

#[tokio::test]
async fn health_settings_and_the_time_of_a_drain_are_kept() {
    for release in since("c16daf84") {
        let stored: Value = serde_json::from_str(&read(release, "w1/state/service_state.json")).unwrap();
        let stored = &stored["services"];
        assert_eq!(stored["shop-web"]["registration"]["options"]["health_host"], "shop.example");
        assert_eq!(stored["db.search"]["registration"]["options"]["fence"], "false");

        let (_node, http, _home) = start(release, "w1").await;
        let listed = call(&http, "p2p.v1.RegistryService/ListServices", &json!({})).await;
        let upstream = |name: &str| {
            let services = listed["result"]["services"].as_array().unwrap();
            services.iter().find(|service| service["name"] == name).unwrap()["upstreams"][0].clone()
        };
        assert_eq!(upstream("shop-web")["healthTimeoutMs"], "4000");
        let since: prost_types::Timestamp =
            upstream("shop.Prices")["since"].as_str().unwrap().parse().unwrap();
        assert_eq!(since.seconds, stored["shop.Prices"]["since"]);
    }
}

#[tokio::test]
async fn known_services_keep_their_last_provider() {
    for release in since("14e6974") {
        let (_node, http, _home) = start(release, "c1").await;
        for method in ["shop.Orders/Get", "shop.v2.Carts/Get"] {
            let response = call(&http, method, &json!({})).await;
            assert!(response["error"]["message"].as_str().unwrap().contains("w1 is down"), "{response:#}");
        }
    }
}

#[tokio::test]
async fn metrics_routes_flags_and_configuration_keys_remain() {
    let (_node, http, _home) = start(LATEST, "w1").await;
    let get =
        async |path| http.get(format!("http://localhost{path}")).send().await.unwrap().text().await.unwrap();
    let metrics = get("/metrics").await;
    for metric in read(LATEST, "metrics.txt").lines() {
        assert!(metrics.contains(&format!("# TYPE {metric}\n")), "{metric}");
    }
    let api: Value = serde_json::from_str(&get("/openapi.json").await).unwrap();
    for (method, path) in read(LATEST, "routes.txt").lines().map(|line| line.split_once(' ').unwrap()) {
        assert!(api["paths"][path][method].is_object(), "{method} {path}");
    }
    let help = run(Command::new(env!("CARGO_BIN_EXE_p2p-node")).arg("--help"));
    for flag in read(LATEST, "flags.txt").lines() {
        assert!(help.split([' ', ',', '\n']).any(|word| word == flag), "{flag}");
    }
    let with = |yaml: &str| Config::from_yaml(&format!("node_id: a\n{yaml}"), "test").unwrap();
    let changed = with(&read(LATEST, "defaults.yaml")).differences(&with(""));
    assert!(changed.is_empty(), "{changed:?}");
}

fn released_protos() -> DescriptorPool {
    DescriptorPool::decode(&*fs::read(fixture(LATEST, "protos.binpb")).expect("a fixture"))
        .expect("descriptors")
}

/// Rust callers build requests in full, and an older node would ignore a new field. A request that needs more gets a new method.
#[test]
fn released_requests_gain_no_fields() {
    let (released, now) = (released_protos(), DescriptorPool::decode(p2p_proto::DESCRIPTORS).unwrap());
    let methods: Vec<_> =
        released.services().flat_map(|service| service.methods().collect::<Vec<_>>()).collect();
    let requests: Vec<_> =
        methods.iter().map(MethodDescriptor::input).filter(|it| it.name().ends_with("Request")).collect();
    assert!(requests.len() > 30);
    for request in requests {
        let fields = now.get_message_by_name(request.full_name()).map(|it| it.fields().len());
        assert_eq!(fields, Some(request.fields().len()), "{}", request.full_name());
    }
}

#[test]
fn protobuf_definitions_only_grow() {
    let released = released_protos();
    let now = DescriptorPool::decode(p2p_proto::DESCRIPTORS).unwrap();
    let field = |it: FieldDescriptor| {
        format!("{} {} {:?} {:?}", it.full_name(), it.number(), it.cardinality(), it.kind())
    };
    let method = |it: MethodDescriptor| {
        let streams = (it.is_client_streaming(), it.is_server_streaming());
        format!("{} {} {} {streams:?}", it.full_name(), it.input().full_name(), it.output().full_name())
    };
    let [released, now] = [released, now].map(|pool| {
        let mut all = Vec::new();
        pool.all_messages().for_each(|message| all.extend(message.fields().map(field)));
        pool.services().for_each(|service| all.extend(service.methods().map(method)));
        pool.all_enums()
            .for_each(|it| all.extend(it.values().map(|it| format!("{} {}", it.full_name(), it.number()))));
        all
    });
    assert!(released.len() > 300);
    assert_eq!(released.iter().find(|definition| !now.contains(definition)), None);
}

#[tokio::test]
async fn log_filters_keep_the_released_module_paths() {
    let filtered = |config: NodeConfig| config.set("log_level", "p2p_node::app=info,p2p_node::gossip=debug");
    let mut cluster = crate::support::Cluster::start_with(filtered).await;
    let line = cluster.c1.logs("gossip stream open").await;
    assert!(line.contains("DEBUG p2p_node::gossip::task::links:"), "{line}");
}
