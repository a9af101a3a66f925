//! The headers by which callers, nodes and services tell each other about a call.

use http::HeaderName;

/// Set on calls between nodes: this call has made its one hop and must be served here.
pub const HOP: HeaderName = HeaderName::from_static("p2p-hop");
/// The caller that a forwarding node asserts: a SPIFFE id. Services find the caller here: a SPIFFE id, or the subject of an
/// access token. Removed unless a node sets it.
pub const PRINCIPAL: HeaderName = HeaderName::from_static("p2p-principal");
/// The node where the call entered the cluster. Passed to services; removed unless a node sets it.
pub const ENTRY_NODE: HeaderName = HeaderName::from_static("p2p-entry-node");
/// The node whose service responded. Responses without this header come from a node itself, and say why the call did not reach
/// its service.
pub const SERVED_BY: HeaderName = HeaderName::from_static("p2p-served-by");
/// Identifies a call at each node that it passes, and in every response. Assigned where the call enters.
pub const CALL_ID: HeaderName = HeaderName::from_static("p2p-call-id");
/// Set by callers: only this node may serve the call.
pub const TARGET_NODE: HeaderName = HeaderName::from_static("p2p-target-node");

/// Set by callers: the namespace of the method. For user services, nodes turn it into a prefix of the path.
pub const NAMESPACE: HeaderName = HeaderName::from_static("p2p-namespace");

/// Set by callers that use a full name: the namespace that the name begins with. The node checks that the service belongs to that
/// namespace. Unlike [`NAMESPACE`], any release may ignore this header.
pub const EXPECTED_NAMESPACE: HeaderName = HeaderName::from_static("p2p-expected-namespace");
