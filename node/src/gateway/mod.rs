//! The HTTP gateway: a few endpoints for people, scrapers and scripts, on the same port and through the same
//! stack as gRPC.
//!
//! | endpoint | access | response |
//! |---|---|---|
//! | `GET /livez` | anybody | 200 while the process lives |
//! | `GET /readyz` | anybody | 200 while it accepts calls, otherwise 503; `?verbose` lists each check |
//! | `GET /health` | anybody; details for members | `healthy`, `degraded`, or 503; `?callers` lists who calls which service, `?stats` has the statistics of the cluster's calls |
//! | `GET /metrics` | members, and anybody on loopback (`metrics_require_auth`) | Prometheus text or OpenMetrics, gzip if asked for; `?node=` for members: those of another |
//! | `GET /.well-known/jwks.json` | anybody | the keys that verify access tokens (RFC 7517) |
//! | `GET /cluster/nodes` | members | the members, as in `p2pctl cluster nodes -o json`; filtered by role and state, in pages |
//! | `GET /cluster/events` | members | the newest events of members and active instances, as in `p2pctl cluster events -o json`; of all or of one |
//! | `GET /prometheus/targets` | members | the members as Prometheus targets, which it can get from any node (`http_sd_config`) |
//! | `POST /rpc` | members | JSON-RPC 2.0 |
//! | `GET /openapi.json` | anybody | this table for programs: `openapi.json` beside this file |
//! | `GET /ui` | anybody; its data: members | a web page that shows what the other endpoints return; `/ui/`, and `/` in a browser, redirect to it |
//!
//! The `metrics_users` also get the metrics and the targets (`scrapers`).
//!
//! HEAD is handled like GET without the body. OPTIONS returns the methods that an endpoint supports, or for `*` all of them.
//! Other methods get 405, other paths 404 (but paths of gRPC methods 415, unless `server::web` takes them), and requests that
//! accept none of the available media types 406. Errors are problem documents (RFC 9457), whatever `Accept` says.

mod accept;
mod endpoint;
mod events;
mod jsonrpc;
mod metadata;
mod nodes;
mod scrape;
mod scrapers;
mod targets;
mod ui;

pub(crate) use accept::takes_gzip;
pub use endpoint::Endpoint;
pub(crate) use metadata::is_metadata;

use crate::{
    local_node::LocalNode,
    rpc::{cluster, events::EventSources, generic::GenericCalls, insight::Statistics},
};
use arc_swap::ArcSwap;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use p2p_auth::{Access, Auth, Caller, access_of};
use p2p_telemetry::{Format, Metrics};
use p2p_transport::{
    error::{Fault, Reason},
    shutdown::{Phase, ShutdownWatch},
};
use serde_json::json;
use std::{io::Write as _, sync::Arc};
use tonic::body::Body;

const JSON: &str = "application/json";
const TEXT: &str = "text/plain";
const OPEN_METRICS: &str = "application/openmetrics-text";
const HTML: &str = "text/html";

/// The OpenAPI document; its version is filled in.
const OPENAPI: &str = include_str!("openapi.json");

/// Headers that restrict what browsers do with responses. No response is a page, except for `/ui`, which brings its own policy,
/// and no other site may use a response with the viewer's certificate. (No Strict-Transport-Security: it would also bind the
/// other ports of the host.)
const SECURITY: [(HeaderName, &str); 4] = [
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::CONTENT_SECURITY_POLICY, "default-src 'none'; frame-ancestors 'none'"),
    (header::REFERRER_POLICY, "no-referrer"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
];

