//! The entries of `listeners:`: ports without TLS, through which programs on this host call services.

use super::{
    ListenAddress, SeedHost, UpstreamAddress,
    origin::WebOrigin,
    service::{known_fields, parsed, protocol_to_yaml},
    setting::{InvalidValue, Setting, fields_to_yaml, list, list_to_yaml},
};
use p2p_policy::{PolicyListener, listener_target};
use p2p_types::{NodeId, Protocol, ServiceName, host_name, host_name::HostName, namespace::Namespace};
use serde_yaml::Value;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

pub(super) const MAX_LISTENERS: usize = 256;
pub(super) const MAX_HOSTS: usize = 64;
pub(super) const HOST_FORM: &str =
    "a host is a name such as shop.example, in ASCII, without scheme, port or wildcard";
/// The longest name in DNS.
const MAX_HOST_LEN: usize = 253;

/// One listener.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listener {
    /// The address that the listener binds.
    pub listen: SocketAddr,
    /// See [`ListenAddress::is_localhost`].
    pub is_localhost: bool,
    /// The name by which clients reach the listener. Only the policy gives names.
    pub name: Option<HostName>,
    /// The namespace of the services that the listener reaches.
    pub namespace: Option<Namespace>,
    /// The only service that the listener reaches. Without a service, the listener speaks gRPC, Connect and gRPC-Web, and reaches
    /// HTTP services by name.
    pub service: Option<ServiceName>,
    /// What `service` speaks: TCP or HTTP. Without a service, gRPC.
    pub protocol: Protocol,
    /// Further names that the listener accepts in `Host`: in lower case, without a port, IPv6 addresses in brackets.
    pub hosts: Vec<String>,
    /// The origins of other web pages whose requests to HTTP services have the rights of their connection.
    pub allowed_origins: Vec<WebOrigin>,
    /// The workload of all callers of the listener. If it is unset, a caller's Unix user or bridge decides.
    pub workload: Option<NodeId>,
}

impl Listener {
    /// The listener's address, as it was declared.
    pub fn address(&self) -> ListenAddress {
        ListenAddress { socket: self.listen, is_localhost: self.is_localhost }
    }

    /// How messages refer to the listener: by its name if it has one, and else by its address.
    pub fn label(&self) -> String {
        PolicyListener { name: self.name.clone(), ..PolicyListener::at(self.listen) }.label()
    }

    /// The address at which the listener's name leads to it on every port, if it has a name.
    pub fn virtual_ip(&self) -> Option<Ipv4Addr> {
        match self.listen.ip() {
            IpAddr::V4(loopback) if self.name.is_some() => Some(host_name::virtual_ip(loopback)),
            IpAddr::V4(_) | IpAddr::V6(_) => None,
        }
    }

    /// Whether a process that is dialled at `upstream` would be this listener, which makes a loop.
    pub fn is_reached_at(&self, upstream: &UpstreamAddress) -> bool {
        let UpstreamAddress::Tcp(url) = upstream else { return false };
        let own = self.listen.ip().to_canonical();
        // A name leads to its listener on every port.
        let is_name = match &url.address.host {
            SeedHost::Ip(ip) => self.virtual_ip().is_some_and(|virtual_ip| ip.to_canonical() == virtual_ip),
            SeedHost::Name(name) => self.is_named(name),
        };
        if is_name {
            return true;
        }
        // Whether any other address belongs to this host is checked at each dial.
        let is_same_host = match &url.address.host {
            SeedHost::Ip(ip) if own.is_unspecified() => {
                let ip = ip.to_canonical();
                (ip.is_loopback() || ip.is_unspecified())
                    && self.covers(SocketAddr::new(ip, url.address.port))
            }
            SeedHost::Ip(ip) => ip.to_canonical() == own,
            SeedHost::Name(_) => {
                // `localhost` never resolves into the range of addresses that named listeners have.
                let may_be_localhost = self.listen.ip().is_loopback() && !host_name::is_in_range(own);
                url.is_loopback() && (may_be_localhost || own.is_unspecified())
            }
        };
        is_same_host && url.address.port == self.listen.port()
    }

