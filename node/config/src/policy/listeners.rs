//! Reads the entries of `listeners`.
//!
//! Each entry opens a port without TLS on the nodes that it names, through which programs there call services. With `by_name`,
//! the listener gets a host name below `p2p.internal`. Each name has a loopback address of its own, so that all can share one
//! port. The name's virtual IP is derived from that address.

use super::{Mention, NodeIndex, Reader, Text, line_of, not_missing};
use crate::{
    ListenAddress, Listener,
    listener::{self, MAX_LISTENERS},
    origin::{self, WebOrigin},
};
use p2p_policy::PolicyListener;
use p2p_types::{Protocol, host_name, host_name::HostName};
use serde::Deserialize;
use serde_saphyr::Spanned;
use std::{collections::BTreeMap, fmt::Display, net::SocketAddr, str::FromStr};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ListenerEntry {
    nodes: Spanned<Vec<Text>>,
    #[serde(default, deserialize_with = "not_missing")]
    listen: Option<Text>,
    #[serde(default, deserialize_with = "not_missing")]
    by_name: Option<bool>,
    // A bare `service:` must not mean all services.
    #[serde(default, deserialize_with = "not_missing")]
    service: Option<Text>,
    #[serde(default, deserialize_with = "not_missing")]
    protocol: Option<Text>,
    #[serde(default, deserialize_with = "not_missing")]
    namespace: Option<Text>,
    #[serde(default, deserialize_with = "not_missing")]
    hosts: Option<Vec<Text>>,
    #[serde(default, deserialize_with = "not_missing")]
    allowed_origins: Option<Vec<Text>>,
}

/// An error if `entries` open more than `MAX_LISTENERS` listeners on `nodes`, a name or a pattern: the line of the first entry
/// beyond that limit, and the message. Such a policy is refused, because a node would have to omit the last listeners in the
/// list, which may be in use.
pub fn listener_limit_error(entries: &[PolicyListener], nodes: &str) -> Option<(u64, String)> {
    if entries.len() <= MAX_LISTENERS {
        return None;
    }
    let mut on_these_nodes =
        entries.iter().filter(|entry| entry.nodes.iter().any(|glob| glob.matches(nodes)));
    let first_over_limit = on_these_nodes.nth(MAX_LISTENERS)?;
    let reason = format!(
        "with this entry, the policy opens more than {MAX_LISTENERS} listeners on {nodes}; remove one, or let gRPC and HTTP \
         services share a listener without `service`"
    );
    Some((first_over_limit.line, reason))
}

/// An entry of `hosts`, in the form that a parsed policy has.
///
/// # Errors
///
/// The text is neither a name nor an IP address.
pub fn parse_host(text: &str) -> Result<String, &'static str> {
    listener::normalize_host(text).ok_or(listener::HOST_FORM)
}

impl Reader {
    /// Validates one entry, and adds it to the policy.
    pub(super) fn listener(&mut self, entry: &ListenerEntry) {
        let line = entry.listen.as_ref().map_or(line_of(&entry.nodes), line_of);
        let errors_before = self.errors.len();
        let nodes = self.nodes(&entry.nodes.value);
        if entry.nodes.value.is_empty() {
            self.add_error(line_of(&entry.nodes), "a listener needs nodes".to_owned());
        }
        let service = self.parse_optional(entry.service.as_ref());
        let namespace = self.parse_optional(entry.namespace.as_ref());
        let default_protocol = if entry.service.is_some() { Protocol::Tcp } else { Protocol::Grpc };
        let protocol = self.parse_optional(entry.protocol.as_ref()).unwrap_or(default_protocol);
        let hosts = self.normalize_list(
            entry.hosts.as_deref(),
            listener::MAX_HOSTS,
            listener::HOST_FORM,
            listener::normalize_host,
        );
        let origin = |text: &str| Some(WebOrigin::parse(text)?.to_string());
        let allowed_origins =
            self.normalize_list(entry.allowed_origins.as_deref(), origin::MAX_ORIGINS, origin::FORM, origin);
        if self.errors.len() > errors_before {
            return;
        }

        // The checks from here on combine several values, so they need all values to be valid, and stop at the first error.
        let mut name = None;
        if entry.by_name == Some(true) {
            match HostName::of(namespace.as_ref(), service.as_ref()) {
                Ok(valid) => name = Some(valid),
                Err(error) => {
                    return self.add_error(line, format!("this listener can have no name: {error}"));
                }
            }
        }
        let text = entry.listen.as_ref().map(|text| text.value.as_str());
        let ListenAddress { socket: listen, is_localhost } = match listen_address(text, name.as_ref()) {
            Ok(address) => address,
            Err(reason) => return self.add_error(line, reason),
        };
        let listener = PolicyListener {
            line,
            nodes,
            listen,
            is_localhost,
            name,
            namespace,
            service,
            protocol,
            hosts,
            allowed_origins,
        };
        if let Some(reason) = Listener::of_policy(&listener).validation_error() {
            return self.add_error(line, reason.to_owned());
        }
        if let Some(reason) = self.conflict_error(&listener) {
            return self.add_error(line, reason);
        }
        self.document.mentions.push((line, Mention::Port(listen.port())));
        if listener.service.is_some() {
            self.document.mentions.push((line, Mention::Target(listener.target(), protocol)));
        }
        let index = self.document.policy.listeners.len();
        self.nodes_by_address.entry(listen).or_default().insert(&listener.nodes, &index);
        self.document.policy.listeners.push(listener);
    }

