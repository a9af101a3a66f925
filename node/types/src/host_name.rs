//! The names below `p2p.internal` by which clients reach listeners. Each name has two addresses, which differ in their first
//! octet:
//!
//! - The *loopback address*, 127.a.b.c, is in the policy. The name's listener has one port there.
//! - The *virtual IP*, 247.a.b.c, leads to the listener on every port, also from containers. It needs `p2p-host`.

use crate::{ServiceName, namespace::Namespace};
use serde::{Deserialize, Serialize};
use std::{
    fmt,
    net::{IpAddr, Ipv4Addr},
    str::FromStr,
    sync::Arc,
};

/// The port of a named listener whose entry has no port.
pub const PORT: u16 = 18_001;
/// The range of the loopback addresses, for messages.
pub const RANGE: &str = "127.128.0.0/10";
/// The range of the virtual IPs. It is part of 240.0.0.0/4, which no network uses.
pub const VIRTUAL_RANGE: &str = "247.128.0.0/10";
/// The address from which a host's own programs connect to virtual IPs.
pub const HOST_IP: Ipv4Addr = Ipv4Addr::new(247, 192, 0, 1);

const SUFFIX: &str = ".p2p.internal";
/// Stands for the service in the name of a listener for all gRPC services.
const ALL_SERVICES: &str = "grpc";
const NETWORK: u32 = Ipv4Addr::new(127, 128, 0, 0).to_bits();
const VIRTUAL_NETWORK: u32 = Ipv4Addr::new(247, 128, 0, 0).to_bits();
const HOST_BITS: u32 = 22;
const HOST_MASK: u32 = (1 << HOST_BITS) - 1;
/// The limits of DNS, which resolvers also apply to `/etc/hosts`.
const NAME_MAX: usize = 253;
const LABEL_MAX: usize = 63;

/// Why a text is no [`HostName`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "a host name ends in {SUFFIX}, and has at most {NAME_MAX} characters; its parts have 1 to {LABEL_MAX} letters, digits \
     and hyphens, and neither begin nor end with a hyphen"
)]
pub struct InvalidHostName;

/// A name below `p2p.internal`, in lower case.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HostName(Arc<str>);

impl HostName {
    /// The name of a listener for `service`, or without a service for all gRPC services of `namespace`.
    ///
    /// # Errors
    ///
    /// DNS does not allow that name.
    pub fn of(namespace: Option<&Namespace>, service: Option<&ServiceName>) -> Result<Self, InvalidHostName> {
        let service = service.map_or(ALL_SERVICES, ServiceName::as_str);
        let name = match namespace {
            Some(namespace) => format!("{namespace}.{service}{SUFFIX}"),
            None => format!("{service}{SUFFIX}"),
        };
        name.to_ascii_lowercase().replace('_', "-").parse()
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether a request for `host` means this name.
    pub fn matches(&self, host: &str) -> bool {
        self.0.eq_ignore_ascii_case(host.trim_end_matches('.'))
    }

    /// The loopback address of the name, by its 32-bit FNV-1a hash. Clients keep addresses, so no release may change this.
    pub fn address(&self) -> Ipv4Addr {
        const OFFSET_BASIS: u32 = 0x811c_9dc5;
        const PRIME: u32 = 0x0100_0193;
        let mut hash = OFFSET_BASIS;
        for byte in self.0.bytes() {
            hash = (hash ^ u32::from(byte)).wrapping_mul(PRIME);
        }
        // XOR-folding mixes the high bits into the host bits, instead of dropping them.
        let folded = (hash >> HOST_BITS) ^ hash;
        Ipv4Addr::from_bits(NETWORK | (folded & HOST_MASK))
    }
}

/// Whether `address` is in [`RANGE`].
pub fn is_in_range(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(address) if address.to_bits() & !HOST_MASK == NETWORK)
}

/// The virtual IP of the name that has the address `loopback` in [`RANGE`].
pub fn virtual_ip(loopback: Ipv4Addr) -> Ipv4Addr {
    Ipv4Addr::from_bits(VIRTUAL_NETWORK | (loopback.to_bits() & HOST_MASK))
}

/// Whether `address` is in [`VIRTUAL_RANGE`], also as an IPv4-mapped IPv6 address.
pub fn is_virtual_ip(address: IpAddr) -> bool {
    matches!(address.to_canonical(), IpAddr::V4(address) if address.to_bits() & !HOST_MASK == VIRTUAL_NETWORK)
}

fn is_label(label: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=LABEL_MAX).contains(&label.len())
        && label.bytes().all(is_allowed)
        && !label.starts_with('-')
        && !label.ends_with('-')
}

impl FromStr for HostName {
    type Err = InvalidHostName;
    fn from_str(text: &str) -> Result<Self, InvalidHostName> {
        if text.len() > NAME_MAX || !text.ends_with(SUFFIX) || !text.split('.').all(is_label) {
            return Err(InvalidHostName);
        }
        Ok(Self(text.into()))
    }
}

impl TryFrom<String> for HostName {
    type Error = InvalidHostName;
    fn try_from(text: String) -> Result<Self, InvalidHostName> {
        text.parse()
    }
}

impl From<HostName> for String {
    fn from(name: HostName) -> Self {
        name.to_string()
    }
}

impl fmt::Display for HostName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name_of(namespace: &str, service: &str) -> Result<HostName, InvalidHostName> {
        HostName::of(namespace.parse().ok().as_ref(), service.parse().ok().as_ref())
    }

    #[test]
    fn names_and_addresses_never_change() {
        for (namespace, service, name, address) in [
            ("", "db.orders", "db.orders.p2p.internal", "127.191.218.94"),
            ("Eu_1", "Shop.Read_Model", "eu-1.shop.read-model.p2p.internal", "127.173.106.252"),
            ("", "", "grpc.p2p.internal", "127.174.84.74"),
            ("staging", "", "staging.grpc.p2p.internal", "127.142.251.202"),
        ] {
            let host_name = name_of(namespace, service).unwrap();
            assert_eq!((host_name.as_str(), host_name.address().to_string().as_str()), (name, address));
            assert!(is_in_range(host_name.address().into()));
            let virtual_ip = virtual_ip(host_name.address());
            assert_eq!(virtual_ip.to_string(), address.replacen("127", "247", 1));
            assert!(is_virtual_ip(virtual_ip.into()) && is_virtual_ip(virtual_ip.to_ipv6_mapped().into()));
        }
    }

    #[test]
    fn only_names_below_the_suffix_parse() {
        let long = format!("{}.p2p.internal", "a".repeat(64));
        for text in [
            "example.com",
            "p2p.internal",
            ".p2p.internal",
            "example.com a.p2p.internal",
            "a\n1.2.3.4 b.p2p.internal",
            "#a.p2p.internal",
            "A.p2p.internal",
            &long,
        ] {
            assert_eq!(text.parse::<HostName>(), Err(InvalidHostName), "{text:?}");
        }
        assert_eq!(name_of("", "_hidden"), Err(InvalidHostName));
    }

    #[test]
    fn the_range_is_a_quarter_of_loopback() {
        let is_in = |text: &str| is_in_range(text.parse().unwrap());
        assert!(is_in("127.128.0.0") && is_in("127.191.255.255"));
        assert!(!is_in("127.127.255.255") && !is_in("127.192.0.0") && !is_in("::1"));
        assert!(!is_virtual_ip(HOST_IP.into()));
    }
}
