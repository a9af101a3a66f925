//! Traces across nodes and the processes behind them, as received by a collector.

use super::{
    calls::{HELLO, service, two_nodes_with},
    collector::{Collector, ExportedSpan, Manner, hex},
    process::{Kind, Process},
};
use crate::support::{
    Binary, Certificates, Client, NodeConfig, TestNode, eventually, greeter::HelloRequest, sample,
};
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use rustix::process::Signal;
use tonic::{Request, Status};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const CALLER: &str = "00f067aa0ba902b7";

/// Makes a node export its spans to `collector`.
fn traced(config: NodeConfig, collector: &Collector) -> NodeConfig {
    config.variable("OTEL_EXPORTER_OTLP_ENDPOINT", &collector.url())
}

/// Makes a call that is part of a trace.
async fn hello(client: &Client, traceparent: &str) -> Result<(), Status> {
    let mut request = Request::new(HelloRequest { name: "you".to_owned() });
    request.metadata_mut().insert("traceparent", traceparent.parse().expect("a value"));
    request.metadata_mut().insert("tracestate", "shop=1".parse().expect("a value"));
    client.greeter().say_hello(request).await.map(drop)
}

fn find<'a>(spans: &'a [ExportedSpan], node: &str, kind: SpanKind, name: &str) -> &'a ExportedSpan {
    let matching: Vec<_> = spans.iter().filter(|exported| exported.is(node, kind, name)).collect();
    assert_eq!(matching.len(), 1, "{name} at {node} as {kind:?}: {spans:#?}");
    matching[0]
}

/// Asserts that each span is a child of the one before it, and the first one a child of `caller`.
fn assert_chain(caller: &str, chain: &[&ExportedSpan]) {
    let mut parent = caller.to_owned();
    for exported in chain {
        assert_eq!(
            hex(&exported.span.parent_span_id),
            parent,
            "the parent of {} at {}",
            exported.span.name,
            exported.node
        );
        assert!(exported.span.end_time_unix_nano >= exported.span.start_time_unix_nano);
        parent = hex(&exported.span.span_id);
    }
}

