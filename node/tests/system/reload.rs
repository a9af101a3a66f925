//! SIGHUP and `SystemService/Reload`: a running node applies a changed configuration, all or nothing, and reports what it
//! did.

use crate::support::{Binary, Certificates, Client, NodeConfig, TestNode, eventually, sample};
use p2p_proto::v1::{GetConfigRequest, ReloadRequest, ReloadResponse, Setting};
use reqwest::StatusCode;
use tonic::{Code, Status};

const APPLIED: &str = "p2p_config_reloads_total{result=\"applied\"}";
const REFUSED: &str = "p2p_config_reloads_total{result=\"refused\"}";

/// Starts a coordinator with rate limits, and a client for its admin.
async fn start(certificates: &Certificates) -> (TestNode, Client) {
    let config = certificates.config("c1").set("rate_limit_enabled", "true");
    let node = TestNode::start(Binary::Node, config).await;
    let admin = certificates.client(&node, "admin").await;
    (node, admin)
}

/// Requests the list of nodes `count` times and returns the statuses.
async fn list_statuses(client: &Client, count: usize) -> Vec<StatusCode> {
    let (http, mut responses) = (client.http(true), Vec::new());
    for _ in 0..count {
        let response = http.get(client.url("/cluster/nodes")).send().await.expect("an answer");
        responses.push(response.status());
    }
    responses
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_applies_live_settings_and_names_the_keys_that_need_a_restart() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let (mut node, admin) = start(&certificates).await;
    assert_eq!(list_statuses(&admin, 3).await, [200; 3]);

    let strict = |config: NodeConfig| {
        config.set("rate_limit_default_requests", "1").set("rate_limit_default_burst", "2")
    };
    let logged = node.reloads(strict, "reload: done").await;
    assert!(logged.contains("applied=\"rate_limit_default_requests, rate_limit_default_burst\""), "{logged}");
    assert!(!logged.contains("restart"), "{logged}");
    assert_eq!(list_statuses(&admin, 3).await, [200, 200, 429]);

    // The port does not change until a restart; settings that can be applied are.
    let roomy = |config: NodeConfig| {
        config.set("rate_limit_default_burst", "200").set("port", "1").set("gossip_interval_max", "40")
    };
    let logged = node.reloads(roomy, "needs_restart").await;
    assert!(logged.contains("applied=\"rate_limit_default_burst\""), "{logged}");
    assert!(logged.contains("needs_restart=\"port, gossip_interval_max\""), "{logged}");
    assert_eq!(list_statuses(&admin, 50).await, [200; 50]);
    // This is reported until the node is restarted.
    node.reloads(|config| config, "needs_restart=\"port, gossip_interval_max\"").await;
    node.reloads(|config| config.set("port", "0").set("gossip_interval_max", "30"), "nothing has changed")
        .await;
    let metrics = admin.metrics().await;
    assert_eq!((sample(&metrics, APPLIED), sample(&metrics, REFUSED)), (Some(4.0), Some(0.0)));
}

#[tokio::test(flavor = "multi_thread")]
async fn any_validation_error_is_logged_and_changes_nothing() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let (mut node, admin) = start(&certificates).await;
    let strict = |config: NodeConfig| config.set("rate_limit_default_burst", "1");
    let refused = "reload refused; nothing has changed";
    let proper = node.config.clone();

    let wrong = |config| strict(config).set("prot", "1").set("log_level", "inof");
    node.reloads(wrong, refused).await;
    for error in ["prot: unknown key, did you mean port?", "did you mean info?"] {
        node.logs(error).await;
    }
    assert_eq!(list_statuses(&admin, 5).await, [200; 5]);
    node.config = proper.clone();

    // A service refers to a file that does not exist.
    let service = "[{name: demo.v1.Greeter, upstream: 'http://127.0.0.1:1', descriptors: gone.bin}]";
    let logged = node.reloads(|config| strict(config).set("services", service), refused).await;
    assert!(logged.contains("services: demo.v1.Greeter: cannot read gone.bin"), "{logged}");
    node.config = proper.clone();

    // This setting takes effect at a restart, which would fail.
    let logged = node.reloads(|config| strict(config).set("ssl_ca_cert_file", "gone.pem"), refused).await;
    assert!(logged.contains("ssl_ca_cert_file names gone.pem, which does not exist"), "{logged}");
    node.config = proper;

    // The key does not match the certificate.
    let key = certificates.read("c1_key.pem");
    std::fs::write(certificates.path("c1_key.pem"), certificates.read("admin_key.pem")).expect("written");
    let logged = node.reloads(strict, refused).await;
    assert!(logged.contains("does not belong to the certificate"), "{logged}");
    assert_eq!(list_statuses(&admin, 5).await, [200; 5]);
    let metrics = admin.metrics().await;
    assert_eq!((sample(&metrics, APPLIED), sample(&metrics, REFUSED)), (Some(0.0), Some(4.0)));

    std::fs::write(certificates.path("c1_key.pem"), key).expect("written");
    node.reloads(strict, "applied=\"rate_limit_default_burst\"").await;
    assert_eq!(list_statuses(&admin, 2).await, [200, 429]);
}

