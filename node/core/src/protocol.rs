//! What a service speaks, and the rules that follow from it.

use crate::method::StreamingKind;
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
}

impl Protocol {
    /// The only method of a TCP service.
    pub const TCP_METHOD: &str = "Connect";

    /// The protocol that `record` declares; `None` if only a later release knows it.
    pub fn of(record: &ServiceRecord) -> Option<Self> {
        Some(match ServiceProtocol::try_from(record.protocol).ok()? {
            ServiceProtocol::Grpc => Self::Grpc,
            ServiceProtocol::Tcp => Self::Tcp,
            // Up to 0.2.0 nodes declared none, and only their TCP services listed a method without a schema.
            ServiceProtocol::Unspecified => {
                let mut streams = record.methods.iter().filter(|it| it.streaming() == StreamingKind::Bidi);
                let is_tcp =
                    record.descriptor_digest.is_empty() && streams.any(|it| it.name == Self::TCP_METHOD);
                if is_tcp { Self::Tcp } else { Self::Grpc }
            }
        })
    }

    /// The methods of every such service, all bidirectional; `None` if each has its own.
    pub fn fixed_methods(self) -> Option<&'static [&'static str]> {
        match self {
            Self::Grpc => None,
            Self::Tcp => Some(&[Self::TCP_METHOD]),
        }
    }

    /// Whether its servers may have a schema, reflection and gRPC health checks.
    pub fn is_grpc(self) -> bool {
        self == Self::Grpc
    }

    /// Whether a call stands for a whole connection: it may idle for hours, cannot be repeated, and is measured in bytes.
    pub fn carries_connections(self) -> bool {
        match self {
            Self::Grpc => false,
            Self::Tcp => true,
        }
    }
}

impl From<Protocol> for ServiceProtocol {
    fn from(protocol: Protocol) -> Self {
        match protocol {
            Protocol::Grpc => Self::Grpc,
            Protocol::Tcp => Self::Tcp,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::v1::ServiceMethod;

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
        for protocol in [Protocol::Grpc, Protocol::Tcp] {
            let record = ServiceRecord { protocol: ServiceProtocol::from(protocol).into(), ..old.clone() };
            assert_eq!(Protocol::of(&record), Some(protocol));
        }
        assert_eq!(Protocol::of(&ServiceRecord { protocol: 99, ..old }), None);
    }
}
