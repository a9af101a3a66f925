//! The reference pages in `docs/`, generated from the code: every configuration key, command, endpoint and method.
//!
//! `UPDATE_GOLDEN=1 cargo test -p p2pctl reference` rewrites the part of each page below the marker; the part above it is
//! written by hand. Without that variable, the tests fail if a page is out of date.

mod commands;

use crate::commands::{config::effect, rpc::proto_text::comment};
use p2p_auth::{Access, access_of};
use p2p_node::gateway::Endpoint;
use prost_reflect::DescriptorPool;
use std::{collections::BTreeSet, fmt::Write as _, fs, path::Path};

const MARK: &str = "<!-- Generated from here on, by UPDATE_GOLDEN=1 cargo test -p p2pctl reference -->\n";
const OPENAPI: &str = include_str!("../../../node/src/gateway/openapi.json");

/// The sections of configuration.md, each with its keys.
const SECTIONS: &[(&str, &str)] = &[
    ("Identity", "node_id node_id_from_certificate cluster_id coordinator_mode ephemeral zone labels"),
    (
        "Network",
        "port bind_address coordinator_addresses join_token_file advertise_addresses outbound_only \
         relay_enabled peer_connections_max peer_stream_enabled call_threads listen_socket listeners \
         policy_listener_ports names_on_loopback \
         connections_max connections_per_address_max handshakes_max streams_per_connection_max \
         connection_idle_timeout tls_handshake_timeout http_preface_timeout",
    ),
    (
        "TLS",
        "https_enabled ssl_verify ssl_cert_file ssl_key_file ssl_ca_cert_file ssl_ca_key_file \
         public_cert_file public_key_file enrolled_certificate_ttl token_signer_ttl coordinator_ca_ttl \
         recover_window",
    ),
    (
        "Gossip",
        "gossip_interval_current gossip_interval_min gossip_interval_max gossip_compression_enabled \
         gossip_compression_threshold member_absent_after",
    ),
    (
        "Rate limits",
        "rate_limit_enabled rate_limit_rpc_requests rate_limit_rpc_burst rate_limit_health_requests \
         rate_limit_health_burst rate_limit_metrics_requests rate_limit_metrics_burst \
         rate_limit_grpc_requests rate_limit_grpc_burst rate_limit_default_requests \
         rate_limit_default_burst rate_limit_overrides authentication_failures_max trusted_proxies \
         calls_max calls_per_client_max buffer_max_bytes",
    ),
    ("Calls", "rpc_default_timeout rpc_stream_idle_timeout rpc_max_message_bytes shutdown_grace"),
    ("Services", "services register_remote_upstreams source_address"),
    (
        "State",
        "state_directory jwt_blacklist_file gossip_state_file service_state_file state_autosave_interval",
    ),
    ("Access", "metrics_require_auth metrics_users cors_allowed_origins access token_exchange"),
    ("Observability", "audit_log access_log access_log_errors_only log_level log_format"),
];

fn assert_page(name: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(name);
    let page = fs::read_to_string(&path).expect("the page");
    let (by_hand, written) = page.split_once(MARK).expect("the mark");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        fs::write(&path, format!("{by_hand}{MARK}{generated}")).expect("the page is writable");
        return;
    }
    assert_eq!(generated, written, "docs/{name} is out of date; if that is right, run with UPDATE_GOLDEN=1");
}

/// Escapes text for Markdown, except for code between backticks.
fn plain(text: &str) -> String {
    let parts = text.split('`').enumerate();
    let escaped = parts.map(|(index, part)| match index % 2 {
        0 => part.replace('*', "\\*").replace('<', "\\<"),
        _ => part.to_owned(),
    });
    escaped.collect::<Vec<_>>().join("`")
}

/// Turns each word such as `docs/services.md` into a link.
fn with_links(text: &str) -> String {
    let words =
        text.split(' ').map(|word| match word.strip_prefix("docs/").filter(|page| page.ends_with(".md")) {
            Some(page) => format!("[{page}]({page})"),
            None => word.to_owned(),
        });
    words.collect::<Vec<_>>().join(" ")
}

