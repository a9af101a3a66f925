//! Whether a client of a listener is behind the listener's own interface.
//!
//! Linux accepts packets for any of its addresses on every interface. A client that has completed the handshake has received our
//! packets, so the route back says where it is. Unlike `SO_BINDTODEVICE`, this follows a bridge that is created later or anew.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

/// Whether `peer` is this host, or is reached through the interface that has the address `listener`.
pub(super) fn admits(listener: SocketAddr, peer: IpAddr) -> io::Result<bool> {
    let local = listener.ip().to_canonical();
    let peer = peer.to_canonical();
    // The kernel binds such a socket to its interface.
    let is_scoped = matches!(local, IpAddr::V6(ip) if ip.is_unicast_link_local());
    if peer.is_loopback() || peer == local || is_scoped {
        return Ok(true);
    }
    let back = route(local, peer)?;
    Ok(back.is_local || back.interface == route(local, local)?.interface)
}

struct Route {
    is_local: bool,
    interface: u32,
}

/// What `ip route get TO from FROM` shows (see rtnetlink(7)). From an address to itself, the interface is the one that has it.
#[cfg(target_os = "linux")]
fn route(from: IpAddr, to: IpAddr) -> io::Result<Route> {
    use nix::libc::{RTA_DST, RTA_OIF, RTA_SRC, RTM_GETROUTE, RTN_LOCAL};
    use rustix::net::{
        AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
    };

    const NLM_F_REQUEST: u16 = 1;
    const NLMSG_ERROR: u16 = 2;
    const RTM_F_FIB_MATCH: u32 = 0x2000;
    /// The length of `nlmsghdr`, and offsets in `rtmsg` behind it.
    const HEAD: usize = 16;
    const TYPE: usize = HEAD + 7;
    const ATTRIBUTES: usize = HEAD + 12;

    let attribute = |kind: u16, address| match address {
        IpAddr::V4(ip) => [&8_u16.to_ne_bytes()[..], &kind.to_ne_bytes(), &ip.octets()].concat(),
        IpAddr::V6(ip) => [&20_u16.to_ne_bytes()[..], &kind.to_ne_bytes(), &ip.octets()].concat(),
    };
    let addresses = [attribute(RTA_SRC, from), attribute(RTA_DST, to)].concat();
    let family = if to.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let bits = if to.is_ipv4() { 32 } else { 128 };
    let flags = if from == to { RTM_F_FIB_MATCH } else { 0 };
    let request = [
        &u32::try_from(ATTRIBUTES + addresses.len()).map_err(io::Error::other)?.to_ne_bytes()[..],
        &RTM_GETROUTE.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8],
        &[u8::try_from(family.as_raw()).map_err(io::Error::other)?, bits, bits, 0, 0, 0, 0, 0],
        &flags.to_ne_bytes(),
        &addresses,
    ];
    let socket = socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    send(&socket, &request.concat(), SendFlags::empty())?;
    // The kernel has responded by the time `send` returns.
    let mut response = [0; 1024];
    let (length, _) = recv(&socket, &mut response, RecvFlags::DONTWAIT)?;
    let short = |at: usize| u16::from_ne_bytes([response[at], response[at + 1]]);
    let word = |at: usize| u32::from_ne_bytes(std::array::from_fn(|index| response[at + index]));
    if short(4) == NLMSG_ERROR {
        return Err(io::Error::from_raw_os_error(word(HEAD).cast_signed().saturating_neg()));
    }
    let mut at = ATTRIBUTES;
    while at + 8 <= length {
        if short(at + 2) == RTA_OIF {
            return Ok(Route { is_local: response[TYPE] == RTN_LOCAL, interface: word(at + 4) });
        }
        at += usize::from(short(at)).max(4).next_multiple_of(4);
    }
    Err(io::ErrorKind::NetworkUnreachable.into())
}

/// Only Linux can tell.
#[cfg(not(target_os = "linux"))]
fn route(_from: IpAddr, _to: IpAddr) -> io::Result<Route> {
    Err(io::ErrorKind::Unsupported.into())
}