    /// Whether the listener takes the connections to `address`, an address of this host.
    pub fn covers(&self, address: SocketAddr) -> bool {
        Self::address_covers(self.listen, address)
    }

    /// Whether a socket at `listen` takes the connections to `address`. The IPv6 wildcard includes IPv4.
    pub fn address_covers(listen: SocketAddr, address: SocketAddr) -> bool {
        let own = listen.ip().to_canonical();
        let ip = address.ip().to_canonical();
        let is_within_wildcard = own.is_unspecified() && (own.is_ipv6() || ip.is_ipv4());
        (own == ip || is_within_wildcard) && listen.port() == address.port()
    }

    /// Whether this listener and a socket at `address` cannot both listen.
    pub fn overlaps(&self, address: SocketAddr) -> bool {
        self.covers(address) || Self::address_covers(address, self.listen)
    }

    /// The listener that an entry of the policy stands for.
    pub fn of_policy(entry: &PolicyListener) -> Self {
        Self {
            listen: entry.listen,
            is_localhost: entry.is_localhost,
            name: entry.name.clone(),
            namespace: entry.namespace.clone(),
            service: entry.service.clone(),
            protocol: entry.protocol,
            hosts: entry.hosts.clone(),
            allowed_origins: entry
                .allowed_origins
                .iter()
                .filter_map(|origin| WebOrigin::parse(origin))
                .collect(),
            workload: None,
        }
    }

    /// The full name of the listener's service. Without a service, the pattern of all services in the listener's namespace.
    pub fn target(&self) -> String {
        listener_target(self.namespace.as_ref(), self.service.as_ref())
    }

    /// Whether a request for `host` addresses the listener by its name.
    pub fn is_named(&self, host: &str) -> bool {
        self.name.as_ref().is_some_and(|name| name.matches(host))
    }

    /// Whether the listener identifies containers at `listen` by their bridges. Containers cannot reach the host's loopback, and
    /// with `workload` every client has that identity. A named listener serves containers at its virtual IP instead.
    pub fn admits_bridges(&self) -> bool {
        self.workload.is_none() && !self.listen.ip().to_canonical().is_loopback()
    }

    /// The first rule across fields that the listener breaks.
    pub(super) fn validation_error(&self) -> Option<&'static str> {
        let ip = self.listen.ip().to_canonical();
        if self.listen.port() == 0 {
            return Some("listen needs a port");
        }
        if ip.is_multicast() {
            return Some("listen is an address of this host, or a wildcard");
        }
        if ip.is_unspecified() && self.workload.is_some() {
            return Some(
                "a listener with `workload` gives its rights to every client, so it takes one address, never a wildcard",
            );
        }
        if self.service.as_ref().is_some_and(ServiceName::is_reserved) {
            return Some("the package p2p, health and reflection are the node's own");
        }
        if self.service.is_none() && !self.protocol.is_grpc() {
            return Some(
                "this protocol needs a service; without both, a listener reaches every HTTP service as NAME.localhost",
            );
        }
        if self.service.is_some() && self.protocol.is_grpc() {
            return Some(
                "with a service, protocol is tcp or http; without both, a listener reaches every gRPC service",
            );
        }
        if self.protocol == Protocol::Tcp && !self.hosts.is_empty() {
            return Some("hosts is for HTTP; add `protocol: http`");
        }
        if self.protocol == Protocol::Tcp && !self.allowed_origins.is_empty() {
            return Some("allowed_origins is for HTTP; add `protocol: http`");
        }
        None
    }
}

