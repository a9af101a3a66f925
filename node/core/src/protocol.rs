//! What a service speaks, and the rules that follow from it.

use crate::method::{Idempotency, StreamingKind, is_method_name};
use p2p_proto::v1::{ServiceProtocol, ServiceRecord};

/// What a service speaks. Between nodes, every protocol travels as gRPC calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Protocol {
    /// Calls are forwarded as they are.
    #[default]
    Grpc,
    /// Opaque bytes. A connection is one call of [`Self::TCP_METHOD`].
    Tcp,
    /// HTTP/1.1. A request is one call of the [method of its verb](Self::http_method).
    Http,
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

    /// The protocol that `record` declares; `None` if only a later release knows it.
    pub fn of(record: &ServiceRecord) -> Option<Self> {
        Some(match ServiceProtocol::try_from(record.protocol).ok()? {
            ServiceProtocol::Grpc => Self::Grpc,
            ServiceProtocol::Tcp => Self::Tcp,
            ServiceProtocol::Http => Self::Http,
            // Up to 0.2.0 nodes declared none, and only their TCP services listed a method without a schema.
            ServiceProtocol::Unspecified => {
                let mut streams = record.methods.iter().filter(|it| it.streaming() == StreamingKind::Bidi);
                let is_tcp =
                    record.descriptor_digest.is_empty() && streams.any(|it| it.name == Self::TCP_METHOD);
                if is_tcp { Self::Tcp } else { Self::Grpc }
            }
        })
    }

    /// Its name in the configuration.
    pub fn word(self) -> &'static str {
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

    /// Whether a listener admits only the callers that a rule names.
    pub fn needs_rule(self) -> bool {
        match self {
            Self::Grpc => false,
            Self::Tcp | Self::Http => true,
        }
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

    /// Whether a call stands for a whole connection: it may idle for hours, cannot be repeated, and is measured in bytes.
    pub fn carries_connections(self) -> bool {
        match self {
            Self::Grpc | Self::Http => false,
            Self::Tcp => true,
        }
    }
}

impl std::str::FromStr for Protocol {
    type Err = UnknownProtocol;
    fn from_str(text: &str) -> Result<Self, UnknownProtocol> {
        [Self::Grpc, Self::Http, Self::Tcp].into_iter().find(|it| it.word() == text).ok_or(UnknownProtocol)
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
    use p2p_proto::v1::ServiceMethod;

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
    fn the_protocol_is_inferred_only_if_a_record_declares_none() {
        let connect = ServiceMethod {
            name: "Connect".to_owned(),
            streaming: StreamingKind::Bidi.into(),
            idempotency: 0,
        };
        let old = ServiceRecord { methods: vec![connect], ..ServiceRecord::default() };
        assert_eq!(Protocol::of(&old), Some(Protocol::Tcp));
        let with_schema = ServiceRecord { descriptor_digest: vec![1; 32].into(), ..old.clone() };
        assert_eq!(Protocol::of(&with_schema), Some(Protocol::Grpc));
        for protocol in [Protocol::Grpc, Protocol::Tcp, Protocol::Http] {
            let record = ServiceRecord { protocol: ServiceProtocol::from(protocol).into(), ..old.clone() };
            assert_eq!(Protocol::of(&record), Some(protocol));
        }
        assert_eq!(Protocol::of(&ServiceRecord { protocol: 99, ..old }), None);
    }
}
