//! The address from which this node connects to a server on loopback.
//!
//! Many servers let a client from 127.0.0.0/8 in without a password. So the node connects from the host's own address. `choice`
//! has the rules. This file queries the system, and caches the result, so that a connection costs no lookup.

mod choice;

use choice::{Candidates, Family, Source};
use p2p_config::advertise;
use p2p_transport::interfaces::Interface;
use p2p_types::lock;
use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Mutex,
};
use tokio::{net::TcpSocket, sync::watch};

/// What a node knows of its position in the network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeNetwork {
    /// The node's key `source_address`.
    pub source_address: Option<IpAddr>,
    /// Whether the whole cluster is on this host's loopback, so that no client comes from another host.
    pub lives_on_loopback: bool,
    /// The addresses that the node advertises, the preferred one first.
    pub advertised: Vec<IpAddr>,
    /// The addresses of a few members on other hosts.
    pub members: Vec<SocketAddr>,
}

/// Why the node has no address to connect from.
#[derive(Debug, thiserror::Error)]
pub enum NoSource {
    #[error(
        "this host has no IPv4 address to connect from; let the server listen on [::1], or set source_address to \
         127.0.0.1 if it may take all clients for local"
    )]
    Ipv4,
    #[error(
        "this host has no global or unique local IPv6 address to connect from; let the server listen on 127.0.0.1, or \
         set source_address to 127.0.0.1 if it may take all clients for local"
    )]
    Ipv6,
    #[error("its source_address {0} is not an address of this host")]
    Foreign(IpAddr),
    #[error("the addresses of this host cannot be listed ({0}); allow AF_NETLINK, or set source_address")]
    Unlisted(io::Error),
}

/// The source addresses of a node.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    state: Mutex<SourceState>,
    /// Notified when open connections may have a source that new connections would not get.
    changes: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct SourceState {
    network: NodeNetwork,
    /// The last choice for each family; `None` until a connection needs one.
    v4: Option<Source>,
    v6: Option<Source>,
    /// The families that have lost their source while the host had no default route, as between two leases of DHCP. Their
    /// present source is a stopgap, perhaps a VPN's address, and lasts only until there is such a route.
    stopgaps: Vec<Family>,
}

impl SourceState {
    fn chosen(&mut self, family: Family) -> &mut Option<Source> {
        match family {
            Family::V4 => &mut self.v4,
            Family::V6 => &mut self.v6,
        }
    }

    /// Whether the choice of `family` may have changed, and with it the source that open connections should have.
    fn may_be_outdated(&mut self, family: Family) -> bool {
        if self.stopgaps.contains(&family) && has_default_route(family) {
            return true;
        }
        let chosen = match *self.chosen(family) {
            None | Some(Source::Missing) => return false,
            Some(Source::Loopback) => return true,
            Some(Source::Address(ip)) => ip,
        };
        // The first advertised address that the host has would be chosen now.
        for &ip in &self.network.advertised {
            if Family::of(ip) == family && choice::is_network_address(ip) && is_of_this_host(ip) {
                return ip != chosen;
            }
        }
        !is_of_this_host(chosen)
    }
}

impl Sources {
    /// Adopts `network`, and notices an address that the host has gained or lost.
    pub(crate) fn follow(&self, network: NodeNetwork) {
        let mut state = lock(&self.state);
        let before = std::mem::replace(&mut state.network, network);
        if before.source_address != state.network.source_address
            || before.lives_on_loopback != state.network.lives_on_loopback
        {
            self.changes.send_replace(());
        }
        for family in [Family::V4, Family::V6] {
            if state.may_be_outdated(family)
                && let Err(error) = self.look_up(&mut state, family)
            {
                p2p_types::debug!(%error, "the source address was not looked up");
            }
        }
    }

    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// The address to bind before connecting to `server`; `None` leaves it to the system. `of_service` is the service's own
    /// `source_address`.
    pub(crate) fn towards(
        &self,
        server: IpAddr,
        of_service: Option<IpAddr>,
    ) -> Result<Option<IpAddr>, NoSource> {
        if !server.is_loopback() {
            return Ok(None);
        }
        let family = Family::of(server);
        let mut state = lock(&self.state);
        let fixed = of_service.or(state.network.source_address);
        let source = if let Some(source) = choice::dictated(family, fixed, state.network.lives_on_loopback) {
            source
        } else if let Some(Source::Address(ip)) = *state.chosen(family) {
            Source::Address(ip)
        } else {
            // The lack of an address is never reused: a node may start before DHCP.
            self.look_up(&mut state, family)?
        };
        match (source, family) {
            (Source::Address(ip), _) => Ok(Some(ip)),
            (Source::Loopback, _) => Ok(None),
            (Source::Missing, Family::V4) => Err(NoSource::Ipv4),
            (Source::Missing, Family::V6) => Err(NoSource::Ipv6),
        }
    }

