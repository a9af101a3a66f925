//! Who has connected to a listener: a Unix user, a container's bridge, or neither.
//!
//! The mark in the client's SYN decides (`host::syn_mark`), since it dates from the moment of the connection. Without a mark, the
//! kernel is asked for the owner of the client's socket, which works only while that socket is open.

use super::{Port, acceptor::Accepted, interface};
use crate::{
    host::syn_mark::{self, Mark},
    server::Server,
};
use p2p_transport::{interfaces::Interface, tcp};
use p2p_types::{host_name::HOST_IP, lock};
use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
};

pub(super) const CLOSED_EARLY: &str = "the client closed its socket before its Unix user was known, so its data was dropped; \
    `p2pctl doctor` says what this host lacks";

/// Who has connected, as the kernel has reported it at the accept.
#[derive(Clone, Debug)]
pub(super) struct ClientOrigin {
    pub(super) address: IpAddr,
    pub(super) uid: Option<u32>,
    pub(super) bridge: Option<Arc<str>>,
    /// Whether the client had written and closed its socket before its user was found, which explains a denial.
    pub(super) closed_early: bool,
}

impl Server {
    /// Finds out who has connected to `port`. The error says why the client is refused.
    pub(super) fn identify(&self, port: &Port, accepted: &Accepted) -> Result<ClientOrigin, String> {
        let origin = if port.is_virtual_ip {
            self.identify_at_virtual_ip(port, accepted)?
        } else {
            self.identify_at_address(port, accepted)?
        };
        if let Some(bridge) = &origin.bridge {
            self.stack.auth.admit_bridge(bridge, &port.config, self.stack.registry.node())?;
        }
        Ok(origin)
    }

    /// Identifies a client of the listener's own address, where the route back to the client says where it is.
    fn identify_at_address(&self, port: &Port, accepted: &Accepted) -> Result<ClientOrigin, String> {
        let peer = SocketAddr::new(accepted.peer.ip().to_canonical(), accepted.peer.port());
        // An IPv6 client may be at the second socket of `localhost`.
        let local = if port.config.listen.ip().to_canonical().is_unspecified() || peer.is_ipv6() {
            accepted.stream.local_addr().map_err(|error| format!("{peer} is gone: {error}"))?
        } else {
            port.config.listen
        };
        let bridge = interface::bridge_of(&port.config, local.ip(), peer.ip())
            .map_err(|error| format!("{peer} {error}"))?;
        let mut origin = ClientOrigin { address: accepted.peer.ip(), uid: None, bridge, closed_early: false };
        // A workload or a container needs no Unix user.
        if port.config.workload.is_some() || origin.bridge.is_some() {
            return Ok(origin);
        }
        // Any other client that `bridge_of` accepts is on this host, so no other machine can have forged its mark.
        origin.uid = p2p_heap::take_saved_syn(&accepted.stream).and_then(|syn| syn_mark::user_of(&syn));
        if origin.uid.is_none() {
            self.listeners.unmarked_client.notify_one();
            origin.uid = owner_of_socket(port, accepted, local);
            // At other addresses, masquerading may hide an open socket.
            origin.closed_early = origin.uid.is_none() && peer.ip().is_loopback() && has_written(accepted);
        }
        Ok(origin)
    }

    /// Identifies a client of a virtual IP. Its source address says little, because Docker masquerades containers. Unlike at the
    /// listener's own address, a client that is neither a user nor a container is refused.
    fn identify_at_virtual_ip(&self, port: &Port, accepted: &Accepted) -> Result<ClientOrigin, String> {
        let peer = accepted.peer;
        let mark = p2p_heap::take_saved_syn(&accepted.stream).and_then(|syn| syn_mark::proven_mark(&syn));
        if mark.is_none() {
            self.listeners.unmarked_client.notify_one();
        }
        let uid = match mark {
            Some(Mark::User(uid)) => uid,
            Some(Mark::Interface(index)) => return container_origin(Some(Interface(index)), peer),
            // Only programs of this host connect from that address.
            None if peer.ip() == HOST_IP => unmarked_user(port, accepted)?,
            None => return container_origin(None, peer),
        };
        if let Some(name) = &port.config.name {
            *lock(&self.listeners.host_clients).entry(name.clone()).or_default() += 1;
        }
        // The rest of the node takes loopback to mean a program of this host.
        Ok(ClientOrigin {
            address: Ipv4Addr::LOCALHOST.into(),
            uid: Some(uid),
            bridge: None,
            closed_early: false,
        })
    }
}

/// The origin of a client of a virtual IP that is no program of this host.
fn container_origin(marked: Option<Interface>, peer: SocketAddr) -> Result<ClientOrigin, String> {
    let bridge =
        interface::bridge_at_virtual_ip(marked, peer.ip()).map_err(|error| format!("{peer} {error}"))?;
    Ok(ClientOrigin { address: peer.ip(), uid: None, bridge: Some(bridge), closed_early: false })
}

/// The user of a program of this host, whose SYN to a virtual IP has no mark.
fn unmarked_user(port: &Port, accepted: &Accepted) -> Result<u32, String> {
    let peer = accepted.peer;
    let local = accepted.stream.local_addr().map_err(|error| format!("{peer} is gone: {error}"))?;
    if let Some(uid) = owner_of_socket(port, accepted, local) {
        return Ok(uid);
    }
    if has_written(accepted) {
        port.activity.record_drop();
        return Err(CLOSED_EARLY.to_owned());
    }
    Err(format!("{peer} {}", interface::UnknownClient::Unmarked))
}

/// The user who owns the client's socket, which is connected to `local`.
fn owner_of_socket(port: &Port, accepted: &Accepted, local: SocketAddr) -> Option<u32> {
    let owner = match tcp::owner(accepted.peer, local) {
        Ok(owner) => owner,
        Err(error) => {
            port.report(&format!("its user cannot be found: {error}"));
            return None;
        }
    };
    // A reset frees the client's port at once, so the socket that was found may be a later one, of another user. This is checked
    // after the lookup, since the reset may come at any time.
    let is_reset = accepted.stream.peer_addr().is_err();
    if is_reset { None } else { owner }
}

/// Whether the client has sent data. A port check closes at once, too, but has sent nothing.
fn has_written(accepted: &Accepted) -> bool {
    rustix::io::ioctl_fionread(&accepted.stream).is_ok_and(|unread| unread > 0)
}