    /// Why `listener` cannot exist beside the earlier entries: its name or its address clashes with one of them.
    fn conflict_error(&self, listener: &PolicyListener) -> Option<String> {
        let earlier = &self.document.policy.listeners;
        if let Some(reason) = earlier.iter().find_map(|other| name_clash_error(listener, other)) {
            return Some(reason);
        }
        let index = self.nodes_by_address.get(&listener.listen)?.find(&listener.nodes, |_, _, _| true)?;
        let other = &earlier[*index];
        Some(format!("the entry in line {} also opens {} on some of these nodes", other.line, other.label()))
    }

    /// Refuses too many listeners for any of the document's own patterns of nodes.
    pub(super) fn check_listener_count(&mut self) {
        let entries = &self.document.policy.listeners;
        let mut index = NodeIndex::default();
        let mut patterns = BTreeMap::new();
        for entry in entries {
            index.insert(&entry.nodes, &());
            patterns.extend(entry.nodes.iter().map(|glob| (glob.to_string(), glob)));
        }
        // The exact count reads all entries, so it is made only for the patterns that may exceed the limit.
        patterns.retain(|_, glob| index.count_covering(glob) > MAX_LISTENERS);
        if let Some((line, reason)) =
            patterns.keys().find_map(|pattern| listener_limit_error(entries, pattern))
        {
            self.add_error(line, reason);
        }
    }

    /// The items of a list with at most `max` entries, each converted by `normalize`. `form` is the error for an item that
    /// `normalize` rejects.
    fn normalize_list(
        &mut self,
        list: Option<&[Text]>,
        max: usize,
        form: &str,
        normalize: impl Fn(&str) -> Option<String>,
    ) -> Vec<String> {
        let list = list.unwrap_or_default();
        if let Some(first_over_limit) = list.get(max) {
            self.add_error(line_of(first_over_limit), format!("this list may have at most {max} entries"));
            return Vec::new();
        }
        list.iter().filter_map(|text| self.checked(text, normalize(&text.value).ok_or(form))).collect()
    }

    /// The value of a key that may be absent.
    fn parse_optional<T: FromStr<Err: Display>>(&mut self, text: Option<&Text>) -> Option<T> {
        self.parsed(text?)
    }
}

/// The address of an entry with this value of `listen`, and with this `name`.
fn listen_address(listen: Option<&str>, name: Option<&HostName>) -> Result<ListenAddress, String> {
    let Some(name) = name else {
        let Some(listen) = listen else {
            return Err("a listener needs `by_name: true` or `listen`".to_owned());
        };
        return parse_loopback(listen).map_err(|reason| format!("{listen:?}: {reason}"));
    };
    let port = listen.map_or(Ok(host_name::PORT), str::parse);
    if let Ok(port) = port {
        return Ok(ListenAddress {
            socket: SocketAddr::new(name.address().into(), port),
            is_localhost: false,
        });
    }
    match listen.and_then(ListenAddress::parse) {
        Some(address) if host_name::is_in_range(address.socket.ip()) => Ok(address),
        Some(_) | None => {
            Err(format!("with by_name, listen is a port, or IP:PORT with an IP in {}", host_name::RANGE))
        }
    }
}

