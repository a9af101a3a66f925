//! What `p2pctl policy allow` says about how the workload's clients connect.
//!
//! A name with a *virtual IP* works on any port, and from containers. Whether a name has one depends on each node's host, so the
//! cluster is asked. The addresses themselves follow from the policy, and are the same on all hosts.

use super::{check::CLUSTER_TIMEOUT, methods};
use crate::{
    output::{Output, printable, quoted},
    session::Session,
};
use p2p_client::Connection;
use p2p_policy::{NameGlob, Policy, PolicyListener, Workload};
use p2p_proto::v1::NameSupport;
use p2p_types::{host_name, scope::MethodGlob};
use p2pctl_edit::policy::{Draft, comma_separated};
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
};

/// The maximum number of nodes that a note names.
const NAMED_MAX: usize = 8;

/// The nodes of a workload, by how names work on them. It is empty if that is unknown.
pub(super) type NodesBySupport = BTreeMap<NameSupport, Vec<String>>;

/// The listener that `policy` has for the service of `methods` on all nodes of `workload`. One with a name is preferred, and
/// containers can use no other.
pub(super) fn existing_listener<'a>(
    policy: &'a Policy,
    workload: &Workload,
    methods: &MethodGlob,
) -> Option<&'a PolicyListener> {
    let service = methods::service(methods)?;
    let mut unnamed = None;
    for listener in policy.listeners.iter().filter(|listener| listener.target() == service) {
        if NameGlob::remainder(&workload.nodes, &policy.nodes_with(listener)).is_some() {
            continue;
        }
        if listener.name.is_some() {
            return Some(listener);
        }
        if unnamed.is_none() && workload.interface.is_none() {
            unnamed = Some(listener);
        }
    }
    unnamed
}

/// Asks a coordinator how names work on the nodes of `workload`, under the applied `draft`. The check that comes with an apply
/// cannot say that, because it runs before the nodes have opened their listeners.
pub(super) async fn name_support(
    draft: &Draft,
    workload: &Workload,
    session: &Session<'_>,
    output: &Output,
) -> NodesBySupport {
    let mut by_support = NodesBySupport::new();
    let Ok(document) = draft.finish() else { return by_support };
    let check = async |connection: &Connection| connection.check_policy(document.as_str()).await;
    let checked = tokio::time::timeout(CLUSTER_TIMEOUT, session.at_any_coordinator(output, check)).await;
    // The change is applied, so a failure here only makes the advice less specific.
    let Ok(Ok(checked)) = checked else { return by_support };
    for (node, support) in checked.name_support {
        if let Ok(support) = NameSupport::try_from(support)
            && workload.nodes.iter().any(|glob| glob.matches(&node))
        {
            by_support.entry(support).or_default().push(printable(&node));
        }
    }
    by_support
}

/// Where the clients of `workload` reach `listener`.
pub(super) fn address_note(
    workload: &Workload,
    listener: &PolicyListener,
    by_support: &NodesBySupport,
) -> String {
    let all_nodes = comma_separated(&workload.nodes);
    let mut sentences = Vec::new();
    for (support, nodes) in by_support {
        let nodes = if by_support.len() == 1 { all_nodes.clone() } else { first_nodes(nodes) };
        sentences.push(format!("On {nodes}, clients connect to {}.", address(listener, *support)));
    }
    if by_support.is_empty() {
        sentences.push(format!("On {all_nodes}, clients connect to {}.", listener.authority()));
        if listener.name.is_some() {
            sentences.push("Where the name has a virtual IP, any port works.".to_owned());
        }
    }
    if let Some(namespace) = &listener.namespace {
        sentences.push(format!("The listener leads to the namespace {namespace}."));
    }
    sentences.push("`p2pctl doctor` reports a node that cannot open the listener.".to_owned());
    sentences.join(" ")
}

/// What clients connect to on a node with this `support` for names.
fn address(listener: &PolicyListener, support: NameSupport) -> String {
    let Some(name) = &listener.name else { return listener.authority() };
    match support {
        NameSupport::AnyPort => format!("{name} on any port"),
        NameSupport::AddressOnly => {
            format!("{}, since {name} does not resolve without p2p-host", listener.listen)
        }
        NameSupport::OnePort | NameSupport::Unspecified => listener.authority(),
    }
}

