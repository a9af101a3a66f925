//! Port reservations.
//!
//! A reservation is a socket that is bound but never listens. Linux refuses connections to its port, and gives the port neither
//! to another reservation nor to a bind to port 0. A server that binds the port explicitly can still listen there, because std
//! and tokio set `SO_REUSEADDR` (socket(7)).

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::{
    io::ErrorKind,
    net::{Ipv4Addr, SocketAddr},
    ops::Range,
    sync::{LazyLock, Mutex},
};
use tokio::net::TcpSocket;

/// Below the ephemeral range, where connections leave few consecutive ports free.
const PORTS: Range<u16> = 21_000..32_000;
/// The usual soft limit of 1,024 is too low for the reservations and connections of a whole suite.
const OPEN_FILES: u64 = 16_384;

/// The reservations, whose first use also raises the limit of open files. They are never released: the peers of a killed node
/// keep dialling its port, and must not reach another test's node.
static RESERVED: LazyLock<Mutex<Vec<TcpSocket>>> = LazyLock::new(|| {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let current = current.map(|current| current.max(OPEN_FILES).min(maximum.unwrap_or(u64::MAX)));
    setrlimit(Resource::Nofile, Rlimit { current, maximum }).expect("within the hard limit");
    Mutex::default()
});

/// Reserves a port until this process exits. It refuses connections whenever the test has no server on it.
pub fn reserve_port() -> u16 {
    reserve_ports(1)
}

/// Like [`reserve_port`], as a loopback address.
pub fn reserve_address() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, reserve_port()).into()
}

/// Reserves `count` consecutive ports like [`reserve_port`], and returns the first.
pub fn reserve_ports(count: u16) -> u16 {
    let mut reserved = RESERVED.lock().expect("not poisoned");
    for first in PORTS {
        if let Some(sockets) = (first..first + count).map(try_reserve).collect::<Option<Vec<_>>>() {
            reserved.extend(sockets);
            return first;
        }
    }
    panic!("no {count} consecutive ports are free in {PORTS:?}");
}

fn try_reserve(port: u16) -> Option<TcpSocket> {
    let socket = TcpSocket::new_v4().expect("a socket");
    match socket.bind((Ipv4Addr::UNSPECIFIED, port).into()) {
        Err(error) if error.kind() == ErrorKind::AddrInUse => return None,
        bound => bound.expect("an unprivileged port"),
    }
    // Only after the bind, which would otherwise succeed on a reserved port.
    socket.set_reuseaddr(true).expect("a socket");
    Some(socket)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn a_port_stays_reserved_and_closed_between_servers() {
        let address = reserve_address();
        for _ in 0..3 {
            assert!(try_reserve(address.port()).is_none());
            assert_eq!(TcpStream::connect(address).unwrap_err().kind(), ErrorKind::ConnectionRefused);
            let _server = TcpListener::bind(address).unwrap();
            TcpStream::connect(address).unwrap();
        }
    }

    #[test]
    fn every_port_of_a_range_is_reserved() {
        let first = reserve_ports(3);
        assert!((first..first + 3).all(|port| try_reserve(port).is_none()));
    }
}
