//! The metrics of a node as a whole: consistent names, series that exist from the start, and documentation in
//! docs/metrics.md, which this test writes if `UPDATE_GOLDEN=1` is set.

use crate::support::{Binary, Certificates, TestNode};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    path::Path,
};

/// The introduction of the page.
const PREFACE: &str = "\
# Metrics

A node exposes these metrics at `GET /metrics`, as Prometheus text, or as OpenMetrics if `Accept` asks for it. The response is \
compressed if `Accept-Encoding` includes gzip. Values are in base units, such as seconds and bytes.

- **Labels**: where the table lists a label's values, all series exist from the start, with value 0. Labels without a list are \
*open*: a series may appear only when it is first counted. Methods and services come from the cluster's registry, paths are \
those of the HTTP endpoints, codes and statuses those of gRPC and HTTP.
- **Endpoints** are where a node can send the calls of a service: each other node that provides the service, and each of the node's own instances.
- **Processes**: the series of a service with an upstream exist while the service is configured or registered at the node.
- **Number of series**: at most 512 methods are counted by name (`p2p_methods_limit`), all others together as method `other`. \
Services have the same limit, and share `(others)`. \
Requests for unknown methods are counted without a name. No label names a peer, address or client.
- **Relays**: `p2p_peer_connections_relayed{via}` is the exception. This \
gauge of the node's connections through each relay has series only while there are some, so the tables omit it.
- **Zones**: `member_zone` is the zone of the members that are counted or measured; `zone`, which Prometheus adds, is that of the \
node that does so. The 32 zones with the most members have series of their own.
- **Routed calls** are counted by both nodes that they pass: with `at=\"entry\"` by the node that the caller is connected to, and \
with `at=\"provider\"` by the node that serves the call. To count calls, use `at=\"entry\"`.
- **Prometheus** adds `cluster_id`, `node_id`, `role` and `zone` to every series when it discovers the nodes through \
`/prometheus/targets`; `deploy/prometheus` has its configuration.

This page is generated from a running node by `UPDATE_GOLDEN=1 cargo test -p p2p-node --test system metrics`. The same test fails if \
the page is out of date.
";

/// The sections of the page, with the prefixes of their metrics' names, without `p2p_`. The first match decides.
const SECTIONS: &[(&str, &[&str])] = &[
    (
        "Calls",
        &[
            "request",
            "routed_",
            "retries",
            "circuits",
            "endpoints",
            "provider_",
            "generic_",
            "broadcast",
            "descriptor",
            "service",
            "http_",
            "hop_",
            "methods",
            "trace_",
            "stream_idle",
            "stream_protocol",
            "access_log_",
        ],
    ),
    ("Limits", &["calls_", "buffered_", "stream_window_", "rate_limit", "health_watches"]),
    ("Processes behind the node", &["upstream_"]),
    ("Members and gossip", &["member", "gossip_", "zone_", "build_", "clock_", "findings"]),
    ("Certificates and joining", &["certificate_", "ca_", "coordinator_ca_", "enrolments", "join_"]),
    (
        "Authentication and revocation",
        &["authentication_", "authorization_", "access_", "policy_", "token", "revo", "evicted_", "audit_"],
    ),
    ("Connections", &["connection", "tcp_", "peer_", "relay", "undialable"]),
    (
        "Process and runtime",
        &["process_", "runtime_", "call_threads", "config_", "panics_", "log_", "state_"],
    ),
];

/// Labels whose values the page does not list.
const OPEN: &[&str] =
    &["method", "service", "path", "status", "code", "version", "protocol", "le", "member_zone"];

#[derive(Debug, Default)]
struct Family {
    help: String,
    kind: String,
    /// The values of each label.
    labels: BTreeMap<String, BTreeSet<String>>,
    samples: usize,
}

/// Parses Prometheus text, in which each family comes before its samples.
fn families(text: &str) -> BTreeMap<String, Family> {
    let mut families = BTreeMap::<String, Family>::new();
    for line in text.lines() {
        if let Some((name, help)) = line.strip_prefix("# HELP ").and_then(|rest| rest.split_once(' ')) {
            families.entry(name.to_owned()).or_default().help = help.to_owned();
        } else if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' '))
        {
            families.entry(name.to_owned()).or_default().kind = kind.to_owned();
        } else {
            let (series, _) = line.rsplit_once(' ').expect("a value");
            let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
            let stem = ["_bucket", "_sum", "_count"].iter().find_map(|suffix| name.strip_suffix(suffix));
            let name = stem.filter(|stem| families.contains_key(*stem)).unwrap_or(name);
            let family = families.get_mut(name).unwrap_or_else(|| panic!("{line} has no family before it"));
            family.samples += 1;
            let labels = labels.strip_suffix('}').expect("closed").split("\",");
            for (label, value) in labels.filter_map(|label| label.split_once("=\"")) {
                let values = family.labels.entry(label.to_owned()).or_default();
                values.insert(value.trim_end_matches('"').to_owned());
            }
        }
    }
    families
}