    /// As [`Self::towards`], but makes sure that the host still has the address.
    pub(crate) fn verified(
        &self,
        server: IpAddr,
        of_service: Option<IpAddr>,
    ) -> Result<Option<IpAddr>, NoSource> {
        let Some(source) = self.towards(server, of_service)? else { return Ok(None) };
        if is_of_this_host(source) {
            return Ok(Some(source));
        }
        self.look_up(&mut lock(&self.state), Family::of(server))?;
        let successor = self.towards(server, of_service)?;
        // The lookup replaces a chosen address that is gone. So an address that is still returned is a configured
        // `source_address`.
        if successor == Some(source) { Err(NoSource::Foreign(source)) } else { Ok(successor) }
    }

    /// Chooses the source for `family` from the host's present addresses, and signals a change.
    fn look_up(&self, state: &mut SourceState, family: Family) -> Result<Source, NoSource> {
        let before = *state.chosen(family);
        let mut owned = advertise::interface_addresses().map_err(NoSource::Unlisted)?;
        // An IPv6 address is listed before it is usable.
        owned.retain(|ip| choice::is_network_address(*ip) && is_of_this_host(*ip));
        let mut previous = if let Some(Source::Address(ip)) = before { Some(ip) } else { None };
        let is_stopgap = state.stopgaps.contains(&family);
        let is_routed = has_default_route(family);
        if is_stopgap && is_routed {
            state.stopgaps.retain(|other| *other != family);
            previous = None;
        } else if !is_stopgap && !is_routed && previous.is_some_and(|ip| !owned.contains(&ip)) {
            state.stopgaps.push(family);
        }
        let routed = advertise::route_sources(&state.network.members);
        let candidates = Candidates { advertised: state.network.advertised.clone(), previous, routed, owned };
        let source = choice::choose(family, &candidates);
        if before == Some(source) {
            return Ok(source);
        }
        *state.chosen(family) = Some(source);
        if let Source::Address(address) = source {
            p2p_types::info!(%address, "source address chosen for servers on loopback");
        }
        if before.is_some() {
            self.changes.send_replace(());
        }
        Ok(source)
    }
}

fn has_default_route(family: Family) -> bool {
    advertise::route_sources(&[]).into_iter().any(|ip| Family::of(ip) == family)
}

/// Whether this host has `ip`. Queries the routing table, since with `ip_nonlocal_bind` a socket can be bound to any address.
fn is_of_this_host(ip: IpAddr) -> bool {
    match Interface::with_address(ip) {
        Ok(interface) => interface.is_some(),
        Err(_) => advertise::is_local(ip),
    }
}

/// Binds `socket` to `source`.
pub(super) fn bind(socket: &TcpSocket, source: IpAddr) -> io::Result<()> {
    // Without this option, each connection would reserve its port for all destinations.
    #[cfg(target_os = "linux")]
    nix::sys::socket::setsockopt(socket, nix::sys::socket::sockopt::IpBindAddressNoPort, &true)?;
    socket.bind((source, 0).into())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use std::{assert_matches, net::Ipv4Addr};

    const SERVER: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    #[test]
    fn a_service_overrides_the_node_but_only_towards_loopback() {
        let (of_node, of_service) = ("127.0.0.2".parse().ok(), "127.0.0.3".parse().ok());
        let sources = Sources::default();
        let changes = sources.changes();
        sources.follow(NodeNetwork { source_address: of_node, ..NodeNetwork::default() });
        assert!(changes.has_changed().unwrap());
        assert_eq!(sources.verified(SERVER, None).unwrap(), of_node);
        assert_eq!(sources.verified(SERVER, of_service).unwrap(), of_service);
        assert_eq!(sources.verified("198.51.100.1".parse().unwrap(), of_service).unwrap(), None);
    }

    #[test]
    fn a_source_address_of_another_host_has_no_fallback() {
        let refusal = Sources::default().verified(SERVER, "198.51.100.1".parse().ok()).unwrap_err();
        assert_matches!(refusal, NoSource::Foreign(_));
    }

    #[tokio::test]
    async fn binding_reserves_no_port() {
        let socket = TcpSocket::new_v4().unwrap();
        bind(&socket, SERVER).unwrap();
        assert_eq!(socket.local_addr().unwrap(), SocketAddr::new(SERVER, 0));
    }
}