#[tokio::test(flavor = "multi_thread")]
async fn permissions_zone_labels_and_logging_follow_a_reload() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let (mut node, admin) = start(&certificates).await;
    let anonymous = certificates.anonymous(&node).await;
    assert_eq!(list_statuses(&anonymous, 1).await, [401]);
    // Only the first of several failures is a warning.
    let bad_token = async || {
        for _ in 0..2 {
            let request =
                anonymous.http(true).get(anonymous.url("/cluster/nodes")).bearer_auth("no.such.token");
            assert_eq!(request.send().await.expect("an answer").status(), 401);
        }
    };
    bad_token().await;
    assert!(!node.log().contains("authentication failed again"), "{}", node.log());

    let open = "[{methods: [p2p.v1.ClusterService/ListNodes], allow: [anonymous, authenticated]}]";
    let adjust = |config: NodeConfig| {
        config
            .set("access", open)
            .set("labels", "{disk: ssd}")
            .set("zone", "east")
            .set("log_level", "info,p2p_node::auth=debug")
            .set("metrics_require_auth", "true")
    };
    node.reloads(adjust, "applied=\"zone, labels, metrics_require_auth, access, log_level\"").await;
    node.logs("this rule lets in callers without credentials").await;
    assert_eq!(list_statuses(&anonymous, 1).await, [200]);
    let scrape = anonymous.http(true).get(anonymous.url("/metrics")).send().await.expect("an answer");
    assert_eq!(scrape.status(), 401);
    eventually("the new labels", async || {
        let members = admin.members().await.map_err(|status| status.to_string())?;
        let actual = (members[0].zone.as_str(), members[0].labels.get("disk").map(String::as_str));
        if actual == ("east", Some("ssd")) { Ok(()) } else { Err(format!("{actual:?}")) }
    })
    .await;
    bad_token().await;
    node.logs("authentication failed again").await;

    node.config.keys.remove("access");
    node.reloads(|config| config, "applied=\"access\"").await;
    assert_eq!(list_statuses(&anonymous, 1).await, [401]);
}

async fn reload(client: &Client, dry_run: bool) -> Result<ReloadResponse, Status> {
    client.system().reload(ReloadRequest { dry_run }).await.map(tonic::Response::into_inner)
}

/// The effective value of a key, and its source.
async fn setting(client: &Client, key: &str) -> (String, String) {
    let config = client.system().get_config(GetConfigRequest {}).await.expect("an admin may").into_inner();
    let entry = config.settings.into_iter().find(|setting| setting.key == key);
    let Setting { value, given_by, .. } = entry.expect("every key is there");
    (value, given_by)
}