/// The metrics of a node that uses every feature with metrics, as its first HTTP request and its second one get them.
async fn expositions() -> [String; 2] {
    let certificates = Certificates::new(&["c1:coordinator"]);
    // Nobody listens on the discard port.
    let services = r#"[{name: "shop.Stock", upstream: "http://127.0.0.1:9"}]"#;
    let node = TestNode::start(Binary::Node, certificates.config("c1").set("services", services)).await;
    let admin = certificates.client(&node, "admin").await;
    // Methods that were never called have no durations.
    admin.call("p2p.v1.SystemService/Echo", "", "{}").await.expect("echoed");
    [admin.metrics().await, admin.metrics().await]
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_of_metrics_matches_a_nodes_exported_metrics() {
    let [_, later] = expositions().await;
    let families = families(&later);
    let mut page = PREFACE.to_owned();
    let mut placed = BTreeSet::new();
    for (title, beginnings) in SECTIONS {
        let fits = |name: &str| {
            let stem = name.strip_prefix("p2p_").unwrap_or(name);
            beginnings.iter().any(|beginning| stem.starts_with(beginning))
        };
        let rows: Vec<_> =
            families.iter().filter(|(name, _)| fits(name) && placed.insert(name.as_str())).collect();
        write!(page, "\n## {title}\n\n| name | type | labels | description |\n|---|---|---|---|\n")
            .expect("text");
        for (name, family) in rows {
            writeln!(page, "| `{name}` | {} | {} | {} |", family.kind, labels(family), family.help)
                .expect("text");
        }
    }
    let homeless: Vec<_> = families.keys().filter(|name| !placed.contains(name.as_str())).collect();
    assert!(homeless.is_empty(), "no section for {homeless:?}");

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/metrics.md");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, &page).expect("the page is writable");
    }
    let written = std::fs::read_to_string(&path).expect("docs/metrics.md; make it with UPDATE_GOLDEN=1");
    assert_eq!(
        page, written,
        "docs/metrics.md is not what a node shows; if that is right, run with UPDATE_GOLDEN=1"
    );
}

fn labels(family: &Family) -> String {
    let label = |(name, values): (&String, &BTreeSet<String>)| {
        let mut values: Vec<_> = values.iter().map(String::as_str).collect();
        if name == "at" {
            // Some metrics have no `provider` series while there are no other nodes.
            values = vec!["entry", "provider"];
        }
        if OPEN.contains(&name.as_str()) {
            format!("`{name}`")
        } else {
            format!("`{name}`: {}", values.join(", "))
        }
    };
    let documented = family.labels.iter().filter(|(name, _)| *name != "le");
    documented.map(label).collect::<Vec<_>>().join("; ")
}

#[tokio::test(flavor = "multi_thread")]
async fn every_family_is_named_by_one_rule_and_has_a_series_from_the_start() {
    let [first, later] = expositions().await.map(|text| families(&text));
    // A family without series may be left out altogether.
    for name in later.keys() {
        assert!(first.contains_key(name), "{name} is missing until something happens");
    }
    for (name, family) in first {
        let Family { help, kind, samples, .. } = &family;
        assert!(name.starts_with("p2p_") || name.starts_with("process_"), "{name}");
        assert!(*samples > 0, "{name} has no series until something happens");
        assert!(help.ends_with('.') && !help.ends_with(".."), "{name}: {help}");
        assert_eq!(kind == "counter", name.ends_with("_total"), "{name} is a {kind}");
        for unit in ["_ms", "_millis", "_milliseconds", "_kb", "_mb", "_percent"] {
            assert!(!name.contains(unit), "{name} is in no base unit");
        }
        for label in family.labels.keys() {
            assert!(!["peer", "node", "address", "client"].contains(&label.as_str()), "{name} by {label}");
        }
    }
}
