//! Queries the kernel about this host's interfaces and routes (see rtnetlink(7)).
//!
//! A node needs them to find out whether an address is its own, whether a listener's client is on a container bridge, and whether
//! a member is on the same network. The constants and layouts are those of the kernel's headers.

use p2p_types::address::Distance;
use rustix::io::Errno;
use std::{
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

const RTM_GETLINK: u16 = 18;
const RTM_GETROUTE: u16 = 26;
const RTM_F_FIB_MATCH: u32 = 0x2000;
const RTN_LOCAL: u8 = 2;
const RTA_DST: u16 = 1;
const RTA_SRC: u16 = 2;
const RTA_OIF: u16 = 4;
const RTA_GATEWAY: u16 = 5;
const RTA_VIA: u16 = 18;
const IFLA_IFNAME: u16 = 3;
const IFLA_LINKINFO: u16 = 18;
const IFLA_INFO_KIND: u16 = 1;
/// The lengths of `rtmsg` and `ifinfomsg`, and the offsets of `rtm_dst_len` and `rtm_type`.
const RTMSG: usize = 12;
const IFINFOMSG: usize = 16;
const RTM_DST_LEN: usize = 1;
const RTM_TYPE: usize = 7;

/// Addresses that no network has (RFC 7600, RFC 3849), so that only a default route leads there.
const NOWHERE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 8)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0xffff, 0, 0, 0, 1)),
];

/// A network interface, by its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interface(pub u32);

/// The kernel's route to an address.
#[derive(Debug)]
pub struct Route {
    /// Whether the address is one of this host.
    pub is_local: bool,
    /// Whether the route leads through a router.
    pub has_gateway: bool,
    /// Where the route leaves this host.
    pub interface: Interface,
    /// The length of its prefix, in bits.
    prefix_length: u8,
}

/// The name and kind of an interface.
#[derive(Debug)]
pub struct Link {
    /// Its name.
    pub name: String,
    /// Whether it is a Linux bridge.
    pub is_bridge: bool,
}

impl Route {
    /// What `ip route get TO from FROM` shows.
    ///
    /// # Errors
    ///
    /// There is no route, or the kernel cannot be queried.
    pub fn between(from: IpAddr, to: IpAddr) -> io::Result<Self> {
        Self::find(to, 0, &address_attribute(RTA_SRC, from))
    }

    /// Queries the kernel for the route to `to`. `extra_attributes` are encoded attributes that narrow the query.
    fn find(to: IpAddr, flags: u32, extra_attributes: &[u8]) -> io::Result<Self> {
        let response = find_route(to, flags, extra_attributes)?;
        let attributes = response.get(RTMSG..).ok_or(ErrorKind::InvalidData)?;
        let interface = find_attribute(attributes, RTA_OIF)
            .and_then(<[u8]>::first_chunk)
            .ok_or(ErrorKind::NetworkUnreachable)?;
        Ok(Self {
            is_local: response[RTM_TYPE] == RTN_LOCAL,
            has_gateway: find_attribute(attributes, RTA_GATEWAY)
                .or(find_attribute(attributes, RTA_VIA))
                .is_some(),
            interface: Interface(u32::from_ne_bytes(*interface)),
            prefix_length: response[RTM_DST_LEN],
        })
    }
}

