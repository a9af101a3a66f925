//! What a service speaks, and the table of what follows from it: [`Protocol::rules`].

use crate::method::{Idempotency, StreamingKind, is_method_name};
use p2p_proto::v1::{ServiceProtocol, ServiceRecord};

/// What a service speaks. Between nodes, every protocol travels as gRPC calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Protocol {
    /// Calls are forwarded as they are.
    #[default]
    Grpc,
    /// Opaque bytes. A connection is one call of [`Self::TCP_METHOD`].
    Tcp,
    /// HTTP/1.1. A request is one call of the [method of its verb](Self::http_method).
    Http,
}

/// The rules for the services of one protocol. Code that all protocols share reads these fields instead of matching on the
/// protocol.
#[derive(Clone, Copy, Debug)]
pub struct ProtocolRules {
    /// A call stands for a whole connection: it may idle for hours, cannot be repeated, and is measured in bytes.
    pub carries_connections: bool,
    /// A call wraps an HTTP request: its headers and status travel as metadata, and it ends by itself unless it is upgraded.
    pub carries_http: bool,
    /// A listener admits only the callers that a rule names, because any web page can send bytes to a local port.
    pub needs_rule: bool,
    /// Instances on the caller's host rank before the other instances of its zone. Statistics cannot show that one rare path of a
    /// web server is broken, so a broken server must get no more than its share of the calls.
    pub prefers_own_host: bool,
    /// A repeatable call that is overdue at a silent server is hedged. A slow page can be what silences a web server, and would
    /// silence the next server, too.
    pub hedges_silent_server: bool,
    /// A failed check of a `health_url` stops its calls at once, and ends open streams. A web server's check may just wait for a
    /// worker, or fail so that the server can finish its requests before it stops.
    pub obeys_health_url: bool,
}

/// A text that names no [`Protocol`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a protocol is grpc, http or tcp")]
pub struct UnknownProtocol;

/// The verbs that an HTTP service lists, each with its own metrics. It accepts all others, too.
const HTTP_METHODS: &[&str] = &["DELETE", "GET", "HEAD", "OPTIONS", "PATCH", "POST", "PUT"];
/// RFC 9110 § 9.2.1.
const SAFE_VERBS: &[&str] = &["GET", "HEAD", "OPTIONS", "TRACE"];
/// The longest verb that is its own method, in bytes.
const MAX_VERB_LEN: usize = 32;

impl Protocol {
    /// The only method of a TCP service.
    pub const TCP_METHOD: &str = "Connect";

    /// What differs between the protocols.
    #[rustfmt::skip]
    #[inline]
    pub fn rules(self) -> ProtocolRules {
        let of = |grpc, http, tcp| match self { Self::Grpc => grpc, Self::Http => http, Self::Tcp => tcp };
        ProtocolRules {
            //                       gRPC   HTTP   TCP
            carries_connections:  of(false, false, true),
            carries_http:         of(false, true,  false),
            needs_rule:           of(false, true,  true),
            prefers_own_host:     of(true,  false, true),
            hedges_silent_server: of(true,  false, false),
            obeys_health_url:     of(true,  false, true),
        }
    }

    /// The protocol that `record` declares; `None` if only a later release knows it.
    pub fn of(record: &ServiceRecord) -> Option<Self> {
        Some(match ServiceProtocol::try_from(record.protocol).ok()? {
            ServiceProtocol::Grpc | ServiceProtocol::Unspecified => Self::Grpc,
            ServiceProtocol::Tcp => Self::Tcp,
            ServiceProtocol::Http => Self::Http,
        })
    }

