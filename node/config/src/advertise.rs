//! The addresses to advertise, as far as the host itself can determine them.
//!
//! A node tells the others at which address to dial it, but usually listens on a wildcard. So it looks up which source address
//! the system would use towards a *seed* (an entry of `coordinator_addresses`): that address is on a network which leads to the
//! cluster.

use super::{Config, SeedAddress, SeedHost, resolve::resolve};
use futures_util::future::join_all;
use p2p_types::host_name::HOST_IP;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// An address of the documentation range (RFC 5737), which no host has: the route to it reveals the source address of the
/// default route. Nothing is sent.
const NOWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);

/// The counterpart of [`NOWHERE`] for IPv6 (RFC 3849).
const NOWHERE_V6: SocketAddr = SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)), 9);

/// Whether this host reaches others by IPv6 only.
pub fn is_ipv6_only() -> bool {
    let default_source = [NOWHERE, NOWHERE_V6].into_iter().find_map(source_towards);
    let own_address =
        default_source.or_else(|| dialable_interface_address((Ipv6Addr::UNSPECIFIED, 0).into()));
    own_address.is_some_and(|ip| ip.is_ipv6())
}

/// The addresses to advertise for a node that listens on `listening`, most preferred first. The first of these that exists is
/// used: the configured addresses; the bound address, unless it is unspecified; the source address towards a seed or of the
/// default route; the address of an interface; loopback. An outbound-only node gets a placeholder that cannot be dialled.
pub async fn addresses(config: &Config, listening: SocketAddr) -> Vec<SocketAddr> {
    let port = listening.port();
    if config.outbound_only {
        return vec![p2p_types::address::OUTBOUND_ONLY];
    }
    if !config.advertise_addresses.is_empty() {
        return config.advertise_addresses.iter().map(|address| address.socket_addr(port)).collect();
    }
    if !listening.ip().is_unspecified() {
        return vec![listening];
    }
    let seeds = &config.coordinator_addresses;
    // In parallel, so that silent name servers cost only one timeout.
    let resolved = join_all(seeds.iter().map(resolve)).await.concat();
    let own_ip = source_towards_seeds(listening, seeds, resolved, source_towards)
        .or_else(|| dialable_interface_address(listening));
    if own_ip.is_none() {
        p2p_types::warn!(
            "no route to other hosts; advertising loopback, which they cannot reach (set advertise_addresses instead)"
        );
    }
    vec![SocketAddr::new(own_ip.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)), port)]
}

/// The address to advertise in place of `current`, if the host no longer reaches any of `others` from `current`.
pub fn successor(current: IpAddr, listening: SocketAddr, others: &[SocketAddr]) -> Option<IpAddr> {
    let sources: Vec<_> = route_targets(listening, others).filter_map(source_towards).collect();
    // In a cluster on one host, loopback is right whatever other routes there are.
    if sources.contains(&current) {
        return None;
    }
    if let Some(routed) = sources.into_iter().find(|ip| !ip.is_loopback()) {
        return Some(routed);
    }
    // Without a route to other hosts, an address stays for as long as the host has it.
    if !current.is_loopback() && is_local(current) {
        return None;
    }
    dialable_interface_address(listening)
}

/// The addresses whose routes reveal how peers reach a node on `listening`: `others`, and then an address behind each default
/// route.
fn route_targets(listening: SocketAddr, others: &[SocketAddr]) -> impl Iterator<Item = SocketAddr> {
    // A socket on [::] accepts IPv4, too.
    let has_accepted_family = move |target: &SocketAddr| listening.is_ipv6() || target.is_ipv4();
    others.iter().copied().chain([NOWHERE, NOWHERE_V6]).filter(has_accepted_family)
}

/// Whether this host has the address.
pub fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).err().is_none_or(|error| error.kind() != std::io::ErrorKind::AddrNotAvailable)
}

/// The source addresses of the default routes, and then those of the routes to `others`. The latter may be a VPN's, which loses
/// its address at each restart.
pub fn route_sources(others: &[SocketAddr]) -> Vec<IpAddr> {
    [NOWHERE, NOWHERE_V6].iter().chain(others).copied().filter_map(source_towards).collect()
}

/// The addresses of all interfaces, whether they are running or not, except [`HOST_IP`].
///
/// # Errors
///
/// The system cannot list them.
pub fn interface_addresses() -> std::io::Result<Vec<IpAddr>> {
    let mut addresses = Vec::new();
    for address in nix::ifaddrs::getifaddrs()?.filter_map(|interface| interface.address) {
        if let Some(v4) = address.as_sockaddr_in() {
            addresses.push(IpAddr::V4(v4.ip()));
        }
        if let Some(v6) = address.as_sockaddr_in6() {
            addresses.push(IpAddr::V6(v6.ip()));
        }
    }
    // That address exists only while the node has names, and leads only to them.
    addresses.retain(|ip| *ip != HOST_IP);
    Ok(addresses)
}

/// The first address of a running interface that others could dial, IPv4 before IPv6.
fn dialable_interface_address(listening: SocketAddr) -> Option<IpAddr> {
    let mut dialable = Vec::new();
    for interface in nix::ifaddrs::getifaddrs().ok()? {
        if !interface.flags.contains(nix::net::if_::InterfaceFlags::IFF_RUNNING) {
            continue;
        }
        let Some(address) = interface.address else { continue };
        if let Some(v4) = address.as_sockaddr_in()
            && !v4.ip().is_link_local()
        {
            dialable.push(IpAddr::V4(v4.ip()));
        }
        if let Some(v6) = address.as_sockaddr_in6()
            && listening.is_ipv6()
            && !v6.ip().is_unicast_link_local()
        {
            dialable.push(IpAddr::V6(v6.ip()));
        }
    }
    dialable.into_iter().filter(|ip| !ip.is_loopback() && *ip != HOST_IP).min_by_key(IpAddr::is_ipv6)
}

