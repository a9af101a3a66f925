//! The compatibility promises (docs/upgrading.md), against what the released commits wrote into `tests/released`.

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

/// The release whose flags, keys, routes, metrics and Protobuf definitions must remain.
const LATEST: &str = "932bf4c7";
const RELEASES: [&str; 12] = [
    "f5b34c1", "14e6974", "6daf612", "38bfc5d3", "8425918a", "3cfdbcd8", "17c2f31c", "eab7b9d7", "877ef9a4",
    "c16daf84", "37f04bd1", LATEST,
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
    start_with(release, name, |_| {}, NO_PORTS).await
}

/// The `policy_listener_ports` of a node that ignores the policy's listeners. Tests run side by side, and share the ports.
const NO_PORTS: &str = "[]";

async fn start_with(
    release: &str,
    name: &str,
    change_files: impl FnOnce(&Path),
    listener_ports: &str,
) -> (TestNode, reqwest::Client, TempDir) {
    let home = tempfile::tempdir().expect("a directory");
    let path = |file| home.path().join(file).display().to_string();
    run(Command::new("cp").arg("-rT").arg(fixture(release, name)).arg(home.path()));
    change_files(home.path());
    run(Command::new("chmod").args(["-R", "go="]).arg(home.path()));
    let now = i128::from(UNIX_EPOCH.elapsed().expect("after 1970").as_secs());
    let age = now - read(release, "written_at.txt").trim().parse::<i128>().expect("seconds");
    let options = ["-shared", "-fPIC", &format!("-DAGE_SECONDS={age}"), "-o", &path("sandbox.so")];
    run(Command::new("cc").args(options).arg(fixture("..", "system/released/sandbox.c")));
    let config = NodeConfig::new(home.path(), name)
        .set("state_directory", &path("state"))
        .set("listen_socket", &path("socket"))
        .set("policy_listener_ports", listener_ports)
        .variable("LD_PRELOAD", &path("sandbox.so"));
    let http = reqwest::Client::builder().no_proxy().unix_socket(path("socket")).build().expect("a client");
    (TestNode::start(Binary::Node, config).await, http, home)
}

async fn call(http: &reqwest::Client, method: &str, params: &Value) -> Value {
    let request = json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": params});
    let response = http.post("http://localhost/rpc").json(&request).send().await.expect("a response");
    response.json().await.expect("JSON")
}

/// Whether `now` equals `released`, apart from added fields, and from `PolicyInfo.outdated`, which was never stored.
fn covers(now: &Value, released: &Value) -> bool {
    match (now, released) {
        (Value::Object(_), Value::Object(fields)) => {
            fields.iter().all(|(name, value)| name == "outdated" || covers(&now[name], value))
        }
        (Value::Array(now), Value::Array(items)) => {
            now.len() == items.len() && now.iter().zip(items).all(|(a, b)| covers(a, b))
        }
        _ => now == released,
    }
}

