//! The Unix user at the other end of a connection on this host, from the kernel's `sock_diag` (see sock_diag(7)).
//!
//! A listener has no TLS, so that user stands in for the credentials of its client.

use std::{io, net::SocketAddr};

/// The user who owns the socket that has connected from `peer` to `local`. `None` if there is no such socket on this host, or
/// if it is closed and the kernel has forgotten its user, while its bytes can still be read.
///
/// # Errors
///
/// The kernel cannot be queried.
pub fn owner(peer: SocketAddr, local: SocketAddr) -> io::Result<Option<u32>> {
    /// Offsets in `inet_diag_msg`.
    const UID: usize = 64;
    const INODE: usize = 68;

    let Some(message) = super::diag::lookup(peer, local)? else {
        // A kernel that cannot report TCP sockets at all also finds none, which must be an error.
        return super::diag::check_support().map(|()| None);
    };
    let u32_at = |at: usize| Some(u32::from_ne_bytes(*message.get(at..)?.first_chunk()?));
    let (Some(uid), Some(inode)) = (u32_at(UID), u32_at(INODE)) else { return Ok(None) };
    // A closed socket has no inode. The kernel reports it as root's, at once or after some milliseconds.
    if inode == 0 && uid == 0 {
        return Ok(None);
    }
    Ok(Some(uid))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use std::net::{Shutdown, TcpListener, TcpStream};

    #[test]
    fn a_half_closed_socket_has_its_owner_and_a_closed_one_never_passes_for_roots() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = listener.local_addr().unwrap();
        let client = TcpStream::connect(local).unwrap();
        let (_accepted, peer) = listener.accept().unwrap();
        let me = Some(rustix::process::geteuid().as_raw());
        assert_eq!(owner(peer, local).unwrap(), me);
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(owner(peer, local).unwrap(), me);
        drop(client);
        let closed = owner(peer, local).unwrap();
        assert!(closed.is_none() || (closed == me && me != Some(0)), "{closed:?}");
        assert_eq!(owner(local, "127.0.0.1:9".parse().unwrap()).unwrap(), None);
    }
}