/// This host's source address on the route to a seed, or else on the default route. `resolved` has the addresses of `seeds`, and
/// `source` looks up a route. Loopback is accepted only if all seeds name it, as in a cluster on one host. A host name that
/// resolves to loopback is this host's own (Debian's /etc/hosts maps it to 127.0.1.1); if we advertised that, others would dial
/// themselves.
fn source_towards_seeds(
    listening: SocketAddr,
    seeds: &[SeedAddress],
    resolved: Vec<SocketAddr>,
    source: impl Fn(SocketAddr) -> Option<IpAddr>,
) -> Option<IpAddr> {
    let on_one_host = is_on_one_host(seeds);
    let mut sources = route_targets(listening, &resolved).filter_map(source);
    sources.find(|ip| on_one_host || !ip.is_loopback())
}

/// Whether there are seeds and all name loopback, as in a cluster on one host.
pub fn is_on_one_host(seeds: &[SeedAddress]) -> bool {
    !seeds.is_empty() && seeds.iter().all(names_loopback)
}

fn names_loopback(seed: &SeedAddress) -> bool {
    match &seed.host {
        SeedHost::Ip(ip) => ip.is_loopback(),
        SeedHost::Name(name) => name == "localhost",
    }
}

/// The source address that the system uses towards `target`. Connecting a UDP socket sends nothing.
fn source_towards(target: SocketAddr) -> Option<IpAddr> {
    let any: SocketAddr = if target.is_ipv4() { ([0, 0, 0, 0], 0).into() } else { ([0_u16; 8], 0).into() };
    let socket = UdpSocket::bind(any).ok()?;
    socket.connect(target).ok()?;
    let source = socket.local_addr().ok()?.ip();
    // A router may offer a default route without an address, and nobody could dial the link-local address.
    let is_link_local = matches!(source, IpAddr::V6(ip) if ip.is_unicast_link_local());
    if source.is_unspecified() || is_link_local {
        return None;
    }
    Some(source)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(yaml: &str) -> Config {
        Config::from_yaml(&format!("node_id: a\n{yaml}"), "test").expect("valid")
    }

    #[tokio::test]
    async fn what_is_configured_or_bound_is_advertised_with_the_real_port() {
        let any: SocketAddr = "0.0.0.0:4321".parse().expect("address");
        let configured = config("advertise_addresses: [10.0.0.5, '10.0.0.6:99']");
        let expected: Vec<SocketAddr> =
            ["10.0.0.5:4321", "10.0.0.6:99"].iter().map(|text| text.parse().expect("address")).collect();
        assert_eq!(addresses(&configured, any).await, expected);
        let bound: SocketAddr = "127.0.0.1:4321".parse().expect("address");
        assert_eq!(addresses(&config(""), bound).await, vec![bound]);
    }

    #[tokio::test]
    async fn an_unspecified_address_is_never_advertised() {
        let towards_seed = config("coordinator_addresses: ['127.0.0.1:8001']");
        let any: SocketAddr = "0.0.0.0:4321".parse().expect("address");
        assert_eq!(addresses(&towards_seed, any).await, vec!["127.0.0.1:4321".parse().expect("address")]);
    }

    /// The address advertised by a host that others reach at 10.0.0.1 and fd00::1.
    fn found(listening: &str, seeds: &[&str], resolved: &[&str]) -> String {
        let seeds: Vec<SeedAddress> = seeds.iter().map(|seed| seed.parse().expect("a seed")).collect();
        let resolved: Vec<SocketAddr> =
            resolved.iter().map(|address| address.parse().expect("an address")).collect();
        let source = |target: SocketAddr| {
            let own = match target.ip() {
                ip if ip.is_loopback() => "127.0.0.1",
                IpAddr::V4(_) => "10.0.0.1",
                IpAddr::V6(_) => "fd00::1",
            };
            own.parse::<IpAddr>().ok()
        };
        let found = source_towards_seeds(listening.parse().expect("an address"), &seeds, resolved, source);
        found.expect("there is a route").to_string()
    }

    #[test]
    fn a_name_that_resolves_to_this_host_does_not_decide_its_address() {
        let (any, both) = ("0.0.0.0:8001", &["127.0.1.1:8001", "10.0.0.2:8001"]);
        assert_eq!(found(any, both, both), "10.0.0.1");
        assert_eq!(found(any, &["c-1:8001", "c-2:8001"], both), "10.0.0.1");
        assert_eq!(found(any, &["c-1:8001"], &["127.0.1.1:8001"]), "10.0.0.1");
        // A cluster on one host.
        let here = &["127.0.0.1:8001", "127.0.0.1:8002"];
        assert_eq!(found(any, &["127.0.0.1:8001", "localhost:8002"], here), "127.0.0.1");
    }

    #[test]
    fn an_address_is_advertised_where_the_node_listens() {
        let resolved = &["[fd00::2]:8001", "10.0.0.2:8001"];
        assert_eq!(found("0.0.0.0:8001", &["c-2:8001"], resolved), "10.0.0.1");
        assert_eq!(found("[::]:8001", &["c-2:8001"], resolved), "fd00::1");
    }
}
