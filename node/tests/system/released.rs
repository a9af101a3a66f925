//! The compatibility promises (docs/upgrading.md), against what the released commit wrote into `tests/released`.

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

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(name)
}

fn read(name: &str) -> String {
    fs::read_to_string(fixture(name)).expect("a fixture")
}

fn run(command: &mut Command) -> String {
    let output = command.output().expect("started");
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

/// Starts a node on a copy of its released files, at the time of their writing. It has no peers that could repair a loss.
async fn start(name: &str) -> (TestNode, reqwest::Client, TempDir) {
    let home = tempfile::tempdir().expect("a directory");
    let path = |file| home.path().join(file).display().to_string();
    run(Command::new("cp").arg("-rT").arg(fixture(name)).arg(home.path()));
    run(Command::new("chmod").args(["-R", "go="]).arg(home.path()));
    let now = i128::from(UNIX_EPOCH.elapsed().expect("after 1970").as_secs());
    let age = now - read("written_at.txt").trim().parse::<i128>().expect("seconds");
    let options = ["-shared", "-fPIC", &format!("-DAGE_SECONDS={age}"), "-o", &path("sandbox.so")];
    run(Command::new("cc").args(options).arg(fixture("../system/released/sandbox.c")));
    let config = NodeConfig::new(home.path(), name)
        .set("state_directory", &path("state"))
        .set("listen_socket", &path("socket"))
        .variable("LD_PRELOAD", &path("sandbox.so"));
    let http = reqwest::Client::builder().no_proxy().unix_socket(path("socket")).build().expect("a client");
    (TestNode::start(Binary::Node, config).await, http, home)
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
    for name in ["c1", "c2", "w1"] {
        let (node, http, home) = start(name).await;
        let exchanges: Vec<Value> = serde_json::from_str(&read(&format!("{name}/responses.json"))).unwrap();
        assert!(exchanges.len() >= 5);
        for released in exchanges {
            let request = json!({"jsonrpc": "2.0", "id": 1, "method": released["method"], "params": released["params"]});
            let now: Value =
                http.post("http://localhost/rpc").json(&request).send().await.unwrap().json().await.unwrap();
            assert!(covers(&now["result"], &released["result"]), "{name}: {now:#} instead of {released:#}");
        }
        // What no response shows: the members, and the rotation that waits for w1.
        for file in fs::read_dir(fixture(name).join("state")).unwrap().map(Result::unwrap) {
            let now = fs::read(home.path().join("state").join(file.file_name())).expect("not moved aside");
            if matches!(
                file.file_name().to_str(),
                Some("gossip_state.json" | "ca_rotation.json" | "trust_bundle.json")
            ) {
                let now: Value = serde_json::from_slice(&now).unwrap();
                let mut released: Value = serde_json::from_slice(&fs::read(file.path()).unwrap()).unwrap();
                let epoch = released.as_object_mut().unwrap().remove("epoch");
                assert!(epoch.is_none_or(|epoch| now["epoch"].as_u64() > epoch.as_u64()));
                assert!(covers(&now, &released), "{name}: {now:#} instead of {released:#}");
            }
        }
        assert!(!node.log().contains("ERROR") && !node.log().contains("damaged"), "{}", node.log());
    }
}

#[tokio::test]
async fn metrics_routes_flags_and_configuration_keys_remain() {
    let (_node, http, _home) = start("w1").await;
    let get =
        async |path| http.get(format!("http://localhost{path}")).send().await.unwrap().text().await.unwrap();
    let metrics = get("/metrics").await;
    for metric in read("metrics.txt").lines() {
        assert!(metrics.contains(&format!("# TYPE {metric}\n")), "{metric}");
    }
    let api: Value = serde_json::from_str(&get("/openapi.json").await).unwrap();
    for (method, path) in read("routes.txt").lines().map(|line| line.split_once(' ').unwrap()) {
        assert!(api["paths"][path][method].is_object(), "{method} {path}");
    }
    let help = run(Command::new(env!("CARGO_BIN_EXE_p2p-node")).arg("--help"));
    for flag in read("flags.txt").lines() {
        assert!(help.split([' ', ',', '\n']).any(|word| word == flag), "{flag}");
    }
    let with = |yaml: &str| Config::from_yaml(&format!("node_id: a\n{yaml}"), "test").unwrap();
    let changed = with(&read("defaults.yaml")).differences(&with(""));
    assert!(changed.is_empty(), "{changed:?}");
}

#[test]
fn protobuf_definitions_only_grow() {
    let released = DescriptorPool::decode(&*fs::read(fixture("protos.binpb")).unwrap()).unwrap();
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
