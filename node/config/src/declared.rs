//! Which of the listeners that the cluster's policy declares a node may open. The host keeps control of its ports.
//!
//! A *listener* is a port without TLS, through which programs on the host call services. The policy is written elsewhere, so its
//! listeners may take only the loopback ports in `policy_listener_ports`, and never the address of one of the node's own
//! listeners or upstreams.

use super::{
    Config, Listener, UpstreamAddress,
    listener::MAX_LISTENERS,
    service::HealthUrl,
    setting::{InvalidValue, Setting, list, list_to_yaml},
};
use serde_yaml::Value;
use std::{fmt, net::SocketAddr, ops::RangeInclusive};

const MAX_RANGES: usize = 64;

/// The default of `policy_listener_ports`, which is below the ports that Linux gives to outgoing connections.
pub(super) const DEFAULT_PORTS: PortRange = PortRange(10_000..=19_999);

/// A port, or a range of ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortRange(RangeInclusive<u16>);

impl PortRange {
    pub(super) fn contains(&self, port: u16) -> bool {
        self.0.contains(&port)
    }

    fn parse(text: &str) -> Option<Self> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let first: u16 = first.trim().parse().ok()?;
        let last: u16 = last.trim().parse().ok()?;
        if first == 0 || first > last {
            return None;
        }
        Some(Self(first..=last))
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (first, last) = (self.0.start(), self.0.end());
        if first == last { write!(f, "{first}") } else { write!(f, "{first}-{last}") }
    }
}

impl Setting for PortRange {
    const EXPECTED: &'static str = "a port, or a range such as 10000-19999";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        let port = value.as_u64().map(|port| port.to_string());
        let range = value.as_str().or(port.as_deref()).and_then(Self::parse);
        range.ok_or_else(|| {
            InvalidValue::because(
                value,
                "each entry is a port from 1 to 65535, or a range such as 10000-19999",
            )
        })
    }
    fn to_yaml(&self) -> Value {
        self.to_string().into()
    }
}

impl Setting for Vec<PortRange> {
    const EXPECTED: &'static str = "a list such as [5432, 10000-19999]";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        list(value, MAX_RANGES)
    }
    fn to_yaml(&self) -> Value {
        list_to_yaml(self)
    }
}

/// A listener that the policy declares for this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeclaredListener {
    /// The listener's settings.
    pub listener: Listener,
    /// The reason why the listener is not open; `None` if nothing prevents it.
    pub problem: Option<String>,
}

/// Whether `address` is on loopback, and `policy_listener_ports` has its port.
pub fn is_open_to_policy(config: &Config, address: SocketAddr) -> bool {
    address.ip().is_loopback()
        && config.policy_listener_ports.iter().any(|port| port.contains(address.port()))
}

/// Whether `policy_listener_ports` keeps the policy's listeners from `port`. A port of one of the node's own listeners is not
/// closed, since that listener may replace the policy's. Nor is any port of a node that has opted out with an empty list.
pub fn is_port_closed(config: &Config, port: u16) -> bool {
    if config.policy_listener_ports.is_empty() {
        return false;
    }
    let is_allowed = config.policy_listener_ports.iter().any(|range| range.contains(port));
    !is_allowed && !config.listeners.iter().any(|own| own.listen.port() == port)
}

/// Decides which of the `declared` listeners a node with `config` tries to open. `registered` has the addresses of its upstreams
/// and of their health URLs. A declared listener is left out if one of the node's own listeners replaces it. If
/// `policy_listener_ports` is empty, all are left out.
pub fn plan(config: &Config, declared: &[Listener], registered: &[UpstreamAddress]) -> Vec<DeclaredListener> {
    let mut planned = Vec::new();
    if config.policy_listener_ports.is_empty() {
        return planned;
    }
    // The node's own listeners have a separate limit, so that adding one never displaces a listener of the policy.
    let mut accepted = 0;
    for listener in declared {
        if config.listeners.iter().any(|own| replaces(own, listener)) {
            continue;
        }
        let mut problem = rejection_reason(config, listener, registered);
        if problem.is_none() {
            accepted += 1;
            if accepted > MAX_LISTENERS {
                problem = Some(format!("a node opens at most {MAX_LISTENERS} listeners of the policy"));
            }
        }
        planned.push(DeclaredListener { listener: listener.clone(), problem });
    }
    planned
}

/// Whether the node's `own` listener already does all that the `declared` listener would do.
fn replaces(own: &Listener, declared: &Listener) -> bool {
    // The node's own listeners have no names, so they cannot replace a named listener.
    declared.name.is_none()
        && own.covers(declared.listen)
        && own.protocol == declared.protocol
        && own.target() == declared.target()
}

