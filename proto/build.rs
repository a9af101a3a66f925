//! Compiles proto/p2p/v1 with protox, which is pure Rust and needs no protoc.

use prost::Message as _;
use std::{env, fs, path::PathBuf};

const FILES: [&str; 13] = [
    "gossip",
    "cluster",
    "registry",
    "rpc",
    "system",
    "enrollment",
    "auth",
    "revocation",
    "peer",
    "policy",
    "relay",
    "insight",
    "trust",
];
/// Standard services that no crate provides completely.
const STANDARD: [&str; 1] = ["grpc/health/v1/health.proto"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let own = FILES.iter().map(|name| format!("p2p/v1/{name}.proto"));
    let files: Vec<String> = own.chain(STANDARD.map(str::to_owned)).collect();
    println!("cargo:rerun-if-changed=p2p");
    println!("cargo:rerun-if-changed=grpc");
    let descriptors = protox::compile(&files, ["."])?;

    // Includes comments and imports, for reflection and `p2pctl rpc describe`.
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;

    let transport = env::var_os("CARGO_FEATURE_TRANSPORT").is_some();
    let json = "#[derive(serde::Serialize)]";
    tonic_prost_build::configure()
        .build_client(transport)
        .build_server(transport)
        .build_transport(false)
        .bytes(".")
        .btree_map(".")
        .type_attribute("p2p.v1.NodeInfo", json)
        .field_attribute("p2p.v1.NodeInfo.state", "#[serde(with = \"crate::json::member_state\")]")
        .field_attribute("p2p.v1.NodeInfo.last_change", "#[serde(with = \"crate::json::timestamp\")]")
        .field_attribute("p2p.v1.NodeInfo.cert_expires_at", "#[serde(with = \"crate::json::timestamp\")]")
        .field_attribute("p2p.v1.NodeInfo.evicted", "#[serde(skip_serializing_if = \"std::ops::Not::not\")]")
        .field_attribute(
            "p2p.v1.NodeInfo.service_states",
            "#[serde(skip_serializing_if = \"std::collections::BTreeMap::is_empty\")]",
        )
        .type_attribute("p2p.v1.ClusterStatus", json)
        .type_attribute("p2p.v1.WhyResponse", json)
        .field_attribute("p2p.v1.WhyResponse.state", "#[serde(with = \"crate::json::member_state\")]")
        .field_attribute("p2p.v1.WhyResponse.since", "#[serde(with = \"crate::json::timestamp\")]")
        .type_attribute("p2p.v1.Evidence", json)
        .field_attribute("p2p.v1.Evidence.at", "#[serde(with = \"crate::json::timestamp\")]")
        .field_attribute("p2p.v1.Evidence.from", "#[serde(with = \"crate::json::member_state\")]")
        .field_attribute("p2p.v1.Evidence.to", "#[serde(with = \"crate::json::member_state\")]")
        .type_attribute(
            "p2p.v1.ActiveInstanceChange",
            format!("{json} #[serde(tag = \"kind\", rename = \"active_instance\")]"),
        )
        .field_attribute("p2p.v1.ActiveInstanceChange.at", "#[serde(with = \"crate::json::timestamp\")]")
        .type_attribute("p2p.v1.EventsResponse.event", format!("{json} #[serde(untagged)]"))
        .type_attribute("p2p.v1.RevocationInfo", json)
        .field_attribute("p2p.v1.RevocationInfo.before", "#[serde(with = \"crate::json::timestamp\")]")
        .field_attribute("p2p.v1.RevocationInfo.expires_at", "#[serde(with = \"crate::json::timestamp\")]")
        .type_attribute("p2p.v1.MethodInfo", json)
        .field_attribute("p2p.v1.MethodInfo.streaming", "#[serde(with = \"crate::json::streaming_kind\")]")
        .field_attribute("p2p.v1.MethodInfo.idempotency", "#[serde(with = \"crate::json::idempotency\")]")
        .type_attribute("p2p.v1.ServiceInfo", json)
        .field_attribute("p2p.v1.ServiceInfo.state", "#[serde(with = \"crate::json::service_state\")]")
        .type_attribute("p2p.v1.ServiceProvider", json)
        .field_attribute("p2p.v1.ServiceProvider.state", "#[serde(with = \"crate::json::service_state\")]")
        .field_attribute("p2p.v1.ServiceProvider.circuit", "#[serde(with = \"crate::json::circuit_state\")]")
        .field_attribute(
            "p2p.v1.ServiceProvider.ejection",
            "#[serde(skip_serializing_if = \"String::is_empty\")]",
        )
        .field_attribute(
            "p2p.v1.ServiceProvider.condition",
            "#[serde(skip_serializing_if = \"String::is_empty\")]",
        )
        .field_attribute(
            "p2p.v1.ServiceProvider.instance",
            "#[serde(skip_serializing_if = \"String::is_empty\")]",
        )
        .field_attribute(
            "p2p.v1.ServiceProvider.active_since",
            "#[serde(with = \"crate::json::timestamp\", skip_serializing_if = \"Option::is_none\")]",
        )
        .field_attribute(
            "p2p.v1.ServiceProvider.inactive",
            "#[serde(skip_serializing_if = \"std::ops::Not::not\")]",
        )
        .type_attribute("p2p.v1.UpstreamInfo", json)
        .field_attribute("p2p.v1.UpstreamInfo.state", "#[serde(with = \"crate::json::service_state\")]")
        .field_attribute(
            "p2p.v1.UpstreamInfo.lease_expires_at",
            "#[serde(with = \"crate::json::timestamp\")]",
        )
        .type_attribute("p2p.v1.JoinTokenInfo", json)
        .field_attribute("p2p.v1.JoinTokenInfo.state", "#[serde(with = \"crate::json::join_token_state\")]")
        .field_attribute("p2p.v1.JoinTokenInfo.expires_at", "#[serde(with = \"crate::json::timestamp\")]")
        .field_attribute("p2p.v1.JoinTokenInfo.created_at", "#[serde(with = \"crate::json::timestamp\")]")
        .type_attribute("p2p.v1.AccessTokenInfo", json)
        .field_attribute("p2p.v1.AccessTokenInfo.issued_at", "#[serde(with = \"crate::json::timestamp\")]")
        .field_attribute("p2p.v1.AccessTokenInfo.expires_at", "#[serde(with = \"crate::json::timestamp\")]")
        .field_attribute(
            "p2p.v1.AccessTokenInfo.may_issue",
            "#[serde(skip_serializing_if = \"Vec::is_empty\")]",
        )
        .field_attribute(
            "p2p.v1.NodeInfo.outbound_only",
            "#[serde(skip_serializing_if = \"std::ops::Not::not\")]",
        )
        .field_attribute(
            "p2p.v1.NodeInfo.ephemeral",
            "#[serde(skip_serializing_if = \"std::ops::Not::not\")]",
        )
        .field_attribute(
            "p2p.v1.NodeInfo.absent_at",
            "#[serde(with = \"crate::json::timestamp\", skip_serializing_if = \"Option::is_none\")]",
        )
        .field_attribute("p2p.v1.NodeInfo.via", "#[serde(skip_serializing_if = \"Vec::is_empty\")]")
        .field_attribute(
            "p2p.v1.WhyResponse.outbound_only",
            "#[serde(skip_serializing_if = \"std::ops::Not::not\")]",
        )
        .field_attribute("p2p.v1.WhyResponse.via", "#[serde(skip_serializing_if = \"Vec::is_empty\")]")
        .field_attribute(
            "p2p.v1.NodeInfo.local_address",
            "#[serde(skip_serializing_if = \"String::is_empty\")]",
        )
        .field_attribute(
            "p2p.v1.WhyResponse.local_address",
            "#[serde(skip_serializing_if = \"String::is_empty\")]",
        )
        .type_attribute("p2p.v1.ListenerInfo", json)
        .type_attribute("p2p.v1.ListenerRefusal", json)
        .field_attribute("p2p.v1.ListenerRefusal.time", "#[serde(with = \"crate::json::timestamp\")]")
        .type_attribute("p2p.v1.PolicyInfo", json)
        .field_attribute("p2p.v1.PolicyInfo.applied_at", "#[serde(with = \"crate::json::timestamp\")]")
        .field_attribute("p2p.v1.PolicyInfo.closed", "#[serde(skip_serializing_if = \"String::is_empty\")]")
        .field_attribute("p2p.v1.PolicyInfo.check", "#[serde(skip)]")
        .field_attribute("p2p.v1.PolicyInfo.unopened", "#[serde(skip)]")
        .field_attribute("p2p.v1.PolicyInfo.unopened_count", "#[serde(skip)]")
        .field_attribute("p2p.v1.PolicyInfo.from_coordinator", "#[serde(skip)]")
        .field_attribute("p2p.v1.PolicyInfo.origin", "#[serde(skip)]")
        .field_attribute("p2p.v1.PolicyInfo.applied_by_caller", "#[serde(skip)]")
        .type_attribute("p2p.v1.ExplainResponse", json)
        .type_attribute("p2p.v1.ExplainedEndpoint", json)
        .type_attribute("p2p.v1.Stats", json)
        .type_attribute("p2p.v1.StatsRow", json)
        .type_attribute("p2p.v1.Denial", json)
        .type_attribute("p2p.v1.EntryDenials", json)
        .field_attribute("p2p.v1.StatsRow.denials", "#[serde(skip_serializing_if = \"Vec::is_empty\")]")
        .field_attribute("p2p.v1.StatsRow.denied", "#[serde(skip_serializing_if = \"crate::json::is_zero\")]")
        .field_attribute("p2p.v1.StatsRow.denial", "#[serde(skip_serializing_if = \"Option::is_none\")]")
        .type_attribute("p2p.v1.Finding", json)
        .field_attribute("p2p.v1.UpstreamInfo.declines", "#[serde(skip)]")
        .field_attribute("p2p.v1.UpstreamInfo.excluded", "#[serde(skip)]")
        .field_attribute("p2p.v1.UpstreamInfo.inactive", "#[serde(skip)]")
        .field_attribute("p2p.v1.UpstreamInfo.standby", "#[serde(skip)]")
        .field_attribute("p2p.v1.UpstreamInfo.starting", "#[serde(skip)]")
        .field_attribute("p2p.v1.Stats.admitted", "#[serde(skip)]")
        .field_attribute("p2p.v1.UpstreamInfo.hangs", "#[serde(skip)]")
        .field_attribute("p2p.v1.UpstreamInfo.standby_accepts", "#[serde(skip)]")
        .field_attribute("p2p.v1.UpstreamInfo.advice", "#[serde(skip)]")
        .field_attribute("p2p.v1.UpstreamInfo.health_timeout_ms", "#[serde(skip)]")
        .field_attribute("p2p.v1.UpstreamInfo.may_stand_by", "#[serde(skip)]")
        .field_attribute("p2p.v1.UpstreamInfo.calls", "#[serde(skip)]")
        .field_attribute("p2p.v1.UpstreamInfo.responses", "#[serde(skip)]")
        .field_attribute("p2p.v1.UpstreamInfo.failed_watch", "#[serde(skip)]")
        .field_attribute("p2p.v1.UpstreamInfo.missed_check", "#[serde(skip)]")
        .field_attribute("p2p.v1.UpstreamInfo.login_problem", "#[serde(skip)]")
        .field_attribute("p2p.v1.UpstreamInfo.awaits_response", "#[serde(skip)]")
        .field_attribute(
            "p2p.v1.UpstreamInfo.source_address",
            "#[serde(skip_serializing_if = \"String::is_empty\")]",
        )
        .field_attribute(
            "p2p.v1.UpstreamInfo.since",
            "#[serde(with = \"crate::json::timestamp\", skip_serializing_if = \"Option::is_none\")]",
        )
        .field_attribute(
            "p2p.v1.StatsRow.state_seconds",
            "#[serde(skip_serializing_if = \"Option::is_none\")]",
        )
        .field_attribute(
            "p2p.v1.StatsRow.active_since",
            "#[serde(with = \"crate::json::timestamp\", skip_serializing_if = \"Option::is_none\")]",
        )
        .field_attribute("p2p.v1.StatsRow.inactive", "#[serde(skip_serializing_if = \"std::ops::Not::not\")]")
        .field_attribute("p2p.v1.StatsRow.hangs", "#[serde(skip)]")
        .field_attribute("p2p.v1.StatsRow.http", "#[serde(skip)]")
        .field_attribute("p2p.v1.StatsRow.earlier_calls", "#[serde(skip)]")
        .field_attribute("p2p.v1.StatsRow.earlier_failed", "#[serde(skip)]")
        .field_attribute("p2p.v1.StatsRow.earlier_slow", "#[serde(skip)]")
        .field_attribute("p2p.v1.StatsRow.last_failure_ms", "#[serde(skip)]")
        .field_attribute("p2p.v1.StatsRow.last_success_ms", "#[serde(skip)]")
        .field_attribute("p2p.v1.StatsRow.earlier_errors", "#[serde(skip)]")
        .field_attribute("p2p.v1.StatsRow.durations", "#[serde(skip)]")
        .field_attribute("p2p.v1.StatsRow.unanswered", "#[serde(skip)]")
        .field_attribute("p2p.v1.StatsRow.earlier_unanswered", "#[serde(skip)]")
        .field_attribute("p2p.v1.StatsRow.waiting", "#[serde(skip)]")
        .field_attribute("p2p.v1.StatsRow.last_answer_ms", "#[serde(skip)]")
        .field_attribute("p2p.v1.StatsRow.is_stalled", "#[serde(skip)]")
        .field_attribute("p2p.v1.StatsRow.is_last_resort", "#[serde(skip)]")
        .type_attribute("p2p.v1.CallRecord", json)
        .field_attribute("p2p.v1.CallRecord.time", "#[serde(with = \"crate::json::timestamp\")]")
        .field_attribute(
            "p2p.v1.CallRecord.http_status",
            "#[serde(skip_serializing_if = \"crate::json::is_zero\")]",
        )
        .field_attribute(
            "p2p.v1.CallRecord.http_path",
            "#[serde(skip_serializing_if = \"String::is_empty\")]",
        )
        .field_attribute(
            "p2p.v1.ServiceInfo.protocol",
            "#[serde(skip_serializing_if = \"String::is_empty\")]",
        )
        .compile_fds(descriptors)?;
    Ok(())
}
