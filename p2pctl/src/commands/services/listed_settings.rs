//! What a registration would drop at a node of 0.11.0, which ignores `keep_settings`.
//!
//! p2pctl compares the registration with that node's list of services. The list lacks some settings, such as timeouts and those of
//! TLS. The node warns of their loss only afterwards.

use super::dropped::Settings;
use crate::session::Session;
use p2p_client::Connection;
use p2p_config::{
    HealthCheck, UpstreamConfig, format_duration,
    service::{HEALTH_TIMEOUT, UpstreamTarget},
};
use p2p_proto::v1::{ServiceInfo, UpstreamInfo};
use p2p_types::Protocol;
use std::time::Duration;

/// The listed settings that registering `entry` would drop. Empty at a node that guards the settings itself, and for a caller who
/// may register, but not list.
pub(super) async fn dropped_by(
    entry: &UpstreamConfig,
    connection: &Connection,
    session: &Session<'_>,
) -> Settings {
    let mut dropped = Settings::new();
    let node = session.response(connection.info()).await.unwrap_or_default();
    if !node.version.starts_with("0.11.") {
        return dropped;
    }
    for service in session.response(connection.list_services()).await.unwrap_or_default() {
        for earlier in service.upstreams.iter().filter(|earlier| replaces(entry, earlier)) {
            dropped.extend(listed_settings(&service, earlier, &node.node_id));
        }
    }
    dropped.retain(|key, _| !has_setting(entry, key));
    dropped
}

/// Whether registering `entry` replaces `earlier`. An entry without a name stands for the services at its address.
fn replaces(entry: &UpstreamConfig, earlier: &UpstreamInfo) -> bool {
    if earlier.configured || earlier.instance != entry.instance.as_str() {
        return false;
    }
    let prefix = entry.namespace.as_ref().map(|namespace| format!("{namespace}.")).unwrap_or_default();
    if let Some(name) = &entry.name {
        return earlier.name == format!("{prefix}{name}");
    }
    let target = UpstreamTarget::plain(entry.upstream.clone(), entry.protocol);
    earlier.name.starts_with(&prefix) && earlier.url == target.to_string()
}

/// The settings of `upstream` that are not defaults, as far as the list of the node `node_id` shows them.
fn listed_settings(service: &ServiceInfo, upstream: &UpstreamInfo, node_id: &str) -> Settings {
    let mut settings = Settings::new();
    let mut add = |key: &str, value: &str| {
        settings.insert(key.to_owned(), value.to_owned());
    };
    // `health` is either the kind of a check or a URL.
    let health = upstream.health.parse::<HealthCheck>().ok();
    match health {
        Some(HealthCheck::Auto) => {}
        Some(check) => add("health", check.as_str()),
        None => add("health_url", &upstream.health),
    }
    let health_timeout = Duration::from_millis(upstream.health_timeout_ms);
    if health_timeout != HEALTH_TIMEOUT {
        add("health_timeout", &format_duration(health_timeout));
    }
    // A TCP server with a health URL may stand by even without `standby`, unless it has no fence.
    let is_tcp_with_url = service.protocol == Protocol::Tcp.as_str() && health.is_none();
    if is_tcp_with_url && !upstream.may_stand_by {
        add("fence", "false");
    }
    if !is_tcp_with_url && upstream.may_stand_by {
        add("standby", "true");
    }
    if upstream.max_concurrent != 0 {
        add("max_concurrent", &upstream.max_concurrent.to_string());
    }
    if service.protocol == Protocol::Http.as_str() {
        add("protocol", &service.protocol);
    }
    if !upstream.database.is_empty() {
        add("upstream", &upstream.url.replacen("tcp", &upstream.database, 1));
    }
    for provider in &service.providers {
        if provider.node_id == node_id && provider.instance == upstream.instance {
            for (name, value) in &provider.labels {
                add(&format!("labels.{name}"), value);
            }
        }
    }
    settings
}

/// Whether `entry` gives the setting `key` another value than its default.
fn has_setting(entry: &UpstreamConfig, key: &str) -> bool {
    match key {
        "protocol" => entry.protocol == Protocol::Http,
        "upstream" => entry.database.is_some(),
        _ if let Some(name) = key.strip_prefix("labels.") => entry.labels.as_map().contains_key(name),
        _ => entry.changed_settings().contains_key(key),
    }
}
