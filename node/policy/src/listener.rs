//! The entries of `listeners`: ports that the policy opens on the nodes that it names. They grant nothing.

use super::{NameGlob, Policy, any_matches};
use p2p_types::{NodeId, Protocol, ServiceName, host_name, host_name::HostName, namespace::Namespace};
use std::net::SocketAddr;

/// One entry of `listeners`.
#[derive(Clone, Debug)]
pub struct PolicyListener {
    /// Its line in the document.
    pub line: u64,
    /// The nodes that open it.
    pub nodes: Vec<NameGlob>,
    /// Its address, which is on loopback.
    pub listen: SocketAddr,
    /// Whether it was declared for `localhost`, so that it accepts at ::1, too.
    pub is_localhost: bool,
    /// Its host name, if it has `by_name`.
    pub name: Option<HostName>,
    /// The namespace of the services that it reaches.
    pub namespace: Option<Namespace>,
    /// The only service that it reaches; without a service, all gRPC and HTTP services.
    pub service: Option<ServiceName>,
    /// What `service` speaks: TCP or HTTP. Without a service, gRPC.
    pub protocol: Protocol,
    /// Further names that it accepts in `Host`, in the same form as for a node's own listener.
    pub hosts: Vec<String>,
    /// The origins of other web pages that may use it, in the form that browsers send.
    pub allowed_origins: Vec<String>,
}

/// The full name of the service that a listener reaches; without a service, the pattern of all services in its namespace.
pub fn listener_target(namespace: Option<&Namespace>, service: Option<&ServiceName>) -> String {
    let name = service.map_or("*", ServiceName::as_str);
    match namespace {
        Some(namespace) => format!("{namespace}.{name}"),
        None => name.to_owned(),
    }
}

impl PolicyListener {
    /// An entry for all gRPC and HTTP services at `listen`, which no node opens.
    pub fn at(listen: SocketAddr) -> Self {
        Self {
            line: 0,
            nodes: Vec::new(),
            listen,
            is_localhost: false,
            name: None,
            namespace: None,
            service: None,
            protocol: Protocol::Grpc,
            hosts: Vec::new(),
            allowed_origins: Vec::new(),
        }
    }

    /// Its name and port, or else its address. Clients can connect to that with and without a virtual IP.
    pub fn authority(&self) -> String {
        match &self.name {
            Some(name) => format!("{name}:{}", self.listen.port()),
            None => self.listen.to_string(),
        }
    }

    /// What messages call it: its name, or else its address. A port other than the default follows the name, because a name may
    /// have several listeners.
    pub fn label(&self) -> String {
        match &self.name {
            Some(name) if self.listen.port() == host_name::PORT => name.to_string(),
            Some(_) | None => self.authority(),
        }
    }

    /// Whether `node` opens it.
    pub fn opens_on(&self, node: &NodeId) -> bool {
        any_matches(&self.nodes, node)
    }

    /// Whether some node that opens it matches one of `nodes`.
    pub fn opens_on_any(&self, nodes: &[NameGlob]) -> bool {
        self.nodes.iter().any(|own| nodes.iter().any(|other| own.overlaps(other)))
    }

    /// See [`listener_target`].
    pub fn target(&self) -> String {
        listener_target(self.namespace.as_ref(), self.service.as_ref())
    }

    /// Whether `other` has the same address and name, and leads to the same services. Their nodes may differ.
    pub fn is_like(&self, other: &Self) -> bool {
        self.listen == other.listen
            && self.name == other.name
            && self.protocol == other.protocol
            && self.target() == other.target()
    }

    /// Its label and what it leads to, for messages.
    pub fn described(&self) -> String {
        match self.service {
            Some(_) => format!("{} for {}", self.label(), self.target()),
            // HTTP services need the host NAME.localhost, which does not lead to a name's address.
            None if self.name.is_some() => {
                format!("{} for all gRPC services ({})", self.label(), self.target())
            }
            None => format!("{} for all gRPC and HTTP services ({})", self.listen, self.target()),
        }
    }
}

impl Policy {
    /// The nodes of all entries that are like `listener`.
    pub fn nodes_with(&self, listener: &PolicyListener) -> Vec<NameGlob> {
        let alike = self.listeners.iter().filter(|other| other.is_like(listener));
        alike.flat_map(|other| other.nodes.iter().cloned()).collect()
    }

    /// A warning for each listener that closes on some nodes when `next` replaces this policy.
    pub fn listeners_closed_by(&self, next: &Self) -> Vec<String> {
        let mut warnings = Vec::new();
        for listener in &self.listeners {
            if let Some(nodes) = NameGlob::remainder(&listener.nodes, &next.nodes_with(listener)) {
                warnings.push(format!(
                    "this closes the listener {} on {nodes}, with its connections, unless the node's own file has it, too",
                    listener.described()
                ));
            }
        }
        warnings
    }
}