/// Adds the headers that all responses of the gateway carry, including refusals.
pub(crate) fn secure(headers: &mut HeaderMap) {
    for (name, value) in SECURITY {
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
}

/// The gateway of one node.
#[derive(Debug)]
pub(crate) struct Gateway {
    pub local: LocalNode,
    pub auth: Arc<Auth>,
    pub shutdown: ShutdownWatch,
    pub statistics: Statistics,
    pub event_sources: EventSources,
    pub generic: GenericCalls,
    /// Maximum size of the body of `POST /rpc`, in bytes.
    pub max_message_bytes: usize,
    pub metrics: Arc<Metrics>,
    pub metrics_require_auth: ArcSwap<Option<bool>>,
    pub scrapers: scrapers::Scrapers,
}

impl Gateway {
    /// Sets whether metrics require authentication from now on; `None` requires it except on loopback.
    pub(crate) fn require_auth_for_metrics(&self, required: Option<bool>) {
        self.metrics_require_auth.store(Arc::new(required));
    }

    /// Who may use an endpoint.
    pub(crate) fn access(&self, endpoint: Endpoint, is_from_loopback: bool) -> Access {
        let metrics_require_auth = self.metrics_require_auth.load().unwrap_or(!is_from_loopback);
        match endpoint {
            Endpoint::Metrics if !metrics_require_auth => Access::Public,
            Endpoint::Livez
            | Endpoint::Readyz
            | Endpoint::Health
            | Endpoint::Metrics
            | Endpoint::ClusterNodes
            | Endpoint::ClusterEvents
            | Endpoint::PrometheusTargets
            | Endpoint::Rpc
            | Endpoint::Jwks
            | Endpoint::OpenApi
            | Endpoint::Ui => access_of(endpoint.method()),
        }
    }

    /// Responds to an authorized request.
    pub(crate) async fn respond(
        &self,
        endpoint: Endpoint,
        caller: &Arc<Caller>,
        request: &mut Request<Body>,
    ) -> Result<Response<Body>, Fault> {
        if !endpoint.supports(request.method()) {
            let mut fault = Fault::new(
                Reason::MethodNotAllowed,
                format!("{} supports {}", endpoint.path(), endpoint.allow()),
            );
            fault.allow = Some(endpoint.allow());
            return Err(fault);
        }
        if request.method() == Method::OPTIONS {
            return Ok(options(endpoint.allow()));
        }
        let media = endpoint.media();
        let accepted: &[&str] = if endpoint == Endpoint::Rpc { &jsonrpc::MEDIA_TYPES } else { media };
        if accepted.iter().all(|media| accept::quality(request.headers(), media) == 0.0) {
            let message = format!(
                "{} answers with {}, which your Accept excludes",
                endpoint.path(),
                media.join(" or ")
            );
            return Err(Fault::new(Reason::NotAcceptable, message));
        }
        match endpoint {
            Endpoint::Livez => Ok(json_response(StatusCode::OK, &json!({"status": "alive"}))),
            Endpoint::Readyz => Ok(self.ready(request.uri().query())),
            Endpoint::Health => Ok(self.health(caller, request.uri().query()).await),
            Endpoint::Metrics => match self.other_node_in(request.uri().query()) {
                Some(node) => self.metrics_of_member(&node, caller, request.headers()).await,
                None => self.metrics(request.headers()).await,
            },
            Endpoint::ClusterNodes => {
                let query = nodes::Query::parse(request.uri().query().unwrap_or_default())?;
                let list = query.page(cluster::members(&self.local.gossip, &self.generic.registry).await);
                compressible_response(request.headers(), JSON, list.to_string()).await
            }
            Endpoint::ClusterEvents => {
                let query = events::Query::parse(request.uri().query().unwrap_or_default())?;
                let list = query.list(self.event_sources.retained().await?);
                compressible_response(request.headers(), JSON, list.to_string()).await
            }
            Endpoint::PrometheusTargets => {
                // Members that should exist, but of which this node has no records, are listed too, so that they show as down.
                let nodes: Vec<_> = self.local.gossip.expected_members().with(|expected, view| {
                    cluster::nodes(view).into_iter().chain(cluster::absent(expected, view)).collect()
                });
                let groups = targets::groups(self.local.gossip.cluster(), &nodes);
                Ok(json_response(StatusCode::OK, &groups))
            }
            Endpoint::Jwks => Ok(self.jwks()),
            Endpoint::OpenApi => {
                let document = OPENAPI.replace("VERSION", env!("CARGO_PKG_VERSION"));
                Ok(respond(StatusCode::OK, JSON, document))
            }
            Endpoint::Rpc => {
                jsonrpc::respond_to_request(&self.generic, self.max_message_bytes, caller, request).await
            }
            Endpoint::Ui => Ok(ui::respond(request)),
        }
    }

    pub(crate) fn pool(&self) -> &Arc<p2p_peer::PeerPool> {
        self.local.gossip.pool()
    }

    /// Whether the node is in its running phase, which is only one of the conditions of `/readyz`.
    fn is_running(&self) -> bool {
        self.shutdown.phase() == Phase::Running
    }

    /// The response to `/readyz`: 503 while the node stops or lacks the cluster's policy.
    fn ready(&self, query: Option<&str>) -> Response<Body> {
        let view = self.local.gossip.view();
        let is_stopping =
            view.borrow().members.get(&self.local.id).is_some_and(|member| member.records.node.stopping);
        let (code, label) = if !self.is_running() || is_stopping {
            (StatusCode::SERVICE_UNAVAILABLE, "shutting down")
        } else if self.auth.cluster_policy().awaited().is_some() {
            (StatusCode::SERVICE_UNAVAILABLE, "waiting for the policy")
        } else {
            (StatusCode::OK, "ready")
        };
        let mut response = json!({"status": label});
        if has_flag(query, "verbose") {
            // Only `serving` decides: a node whose cluster is degraded is still better than no node.
            let serving = if code == StatusCode::OK { "ok" } else { label };
            let healthy = cluster::status(&self.local, &self.auth).problems.is_empty();
            response["checks"] =
                json!({"serving": serving, "cluster": if healthy { "ok" } else { "degraded" }});
        }
        json_response(code, &response)
    }

    /// The response to `/health`: the status for everybody; reasons, cluster and version for members only.
    async fn health(&self, caller: &Caller, query: Option<&str>) -> Response<Body> {
        let status = cluster::status(&self.local, &self.auth);
        let (code, label) = if !self.is_running() {
            (StatusCode::SERVICE_UNAVAILABLE, "shutting down")
        } else if status.problems.is_empty() {
            (StatusCode::OK, "healthy")
        } else {
            (StatusCode::OK, "degraded")
        };
        let mut response = json!({"status": label});
        let status_method = "p2p.v1.ClusterService/GetStatus";
        if self.auth.allows(caller, access_of(status_method), status_method) {
            response["reasons"] = json!(status.problems);
            response["cluster"] = json!(status);
            response["version"] = json!(env!("CARGO_PKG_VERSION"));
            if has_flag(query, "callers") {
                response["callers"] = self.auth.callers().iter().map(|pair| json!(**pair)).collect();
            }
        }
        let stats_method = "p2p.v1.InsightService/GetStats";
        if has_flag(query, "stats") && self.auth.allows(caller, access_of(stats_method), stats_method) {
            response["stats"] = json!(self.statistics.of_cluster().await);
        }
        json_response(code, &response)
    }

    /// The member whose metrics `query` requests, unless that is this node.
    fn other_node_in(&self, query: Option<&str>) -> Option<String> {
        for (name, node) in form_urlencoded::parse(query.unwrap_or_default().as_bytes()) {
            if name == "node" && node != self.local.id.as_str() {
                return Some(node.into_owned());
            }
        }
        None
    }

    /// Only members and `metrics_users` get the metrics of another `node`. This node fetches them with its own certificate, which
    /// bypasses whatever the other node requires of scrapers.
    async fn metrics_of_member(
        &self,
        node: &str,
        caller: &Arc<Caller>,
        headers: &HeaderMap,
    ) -> Result<Response<Body>, Fault> {
        if !self.scrapers.admit(Endpoint::Metrics, &caller.connection) {
            let subject = "the metrics of another node";
            self.auth.authorize(caller, Access::Member, Endpoint::Metrics.method(), subject)?;
        }
        scrape::of_member(&self.local.gossip, node, headers).await
    }

    /// This node's own metrics, in the format that the client prefers.
    async fn metrics(&self, headers: &HeaderMap) -> Result<Response<Body>, Fault> {
        let format = metrics_format(headers);
        let text = self.metrics.encode(format).map_err(Fault::internal)?;
        let mut response = compressible_response(headers, format.content_type(), text).await?;
        response.headers_mut().insert(header::VARY, HeaderValue::from_static("accept, accept-encoding"));
        Ok(response)
    }

    /// The keys that verify access tokens, for use outside the cluster.
    fn jwks(&self) -> Response<Body> {
        let signers = self.auth.verifier().signers().all();
        let signers = signers.iter().filter(|signer| !self.local.revocations.is_evicted(&signer.issuer.name));
        let keys: Vec<_> = signers.map(|signer| signer.key.jwk()).collect();
        let mut response = json_response(StatusCode::OK, &json!({"keys": keys}));
        response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static(JWKS_MAX_AGE));
        response
    }
}

