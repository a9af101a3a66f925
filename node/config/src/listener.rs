//! The entries of `listeners:`: ports without TLS, through which programs on this host call services.

use super::{
    SeedHost, UpstreamAddress,
    service::{known_fields, parsed},
    setting::{Setting, Wrong, list, show_fields, show_list},
};
use p2p_core::{NodeId, ServiceName, namespace::Namespace};
use serde_yaml::Value;
use std::net::SocketAddr;

const MAX_LISTENERS: usize = 256;

/// One listener.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listener {
    /// Its address.
    pub listen: SocketAddr,
    /// The namespace of the services that it reaches.
    pub namespace: Option<Namespace>,
    /// The TCP service that all its connections go to; without one, it speaks gRPC, Connect and gRPC-Web.
    pub service: Option<ServiceName>,
    /// The workload that all its callers are; without one, their Unix user decides.
    pub workload: Option<NodeId>,
}

impl Listener {
    /// Whether a process that is dialled at `upstream` would be this listener, which makes a loop.
    pub fn is(&self, upstream: &UpstreamAddress) -> bool {
        let UpstreamAddress::Tcp(url) = upstream else { return false };
        let is_host = match &url.address.host {
            SeedHost::Ip(ip) => ip.to_canonical() == self.listen.ip().to_canonical(),
            SeedHost::Name(_) => url.is_loopback() && self.listen.ip().is_loopback(),
        };
        is_host && url.address.port == self.listen.port()
    }

    fn contradiction(&self) -> Option<&'static str> {
        let ip = self.listen.ip().to_canonical();
        let rules = [
            (self.listen.port() == 0, "listen needs a port"),
            (
                ip.is_unspecified() || ip.is_multicast(),
                "a listener has no TLS, so it takes one address of this host, never a wildcard",
            ),
            (
                !ip.is_loopback() && self.workload.is_none(),
                "beyond loopback no caller can be identified; name their workload",
            ),
            (
                self.service.as_ref().is_some_and(ServiceName::is_reserved),
                "the package p2p, health and reflection are the node's own",
            ),
        ];
        rules.into_iter().find_map(|(broken, why)| broken.then_some(why))
    }
}

impl Setting for Listener {
    const EXPECTED: &'static str = "a mapping such as {listen: \"127.0.0.1:8000\"}";
    fn read(value: &Value) -> Result<Self, Wrong> {
        let mapping = known_fields(value, "a listener", &["listen", "namespace", "service", "workload"])?;
        let listen = mapping.get("listen").ok_or_else(|| Wrong::because(value, "listen is missing"))?;
        let address = listen.as_str().and_then(|text| text.parse().ok());
        let service = parsed::<String>(mapping.get("service"))?.map(|name| name.parse()).transpose();
        let listener = Self {
            listen: address
                .ok_or_else(|| Wrong::because(listen, "listen is IP:PORT, as in 127.0.0.1:8000"))?,
            namespace: parsed(mapping.get("namespace"))?,
            service: service.map_err(|_| Wrong::because(value, "service is one name, such as db.orders"))?,
            workload: parsed(mapping.get("workload"))?,
        };
        listener.contradiction().map_or(Ok(listener), |why| Err(Wrong::because(value, why)))
    }
    fn show(&self) -> Value {
        show_fields([
            ("listen", self.listen.to_string().into()),
            ("namespace", self.namespace.as_ref().map(ToString::to_string).show()),
            ("service", self.service.as_ref().map(ToString::to_string).show()),
            ("workload", self.workload.show()),
        ])
    }
}

impl Setting for Vec<Listener> {
    const EXPECTED: &'static str = "a list such as [{listen: \"127.0.0.1:15432\", service: db.orders}]";
    fn read(value: &Value) -> Result<Self, Wrong> {
        let all: Self = list(value, MAX_LISTENERS)?;
        match all.iter().enumerate().find(|(at, it)| all[..*at].iter().any(|other| other.listen == it.listen))
        {
            Some((_, twice)) => Err(Wrong::because(value, format!("{} is listed twice", twice.listen))),
            None => Ok(all),
        }
    }
    fn show(&self) -> Value {
        show_list(self)
    }
}

#[cfg(test)]
mod tests {
    use crate::Config;

    fn read(text: &str) -> Result<Config, String> {
        Config::from_yaml(&format!("node_id: a\n{text}\n"), "test").map_err(|error| error.to_string())
    }

    #[test]
    fn only_a_workload_leaves_loopback_and_mistakes_name_their_cause() {
        let fine = "listeners: [{listen: '[::1]:1', namespace: staging, service: db.a}, {listen: '172.17.0.1:1', workload: shop}]";
        assert_eq!(read(fine).unwrap().listeners.len(), 2);
        for (entry, why) in [
            ("{listen: '10.0.0.1:1'}", "name their workload"),
            ("{listen: '0.0.0.0:1', workload: a}", "never a wildcard"),
            ("{listen: '[::]:1', workload: a}", "never a wildcard"),
            ("{listen: '[::ffff:0.0.0.0]:1', workload: a}", "never a wildcard"),
            ("{listen: 8000}", "IP:PORT"),
            ("{listen: '127.0.0.1:0'}", "needs a port"),
            ("{listen: '127.0.0.1:1', servise: a}", "did you mean service?"),
            ("{listen: '127.0.0.1:1', service: 'db.*'}", "one name"),
            ("{listen: '127.0.0.1:1', namespace: pre-prod}", "letters, digits"),
            ("{listen: '127.0.0.1:1'}, {listen: '127.0.0.1:1', service: a}", "twice"),
            ("{listen: '127.0.0.1:1'}]\nservices: [{name: a, upstream: 'tcp://localhost:1'}", "own listener"),
        ] {
            let error = read(&format!("listeners: [{entry}]")).unwrap_err();
            assert!(error.contains(why), "{entry}: {error}");
        }
    }
}