async fn one_trace(peer_stream: &str, protocol: &str) {
    let collector = Collector::start(Manner::Takes).await;
    let process = Process::start("python", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let adjust = |config| {
        traced(config, &collector)
            .variable("OTEL_EXPORTER_OTLP_PROTOCOL", protocol)
            .variable("OTEL_EXPORTER_OTLP_HEADERS", "x-tenant=a%20b")
            .set("peer_stream_enabled", peer_stream)
    };
    let (c1, w1) = two_nodes_with(&certificates, &service(&process, ""), adjust).await;
    let client = certificates.client(&c1, "admin").await;
    client.awaits_provider(HELLO, "w1").await;
    // If calls use a peer stream, it is open only after the first few.
    let way = if peer_stream == "true" { "stream" } else { "passthrough" };
    eventually("a call its way", async || {
        client.hello("you").await.map_err(|status| status.to_string())?;
        let sent = sample(&client.metrics().await, &format!("p2p_peer_calls_total{{way=\"{way}\"}}"));
        sent.filter(|sent| *sent > 0.0).map(|_| ()).ok_or_else(|| format!("{sent:?}"))
    })
    .await;

    hello(&client, &format!("00-{TRACE}-{CALLER}-01")).await.expect("greeted");
    let last = process.last();
    let spans = collector.awaits(TRACE, 4).await;
    assert_eq!(spans.len(), 4, "{spans:#?}");
    let chain = [
        ("c1", SpanKind::Server),
        ("c1", SpanKind::Client),
        ("w1", SpanKind::Server),
        ("w1", SpanKind::Client),
    ]
    .map(|(node, kind)| find(&spans, node, kind, HELLO));
    assert_chain(CALLER, &chain);
    // The process behind w1 receives the trace context.
    let span = hex(&chain[3].span.span_id);
    assert_eq!(last.get("traceparent").expect("passed on"), &format!("00-{TRACE}-{span}-01"));
    assert_eq!(last.get("tracestate").expect("passed on"), "shop=1");
    for exported in chain {
        assert_eq!((exported.service.as_str(), exported.span.trace_state.as_str()), ("p2p-node", "shop=1"));
        assert_eq!(exported.attribute("rpc.system.name").as_deref(), Some("grpc"));
        assert_eq!(exported.attribute("rpc.method").as_deref(), Some(HELLO));
        assert_eq!(exported.attribute("rpc.response.status_code").as_deref(), Some("OK"));
        assert_eq!(
            (exported.attribute("error.type"), exported.span.status.clone().unwrap_or_default().code),
            (None, 0)
        );
    }
    assert_eq!(chain[1].attribute("p2p.provider").as_deref(), Some("w1"));
    assert_eq!(chain[1].attribute("server.port"), Some(w1.address.port().to_string()));
    assert_eq!(chain[3].attribute("server.port"), Some(process.address.port().to_string()));
    let (path, headers) = collector.heads().remove(0);
    assert_eq!(path.ends_with("/v1/traces"), protocol == "http/protobuf", "{path}");
    assert_eq!(headers["x-tenant"], "a b");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_trace_leads_over_a_peer_stream_to_a_process_with_the_right_parents() {
    one_trace("true", "grpc").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_trace_leads_over_a_call_passed_through_to_a_process_with_the_right_parents() {
    one_trace("false", "http/protobuf").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn spans_of_generic_calls_belong_to_their_request_and_record_errors() {
    let collector = Collector::start(Manner::Takes).await;
    let process = Process::start("python", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let adjust = |config| traced(config, &collector).variable("OTEL_SERVICE_NAME", "shop");
    let (c1, _w1) = two_nodes_with(&certificates, &service(&process, ""), adjust).await;
    let client = certificates.client(&c1, "admin").await;
    client.awaits_provider(HELLO, "w1").await;

    let call = serde_json::json!({"jsonrpc": "2.0", "id": 1, "method": HELLO, "params": {"name": ""}});
    let request = client.http(false).post(client.url("/rpc")).json(&call);
    let response =
        request.header("traceparent", format!("00-{TRACE}-{CALLER}-01")).send().await.expect("an answer");
    assert_eq!(response.status(), 200);
    let spans = collector.awaits(TRACE, 4).await;
    let chain = [
        find(&spans, "c1", SpanKind::Server, "POST /rpc"),
        find(&spans, "c1", SpanKind::Client, HELLO),
        find(&spans, "w1", SpanKind::Server, HELLO),
        find(&spans, "w1", SpanKind::Client, HELLO),
    ];
    assert_chain(CALLER, &chain);
    assert!(spans.iter().all(|exported| exported.service == "shop"));
    let statuses = chain
        .map(|exported| (exported.attribute("rpc.response.status_code"), exported.attribute("error.type")));
    let invalid = || Some("INVALID_ARGUMENT".to_owned());
    // The caller is at fault: an error for client spans, but not for server spans.
    assert_eq!(statuses, [(None, None), (invalid(), invalid()), (invalid(), None), (invalid(), invalid())]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sampler_decides_for_all_behind_it() {
    let collector = Collector::start(Manner::Takes).await;
    let process = Process::start("python", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let sampler = |config: NodeConfig| match config.name.as_str() {
        "c1" => {
            config.variable("OTEL_TRACES_SAMPLER", "traceidratio").variable("OTEL_TRACES_SAMPLER_ARG", "0")
        }
        _ => config,
    };
    let adjust = |config| sampler(traced(config, &collector));
    let (c1, w1) = two_nodes_with(&certificates, &service(&process, ""), adjust).await;
    let (at_entry, at_provider) =
        (certificates.client(&c1, "admin").await, certificates.client(&w1, "admin").await);
    at_entry.awaits_provider(HELLO, "w1").await;
    // This sampler ignores the caller's decision, and it applies wherever the call goes.
    hello(&at_entry, &format!("00-{TRACE}-{CALLER}-01")).await.expect("greeted");
    let forwarded = process.last().get("traceparent").expect("told").to_str().expect("text").to_owned();
    assert!(forwarded.starts_with(&format!("00-{TRACE}-")) && forwarded.ends_with("-00"), "{forwarded}");
    at_entry.hello("you").await.expect("greeted");
    let forwarded = process.last().get("traceparent").expect("told").to_str().expect("text").to_owned();
    assert!(forwarded.ends_with("-00"), "{forwarded}");
    // The other node records traces that begin there.
    at_provider.hello("you").await.expect("greeted");
    let trace = process.last().get("traceparent").expect("told").to_str().expect("text")[3..35].to_owned();
    collector.awaits(&trace, 2).await;
    let others = collector.all().into_iter().filter(|exported| hex(&exported.span.trace_id) != trace);
    let others: Vec<_> =
        others.filter(|exported| exported.node == "c1" || exported.span.name == HELLO).collect();
    assert!(others.is_empty(), "{others:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn spans_that_a_collector_refuses_or_rejects_are_counted_and_logged_with_the_cause() {
    let check = async |manner, protocol, cause| {
        let certificates = Certificates::new(&["c1:coordinator"]);
        let collector = Collector::start(manner).await;
        let config =
            traced(certificates.config("c1"), &collector).variable("OTEL_EXPORTER_OTLP_PROTOCOL", protocol);
        let mut node =
            TestNode::start(Binary::Node, config.variable("OTEL_EXPORTER_OTLP_COMPRESSION", "GZIP")).await;
        let client = certificates.client(&node, "admin").await;
        client.members().await.unwrap();
        client.awaits_sample("p2p_trace_spans_total{result=\"refused\"}", 1.0).await;
        node.logs(cause).await;
        let (_, headers) = collector.heads().remove(0);
        assert_eq!(headers[if protocol == "GRPC" { "grpc-encoding" } else { "content-encoding" }], "gzip");
    };
    tokio::join!(
        check(Manner::Refuses, "http/protobuf", "403"),
        check(Manner::Refuses, "GRPC", "PermissionDenied"),
        check(Manner::RejectsOne, "http/protobuf", "too old"),
        check(Manner::RejectsOne, "GRPC", "too old"),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_collector_that_hangs_disturbs_neither_calls_nor_the_end_of_a_node() {
    let collector = Collector::start(Manner::Hangs).await;
    let certificates = Certificates::new(&["c1:coordinator"]);
    let config = traced(certificates.config("c1").set("shutdown_grace", "1"), &collector);
    let config = config.variable("OTEL_EXPORTER_OTLP_TIMEOUT", "200");
    let mut node = TestNode::start(Binary::Node, config).await;
    let client = certificates.client(&node, "admin").await;
    // Concurrently, so that the queue fills before the exporter gives up its first batch.
    for _ in 0..40 {
        let calls = (0..100).map(|_| client.call("p2p.v1.SystemService/Echo", "", "{}"));
        futures_util::future::try_join_all(calls).await.expect("answered");
    }
    node.logs("the collector does not accept spans").await;
    let metrics = client.metrics().await;
    let dropped = sample(&metrics, "p2p_trace_spans_total{result=\"dropped\"}").expect("a sample");
    let waiting = sample(&metrics, "p2p_trace_spans_waiting").expect("a sample");
    assert!(dropped > 0.0 && waiting <= 2048.0, "{dropped} dropped, {waiting} wait");
    node.signal(Signal::TERM);
    assert!(node.ends().await.success());
    assert_eq!(node.log().matches("the collector does not accept spans").count(), 1, "once in a while");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_names_the_trace_of_a_request_and_the_module_in_text_and_in_json() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    for format in ["pretty", "json"] {
        // Without a collector, the trace and span ids are the caller's.
        let config = certificates.config("c1").set("log_level", "info,p2p_node::auth=debug");
        let mut node = TestNode::start(Binary::Node, config.set("log_format", format)).await;
        let client = certificates.client(&node, "admin").await;
        let request = client.http(false).get(client.url("/cluster/nodes")).bearer_auth("no.such.token");
        let request = request.header("traceparent", format!("00-{TRACE}-{CALLER}-01"));
        assert_eq!(request.send().await.expect("an answer").status(), 401);
        let line = node.logs("authentication failed").await;
        match format {
            "json" => {
                let line: serde_json::Value = serde_json::from_str(&line).expect("an object");
                assert_eq!((&line["trace_id"], &line["span_id"]), (&TRACE.into(), &CALLER.into()));
                assert_eq!(line["target"], "p2p_node::auth::authenticate");
            }
            _ => {
                assert!(line.contains(&format!("trace_id={TRACE}")), "{line}");
                assert!(line.contains(&format!("span_id={CALLER}")), "{line}");
                assert!(line.contains(" p2p_node::auth::authenticate: authentication failed "), "{line}");
            }
        }
        assert!(!line.contains("such"), "never a token: {line}");
    }
}
