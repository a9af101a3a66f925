//! The node's own listeners and socket. An upstream there would be a loop, and would call with the rights of the node's user.
//!
//! Each dial checks them: a listener may take over the port of a registration, and any host name may resolve to it.

use super::source::Sources;
use arc_swap::{ArcSwap, ArcSwapOption};
use p2p_config::{Listener, UpstreamAddress};
use p2p_transport::interfaces::Interface;
use p2p_types::host_name::is_virtual_ip;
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
    /// The addresses from which the node dials.
    pub(crate) sources: Sources,
}

impl OwnAddresses {
    pub(crate) fn set(&self, listeners: Vec<SocketAddr>, socket: Option<PathBuf>) {
        self.listeners.store(Arc::new(listeners));
        self.socket.store(socket.map(Arc::new));
    }

    /// Returns the address that a connection to `address` reaches. Fails if that is a listener of this node.
    pub(crate) fn check_port(&self, address: SocketAddr) -> io::Result<SocketAddr> {
        // A connection to the wildcard address goes to loopback.
        let ip = match address.ip().to_canonical() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
            ip @ (IpAddr::V4(_) | IpAddr::V6(_)) => ip,
        };
        let mut dialled = address;
        dialled.set_ip(ip);
        // A virtual IP leads to a listener on every port.
        if is_virtual_ip(ip) || self.listeners.load().iter().any(|listener| accepts(*listener, dialled)) {
            return Err(io::Error::other("it is this node's own listener"));
        }
        Ok(dialled)
    }

    /// Fails if `address` is the socket of this node.
    pub(crate) fn check_socket(&self, address: &UpstreamAddress) -> io::Result<()> {
        if let Some(own) = self.socket.load().as_deref()
            && address.is_socket(own)
        {
            return Err(io::Error::other("it is this node's own listen_socket"));
        }
        Ok(())
    }
}

/// Whether `listener` would accept a connection to `dialled`. A listener on the wildcard address does so at each address of this
/// host.
fn accepts(listener: SocketAddr, dialled: SocketAddr) -> bool {
    let listener_ip = listener.ip().to_canonical();
    if listener_ip.is_unspecified() {
        return Listener::address_covers(listener, dialled) && may_be_of_this_host(dialled.ip());
    }
    listener.port() == dialled.port() && listener_ip == dialled.ip()
}

/// Whether an interface has `ip`, or the interfaces cannot be listed.
fn may_be_of_this_host(ip: IpAddr) -> bool {
    !matches!(Interface::with_address(ip), Ok(None))
}