fn read_hosts(value: &Value) -> Result<Vec<String>, InvalidValue> {
    if value.is_null() {
        return Ok(Vec::new());
    }
    if !value.is_sequence() {
        return Err(InvalidValue::because(value, "hosts is a list, such as [shop.example]"));
    }
    let names: Vec<String> = list(value, MAX_HOSTS)?;
    let mut normalized = Vec::new();
    for (index, name) in names.iter().enumerate() {
        normalized.push(normalize_host(name).ok_or_else(|| InvalidValue::because(&value[index], HOST_FORM))?);
    }
    Ok(normalized)
}

fn read_origins(value: &Value) -> Result<Vec<WebOrigin>, InvalidValue> {
    if value.is_null() {
        return Ok(Vec::new());
    }
    if !value.is_sequence() {
        return Err(InvalidValue::because(
            value,
            "allowed_origins is a list, such as [\"https://app.example\"]",
        ));
    }
    Setting::read(value)
}

/// An entry of `hosts` in the form that [`Listener::hosts`] stores; `None` if it is neither a name nor an IP address.
pub(super) fn normalize_host(text: &str) -> Option<String> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    if let Ok(ip) = bare.parse::<Ipv6Addr>() {
        return Some(format!("[{ip}]"));
    }
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    (name.len() <= MAX_HOST_LEN && name.split('.').all(is_label)).then(|| name.to_ascii_lowercase())
}

impl Setting for Listener {
    const EXPECTED: &'static str = "a mapping such as {listen: \"127.0.0.1:8000\"}";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        let mapping = known_fields(
            value,
            "a listener",
            &["listen", "namespace", "service", "protocol", "hosts", "allowed_origins", "workload"],
        )?;
        let listen =
            mapping.get("listen").ok_or_else(|| InvalidValue::because(value, "listen is missing"))?;
        let port = listen.as_u64().map(|port| port.to_string());
        let Some(address) = listen.as_str().or(port.as_deref()).and_then(ListenAddress::parse) else {
            return Err(InvalidValue::because(
                listen,
                "listen is a port up to 65535, localhost:PORT or IP:PORT",
            ));
        };
        let service = parsed::<String>(mapping.get("service"))?.map(|name| name.parse()).transpose();
        let default_protocol = if mapping.contains_key("service") { Protocol::Tcp } else { Protocol::Grpc };
        let listener = Self {
            listen: address.socket,
            is_localhost: address.is_localhost,
            name: None,
            namespace: parsed(mapping.get("namespace"))?,
            service: service.map_err(|_| {
                InvalidValue::because(&value["service"], "service is one name, such as db.orders")
            })?,
            protocol: parsed(mapping.get("protocol"))?.unwrap_or(default_protocol),
            hosts: read_hosts(&value["hosts"])?,
            allowed_origins: read_origins(&value["allowed_origins"])?,
            workload: parsed(mapping.get("workload"))?,
        };
        if let Some(reason) = listener.validation_error() {
            return Err(InvalidValue::because(value, reason));
        }
        Ok(listener)
    }
    fn to_yaml(&self) -> Value {
        fields_to_yaml([
            ("listen", self.address().to_string().into()),
            ("namespace", self.namespace.as_ref().map(ToString::to_string).to_yaml()),
            ("service", self.service.as_ref().map(ToString::to_string).to_yaml()),
            ("protocol", protocol_to_yaml(self.protocol)),
            ("hosts", if self.hosts.is_empty() { Value::Null } else { list_to_yaml(&self.hosts) }),
            (
                "allowed_origins",
                if self.allowed_origins.is_empty() { Value::Null } else { self.allowed_origins.to_yaml() },
            ),
            ("workload", self.workload.to_yaml()),
        ])
    }
}