    /// Its name in the configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Grpc => "grpc",
            Self::Tcp => "tcp",
            Self::Http => "http",
        }
    }

    /// The method that a request with `verb` calls: the verb itself, or `OTHER` if that cannot name an HTTP service's method.
    pub fn http_method(verb: &str) -> &str {
        if verb.len() <= MAX_VERB_LEN && is_method_name(verb) && verb != Self::TCP_METHOD {
            verb
        } else {
            "OTHER"
        }
    }

    /// The protocol of a `method` that a record of this protocol lists. While a host migrates a service to HTTP, its record also
    /// lists the methods of the other instances.
    #[must_use]
    pub fn of_listed(self, method: &str) -> Self {
        match self {
            Self::Http if method == Self::TCP_METHOD => Self::Tcp,
            Self::Http if !HTTP_METHODS.contains(&method) => Self::Grpc,
            Self::Grpc | Self::Tcp | Self::Http => self,
        }
    }

    /// What a host publishes while its instances speak both protocols, as during a migration.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        match (self, other) {
            (Self::Http, _) | (_, Self::Http) => Self::Http,
            (Self::Tcp, Self::Tcp) => Self::Tcp,
            (Self::Grpc, _) | (_, Self::Grpc) => Self::Grpc,
        }
    }

    /// The protocol of a method that no record lists, of a service whose providers speak the protocols for which `is_spoken`
    /// holds.
    pub fn of_unlisted(is_spoken: impl Fn(Self) -> bool) -> Self {
        if is_spoken(Self::Http) && !is_spoken(Self::Grpc) { Self::Http } else { Self::Grpc }
    }

    /// The streaming kind of a method without a schema.
    pub fn streaming(self) -> StreamingKind {
        match self {
            Self::Tcp => StreamingKind::Bidi,
            Self::Grpc | Self::Http => StreamingKind::Unspecified,
        }
    }

    /// The idempotency of a `method` without a schema.
    pub fn idempotency(self, method: &str) -> Idempotency {
        if self == Self::Http && SAFE_VERBS.contains(&method) {
            Idempotency::NoSideEffects
        } else {
            Idempotency::Unknown
        }
    }

    /// [`ProtocolRules::needs_rule`].
    pub fn needs_rule(self) -> bool {
        self.rules().needs_rule
    }

    /// The methods that every such service lists; `None` if each has its own.
    pub fn fixed_methods(self) -> Option<&'static [&'static str]> {
        match self {
            Self::Grpc => None,
            Self::Tcp => Some(&[Self::TCP_METHOD]),
            Self::Http => Some(HTTP_METHODS),
        }
    }

    /// Whether its servers may have a schema, reflection and gRPC health checks.
    pub fn is_grpc(self) -> bool {
        self == Self::Grpc
    }

    /// [`ProtocolRules::carries_connections`].
    pub fn carries_connections(self) -> bool {
        self.rules().carries_connections
    }
}

impl std::str::FromStr for Protocol {
    type Err = UnknownProtocol;
    fn from_str(text: &str) -> Result<Self, UnknownProtocol> {
        [Self::Grpc, Self::Http, Self::Tcp]
            .into_iter()
            .find(|protocol| protocol.as_str() == text)
            .ok_or(UnknownProtocol)
    }
}

impl From<Protocol> for ServiceProtocol {
    fn from(protocol: Protocol) -> Self {
        match protocol {
            Protocol::Grpc => Self::Grpc,
            Protocol::Tcp => Self::Tcp,
            Protocol::Http => Self::Http,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_verb_has_a_method_and_none_is_that_of_tcp() {
        for verb in ["GET", "get", "PROPFIND", "M-SEARCH"] {
            assert_eq!(Protocol::http_method(verb), verb);
            assert!(format!("shop-api/{verb}").parse::<crate::MethodPath>().is_ok());
        }
        for verb in ["Connect", "*", "A.B", "9", &"A".repeat(300)] {
            assert_eq!(Protocol::http_method(verb), "OTHER");
        }
    }

    #[test]
    fn a_record_that_declares_no_protocol_is_grpc() {
        let declaring = |protocol| ServiceRecord { protocol, ..ServiceRecord::default() };
        for protocol in [Protocol::Grpc, Protocol::Tcp, Protocol::Http] {
            assert_eq!(Protocol::of(&declaring(ServiceProtocol::from(protocol).into())), Some(protocol));
        }
        assert_eq!(Protocol::of(&ServiceRecord::default()), Some(Protocol::Grpc));
        assert_eq!(Protocol::of(&declaring(99)), None);
    }
}