/// Why the host does not let the policy have the address of `listener`.
fn rejection_reason(config: &Config, listener: &Listener, registered: &[UpstreamAddress]) -> Option<String> {
    if let Some(own) = config.listeners.iter().find(|own| own.overlaps(listener.listen)) {
        return Some(format!(
            "the node's own listener {} leads to {} ({})",
            own.listen,
            own.target(),
            own.protocol.as_str()
        ));
    }
    if !is_open_to_policy(config, listener.listen) {
        return Some("the port is not in the node's policy_listener_ports".to_owned());
    }
    let mut configured = Vec::new();
    for entry in config.services.entries() {
        configured.push(entry.upstream.clone());
        configured.extend(entry.health_url.as_ref().and_then(HealthUrl::address));
    }
    if configured.iter().chain(registered).any(|address| listener.is_reached_at(address)) {
        return Some("it is the address of one of the node's upstreams, or of its health_url".to_owned());
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(keys: &str) -> Config {
        Config::from_yaml(&format!("node_id: a\n{keys}"), "test").unwrap()
    }

    /// `None` if the listener at 15432 is left out, else its problem.
    fn planned(keys: &str, registered: &[&str]) -> Option<Option<String>> {
        let declared = config("listeners: [{listen: 15432, service: db}]").listeners;
        let target = |url: &&str| url.parse::<crate::service::UpstreamTarget>().unwrap().address;
        let registered: Vec<_> = registered.iter().map(target).collect();
        plan(&config(keys), &declared, &registered).pop().map(|planned| planned.problem)
    }

    #[test]
    fn the_host_decides_which_ports_the_policy_opens() {
        assert_eq!(config("").policy_listener_ports, [DEFAULT_PORTS]);
        for keys in ["", "policy_listener_ports: [15432]", "listeners: [{listen: '[::1]:15432'}]"] {
            assert_eq!(planned(keys, &["tcp://127.0.0.1:5432"]), Some(None), "{keys}");
        }
        for keys in [
            "policy_listener_ports: []",
            "listeners: [{listen: 15432, service: db, workload: shop}]",
            "listeners: [{listen: '0.0.0.0:15432', service: db}]\npolicy_listener_ports: [80]",
        ] {
            assert_eq!(planned(keys, &[]), None, "{keys}");
        }
        for (keys, registered, reason) in [
            ("policy_listener_ports: [80, 15433-20000]", &[][..], "policy_listener_ports"),
            ("listeners: [{listen: '0.0.0.0:15432', service: cache}]", &[], "leads to cache"),
            ("listeners: [{listen: 15432, service: db, protocol: http}]", &[], "leads to db (http)"),
            ("services: [{name: x, upstream: 'tcp://127.0.0.1:15432'}]", &[], "upstreams"),
            ("", &["http://localhost:15432"], "upstreams"),
            (
                "services: [{name: x, upstream: 'tcp://h:1', health_url: 'http://localhost:15432/up'}]",
                &[],
                "health_url",
            ),
        ] {
            let problem = planned(keys, registered).unwrap().unwrap();
            assert!(problem.contains(reason), "{keys}: {problem}");
        }
    }

    #[test]
    fn the_nodes_own_listeners_do_not_use_up_the_limit_of_the_policy() {
        let from = |port: usize| {
            let entries: Vec<_> = (0..MAX_LISTENERS).map(|at| format!("{{listen: {}}}", port + at)).collect();
            config(&format!("listeners: [{}]", entries.join(", ")))
        };
        let declared = [from(10_000).listeners, from(11_000).listeners].concat();
        let planned = plan(&from(2000), &declared, &[]);
        assert!(planned[..MAX_LISTENERS].iter().all(|entry| entry.problem.is_none()));
        assert!(planned[MAX_LISTENERS].problem.as_ref().unwrap().contains("at most 256"));
    }

    #[test]
    fn a_range_is_two_ports_in_order() {
        let read = |ports| Config::from_yaml(&format!("node_id: a\npolicy_listener_ports: {ports}"), "test");
        let ports = read("[5432, '6379', 100 - 200]").unwrap().policy_listener_ports;
        assert_eq!(ports, [PortRange(5432..=5432), PortRange(6379..=6379), PortRange(100..=200)]);
        for invalid in ["[0]", "[0-5]", "[2-1]", "[70000]", "[-1]", "[1-]", "[1-2-3]", "[any]"] {
            assert!(read(invalid).is_err(), "{invalid}");
        }
    }
}
