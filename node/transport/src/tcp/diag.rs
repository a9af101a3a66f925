//! Queries the kernel about one TCP socket of this host (see sock_diag(7)).
//!
//! `owner` needs the socket's Unix user, and `keepalive` its state of retransmission.

use std::{io, net::SocketAddr};

/// The length of `inet_diag_msg`, and of the header of each attribute behind it.
const MESSAGE_LEN: usize = 72;
const ATTRIBUTE_HEADER_LEN: usize = 4;
/// The attribute that holds `struct tcp_info`.
const INET_DIAG_INFO: u16 = 2;

/// The `struct tcp_info` of the socket at `local` that is connected to `remote`.
pub(super) fn tcp_info(local: SocketAddr, remote: SocketAddr) -> Option<Vec<u8>> {
    let message = find(local, remote, 1 << (INET_DIAG_INFO - 1)).ok()??;
    let mut attributes = message.get(MESSAGE_LEN..)?;
    loop {
        let length = usize::from(u16::from_ne_bytes(*attributes.first_chunk()?));
        let value = attributes.get(ATTRIBUTE_HEADER_LEN..length)?;
        if attributes[2..ATTRIBUTE_HEADER_LEN] == INET_DIAG_INFO.to_ne_bytes() {
            return Some(value.to_vec());
        }
        attributes = attributes.get(length.next_multiple_of(ATTRIBUTE_HEADER_LEN)..)?;
    }
}

/// The whole `inet_diag_msg` of the socket at `local` that is connected to `remote`, if there is one.
pub(super) fn lookup(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<Vec<u8>>> {
    find(local, remote, 0)
}

/// The message of [`lookup`], followed by the attributes whose bits are set in `extensions`.
fn find(local: SocketAddr, remote: SocketAddr, extensions: u8) -> io::Result<Option<Vec<u8>>> {
    const PORTS: std::ops::Range<usize> = 4..8;
    let ports = [local.port().to_be_bytes(), remote.port().to_be_bytes()].concat();
    // Without a match, the kernel falls back to a socket that listens on the local port.
    Ok(query(local, remote, extensions)?.filter(|message| message[PORTS] == ports))
}

/// Fails if the kernel cannot report TCP sockets at all. It then returns the same error as for a socket that is gone, so this
/// queries a socket that is known to exist.
pub(super) fn check_support() -> io::Result<()> {
    let listener = std::net::TcpListener::bind((std::net::Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    let missing =
        "the kernel lacks its module tcp_diag; run `modprobe tcp_diag`, or give the listener a `workload`";
    query(address, address, 0)?.map(drop).ok_or_else(|| io::Error::new(io::ErrorKind::Unsupported, missing))
}

/// Sends one request, and returns the response without its `nlmsghdr`; `None` if the kernel finds no socket.
#[cfg(target_os = "linux")]
fn query(local: SocketAddr, remote: SocketAddr, extensions: u8) -> io::Result<Option<Vec<u8>>> {
    use rustix::net::{
        AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
    };
    use std::{cell::Cell, net::IpAddr, os::fd::OwnedFd};

    thread_local! {
        /// The thread's netlink socket. Opening and closing a socket costs more than a query. After an error it is dropped, with
        /// any late response.
        static SOCKET: Cell<Option<OwnedFd>> = const { Cell::new(None) };
    }

    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const NLM_F_REQUEST: u16 = 1;
    const NLMSG_ERROR: u16 = 2;
    const IPPROTO_TCP: u8 = 6;
    /// The length of `nlmsghdr`.
    const HEAD: usize = 16;

    let address = |endpoint: SocketAddr| match endpoint.ip().to_canonical() {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let family = if local.ip().to_canonical().is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let ports = [local.port().to_be_bytes(), remote.port().to_be_bytes()].concat();
    let request = [
        // nlmsghdr: the length of the whole request, its type and flags, and no sequence number or port.
        &72_u32.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8],
        // inet_diag_req_v2: any state, any interface, no cookie.
        &[u8::try_from(family.as_raw()).map_err(io::Error::other)?, IPPROTO_TCP, extensions, 0],
        &[0xff; 4],
        &ports,
        &address(local),
        &address(remote),
        &[0; 4],
        &[0xff; 8],
    ];
    let open = || {
        socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, Some(netlink::SOCK_DIAG))
    };
    let socket = SOCKET.take().map_or_else(open, Ok)?;
    send(&socket, &request.concat(), SendFlags::empty())?;
    // The kernel has responded by the time `send` returns.
    let mut response = [0; 1024];
    recv(&socket, &mut response, RecvFlags::DONTWAIT)?;
    SOCKET.set(Some(socket));
    let four_bytes_at = |at: usize| [response[at], response[at + 1], response[at + 2], response[at + 3]];
    if response[4..6] == NLMSG_ERROR.to_ne_bytes() {
        let error = io::Error::from_raw_os_error(i32::from_ne_bytes(four_bytes_at(HEAD)).saturating_neg());
        return if error.kind() == io::ErrorKind::NotFound { Ok(None) } else { Err(error) };
    }
    Ok(Some(response[HEAD..].to_vec()))
}

/// Only Linux has `sock_diag`.
#[cfg(not(target_os = "linux"))]
fn query(_local: SocketAddr, _remote: SocketAddr, _extensions: u8) -> io::Result<Option<Vec<u8>>> {
    Err(io::ErrorKind::Unsupported.into())
}