/// OpenMetrics if the client names it with at least the quality of text, or accepts no text. A `*` gets the Prometheus format,
/// which everything can read.
fn metrics_format(headers: &HeaderMap) -> Format {
    let text = accept::quality(headers, TEXT);
    let is_preferred = accept::names(headers, OPEN_METRICS) && accept::quality(headers, OPEN_METRICS) >= text;
    if is_preferred || text == 0.0 { Format::OpenMetrics } else { Format::Prometheus }
}

fn has_flag(query: Option<&str>, flag: &str) -> bool {
    form_urlencoded::parse(query.unwrap_or_default().as_bytes()).any(|(name, _)| name == flag)
}

/// The response to `OPTIONS *`, which asks about the server as a whole (RFC 9110 § 9.3.7).
pub(crate) fn options_of_all() -> Response<Body> {
    options("GET, HEAD, POST, OPTIONS")
}

/// The response to OPTIONS, which lists the supported methods.
fn options(allow: &'static str) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allow));
    response
}

/// A response that may be long: compressed if the client accepts gzip.
async fn compressible_response(
    headers: &HeaderMap,
    content_type: &'static str,
    text: String,
) -> Result<Response<Body>, Fault> {
    let mut response = if accept::takes_gzip(headers) {
        let compressed = tokio::task::spawn_blocking(move || gzip(text.as_bytes())).await;
        let compressed = compressed.map_err(Fault::internal)?.map_err(Fault::internal)?;
        let mut response = respond(StatusCode::OK, content_type, compressed);
        response.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        response
    } else {
        respond(StatusCode::OK, content_type, text)
    };
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("accept-encoding"));
    Ok(response)
}

