//! The value of `listeners remove --listen`.

use super::address;
use p2p_types::host_name::HostName;
use std::{fmt, net::SocketAddr};

/// Says which listeners a command means.
#[derive(Clone, Debug)]
pub(crate) enum Selector {
    /// The listener at this address.
    Address(SocketAddr),
    /// The listeners with this name, or only the one with this port.
    Name { name: HostName, port: Option<u16> },
}

impl Selector {
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        if let Ok(name) = text.parse() {
            return Ok(Self::Name { name, port: None });
        }
        if let Some((name, port)) = text.split_once(':')
            && let Ok(name) = name.parse()
            && let Ok(port) = port.parse()
        {
            return Ok(Self::Name { name, port: Some(port) });
        }
        match address(text) {
            Ok(address) => Ok(Self::Address(address.socket)),
            Err(_) => {
                Err("expected a name such as db.p2p.internal, NAME:PORT, a port from 1 to 65535, or IP:PORT")
            }
        }
    }

    /// Whether it means the listener that has `listener_name` and the address `listen`.
    pub(crate) fn matches(&self, listener_name: Option<&HostName>, listen: SocketAddr) -> bool {
        match self {
            Self::Address(address) => *address == listen,
            Self::Name { name, port } => {
                listener_name == Some(name) && port.is_none_or(|port| port == listen.port())
            }
        }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => write!(f, "{address}"),
            Self::Name { name, port: None } => write!(f, "{name}"),
            Self::Name { name, port: Some(port) } => write!(f, "{name}:{port}"),
        }
    }
}