/// Why the name of `listener` cannot exist beside the name of `other`. A name means the same on all hosts, so
/// different names need different addresses, and equal names need the same target and the same address.
fn name_clash_error(listener: &PolicyListener, other: &PolicyListener) -> Option<String> {
    let name = listener.name.as_ref()?;
    let other_name = other.name.as_ref()?;
    let ip = listener.listen.ip();
    let has_same_address = ip == other.listen.ip();
    let line = other.line;
    if name != other_name {
        if !has_same_address {
            return None;
        }
        let range = host_name::RANGE;
        return Some(format!(
            "{name} has the address {ip}, as {other_name} in line {line} has; give it another one in {range} with `listen`"
        ));
    }
    if listener.target() != other.target() {
        return Some(format!(
            "{name} is also the name of {} in line {line}; use `listen` instead of by_name",
            other.target()
        ));
    }
    if !has_same_address {
        return Some(format!("{name} has another address in line {line}"));
    }
    None
}

/// Parses the `listen` of a listener without a name, which must be on loopback.
fn parse_loopback(text: &str) -> Result<ListenAddress, &'static str> {
    let Some(address) = ListenAddress::parse(text) else {
        return Err("listen is a port up to 65535, localhost:PORT or IP:PORT");
    };
    let ip = address.socket.ip().to_canonical();
    if !ip.is_loopback() {
        return Err(
            "the policy opens only loopback addresses; for others, run `p2pctl listeners add` on the host",
        );
    }
    Ok(ListenAddress { socket: SocketAddr::new(ip, address.socket.port()), ..address })
}

#[cfg(test)]
mod tests {
    use crate::policy::{Inventory, ProvidedService, check, parse, review};
    use p2p_types::Protocol;

    const DB: &str = "{service: db, listen: 15432, nodes: ['web-*']}";

    #[test]
    fn a_name_gives_the_address_and_listen_may_change_it() {
        for (keys, authority, address) in [
            ("service: db.orders", "db.orders.p2p.internal:18001", "127.191.218.94:18001"),
            ("service: db.orders, listen: 5432", "db.orders.p2p.internal:5432", "127.191.218.94:5432"),
            (
                "namespace: staging, listen: '127.128.0.1:18001'",
                "staging.grpc.p2p.internal:18001",
                "127.128.0.1:18001",
            ),
        ] {
            let policy =
                parse(&format!("listeners: [{{by_name: true, nodes: [a], {keys}}}]")).unwrap().policy;
            let listener = &policy.listeners[0];
            assert_eq!(
                (listener.authority().as_str(), listener.listen.to_string().as_str()),
                (authority, address)
            );
        }
    }

    #[test]
    fn a_name_and_its_address_mean_one_thing() {
        for (keys, reason) in [
            ("service: DB.Orders", "is also the name of db.orders"),
            ("service: db.cache, listen: '127.191.218.94:18002'", "give it another one"),
            ("service: db.orders, listen: '127.128.0.1:18001'", "has another address"),
            ("service: db.cache, listen: 'localhost:18001'", "with an IP in 127.128.0.0/10"),
            ("service: _cache", "can have no name"),
            ("service: api, protocol: http, hosts: ['*.shop']", "a host is a name"),
            ("service: api, protocol: http, allowed_origins: [shop]", "an origin is"),
        ] {
            let text = format!(
                "listeners:\n- {{service: db.orders, by_name: true, nodes: [a]}}\n- {{by_name: true, nodes: [b], {keys}}}"
            );
            let errors = parse(&text).unwrap_err().0;
            assert!(errors.len() == 1 && errors[0].contains(reason), "{keys}: {errors:?}");
        }
    }

    #[test]
    fn a_new_policy_opens_at_most_256_listeners_on_a_node() {
        let policy = |last_nodes: &str| {
            let entries: String =
                (0..256).map(|at| format!("- {{listen: {}, nodes: ['web-*']}}\n", 10_000 + at)).collect();
            format!("listeners:\n{entries}- {{listen: 11000, nodes: [{last_nodes}]}}")
        };
        review(&policy("job-1")).unwrap();
        for nodes in ["web-1", "'web-*'", "'*'"] {
            let errors = review(&policy(nodes)).unwrap_err().0;
            assert!(errors[0].starts_with("line 258: with this entry"), "{errors:?}");
            parse(&policy(nodes)).expect("a stored policy stays valid");
        }
    }

