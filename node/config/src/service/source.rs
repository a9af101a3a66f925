//! The value of `source_address`, which is a key of the node and of a service.

use crate::setting::{InvalidValue, Setting, text};
use serde_yaml::Value;
use std::{
    fmt,
    net::{IpAddr, Ipv4Addr},
    str::FromStr,
};

/// The address from which a node connects to a server on loopback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceAddress(IpAddr);

/// A text that is no [`SourceAddress`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("source_address is one IP address of the host, such as 10.0.0.5 or 127.0.0.1, without a port")]
pub struct InvalidSourceAddress;

impl SourceAddress {
    /// The address.
    pub fn ip(self) -> IpAddr {
        self.0
    }
}

impl FromStr for SourceAddress {
    type Err = InvalidSourceAddress;

    fn from_str(text: &str) -> Result<Self, InvalidSourceAddress> {
        let ip = text.parse::<IpAddr>().map_err(|_| InvalidSourceAddress)?.to_canonical();
        // A socket can be bound to these addresses, but it then connects from loopback.
        if ip.is_unspecified() || ip.is_multicast() || ip == Ipv4Addr::BROADCAST {
            return Err(InvalidSourceAddress);
        }
        Ok(Self(ip))
    }
}

impl fmt::Display for SourceAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Setting for SourceAddress {
    const EXPECTED: &'static str = "an IP address such as 10.0.0.5 or 127.0.0.1";

    fn read(value: &Value) -> Result<Self, InvalidValue> {
        text(value)?.parse().map_err(|reason| InvalidValue::because(value, reason))
    }

    fn to_yaml(&self) -> Value {
        self.to_string().into()
    }
}
