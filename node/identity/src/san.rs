//! Subject alternative names, for TLS clients that verify host names; nodes verify the SPIFFE id.

use rustls_pki_types::DnsName;
use std::{fmt, net::IpAddr, str::FromStr};

/// A host name or address of a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum San {
    /// A DNS name.
    Dns(String),
    /// An IP address.
    Ip(IpAddr),
}

/// Neither a DNS name nor an IP address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is neither a host name nor an IP address")]
pub struct InvalidSan(String);

impl From<IpAddr> for San {
    /// Converts IPv4-mapped addresses to IPv4, since some TLS clients accept `::ffff:10.0.0.1` in a certificate for 10.0.0.1.
    fn from(ip: IpAddr) -> Self {
        Self::Ip(ip.to_canonical())
    }
}

impl FromStr for San {
    type Err = InvalidSan;
    fn from_str(text: &str) -> Result<Self, InvalidSan> {
        if let Ok(ip) = text.parse::<IpAddr>() {
            return Ok(ip.into());
        }
        let name = DnsName::try_from(text).map_err(|_| InvalidSan(text.to_owned()))?;
        // A trailing dot makes no difference.
        Ok(Self::Dns(name.to_lowercase_owned().as_ref().trim_end_matches('.').to_owned()))
    }
}

impl fmt::Display for San {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dns(name) => f.pad(name),
            Self::Ip(ip) => ip.fmt(f),
        }
    }
}
