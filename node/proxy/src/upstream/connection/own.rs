//! The node's own listeners and socket. An upstream there would be a loop, and would call with the rights of the node's user.
//!
//! Each dial checks them: a listener may take over the port of a registration, and any host name may resolve to it.

use arc_swap::{ArcSwap, ArcSwapOption};
use p2p_config::{Listener, UpstreamAddress};
use p2p_transport::interfaces::Interface;
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};

#[derive(Debug, Default)]
pub(crate) struct OwnAddresses {
    listeners: ArcSwap<Vec<SocketAddr>>,
    socket: ArcSwapOption<PathBuf>,
}

impl OwnAddresses {
    pub(crate) fn set(&self, listeners: Vec<SocketAddr>, socket: Option<PathBuf>) {
        self.listeners.store(Arc::new(listeners));
        self.socket.store(socket.map(Arc::new));
    }

    pub(crate) fn check_port(&self, address: SocketAddr) -> io::Result<()> {
        // A connection to the wildcard address goes to loopback.
        let ip = match address.ip().to_canonical() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
            ip @ (IpAddr::V4(_) | IpAddr::V6(_)) => ip,
        };
        let dialled = SocketAddr::new(ip, address.port());
        let is_own = |own: &SocketAddr| match own.ip().to_canonical().is_unspecified() {
            true => {
                Listener::address_covers(*own, dialled) && !matches!(Interface::with_address(ip), Ok(None))
            }
            false => own.port() == address.port() && own.ip().to_canonical() == ip,
        };
        match self.listeners.load().iter().any(is_own) {
            true => Err(io::Error::other("it is this node's own listener")),
            false => Ok(()),
        }
    }

    pub(crate) fn check_socket(&self, address: &UpstreamAddress) -> io::Result<()> {
        match self.socket.load().as_deref().is_some_and(|own| address.is_socket(own)) {
            true => Err(io::Error::other("it is this node's own listen_socket")),
            false => Ok(()),
        }
    }
}
