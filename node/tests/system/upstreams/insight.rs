//! Findings, statistics, taps and the access log, and the requests that only coordinators may send to a member.

use super::{
    calls::{HELLO, two_nodes},
    policy::apply,
    process::{GREETER, Kind, Process},
};
use crate::support::{Binary, Certificates, Client, TIMEOUT, TestNode, eventually};
use p2p_proto::v1::{
    CallRecord, CallRequest, ControlServiceRequest, GetStatsRequest, ServiceState, SetServiceStateRequest,
    StatsRow, TapRequest, TapResponse, call_request::Payload, insight_service_client::InsightServiceClient,
    registry_service_client::RegistryServiceClient, rpc_service_client::RpcServiceClient,
    tap_response::Event,
};
use p2p_testkit::reserve_address;
use serde_json::Value;
use std::{
    assert_matches,
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::{Code, Streaming};

pub(super) async fn rows(client: &Client, grouping: &str) -> BTreeMap<String, StatsRow> {
    let stats = InsightServiceClient::new(client.channel.clone()).get_stats(GetStatsRequest::default()).await;
    let rows = stats.expect("statistics").into_inner().rows.into_iter();
    rows.filter(|row| row.by == grouping).map(|row| (row.name.clone(), row)).collect()
}

async fn next(tap: &mut Streaming<TapResponse>) -> Event {
    let response = tokio::time::timeout(TIMEOUT, tap.message()).await.expect("in time").expect("no error");
    response.and_then(|response| response.event).expect("an event")
}

pub(super) async fn next_call(tap: &mut Streaming<TapResponse>) -> CallRecord {
    match next(tap).await {
        Event::Call(call) => call,
        other @ (Event::Missed(_) | Event::Notice(_)) => panic!("{other:?}"),
    }
}

/// The instance `blue` at w1, with an admin at c1 and one at w1.
async fn blue(certificates: &Certificates) -> (Process, [TestNode; 2], [Client; 2]) {
    let process = Process::start("blue", Kind::default()).await;
    let services = format!("[{{name: {GREETER}, instance: blue, upstream: '{}'}}]", process.url());
    let (c1, w1) = two_nodes(certificates, &services).await;
    let admins = [certificates.client(&c1, "admin").await, certificates.client(&w1, "admin").await];
    admins[0].awaits_provider(HELLO, "w1").await;
    (process, [c1, w1], admins)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_call_counts_once_and_is_tapped_with_its_instance_and_who_gave_its_status() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (process, [_c1, w1], admins) = blue(&certificates).await;
    let mut insight = InsightServiceClient::new(admins[0].channel.clone());
    let mut tap = insight.tap(TapRequest::default()).await.unwrap().into_inner();
    for (admin, entry) in admins.iter().zip(["c1", "w1"]) {
        for (code, status) in [(None, "OK"), (Some(Code::NotFound), "NOT_FOUND"), (None, "OK")] {
            process.fail_with(code);
            assert_eq!(admin.hello("x").await.err().map(|status| status.code()), code);
            let call = next_call(&mut tap).await;
            let actual =
                [&call.entry_node, &call.method, &call.node, &call.instance, &call.status, &call.source];
            assert_eq!(actual, [entry, HELLO, "w1", "blue", status, "service"]);
            assert_eq!(process.last().get("p2p-call-id").unwrap(), &call.call_id);
        }
        let payload = Some(Payload::Json(r#"{"name": "x"}"#.to_owned()));
        let generic = CallRequest { method: HELLO.to_owned(), payload, ..CallRequest::default() };
        RpcServiceClient::new(admin.channel.clone()).call(generic).await.unwrap();
        let call = next_call(&mut tap).await;
        assert_eq!((&*call.method, &*call.instance, call.attempts), (HELLO, "blue", 1));
    }
    for (grouping, name) in [
        ("service", ""),
        ("method", "SayHello"),
        ("instance", "w1/blue"),
        ("caller", "spiffe://test/admin/admin"),
    ] {
        let row = &rows(&admins[1], grouping).await[name];
        assert_eq!(
            (row.calls, row.errors["NOT_FOUND"], row.failed, row.in_flight),
            (8, 2, 0, 0),
            "{grouping}"
        );
    }
    let sample = format!("p2p_upstream_requests_total{{service=\"{GREETER}@blue\",code=\"OK\"}}");
    admins[1].awaits_sample(&sample, 6.0).await;

    let _frozen = process.freeze().await;
    let in_flight =
        eventually("a call in flight", async || match rows(&admins[1], "service").await[""].in_flight {
            1 => Ok(()),
            other => Err(other.to_string()),
        });
    tokio::select! {
        ended = admins[0].hello("x") => panic!("{ended:?}"),
        _ = in_flight => {}
    }
    let call = next_call(&mut tap).await;
    assert_eq!([call.status, call.source], ["CANCELLED", "caller"]);

    w1.signal(rustix::process::Signal::KILL);
    assert_matches!(next(&mut tap).await, Event::Notice(text) if text.contains("w1"));
    admins[0].hello("x").await.unwrap_err();
    let call = next_call(&mut tap).await;
    assert_eq!([call.status, call.source], ["UNAVAILABLE", "node"]);
    let stats = insight.get_stats(GetStatsRequest::default()).await.unwrap().into_inner();
    assert_eq!(Vec::from_iter(stats.missing.keys()), ["w1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_admin_or_a_coordinator_taps_a_member_and_drains_its_service() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker", "w2:worker"]);
    let (_process, nodes, admins) = blue(&certificates).await;
    let mut drain = ControlServiceRequest::default();
    (drain.node_id, drain.name, drain.state) =
        ("w1".to_owned(), GREETER.to_owned(), ServiceState::Draining.into());
    for node in &nodes {
        let stolen = certificates.client(node, "w2").await.channel;
        let (mut insight, mut registry) =
            (InsightServiceClient::new(stolen.clone()), RegistryServiceClient::new(stolen));
        let refusals = [
            insight.tap(TapRequest::default()).await.map(drop),
            insight.tap_node(TapRequest::default()).await.map(drop),
            registry.control_service(drain.clone()).await.map(drop),
            registry.control_node_service(drain.clone()).await.map(drop),
        ];
        assert_eq!(refusals.map(|result| result.unwrap_err().code()), [Code::PermissionDenied; 4]);
    }
    let drained = RegistryServiceClient::new(admins[0].channel.clone()).control_service(drain).await.unwrap();
    assert_eq!(drained.into_inner().service.unwrap().upstreams[0].state(), ServiceState::Draining);
}

#[tokio::test(flavor = "multi_thread")]
async fn scrapes_of_other_members_use_up_no_rate_limit() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (_process, [mut c1, _w1], [admin, _]) = blue(&certificates).await;
    let limits = [
        ("rate_limit_enabled", "true"),
        ("rate_limit_metrics_requests", "1"),
        ("rate_limit_metrics_burst", "2"),
    ];
    c1.reloads(
        |config| limits.iter().fold(config, |config, (key, value)| config.set(key, value)),
        "reload: done",
    )
    .await;
    let (http, mut statuses) = (admin.http(true), Vec::new());
    for node in ["w1", "w1", "w1", "w1", "c1", "c1", "c1"] {
        statuses.push(http.get(admin.url(&format!("/metrics?node={node}"))).send().await.unwrap().status());
    }
    assert_eq!(statuses, [200, 200, 200, 200, 200, 200, 429]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_access_log_whose_directory_is_gone_refuses_no_reload() {
    let logs = tempfile::tempdir().unwrap();
    let certificates = Certificates::new(&["c1:coordinator"]);
    let config =
        certificates.config("c1").set("access_log", logs.path().join("access.jsonl").to_str().unwrap());
    let mut c1 = TestNode::start(Binary::Node, config).await;
    logs.close().unwrap();
    c1.reloads(|config| config.set("zone", "rack-1"), "reload: done").await;
    c1.logs("a part of the configuration is unavailable").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_access_log_follows_reloads_and_rotation() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (process, [mut c1, _w1], [admin, _]) = blue(&certificates).await;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("access.jsonl");
    let has_statuses = async |wanted: &[&str]| {
        process.fail_with(None);
        admin.hello("secret").await.unwrap();
        process.fail_with(Some(Code::NotFound));
        admin.hello("secret").await.unwrap_err();
        eventually("the lines", async || {
            let text = std::fs::read_to_string(&path).unwrap();
            assert!(!text.contains("secret"));
            let status = |line| serde_json::from_str::<Value>(line).unwrap_or_default()["status"].clone();
            let calls = text.lines().filter(|line| !line.contains("\"event\""));
            if Vec::from_iter(calls.map(status)) == wanted { Ok(()) } else { Err(text) }
        })
        .await;
    };
    c1.reloads(|config| config.set("access_log", "/no/such/directory/access.jsonl"), "the access log").await;
    c1.reloads(|config| config.set("access_log", path.to_str().unwrap()), "reload: done").await;
    has_statuses(&["OK", "NOT_FOUND"]).await;
    std::fs::rename(&path, directory.path().join("old")).unwrap();
    c1.reloads(|config| config.set("access_log_errors_only", "true"), "access_log_errors_only").await;
    has_statuses(&["NOT_FOUND"]).await;
}

/// Waits until each finding has one of these texts, in order.
async fn awaits_findings(client: &Client, texts: &[&str]) {
    eventually("the findings", async || {
        let stats =
            InsightServiceClient::new(client.channel.clone()).get_stats(GetStatsRequest::default()).await;
        let findings = stats.expect("statistics").into_inner().findings;
        let fits = findings.len() == texts.len()
            && findings.iter().zip(texts).all(|(finding, text)| finding.summary.contains(text));
        if fits { Ok(()) } else { Err(format!("{findings:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_that_admits_nobody_is_a_finding_and_a_metric_until_somebody_is_served() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (_process, [c1, _w1], [admin, at_worker]) = blue(&certificates).await;
    admin.hello("x").await.unwrap();
    apply(&admin, "access: [{methods: ['demo.*'], allow: [node]}]").await;
    for _ in 0..3 {
        assert_eq!(admin.hello("x").await.unwrap_err().code(), Code::PermissionDenied);
    }
    awaits_findings(&at_worker, &["demo.v1.Greeter has only denied callers"]).await;
    admin.awaits_sample(&format!("p2p_findings{{kind=\"all_denied\",service=\"{GREETER}\"}}"), 1.0).await;
    certificates.client(&c1, "c1").await.hello("x").await.unwrap();
    admin.hello("x").await.unwrap_err();
    awaits_findings(&at_worker, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_misspelled_listener_and_a_missing_primary_are_findings_but_a_standby_is_not() {
    let address = reserve_address();
    let agent = tokio::net::TcpListener::bind(address).await.unwrap();
    let has_primary = Arc::new(AtomicBool::new(false));
    let promoted = has_primary.clone();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = agent.accept().await {
            let mut request = [0; 1024];
            let length = stream.read(&mut request).await.unwrap_or_default();
            let passes = request[..length].starts_with(b"GET /a") && promoted.load(Ordering::Relaxed);
            let status = if passes { "200 OK" } else { "503 No" };
            stream.write_all(format!("HTTP/1.0 {status}\r\n\r\n").as_bytes()).await.ok();
        }
    });
    let [a, b] = ["a", "b"].map(|name| {
        let health = format!("health_url: 'http://{address}/{name}', health_interval: 100ms");
        format!("{{name: db.orders, instance: {name}, upstream: 'tcp://{address}', {health}}}")
    });
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, mut w1) = two_nodes(&certificates, &format!("[{a}, {b}]")).await;
    let admin = certificates.client(&c1, "admin").await;
    awaits_findings(&admin, &["db.orders has no provider: w1 fails"]).await;
    eventually("both instances in that finding", async || {
        let stats =
            InsightServiceClient::new(admin.channel.clone()).get_stats(GetStatsRequest::default()).await;
        let description = stats.unwrap().into_inner().findings.remove(0).what;
        if description.matches("HTTP 503").count() == 2 { Ok(()) } else { Err(description) }
    })
    .await;
    has_primary.store(true, Ordering::Relaxed);
    awaits_findings(&admin, &[]).await;
    let listeners = format!("[{{listen: '{}', service: db.order}}]", reserve_address());
    w1.reloads(|config| config.set("listeners", &listeners), "a listener is open").await;
    awaits_findings(&admin, &["db.order, which does not exist; did you mean db.orders?"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deployed_server_is_no_finding_while_it_starts_but_is_once_it_has_served() {
    let addresses = [reserve_address(), reserve_address()];
    let _serving = std::net::TcpListener::bind(addresses[0]).unwrap();
    let [a, b] = [("a", addresses[0], "1h"), ("b", addresses[1], "100ms")].map(|(name, address, interval)| {
        format!("{{name: db.orders, instance: {name}, upstream: 'tcp://{address}', health_interval: {interval}}}")
    });
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (_c1, w1) = two_nodes(&certificates, &format!("[{a}, {b}]")).await;
    let admin = certificates.client(&w1, "admin").await;
    awaits_findings(&admin, &["w1/b is failing"]).await;
    for state in [ServiceState::Draining, ServiceState::Serving] {
        let request = SetServiceStateRequest { name: "db.orders@b".to_owned(), state: state.into() };
        RegistryServiceClient::new(admin.channel.clone()).set_service_state(request).await.unwrap();
    }
    awaits_findings(&admin, &[]).await;
    let started = tokio::net::TcpListener::bind(addresses[1]).await.unwrap();
    admin.awaits_sample("p2p_upstream_healthy{service=\"db.orders@b\"}", 1.0).await;
    drop(started);
    awaits_findings(&admin, &["w1/b is failing"]).await;
}