/// What the user must set up so that clients can resolve the name of `listener`, and the user's own `hosts`: DNS records, and
/// the line for Docker. Also names the nodes on which containers cannot reach the name.
pub(super) fn resolution_notes(
    workload: &Workload,
    listener: &PolicyListener,
    hosts: &[String],
    by_support: &NodesBySupport,
) -> Vec<String> {
    let mut notes = Vec::new();
    let Some(name) = &listener.name else { return notes };
    let IpAddr::V4(loopback) = listener.listen.ip() else { return notes };
    let has_virtual_ip = by_support.is_empty() || by_support.contains_key(&NameSupport::AnyPort);
    let ip = if has_virtual_ip { host_name::virtual_ip(loopback) } else { loopback };

    // 1. The user's own names.
    let own_names: Vec<&str> =
        hosts.iter().map(String::as_str).filter(|host| !is_ip_address(host) && !name.matches(host)).collect();
    for host in &own_names {
        notes.push(format!(
            "To use the name {host}, add the DNS record `{host}. IN A {ip}`, or the line `{ip} {host}` to /etc/hosts. \
             Only hosts with the name can reach that address, so change a shared record last."
        ));
    }
    if workload.interface.is_none() {
        return notes;
    }

    // 2. Containers.
    if has_virtual_ip {
        let names = std::iter::once(name.as_str()).chain(own_names);
        notes.push(format!(
            "On a host without systemd-resolved, Docker needs this line in each Compose service:\n  extra_hosts: [{}]",
            comma_separated(names.map(|name| format!("\"{name}:{ip}\"")))
        ));
    }
    let mut without_virtual_ip = Vec::new();
    for (support, nodes) in by_support {
        if *support != NameSupport::AnyPort {
            without_virtual_ip.extend_from_slice(nodes);
        }
    }
    if !without_virtual_ip.is_empty() {
        let service = if listener.service.is_some() { listener.target() } else { "SERVICE".to_owned() };
        notes.push(format!(
            "On {}, containers cannot reach {name}, because it has no virtual IP there. For them, run there: {}",
            first_nodes(&without_virtual_ip),
            command_for_containers(&service, "PORT")
        ));
    }
    notes
}

/// The command that opens a port for the containers of one host.
pub(super) fn command_for_containers(service: &str, port: &str) -> String {
    format!("p2pctl listeners add {} --listen 0.0.0.0:{port}", quoted(service))
}

/// Whether an entry of `hosts` is an IP address. An IPv6 address is in brackets there.
fn is_ip_address(host: &str) -> bool {
    host.starts_with('[') || host.parse::<Ipv4Addr>().is_ok()
}

fn first_nodes(nodes: &[String]) -> String {
    let named = comma_separated(nodes.iter().take(NAMED_MAX));
    if nodes.len() <= NAMED_MAX {
        return named;
    }
    format!("{named} and {} more", nodes.len() - NAMED_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: &str = "workloads: {shop: {nodes: ['web-*'], user: shop, interface: br-shop}}\n\
        listeners: [{service: db.orders, by_name: true, nodes: ['web-*']}]";

    /// All notes for the host db.internal, if web-1, web-2 and so on have this `support`.
    fn notes(support: &[NameSupport]) -> String {
        let policy = p2p_config::policy::parse(POLICY).unwrap().policy;
        let workload = &policy.workloads["shop"];
        let listener = existing_listener(&policy, workload, &"db.orders/*".parse().unwrap()).unwrap();
        let mut by_support = NodesBySupport::new();
        for (index, support) in support.iter().enumerate() {
            by_support.entry(*support).or_default().push(format!("web-{}", index + 1));
        }
        let mut notes = vec![address_note(workload, listener, &by_support)];
        notes.extend(resolution_notes(workload, listener, &["db.internal".to_owned()], &by_support));
        notes.join("\n")
    }

    #[test]
    fn a_name_with_a_virtual_ip_needs_no_port_and_no_other_listener() {
        let notes = notes(&[NameSupport::AnyPort, NameSupport::AnyPort]);
        for expected in [
            "On web-*, clients connect to db.orders.p2p.internal on any port.",
            "`db.internal. IN A 247.191.218.94`",
            "change a shared record last",
            r#"extra_hosts: ["db.orders.p2p.internal:247.191.218.94", "db.internal:247.191.218.94"]"#,
        ] {
            assert!(notes.contains(expected), "{notes}");
        }
        assert!(!notes.contains("18001") && !notes.contains("cannot reach"), "{notes}");
    }

    #[test]
    fn nodes_without_a_virtual_ip_get_the_port() {
        let mixed = notes(&[NameSupport::AnyPort, NameSupport::OnePort]);
        assert!(mixed.contains("On web-2, clients connect to db.orders.p2p.internal:18001."), "{mixed}");
        assert!(mixed.contains("On web-2, containers cannot reach"), "{mixed}");

        let address_only = notes(&[NameSupport::AddressOnly]);
        assert!(address_only.contains("connect to 127.191.218.94:18001"), "{address_only}");
        assert!(!address_only.contains("247."), "{address_only}");
    }
}