impl Setting for Vec<Listener> {
    const EXPECTED: &'static str = "a list such as [{listen: \"127.0.0.1:15432\", service: db.orders}]";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        let listeners: Self = list(value, MAX_LISTENERS)?;
        for (index, Listener { listen, .. }) in listeners.iter().enumerate() {
            if let Some(first) = listeners[..index].iter().position(|other| other.overlaps(*listen)) {
                let reason = match listeners[first].listen {
                    other if other == *listen => format!("{listen} is listed twice"),
                    other => format!("{listen} overlaps the listener at {other}"),
                };
                return Err(InvalidValue::clash(value, first, index, reason));
            }
        }
        Ok(listeners)
    }
    fn to_yaml(&self) -> Value {
        list_to_yaml(self)
    }
}

#[cfg(test)]
mod tests {
    use crate::Config;

    fn read(text: &str) -> Result<Config, String> {
        Config::from_yaml(&format!("node_id: a\n{text}\n"), "test").map_err(|error| error.to_string())
    }

    #[test]
    fn errors_name_their_cause() {
        let fine = "listeners: [{listen: '[::1]:1', namespace: staging, service: db.a}, {listen: '172.17.0.1:1', workload: shop}, \
            {listen: '10.0.0.1:1'}, {listen: '0.0.0.0:2'}, {listen: '[::1]:2'}]";
        assert_eq!(read(fine).unwrap().listeners.len(), 5);
        for (entry, reason) in [
            ("{listen: '224.0.0.1:1'}", "an address of this host"),
            ("{listen: '0.0.0.0:1'}, {listen: 1}", "overlaps"),
            ("{listen: '[::ffff:127.0.0.1]:1'}, {listen: 1}", "overlaps"),
            ("{listen: '10.0.0.1:1', workload: a}, {listen: '[::]:1'}", "overlaps"),
            ("{listen: '0.0.0.0:1'}]\nservices: [{name: a, upstream: 'tcp://127.0.0.9:1'}", "own listener"),
            ("{listen: '[::]:1'}]\nservices: [{name: a, upstream: 'tcp://localhost:1'}", "own listener"),
            (
                "{listen: 2}]\nservices: [{name: a, upstream: 'tcp://h:1', health_url: 'http://127.0.0.1:2/up'}",
                "a health_url is this node's own listener",
            ),
            ("{listen: '0.0.0.0:1', workload: a}", "never a wildcard"),
            ("{listen: '[::]:1', workload: a}", "never a wildcard"),
            ("{listen: '[::ffff:0.0.0.0]:1', workload: a}", "never a wildcard"),
            ("{listen: 1, allowed_origins: [app.example]}", "an origin is a scheme"),
            ("{listen: 1, allowed_origins: '*'}", "is a list"),
            ("{listen: 1, service: a, allowed_origins: ['*']}", "is for HTTP"),
            ("{listen: 80000}", "IP:PORT"),
            ("{listen: '127.0.0.1:0'}", "needs a port"),
            ("{listen: '127.0.0.1:1', servise: a}", "did you mean service?"),
            ("{listen: '127.0.0.1:1', service: 'db.*'}", "one name"),
            ("{listen: '127.0.0.1:1', namespace: pre-prod}", "letters, digits"),
            ("{listen: '127.0.0.1:1'}, {listen: '127.0.0.1:1', service: a}", "twice"),
            ("{listen: '127.0.0.1:1'}]\nservices: [{name: a, upstream: 'tcp://localhost:1'}", "own listener"),
        ] {
            let error = read(&format!("listeners: [{entry}]")).unwrap_err();
            assert!(error.contains(reason), "{entry}: {error}");
        }
    }

    #[test]
    fn a_protocol_that_does_not_fit_the_other_keys_is_refused() {
        for (fields, reason) in [
            ("service: p2p.v1.X", "the node's own"),
            ("protocol: http", "this protocol needs a service"),
            ("service: a, protocol: grpc", "protocol is tcp or http"),
            ("service: a, hosts: [a.example], allowed_origins: ['*']", "hosts is for HTTP"),
        ] {
            let error = read(&format!("listeners: [{{listen: 1, {fields}}}]")).unwrap_err();
            assert!(error.contains(reason), "{fields}: {error}");
        }
    }
}
