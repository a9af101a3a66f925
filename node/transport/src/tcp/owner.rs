//! The Unix user at the other end of a connection on this host, from the kernel's `sock_diag` (see sock_diag(7)).

use std::{io, net::SocketAddr};

/// The user who owns the socket that has connected from `peer` to `local`. `None` if there is no such socket on this host any
/// more: one that its owner has closed is reported as root's, while its bytes can still be read.
///
/// # Errors
///
/// The system cannot tell.
#[cfg(target_os = "linux")]
pub fn owner(peer: SocketAddr, local: SocketAddr) -> io::Result<Option<u32>> {
    use rustix::net::{
        AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
    };
    use std::net::IpAddr;

    const BY_FAMILY: u16 = 20;
    const REQUEST: u16 = 1;
    const ERROR: u16 = 2;
    const TCP: u8 = 6;
    /// The length of `nlmsghdr`, and the offsets of fields of `inet_diag_msg` behind it.
    const HEAD: usize = 16;
    const PORTS: usize = HEAD + 4;
    const UID: usize = HEAD + 64;
    const INODE: usize = HEAD + 68;

    let address = |of: SocketAddr| match of.ip().to_canonical() {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let family = if peer.ip().to_canonical().is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let ports = [peer.port().to_be_bytes(), local.port().to_be_bytes()].concat();
    let request = [
        &72_u32.to_ne_bytes()[..],
        &BY_FAMILY.to_ne_bytes(),
        &REQUEST.to_ne_bytes(),
        &[0; 8],
        // inet_diag_req_v2: any state, any interface, no cookie.
        &[u8::try_from(family.as_raw()).map_err(io::Error::other)?, TCP, 0, 0],
        &[0xff; 4],
        &ports,
        &address(peer),
        &address(local),
        &[0; 4],
        &[0xff; 8],
    ];
    let socket = socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        Some(netlink::SOCK_DIAG),
    )?;
    send(&socket, &request.concat(), SendFlags::empty())?;
    // The kernel has responded by the time `send` returns.
    let mut response = [0; 512];
    recv(&socket, &mut response, RecvFlags::DONTWAIT)?;
    let word = |at: usize| [response[at], response[at + 1], response[at + 2], response[at + 3]];
    if response[4..6] == ERROR.to_ne_bytes() {
        let error = io::Error::from_raw_os_error(i32::from_ne_bytes(word(HEAD)).saturating_neg());
        return if error.kind() == io::ErrorKind::NotFound { Ok(None) } else { Err(error) };
    }
    // Without a match, the kernel falls back to a socket that listens on the peer's port.
    let is_it = word(PORTS)[..] == ports && word(INODE) != [0; 4];
    Ok(is_it.then(|| u32::from_ne_bytes(word(UID))))
}

/// Only Linux can tell.
#[cfg(not(target_os = "linux"))]
pub fn owner(_peer: SocketAddr, _local: SocketAddr) -> io::Result<Option<u32>> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use std::net::{Shutdown, TcpListener, TcpStream};

    #[test]
    fn a_half_closed_socket_has_its_owner_and_a_closed_or_listening_one_has_none() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = listener.local_addr().unwrap();
        let client = TcpStream::connect(local).unwrap();
        let (_accepted, peer) = listener.accept().unwrap();
        let me = Some(rustix::process::geteuid().as_raw());
        assert_eq!(owner(peer, local).unwrap(), me);
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(owner(peer, local).unwrap(), me);
        drop(client);
        assert_eq!(owner(peer, local).unwrap(), None);
        assert_eq!(owner(local, "127.0.0.1:9".parse().unwrap()).unwrap(), None);
    }
}