fn is(value: &str, given_by: &str) -> (String, String) {
    (value.to_owned(), given_by.to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_admin_reloads_the_configuration_and_gets_the_result() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let log = certificates.path("audit.jsonl");
    let config = certificates
        .config("c1")
        .set("rate_limit_enabled", "true")
        .set("audit_log", &log.display().to_string())
        .variable("P2PNODE_ZONE", "east");
    let mut node = TestNode::start(Binary::Node, config).await;
    let admin = certificates.client(&node, "admin").await;

    node.rewrite(|config| config.set("calls_max", "77").set("port", "1").set("zone", "west"));
    let would = reload(&admin, true).await.expect("an admin may");
    assert!(would.accepted && would.file.ends_with("node.yaml"), "{would:?}");
    assert_eq!((would.applied, would.needs_restart), (vec!["calls_max".to_owned()], vec!["port".to_owned()]));
    assert_eq!(setting(&admin, "calls_max").await, is("16384", "default"), "it was only asked");

    let done = reload(&admin, false).await.expect("an admin may");
    assert_eq!((done.applied, done.needs_restart), (vec!["calls_max".to_owned()], vec!["port".to_owned()]));
    assert!(!done.certificates && done.mistakes.is_empty());
    for (key, value, source) in [
        ("calls_max", "77", "file"),
        ("port", &node.address.port().to_string(), "file"),
        ("zone", "\"east\"", "environment"),
        ("shutdown_grace", "\"10s\"", "default"),
    ] {
        assert_eq!(setting(&admin, key).await, is(value, source), "{key}");
    }
    node.logs("applied=\"calls_max\"").await;

    // A single validation error prevents all changes, and the response lists every error.
    node.rewrite(|config| config.set("calls_max", "78").set("prot", "1").set("log_level", "inof"));
    for dry_run in [true, false] {
        let refused = reload(&admin, dry_run).await.expect("an answer");
        assert!(!refused.accepted && refused.applied.is_empty());
        let all = refused.mistakes.join("\n");
        assert_eq!(refused.mistakes.len(), 2, "{all}");
        assert!(all.contains("prot: unknown key, did you mean port?") && all.contains("did you mean info?"));
    }
    assert_eq!(setting(&admin, "calls_max").await, is("77", "file"));
    let metrics = admin.metrics().await;
    assert_eq!(
        (sample(&metrics, APPLIED), sample(&metrics, REFUSED)),
        (Some(1.0), Some(1.0)),
        "dry runs are none"
    );

    // Signals still work.
    node.config.keys.remove("prot");
    node.reloads(|config| config.set("log_level", "info"), "applied=\"calls_max, log_level\"").await;
    assert_eq!(setting(&admin, "calls_max").await, is("78", "file"));
    eventually("the acts in the audit log", async || {
        let audit_log = std::fs::read_to_string(&log).map_err(|error| error.to_string())?;
        let details = ["\"applied calls_max\"", "\"a dry run\"", "\"refused\""];
        let missing: Vec<_> = details.iter().filter(|detail| !audit_log.contains(**detail)).collect();
        if missing.is_empty() { Ok(()) } else { Err(format!("{missing:?} in {audit_log}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_but_an_admin_reads_settings_or_has_them_read() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let worker = certificates.client(&node, "w1").await;
    let anonymous = certificates.anonymous(&node).await;
    for (client, code) in [(&worker, Code::PermissionDenied), (&anonymous, Code::Unauthenticated)] {
        assert_eq!(reload(client, false).await.map_err(|status| status.code()), Err(code));
        let config = client.system().get_config(GetConfigRequest {}).await;
        assert_eq!(config.map(drop).map_err(|status| status.code()), Err(code));
    }
    // No access rule can open these methods by naming the whole service.
    let open = "[{methods: ['p2p.v1.SystemService/*'], allow: [node]}]";
    let refused = TestNode::run(&certificates.config("c1").set("access", open)).await;
    assert_eq!(refused.code, Some(78));
    assert!(refused.log.contains("p2p.v1.SystemService/* can be opened to admins only"), "{}", refused.log);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_and_a_reload_refuse_the_same_and_name_the_hardening_of_the_unit() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let config = certificates.config("c1").variable("INVOCATION_ID", "1");
    let mut node = TestNode::start(Binary::Node, config.clone()).await;
    let mut check = tokio::process::Command::new(env!("CARGO_BIN_EXE_p2p-node"));
    check.current_dir(node.file("")).env("INVOCATION_ID", "1").args(["--config", "node.yaml", "--check"]);
    let valid = check.output().await.expect("it runs");
    assert!(valid.status.success(), "the node's own port is no obstacle: {valid:?}");

    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = listener.local_addr().expect("an address");
    let service = |file: &str| format!("[{{name: a.B, upstream: 'http://127.0.0.1:1', {file}}}]");
    for (key, value, expected) in [
        ("port", taken.port().to_string(), "port: cannot listen"),
        ("listeners", format!("[{{listen: '{taken}'}}]"), "listeners: cannot listen"),
        ("listeners", format!("[{{listen: '{}'}}]", node.address), "the node's own port"),
        ("listen_socket", "gone/node.sock".into(), "the socket gone/node.sock"),
        ("node_id", "c2".into(), "c1_cert.pem"),
        ("audit_log", "/gone/audit.jsonl".into(), "ReadWritePaths="),
        ("access_log", "/home/gone/access.jsonl".into(), "ProtectHome=no"),
        ("services", service("proto: [/tmp/gone/a.proto]"), "PrivateTmp=no"),
        ("services", service("descriptors: /home/gone/a.bin"), "ProtectHome=no"),
    ] {
        node.reloads(|_| config.clone().set(key, &value), expected).await;
        let output = check.output().await.expect("it runs");
        assert_eq!(output.status.code(), Some(78), "{key}: {output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(expected), "{key}: {output:?}");
    }
    let metrics = certificates.client(&node, "admin").await.metrics().await;
    assert_eq!(sample(&metrics, APPLIED), Some(0.0));

    let hidden = "[{name: a.B, upstream: 'unix:/tmp/gone/a.sock'}]";
    node.reloads(|_| config.set("services", hidden), "PrivateTmp=no").await;
}