impl Interface {
    /// The interface that has the address `ip`, if any does.
    ///
    /// # Errors
    ///
    /// The kernel cannot be queried.
    pub fn with_address(ip: IpAddr) -> io::Result<Option<Self>> {
        match Route::find(ip.to_canonical(), RTM_F_FIB_MATCH, &[]) {
            Ok(route) => Ok(route.is_local.then_some(route.interface)),
            Err(error) if is_unreachable(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether a default route of IPv4 or IPv6 leads through this interface, whatever its metric.
    ///
    /// # Errors
    ///
    /// The kernel cannot be queried.
    pub fn has_default_route(self) -> io::Result<bool> {
        for to in NOWHERE {
            match find_route(to, RTM_F_FIB_MATCH, &attribute(RTA_OIF, &self.0.to_ne_bytes())) {
                Ok(_) => return Ok(true),
                Err(error) if is_blocked_route(&error) || is_unreachable(&error) => {}
                // A kernel may lack IPv6.
                Err(error) if to.is_ipv6() && error.kind() == ErrorKind::Unsupported => {}
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }

    /// Its name and kind.
    ///
    /// # Errors
    ///
    /// The interface is gone, or the kernel cannot be queried.
    pub fn link(self) -> io::Result<Link> {
        // An `ifinfomsg` in which only the index is set.
        let response = query(RTM_GETLINK, &[&[0; 4][..], &self.0.to_ne_bytes(), &[0; 8]].concat())?;
        let attributes = response.get(IFINFOMSG..).unwrap_or_default();
        let name = find_attribute(attributes, IFLA_IFNAME).and_then(|name| str::from_utf8(name).ok());
        Ok(Link {
            name: name.ok_or(ErrorKind::InvalidData)?.trim_end_matches('\0').to_owned(),
            is_bridge: find_attribute(attributes, IFLA_LINKINFO)
                .and_then(|info| find_attribute(info, IFLA_INFO_KIND))
                == Some(b"bridge\0"),
        })
    }
}

/// The names of this host's bridges.
///
/// # Errors
///
/// The interfaces cannot be listed.
pub fn bridge_names() -> io::Result<Vec<String>> {
    // Unlike /sys/class/net, this file always describes the network namespace of the process.
    let devices = std::fs::read_to_string("/proc/self/net/dev")?;
    let mut bridges = Vec::new();
    for (name, _counters) in devices.lines().filter_map(|line| line.trim_start().split_once(':')) {
        let name_attribute = attribute(IFLA_IFNAME, format!("{name}\0").as_bytes());
        // The interface may have gone since it was listed.
        let Ok(response) = query(RTM_GETLINK, &[&[0; IFINFOMSG][..], &name_attribute].concat()) else {
            continue;
        };
        let info = find_attribute(response.get(IFINFOMSG..).unwrap_or_default(), IFLA_LINKINFO);
        if info.and_then(|info| find_attribute(info, IFLA_INFO_KIND)) == Some(b"bridge\0") {
            bridges.push(name.to_owned());
        }
    }
    Ok(bridges)
}

/// How far `ip` is from this host. A default route is no subnet, even without a gateway, as over PPP.
pub fn distance(ip: IpAddr) -> Distance {
    match Route::find(ip, RTM_F_FIB_MATCH, &[]) {
        Ok(route) if route.is_local => Distance::Own,
        Ok(route) if !route.has_gateway && route.prefix_length > 0 => Distance::OnLink,
        Ok(_) | Err(_) => Distance::Routed,
    }
}

/// Whether `error` is the response of a rule or route of type `prohibit` (EACCES) or `blackhole` (EINVAL).
fn is_blocked_route(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    errno == Some(Errno::ACCESS) || errno == Some(Errno::INVAL)
}

fn is_unreachable(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NetworkUnreachable | ErrorKind::HostUnreachable)
}

/// The `rtmsg` of the route to `to`, with its attributes.
fn find_route(to: IpAddr, flags: u32, extra_attributes: &[u8]) -> io::Result<Vec<u8>> {
    // The address family, and the lengths of both addresses in bits.
    let head: [u8; 3] = if to.is_ipv4() { [2, 32, 32] } else { [10, 128, 128] };
    query(
        RTM_GETROUTE,
        &[&head[..], &[0; 5], &flags.to_ne_bytes(), &address_attribute(RTA_DST, to), extra_attributes]
            .concat(),
    )
}

fn address_attribute(kind: u16, ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => attribute(kind, &ip.octets()),
        IpAddr::V6(ip) => attribute(kind, &ip.octets()),
    }
}

/// Encodes an `rtattr`: its length and its kind in two bytes each, and then `value`.
fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).expect("values have at most 16 bytes");
    [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat()
}

/// The value of the first of `attributes` that is of this `kind`.
fn find_attribute(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    /// The other bits are flags.
    const KIND: u16 = 0x3fff;
    loop {
        let length = usize::from(u16::from_ne_bytes(*attributes.first_chunk()?));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes([attributes[2], attributes[3]]) & KIND == kind {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

/// Sends a request, and returns the response without its `nlmsghdr`.
#[cfg(target_os = "linux")]
fn query(kind: u16, body: &[u8]) -> io::Result<Vec<u8>> {
    use rustix::net::{
        AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
    };

    const NLM_F_REQUEST: u16 = 1;
    const NLMSG_ERROR: u16 = 2;
    /// The length of `nlmsghdr`.
    const HEAD: usize = 16;

    let length = u32::try_from(HEAD + body.len()).map_err(io::Error::other)?;
    let request =
        [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &NLM_F_REQUEST.to_ne_bytes(), &[0; 8], body];
    let socket = socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    send(&socket, &request.concat(), SendFlags::empty())?;
    // The kernel has responded by the time `send` returns.
    let mut response = [0; 4096];
    let (length, _) = recv(&socket, &mut response, RecvFlags::DONTWAIT)?;
    if response[4..6] == NLMSG_ERROR.to_ne_bytes() {
        let code = i32::from_ne_bytes(std::array::from_fn(|index| response[HEAD + index]));
        return Err(io::Error::from_raw_os_error(code.saturating_neg()));
    }
    Ok(response.get(HEAD..length).ok_or(ErrorKind::InvalidData)?.to_vec())
}

/// Only Linux has netlink.
#[cfg(not(target_os = "linux"))]
fn query(_kind: u16, _body: &[u8]) -> io::Result<Vec<u8>> {
    Err(io::Error::other("only Linux can tell"))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_an_interface_of_this_host_but_no_bridge() {
        let loopback = Interface::with_address(Ipv4Addr::LOCALHOST.into()).unwrap().unwrap();
        let link = loopback.link().unwrap();
        assert_eq!((link.name.as_str(), link.is_bridge), ("lo", false));
        assert_eq!(Interface::with_address(NOWHERE[0]).unwrap(), None);
    }
}
