//! The endpoints: their paths, classes, access and media types. An endpoint is a path that the node serves itself over plain
//! HTTP. The stack limits and authorizes a request for it like a call of an equivalent gRPC method.

use super::{HTML, JSON, OPEN_METRICS, TEXT, ui};
use crate::rpc;
use http::{Method, Request};
use p2p_proxy::limit::RateClass;
use p2p_transport::error::{Fault, Reason};
use p2p_types::MethodPath;
use tonic::body::Body;

/// The response to plain HTTP on the path of a method.
const CALL_BY_GRPC: &str = "this is the path of a method; POST to it with application/json or application/proto (Connect), \
    application/grpc-web, or application/grpc over HTTP/2";

/// An endpoint of the gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// `/livez`
    Livez,
    /// `/readyz`
    Readyz,
    /// `/health`
    Health,
    /// `/metrics`
    Metrics,
    /// `/cluster/nodes`
    ClusterNodes,
    /// `/cluster/events`
    ClusterEvents,
    /// `/prometheus/targets`
    PrometheusTargets,
    /// `/rpc`
    Rpc,
    /// `/.well-known/jwks.json`
    Jwks,
    /// `/openapi.json`
    OpenApi,
    /// `/ui`
    Ui,
}

impl Endpoint {
    /// All endpoints with their paths.
    pub(crate) const ALL: [(&'static str, Self); 11] = [
        ("/livez", Self::Livez),
        ("/readyz", Self::Readyz),
        ("/health", Self::Health),
        ("/metrics", Self::Metrics),
        ("/cluster/nodes", Self::ClusterNodes),
        ("/cluster/events", Self::ClusterEvents),
        ("/prometheus/targets", Self::PrometheusTargets),
        ("/rpc", Self::Rpc),
        ("/.well-known/jwks.json", Self::Jwks),
        ("/openapi.json", Self::OpenApi),
        ("/ui", Self::Ui),
    ];

    /// The endpoint that responds to `request`.
    pub(crate) fn of_request(request: &Request<Body>) -> Result<Self, Fault> {
        if ui::is_near_miss(request) {
            return Ok(Self::Ui);
        }
        Self::resolve(request.uri().path())
    }

    /// The endpoint of a path.
    pub fn resolve(path: &str) -> Result<Self, Fault> {
        if let Some((_, endpoint)) = Self::ALL.iter().find(|(known, _)| *known == path) {
            return Ok(*endpoint);
        }
        // A method's path without a package is more likely a misspelt endpoint.
        if path.parse::<MethodPath>().is_ok_and(|method| method.service().contains('.')) {
            return Err(Fault::new(Reason::UnsupportedMediaType, CALL_BY_GRPC));
        }
        let known: Vec<&str> = Self::ALL.iter().map(|(path, _)| *path).collect();
        Err(Fault::new(Reason::NotFound, format!("no such path; known paths: {}", known.join(" "))))
    }

    /// The endpoint's path. It comes from a closed set, so it can label metrics.
    pub(crate) fn path(self) -> &'static str {
        Self::ALL.iter().find(|(_, endpoint)| *endpoint == self).map_or("/", |(path, _)| path)
    }

    /// Whether the endpoint needs no deadline from the stack. Each call of `/rpc` has its own, and a late call must not discard
    /// the responses to the others.
    pub(crate) fn enforces_own_deadlines(self) -> bool {
        self == Self::Rpc
    }

    /// Its rate limit class.
    pub(crate) fn class(self) -> RateClass {
        match self {
            Self::Livez | Self::Readyz | Self::Health => RateClass::Health,
            Self::Metrics => RateClass::Metrics,
            Self::ClusterNodes
            | Self::ClusterEvents
            | Self::PrometheusTargets
            | Self::Jwks
            | Self::OpenApi
            | Self::Ui => RateClass::Default,
            Self::Rpc => RateClass::Rpc,
        }
    }

    /// The equivalent method: whoever may call it may use the endpoint.
    pub fn method(self) -> &'static str {
        match self {
            // The API description and the page are as public as health checks. The page contains nothing about the cluster;
            // it requests its data with the viewer's own credentials.
            Self::Livez | Self::Readyz | Self::Health | Self::OpenApi | Self::Ui => {
                "grpc.health.v1.Health/Check"
            }
            Self::Metrics => "p2p.v1.SystemService/GetMetrics",
            Self::ClusterNodes | Self::PrometheusTargets => "p2p.v1.ClusterService/ListNodes",
            Self::ClusterEvents => "p2p.v1.ClusterService/Events",
            Self::Rpc => rpc::CALL,
            // The keys reveal no more than verifying a token does.
            Self::Jwks => "p2p.v1.AuthService/VerifyToken",
        }
    }

    /// The HTTP methods that it supports, as the value of `Allow`.
    pub(super) fn allow(self) -> &'static str {
        match self {
            Self::Rpc => "POST, OPTIONS",
            Self::Livez
            | Self::Readyz
            | Self::Health
            | Self::Metrics
            | Self::ClusterNodes
            | Self::ClusterEvents
            | Self::PrometheusTargets
            | Self::Jwks
            | Self::OpenApi
            | Self::Ui => "GET, HEAD, OPTIONS",
        }
    }

    pub(super) fn supports(self, method: &Method) -> bool {
        self.allow().split(", ").any(|allowed| allowed == method.as_str())
    }

    /// The media types of its responses.
    pub(super) fn media(self) -> &'static [&'static str] {
        match self {
            Self::Metrics => &[TEXT, OPEN_METRICS],
            Self::Ui => &[HTML],
            Self::Livez
            | Self::Readyz
            | Self::Health
            | Self::ClusterNodes
            | Self::ClusterEvents
            | Self::PrometheusTargets
            | Self::Rpc
            | Self::Jwks
            | Self::OpenApi => &[JSON],
        }
    }
}