fn gzip(text: &[u8]) -> std::io::Result<Vec<u8>> {
    let buffer = Vec::with_capacity(text.len() / 8);
    let mut encoder = flate2::write::GzEncoder::new(buffer, flate2::Compression::fast());
    encoder.write_all(text)?;
    encoder.finish()
}

/// How long others may cache the keys, in seconds. A new key is published for longer than that before it signs.
const JWKS_MAX_AGE: &str = "public, max-age=300";

fn json_response(status: StatusCode, value: &serde_json::Value) -> Response<Body> {
    respond(status, JSON, value.to_string())
}

fn respond(status: StatusCode, content_type: &'static str, text: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(text.into())));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_document_describes_every_endpoint_and_no_other() {
        let document: serde_json::Value = serde_json::from_str(OPENAPI).expect("JSON");
        let paths = document["paths"].as_object().expect("paths");
        let described: BTreeSet<&str> = paths.keys().map(String::as_str).collect();
        assert_eq!(described, Endpoint::ALL.iter().map(|(path, _)| *path).collect());
        for (path, endpoint) in Endpoint::ALL {
            let methods: Vec<&str> =
                paths[path].as_object().expect("methods").keys().map(String::as_str).collect();
            let method = if endpoint == Endpoint::Rpc { "post" } else { "get" };
            assert_eq!(methods, [method], "{path}");
            let operation = &paths[path][method];
            assert!(operation["responses"]["default"]["$ref"].is_string(), "{path} may always fail");
            let media = operation["responses"]["200"]["content"].as_object().expect("media types");
            let media: BTreeSet<&str> = media.keys().map(String::as_str).collect();
            assert_eq!(media, endpoint.media().iter().copied().collect(), "{path}");
        }
    }
}
