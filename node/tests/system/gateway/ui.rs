//! `/ui` and the endpoints that it uses, as browsers see them. `scripts/checks/check_ui.py` tests the page itself.

use super::{Setup, assert_problem, content_type, get, json_of, start};
use crate::support::{Binary, Certificates, Client, Cluster, TestNode};
use aws_lc_rs::digest::{SHA256, digest};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use reqwest::{Method, StatusCode};
use serde_json::json;

/// The endpoints behind most of the page, and a text in each response that only authorized callers may see.
const DATA: [(&str, &str); 3] =
    [("/cluster/nodes", "NodeList"), ("/cluster/events", "EventList"), ("/health", "cluster_id")];

/// The text of the only element `name`, as hashed for a content security policy.
fn inside<'a>(page: &'a str, name: &str) -> &'a str {
    let (_, rest) = page.split_once(&format!("<{name}")).expect("an element");
    let (text, after) = rest.split_once(&format!("</{name}>")).expect("its end");
    assert!(!after.contains(&format!("<{name}")), "there is one {name}");
    text.split_once('>').expect("the end of its tag").1
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_is_for_everybody_and_runs_nothing_but_its_own_script() {
    let Setup { admin, anonymous, .. } = &start().await;
    for http2 in [false, true] {
        let response = get(anonymous, http2, "/ui").await;
        assert_eq!(
            (response.status(), content_type(&response)),
            (StatusCode::OK, "text/html; charset=utf-8")
        );
        let policy = response.headers()["content-security-policy"].to_str().expect("text").to_owned();
        assert!(policy.starts_with("default-src 'none';") && !policy.contains("unsafe"), "{policy}");
        for rule in ["connect-src 'self'", "form-action 'none'", "base-uri 'none'", "frame-ancestors 'none'"]
        {
            assert!(policy.contains(rule), "{policy}");
        }
        let page = response.text().await.expect("text");
        for (element, source) in [("script", "script-src"), ("style", "style-src")] {
            let hash = STANDARD.encode(digest(&SHA256, inside(&page, element).as_bytes()));
            assert!(policy.contains(&format!("{source} 'sha256-{hash}';")), "{policy}");
        }
        for secret in ["g1", "test", &admin.address.to_string()] {
            assert!(!page.contains(&format!(">{secret}<")), "it says nothing of the cluster");
        }
        assert_eq!(get(admin, http2, "/ui").await.text().await.expect("text"), page, "the same for all");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_is_packed_for_browsers_and_refused_to_those_who_take_no_html() {
    let Setup { anonymous, .. } = &start().await;
    let http = anonymous.http(true);
    let send = async |method: Method, name: &str, value: &str| {
        http.request(method, anonymous.url("/ui")).header(name, value).send().await.expect("an answer")
    };
    let plain = send(Method::GET, "accept", "text/html,*/*;q=0.8").await;
    assert!(plain.headers().get("content-encoding").is_none());
    let length = plain.bytes().await.expect("a page").len();
    let packed = send(Method::GET, "accept-encoding", "gzip, deflate, br, zstd").await;
    assert_eq!(
        (&packed.headers()["content-encoding"], &packed.headers()["vary"]),
        (&"gzip".parse().expect("text"), &"accept-encoding".parse().expect("text"))
    );
    assert!(packed.bytes().await.expect("a page").len() < length / 2);
    let head = send(Method::HEAD, "accept", "*/*").await;
    assert_eq!(head.headers()["content-length"], length.to_string().as_str());
    assert_problem(send(Method::GET, "accept", "application/json").await, 406, "NOT_ACCEPTABLE").await;
    assert_problem(send(Method::POST, "accept", "*/*").await, 405, "METHOD_NOT_ALLOWED").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_browser_gets_from_the_root_to_the_page() {
    let Setup { anonymous, .. } = &start().await;
    for http2 in [false, true] {
        let http = anonymous.http(http2);
        let send = async |method: Method, path: &str, accept: &str| {
            let request = http.request(method, anonymous.url(path)).header("accept", accept);
            request.send().await.expect("an answer")
        };
        for (path, accept) in [("/", "text/html,*/*;q=0.8"), ("/ui/", "text/html"), ("/ui/", "*/*")] {
            let response = send(Method::GET, path, accept).await;
            assert_eq!((response.status(), response.url().path()), (StatusCode::OK, "/ui"), "{path}");
        }
        for accept in ["*/*", "application/json", "text/html;q=0, */*"] {
            assert_problem(send(Method::GET, "/", accept).await, 404, "NOT_FOUND").await;
        }
        assert_problem(send(Method::POST, "/", "text/html").await, 404, "NOT_FOUND").await;
    }
}

/// Sends a GET request with an access token.
async fn bearing(client: &Client, token: &str, path: &str) -> reqwest::Response {
    client.http(true).get(client.url(path)).bearer_auth(token).send().await.expect("an answer")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_of_the_page_needs_credentials_and_one_scope_is_enough() {
    let cluster = Cluster::start().await;
    let admin = &cluster.admin(&cluster.c1).await;
    let anonymous = &cluster.certificates.anonymous(&cluster.c1).await;
    for path in ["/cluster/nodes", "/cluster/events"] {
        assert_problem(get(anonymous, true, path).await, 401, "UNAUTHENTICATED").await;
    }
    assert_eq!(json_of(get(anonymous, true, "/health").await).await, json!({"status": "healthy"}));
    let token = admin.issue("viewer", &["p2p.v1.ClusterService/*"]).await.expect("a token");
    for (path, protected_text) in DATA {
        assert!(
            !get(anonymous, true, path).await.text().await.expect("text").contains(protected_text),
            "{path}"
        );
        assert!(
            bearing(anonymous, &token, path).await.text().await.expect("text").contains(protected_text),
            "{path}"
        );
    }
    // A scope for one method does not cover others.
    let token = admin.issue("counter", &["p2p.v1.ClusterService/ListNodes"]).await.expect("a token");
    assert_eq!(bearing(anonymous, &token, "/cluster/nodes").await.status(), 200);
    assert_problem(bearing(anonymous, &token, "/cluster/events").await, 403, "PERMISSION_DENIED").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_opens_the_page_to_everybody() {
    let certificates = Certificates::new(&["g1:worker"]);
    let methods = ["ListNodes", "GetStatus", "Events"].map(|name| format!("p2p.v1.ClusterService/{name}"));
    let rule = format!("[{{methods: [{}], allow: [anonymous]}}]", methods.join(", "));
    let node = TestNode::start(Binary::Greeter, certificates.config("g1").set("access", &rule)).await;
    let anonymous = certificates.anonymous(&node).await;
    for (path, protected_text) in DATA {
        assert!(
            get(&anonymous, true, path).await.text().await.expect("text").contains(protected_text),
            "{path}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn events_can_be_filtered_by_member() {
    let cluster = Cluster::start().await;
    let admin = &cluster.admin(&cluster.c1).await;
    let all = json_of(get(admin, true, "/cluster/events").await).await;
    assert_eq!((&all["schema"], &all["kind"]), (&json!("p2pctl/v1"), &json!("EventList")));
    let joined = |list: &serde_json::Value| -> Vec<String> {
        let items = list["items"].as_array().expect("items").iter();
        let nodes = items.filter(|item| item["kind"] == "joined").filter_map(|item| item["node_id"].as_str());
        nodes.map(str::to_owned).collect()
    };
    assert!(joined(&all).contains(&"w1".to_owned()) && joined(&all).contains(&"g1".to_owned()), "{all}");
    let one = json_of(get(admin, true, "/cluster/events?node=w1").await).await;
    assert_eq!(joined(&one), ["w1"], "{one}");
    let newest = json_of(get(admin, true, "/cluster/events?limit=1").await).await;
    assert_eq!(newest["items"].as_array().expect("items").len(), 1);
    assert_problem(get(admin, true, "/cluster/events?since=1").await, 400, "INVALID_ARGUMENT").await;
}