/// Shortens what an error says about a key's type. The page explains durations once, and a key's own text has its bounds.
fn kind_of_value(expected: &str) -> &str {
    if expected.starts_with("seconds or a duration") {
        return "a duration";
    }
    match expected {
        "a whole number from 0 to 4294967295" => "a whole number",
        "a whole number from 1 to 4294967295" => "a whole number above 0",
        _ => expected,
    }
}

/// Like [`plain`], for a table cell, where a bar must be escaped even in code.
fn cell(text: &str) -> String {
    plain(text).replace('|', "\\|").replace('\n', " ")
}

#[test]
fn the_page_of_configuration_explains_every_key() {
    let mut page = String::new();
    let mut missing: BTreeSet<&str> = p2p_config::keys().iter().map(|key| key.name).collect();
    for (title, names) in SECTIONS {
        write!(page, "\n### {title}\n").expect("text");
        for name in names.split(' ') {
            assert!(missing.remove(name), "{name} is no key, or in two sections");
            let key = p2p_config::keys().iter().find(|key| key.name == name).expect("a key");
            let default = if key.default.is_empty() { String::new() } else { format!(" {}", key.default) };
            let doc = with_links(&plain(key.doc));
            let when = effect::when(key.takes_effect);
            let expected = plain(kind_of_value(key.expected));
            write!(page, "\n#### {name}\n\n`{name}:{default}` · {expected} · {when}\n\n{doc}\n")
                .expect("text");
        }
    }
    assert!(missing.is_empty(), "add these to SECTIONS: {missing:?}");
    assert_page("configuration.md", &page);
}

#[test]
fn the_page_of_the_api_says_who_may_what() {
    let mut page = String::from("\n## HTTP\n\n| endpoint | callers | description |\n|---|---|---|\n");
    let document: serde_json::Value = serde_json::from_str(OPENAPI).expect("JSON");
    for (path, methods) in document["paths"].as_object().expect("paths") {
        let endpoint = Endpoint::resolve(path).expect("the document lists what there is");
        let who = if endpoint == Endpoint::Metrics {
            "members, and anyone on loopback; [metrics_require_auth](configuration.md#metrics_require_auth) changes that"
        } else {
            who(access_of(endpoint.method()))
        };
        for (method, operation) in methods.as_object().expect("methods") {
            let summary = cell(operation["summary"].as_str().expect("a summary"));
            writeln!(page, "| `{} {path}` | {who} | {summary} |", method.to_uppercase()).expect("text");
        }
    }
    let pool = DescriptorPool::decode(p2p_proto::DESCRIPTORS).expect("descriptors");
    let mut between_nodes = String::from("\n## Between nodes\n\nOnly nodes may call these methods.\n\n");
    for service in pool.services() {
        let name = service.full_name();
        let file = service.parent_file();
        let mut rows = String::new();
        let mut internal = Vec::new();
        for method in service.methods() {
            let text = comment(&file, method.path()).unwrap_or_default().replace('\n', " ");
            assert!(!text.is_empty(), "{} has no comment in {}", method.full_name(), file.name());
            let first = text.split_inclusive(". ").next().unwrap_or_default().trim_end();
            let access = access_of(&format!("{name}/{}", method.name()));
            if access == Access::Node {
                internal.push(format!("`{}`", method.name()));
            } else {
                writeln!(rows, "| `{}` | {} | {} |", method.name(), who(access), cell(first)).expect("text");
            }
        }
        if !internal.is_empty() {
            writeln!(between_nodes, "- [{name}](../proto/{}): {}", file.name(), internal.join(", "))
                .expect("text");
        }
        if !rows.is_empty() {
            let about = comment(&file, service.path()).unwrap_or_default().replace('\n', " ");
            write!(page, "\n## {name}\n\n{about} [{0}](../proto/{0})\n\n", file.name()).expect("text");
            write!(page, "| method | callers | |\n|---|---|---|\n{rows}").expect("text");
        }
    }
    assert_page("api.md", &(page + &between_nodes));
}

fn who(access: Access) -> &'static str {
    match access {
        Access::Public => "anyone",
        Access::Proven => "anyone with a valid certificate or token",
        Access::UserService => "nodes, admins, tokens whose scope includes it",
        Access::Member => "nodes, admins, tokens",
        Access::Minter => "admins, tokens",
        Access::Node => "nodes",
        Access::Admin => "admins",
    }
}
