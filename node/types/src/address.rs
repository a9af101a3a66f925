//! What the addresses of members mean.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// The address of every outbound-only node. A link-local address without an interface cannot be dialled: a dial fails at
/// once, sends no packet, and is not refused, which would be taken for proof that the node is dead.
pub const OUTBOUND_ONLY: SocketAddr =
    SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 9);

/// Where an address is, according to this host's routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Distance {
    /// This host has the address.
    Own,
    /// On one of this host's subnets.
    OnLink,
    /// Behind a router, or unknown.
    Routed,
}
