//! Where a client of a listener is: on this host, on a bridge of containers, or somewhere else.
//!
//! Linux accepts packets for any of its addresses on every interface. A client that has completed the handshake has received our
//! packets, so the route back says where it is. Unlike `SO_BINDTODEVICE`, this follows a bridge that is created later or anew.

use p2p_config::Listener;
use p2p_transport::interfaces::{Interface, Route};
use p2p_types::host_name::HOST_IP;
use std::{io, net::IpAddr, sync::Arc};

/// Why a client is refused before it is identified. In the log, the text follows the client's address.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnknownClient {
    #[error("has a link-local address, which may be on any interface")]
    LinkLocal,
    #[error(
        "is not behind this listener's interface; a listener at 0.0.0.0 without `workload` serves all bridges"
    )]
    OtherInterface,
    #[error("is neither on this host nor on one of its bridges")]
    NoBridge,
    #[error("is on the bridge {0:?}, which has a default route, and so leads to other machines")]
    DefaultRoute(String),
    #[error(
        "is not identified without the nftables table p2p_host; `p2pctl doctor` says what this host lacks"
    )]
    Unmarked,
    #[error("has no known route: {0}")]
    Lookup(#[from] io::Error),
}

/// The bridge of `peer`, which has connected to the address `local` of `listener`. `None` for a client on this host, whose Unix
/// user identifies it. Also `None` for a client behind the interface of a listener with `workload`: that key names the workload
/// of all callers, so no bridge has to identify them.
pub(super) fn bridge_of(
    listener: &Listener,
    local: IpAddr,
    peer: IpAddr,
) -> Result<Option<Arc<str>>, UnknownClient> {
    let local = local.to_canonical();
    let peer = peer.to_canonical();
    // The kernel binds a socket with a link-local address to its interface, so its clients are behind that interface.
    if peer.is_loopback() || (is_link_local(local) && listener.workload.is_some()) {
        return Ok(None);
    }
    if is_link_local(peer) || is_link_local(local) {
        return Err(UnknownClient::LinkLocal);
    }
    let route_back = Route::between(local, peer)?;
    if route_back.is_local {
        return Ok(None);
    }
    // A listener at a specific address serves only the clients behind that address's interface.
    if !listener.listen.ip().to_canonical().is_unspecified()
        && Interface::with_address(local)? != Some(route_back.interface)
    {
        return Err(UnknownClient::OtherInterface);
    }
    if listener.workload.is_some() {
        return Ok(None);
    }
    // Any other client must be a container, directly on a bridge.
    if route_back.has_gateway {
        return Err(UnknownClient::NoBridge);
    }
    container_bridge(route_back.interface).map(Some)
}

/// The bridge of `peer`, which has connected to a virtual IP. `marked` is the interface on which its SYN has arrived, if the SYN has
/// a mark.
pub(super) fn bridge_at_virtual_ip(
    marked: Option<Interface>,
    peer: IpAddr,
) -> Result<Arc<str>, UnknownClient> {
    // A container must never get the trust that the node gives to loopback.
    if peer.is_loopback() {
        return Err(UnknownClient::NoBridge);
    }
    let route_back = Route::between(HOST_IP.into(), peer)?;
    // A masqueraded container has an address of this host, so only the mark names its bridge.
    if route_back.is_local {
        return container_bridge(marked.ok_or(UnknownClient::Unmarked)?);
    }
    // Any other client must be directly on the bridge, or the peers of a VPN that ends in a container would pass for that container.
    if route_back.has_gateway || marked.is_some_and(|interface| interface != route_back.interface) {
        return Err(UnknownClient::NoBridge);
    }
    container_bridge(route_back.interface)
}

/// The name of `interface`, if it is a bridge that does not lead to other machines.
fn container_bridge(interface: Interface) -> Result<Arc<str>, UnknownClient> {
    let link = interface.link()?;
    if !link.is_bridge {
        return Err(UnknownClient::NoBridge);
    }
    if interface.has_default_route()? {
        return Err(UnknownClient::DefaultRoute(link.name));
    }
    Ok(link.name.into())
}

/// Whether `listener` has an address that no interface has now, so that no client can reach it.
pub(crate) fn lacks_address(listener: &Listener) -> bool {
    let ip = listener.listen.ip().to_canonical();
    !ip.is_unspecified() && !is_link_local(ip) && matches!(Interface::with_address(ip), Ok(None))
}

fn is_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}