#[tokio::test]
async fn state_files_and_journals_open_whole() {
    for (release, name) in
        RELEASES.into_iter().flat_map(|release| [(release, "c1"), (release, "c2"), (release, "w1")])
    {
        let (node, http, home) = start(release, name).await;
        let exchanges: Vec<Value> =
            serde_json::from_str(&read(release, &format!("{name}/responses.json"))).unwrap();
        assert!(exchanges.len() >= 5);
        for released in exchanges {
            let now = call(&http, released["method"].as_str().unwrap(), &released["params"]).await;
            assert!(covers(&now["result"], &released["result"]), "{name}: {now:#} instead of {released:#}");
        }
        // State that no response contains: the members, the settings of registrations, and the rotation that waits for w1.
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
async fn the_stored_policy_declares_its_listeners() {
    let declared = json!([
        {"listen": "127.0.0.1:25432", "service": "db.orders", "protocol": "tcp", "fromPolicy": true},
        {"listen": "127.0.0.2:28080", "service": "shop-api", "protocol": "http", "fromPolicy": true},
        {"listen": "127.0.0.1:28000", "namespace": "staging", "protocol": "grpc", "fromPolicy": true},
    ]);
    for release in since("37f04bd1") {
        let listeners = listeners(release, OTHER_PORTS, "127.0.0.1:28000").await;
        assert!(covers(&json!(listeners[..3]), &declared), "{listeners:#?}");
    }
}

/// Outside these ports, the node lists a listener of the policy without binding its port.
const OTHER_PORTS: &str = "[10000-19999]";

/// The listeners of w1, once its log has `last_address`.
async fn listeners(release: &str, listener_ports: &str, last_address: &str) -> Vec<Value> {
    let (mut node, http, _home) = start_with(release, "w1", |_| {}, listener_ports).await;
    node.logs(last_address).await;
    let stats = call(&http, "p2p.v1.InsightService/GetNodeStats", &json!({})).await;
    stats["result"]["listeners"].as_array().expect("listeners").clone()
}

#[tokio::test]
async fn named_listeners_keep_their_names_and_addresses() {
    let declared = json!([
        {"name": "db.cache.p2p.internal", "listen": "127.189.110.179:28001", "protocol": "tcp"},
        {"name": "shop-web.p2p.internal", "protocol": "http"},
    ]);
    for release in since("932bf4c7") {
        let listeners = listeners(release, OTHER_PORTS, "127.0.0.1:29200").await;
        assert!(covers(&json!(listeners[3..5]), &declared), "{listeners:#?}");
    }
}

#[tokio::test]
async fn a_port_that_another_program_had_is_still_not_taken() {
    for release in since("932bf4c7") {
        let listeners = listeners(release, "[29200]", "127.0.0.1:29200").await;
        let taken = listeners.iter().find(|listener| listener["service"] == "db.search").unwrap();
        assert_eq!(taken["open"], false, "{taken:#}");
        assert!(taken["problem"].as_str().unwrap().contains("another program"), "{taken:#}");
    }
}

/// The entry of the service `name` in the node's list.
async fn service(http: &reqwest::Client, name: &str) -> Value {
    let listed = call(http, "p2p.v1.RegistryService/ListServices", &json!({})).await;
    let services = listed["result"]["services"].as_array().expect("services");
    services.iter().find(|service| service["name"] == name).expect("listed").clone()
}

#[tokio::test]
async fn database_schemes_and_source_addresses_are_preserved() {
    for release in since("932bf4c7") {
        let (_node, http, _home) = start(release, "w1").await;
        for scheme in ["postgres", "mysql", "redis", "memcached", "amqp"] {
            assert_eq!(service(&http, &format!("db.{scheme}")).await["upstreams"][0]["database"], scheme);
        }
        assert_eq!(service(&http, "db.local").await["upstreams"][0]["sourceAddress"], "127.0.0.1");
    }
}

#[tokio::test]
async fn services_find_the_schema_that_is_stored_once() {
    const FILE: &str = "state/service_state.json";
    for release in since("932bf4c7") {
        let (_node, http, _home) = start(release, "w1").await;
        for name in ["shop.Invoices", "shop.Refunds"] {
            assert_eq!(service(&http, name).await["upstreams"][0]["url"], "http://127.0.0.1:8007");
        }

        // They are listed only because they have found it.
        let lose_schema = |home: &Path| {
            let mut stored: Value = serde_json::from_slice(&fs::read(home.join(FILE)).unwrap()).unwrap();
            stored["descriptor_sets"] = json!({});
            fs::write(home.join(FILE), stored.to_string()).unwrap();
        };
        let (mut node, _http, _home) = start_with(release, "w1", lose_schema, NO_PORTS).await;
        assert!(node.logs("a registered service is unreadable").await.contains("shop.Invoices"));
    }
}

#[tokio::test]
async fn a_saved_lease_still_drains() {
    for release in since("932bf4c7") {
        let with_lease = |home: &Path| {
            let saved = fixture(release, "service_state_with_lease.json");
            fs::copy(saved, home.join("state/service_state.json")).unwrap();
        };
        let (_node, http, _home) = start_with(release, "w1", with_lease, NO_PORTS).await;
        let lease = json!({"names": ["shop-files"], "id": "7"});
        let response = call(&http, "p2p.v1.RegistryService/Lease", &lease).await;
        assert_eq!(response["result"]["phase"], "LEASE_PHASE_DRAINING", "{response:#}");
    }
}

#[tokio::test]
async fn either_marker_keeps_a_node_closed_that_has_lost_its_policy() {
    for release in since("6daf612") {
        for marker in ["state/policy_held", "c1_cert.pem.policy_held"] {
            let lose_files = |home: &Path| {
                fs::remove_file(home.join("state/policy.json")).unwrap();
                fs::remove_file(home.join(marker)).unwrap();
            };
            let (mut node, _http, _home) = start_with(release, "c1", lose_files, NO_PORTS).await;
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
            |name| listed["result"]["nodes"].as_array().unwrap().iter().find(|node| node["nodeId"] == name);
        assert_eq!(member("w1").unwrap()["ephemeral"], true, "{listed:#}");
        assert_eq!(member("resting").unwrap()["state"], "MEMBER_STATE_LEFT", "{listed:#}");
        assert_eq!(member("spot"), None);
    }
}

#[tokio::test]
async fn a_node_that_joined_as_permanent_still_keeps_its_name() {
    for release in since("877ef9a4") {
        assert!(p2p_persist::marks::has_joined_as_permanent(&fixture(release, "c2/state")));
        let (_node, _http, home) = start(release, "c1").await;
        let stored = fs::read(home.path().join("state/gossip_state.json")).unwrap();
        let stored: Value = serde_json::from_slice(&stored).unwrap();
        assert_eq!(stored["stopped"]["resting"]["keeps_name"], true, "{stored:#}");
    }
}

#[tokio::test]
async fn a_token_has_the_right_that_it_was_issued_with_and_no_other() {
    let calls = [
        ("view", "p2p.v1.SystemService/GetInfo", json!({}), 200),
        // This node does not provide the service.
        ("deploy", "p2p.v1.RegistryService/EndStreams", json!({"name": "shop-api"}), 404),
        ("policy", "p2p.v1.PolicyService/CheckPolicy", json!({"document": "default: allow"}), 200),
    ];
    for release in since("877ef9a4") {
        let tokens: Value = serde_json::from_str(&read(release, "rights.json")).unwrap();
        let (_node, http, _home) = start(release, "c1").await;
        for (right, token) in tokens.as_object().unwrap() {
            for (needed, method, params, admitted) in &calls {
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
async fn health_settings_and_the_time_of_a_drain_are_preserved() {
    for release in since("c16daf84") {
        let stored: Value = serde_json::from_str(&read(release, "w1/state/service_state.json")).unwrap();
        let stored = &stored["services"];
        assert_eq!(stored["shop-web"]["registration"]["options"]["health_host"], "shop.example");
        assert_eq!(stored["db.search"]["registration"]["options"]["fence"], "false");

        let (_node, http, _home) = start(release, "w1").await;
        assert_eq!(service(&http, "shop-web").await["upstreams"][0]["healthTimeoutMs"], "4000");
        let drained = service(&http, "shop.Prices").await;
        let since: prost_types::Timestamp =
            drained["upstreams"][0]["since"].as_str().unwrap().parse().unwrap();
        assert_eq!(since.seconds, stored["shop.Prices"]["since"]);
    }
}

#[tokio::test]
async fn known_services_keep_their_last_provider() {
    for release in since("14e6974") {
        // The stored policy denies shop.v2.Carts, and a denied caller learns nothing about providers.
        let remove_policy = |home: &Path| {
            for file in [
                "state/policy.json",
                "state/policy_held",
                "state/policy_history.json",
                "c1_cert.pem.policy_held",
            ] {
                std::fs::remove_file(home.join(file)).ok();
            }
        };
        let (_node, http, _home) = start_with(release, "c1", remove_policy, NO_PORTS).await;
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
    let changed: Vec<&str> = changed.iter().map(|key| key.name).collect();
    assert_eq!(changed, [""; 0], "each new default needs an upgrade step in the changelog");
}

/// Whether `now` has removed the field and reserved its number, so that no later field can take the number.
fn is_reserved(field: &FieldDescriptor, now: &DescriptorPool) -> bool {
    let Some(message) = now.get_message_by_name(field.parent_message().full_name()) else { return false };
    message.reserved_ranges().any(|numbers| numbers.contains(&field.number()))
}

/// One line for each field, method and enum value of `pool`, except the fields that are reserved `now`.
fn definitions(pool: &DescriptorPool, now: &DescriptorPool) -> Vec<String> {
    let mut lines = Vec::new();
    for message in pool.all_messages() {
        for field in message.fields().filter(|field| !is_reserved(field, now)) {
            let (name, number) = (field.full_name(), field.number());
            lines.push(format!("{name} {number} {:?} {:?}", field.cardinality(), field.kind()));
        }
    }
    for service in pool.services() {
        lines.extend(service.methods().map(|method| signature(&method)));
    }
    for enumeration in pool.all_enums() {
        lines.extend(enumeration.values().map(|value| format!("{} {}", value.full_name(), value.number())));
    }
    lines
}

fn signature(method: &MethodDescriptor) -> String {
    let streams = (method.is_client_streaming(), method.is_server_streaming());
    format!(
        "{} {} {} {streams:?}",
        method.full_name(),
        method.input().full_name(),
        method.output().full_name()
    )
}

#[test]
fn protobuf_definitions_only_grow() {
    let released_pool = DescriptorPool::decode(&*fs::read(fixture(LATEST, "protos.binpb")).unwrap()).unwrap();
    let pool = DescriptorPool::decode(p2p_proto::DESCRIPTORS).unwrap();
    let released = definitions(&released_pool, &pool);
    let now = definitions(&pool, &pool);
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