    #[test]
    fn a_wrong_entry_is_one_error() {
        for (entry, reason) in [
            ("listen: '0.0.0.0:16379', nodes: [a]", "only loopback"),
            ("listen: '10.0.0.1:16379', nodes: [a]", "only loopback"),
            ("listen: 70000, nodes: [a]", "a port up to 65535"),
            ("listen: 0, nodes: [a]", "needs a port"),
            ("listen: 16379, nodes: []", "needs nodes"),
            ("nodes: [a]", "`by_name: true` or `listen`"),
            ("listen: 16379", "missing field `nodes`"),
            ("listen: 16379, nodes: [a], service: ", "a value is missing"),
            ("listen: 16379, nodes: [a], service: 'a b', protocol: http", "\"a b\""),
            ("listen: 16379, nodes: [a], service: 'shop.*'", "\"shop.*\""),
            ("listen: 16379, nodes: [a], service: a, protocol: grpc", "tcp or http"),
            ("listen: 16379, nodes: [a], protocol: tcp", "needs a service"),
            ("listen: 16379, nodes: [a], workload: shop", "unknown field `workload`"),
            ("listen: 'localhost:15432', nodes: ['*-1']", "line 2 also opens 127.0.0.1:15432"),
            ("listen: '[::ffff:127.0.0.1]:15432', nodes: [web-1]", "line 2 also opens"),
        ] {
            let errors = parse(&format!("listeners:\n- {DB}\n- {{{entry}}}")).unwrap_err().0;
            assert!(errors.len() == 1 && errors[0].contains(reason), "{entry}: {errors:?}");
        }
        for entry in ["listen: 15432, nodes: ['job-*']", "listen: '[::1]:15432', nodes: [web-1]"] {
            assert_eq!(check(&format!("listeners: [{DB}, {{{entry}}}]")), Ok(Vec::new()), "{entry}");
        }
    }

    #[test]
    fn an_unusual_port_and_a_wrong_service_are_warned_of() {
        let warnings = check("listeners: [{service: db, listen: 5432, nodes: [a]}]").unwrap();
        assert!(warnings.len() == 1 && warnings[0].contains("policy_listener_ports"), "{warnings:?}");

        let methods = Protocol::Http.fixed_methods().unwrap().iter().map(ToString::to_string).collect();
        let services =
            [("api".parse().unwrap(), ProvidedService { methods, ..ProvidedService::default() })].into();
        let inventory = Inventory { nodes: vec!["a".parse().unwrap()], services, ..Inventory::default() };
        let warnings = |fields: &str| {
            let text = format!("listeners: [{{listen: 18080, nodes: [a], {fields}}}]");
            review(&text).unwrap().warnings(Some(&inventory))
        };
        assert!(warnings("service: api, protocol: http").is_empty());
        assert_eq!(warnings("service: api"), ["line 1: api speaks http; set `protocol: http`"]);
        assert!(warnings("service: apis")[0].contains("did you mean api?"));
    }

    #[test]
    fn a_port_is_warned_of_only_for_the_nodes_that_refuse_it() {
        let document = review("listeners: [{listen: 5432, nodes: [a]}]").unwrap();
        let warnings = |refusing: &[&str]| {
            let closed_ports = [(5432, refusing.iter().map(|node| node.parse().unwrap()).collect())].into();
            let nodes = vec!["a".parse().unwrap()];
            document.warnings(Some(&Inventory { nodes, closed_ports, ..Inventory::default() }))
        };
        assert_eq!(warnings(&[]), [""; 0]);
        assert!(warnings(&["a"])[0].contains("may not open the port 5432 on a;"));
    }

    #[test]
    fn each_listener_that_a_change_closes_is_named() {
        let policy = |entries: &str| parse(&format!("listeners: [{entries}]")).unwrap().policy;
        let closed = |next: &str| policy(DB).listeners_closed_by(&policy(next));
        for next in [DB, &DB.replace("web-*", "*"), &format!("{{listen: 18000, nodes: [a]}}, {DB}")] {
            assert!(closed(next).is_empty(), "{next}");
        }
        for (next, nodes) in [
            (String::new(), "web-*,"),
            (DB.replace("15432", "15433"), "web-*,"),
            (DB.replace("db", "cache"), "web-*,"),
            (DB.replace("web-*", "web-1"), "web-* (except web-1),"),
        ] {
            let expected = format!("this closes the listener 127.0.0.1:15432 for db on {nodes}");
            assert!(closed(&next)[0].starts_with(&expected), "{:?}", closed(&next));
        }
    }
}
