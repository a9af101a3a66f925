//! The choice of a source address, without I/O.
//!
//! Many servers let a client from loopback in without a password. So the node connects to a server on loopback from a network
//! address of its host, the *source*.

use std::net::IpAddr;

/// A connection can only start at an address of its server's family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Family {
    V4,
    V6,
}

impl Family {
    pub(super) fn of(ip: IpAddr) -> Self {
        if ip.is_ipv4() { Self::V4 } else { Self::V6 }
    }
}

/// Where the connections of one family start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Address(IpAddr),
    /// The system's own choice, which a server takes for a local client.
    Loopback,
    /// Other hosts can reach this one, but it has no address of the family.
    Missing,
}

/// The addresses from which the source is chosen.
#[derive(Debug, Default)]
pub(super) struct Candidates {
    /// The addresses that the node advertises. They may belong to a NAT router.
    pub(super) advertised: Vec<IpAddr>,
    /// The source until now. It stays while the host has it, since servers may have rules for it.
    pub(super) previous: Option<IpAddr>,
    /// The sources of the default routes, and then the sources of the routes to other members.
    pub(super) routed: Vec<IpAddr>,
    /// All addresses that the host has.
    pub(super) owned: Vec<IpAddr>,
}

/// The source that the settings dictate; `None` leaves it to `choose`. `fixed` is a `source_address`. A cluster
/// `lives_on_loopback` if all of it is on this host's loopback. No client then comes from another host, so loopback is safe.
pub(super) fn dictated(family: Family, fixed: Option<IpAddr>, lives_on_loopback: bool) -> Option<Source> {
    if let Some(fixed) = fixed {
        if Family::of(fixed) == family {
            return Some(Source::Address(fixed));
        }
        // 127.0.0.1 selects loopback, also towards a server on ::1.
        if fixed.is_loopback() {
            return Some(Source::Loopback);
        }
        return None;
    }
    if lives_on_loopback { Some(Source::Loopback) } else { None }
}

/// The first address of `family` that the host has, in the order of the fields of [`Candidates`]. Only a host without any network
/// address falls back to loopback.
pub(super) fn choose(family: Family, candidates: &Candidates) -> Source {
    let Candidates { advertised, previous, routed, owned } = candidates;
    for &ip in advertised.iter().chain(previous).chain(routed).chain(owned) {
        if Family::of(ip) == family && is_network_address(ip) && owned.contains(&ip) {
            return Source::Address(ip);
        }
    }
    if owned.iter().any(|ip| is_network_address(*ip)) { Source::Missing } else { Source::Loopback }
}

/// Whether a server takes `ip` for a client from the network. A link-local IPv6 address cannot reach ::1.
pub(super) fn is_network_address(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => !ip.is_loopback(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ips(text: &str) -> Vec<IpAddr> {
        text.split_whitespace().map(|ip| ip.parse().unwrap()).collect()
    }

    fn address(text: &str) -> Source {
        Source::Address(text.parse().unwrap())
    }

    fn host(owned: &str) -> Candidates {
        Candidates { owned: ips(&format!("127.0.0.1 ::1 fe80::1 {owned}")), ..Candidates::default() }
    }

    #[test]
    fn the_advertised_address_precedes_routes_and_interfaces() {
        let mut candidates = host("172.17.0.1 10.0.0.5 10.8.0.5 192.168.0.5");
        assert_eq!(choose(Family::V4, &candidates), address("172.17.0.1"));
        candidates.routed = ips("127.0.0.1 10.8.0.5 192.168.0.5");
        assert_eq!(choose(Family::V4, &candidates), address("10.8.0.5"));
        candidates.advertised = ips("203.0.113.7 127.0.0.1");
        assert_eq!(choose(Family::V4, &candidates), address("10.8.0.5"));
        candidates.advertised = ips("203.0.113.7 10.0.0.5");
        assert_eq!(choose(Family::V4, &candidates), address("10.0.0.5"));
    }

    #[test]
    fn a_source_stays_until_it_is_gone() {
        let mut candidates = Candidates { routed: ips("10.8.0.5"), ..host("10.0.0.5 10.8.0.5") };
        candidates.previous = "10.0.0.5".parse().ok();
        assert_eq!(choose(Family::V4, &candidates), address("10.0.0.5"));
        candidates.previous = "10.0.0.4".parse().ok();
        assert_eq!(choose(Family::V4, &candidates), address("10.8.0.5"));
    }

    #[test]
    fn only_a_host_without_any_address_falls_back_to_loopback() {
        assert_eq!(choose(Family::V4, &host("127.0.0.6")), Source::Loopback);
        assert_eq!(choose(Family::V6, &host("")), Source::Loopback);
        assert_eq!(choose(Family::V6, &host("10.0.0.5")), Source::Missing);
        assert_eq!(choose(Family::V4, &host("fd00::5")), Source::Missing);
        assert_eq!(choose(Family::V6, &host("10.0.0.5 fd00::5")), address("fd00::5"));
    }

    #[test]
    fn settings_precede_the_choice() {
        let (loopback, fixed) = ("127.0.0.1".parse().ok(), "10.0.0.5".parse().ok());
        assert_eq!(dictated(Family::V4, None, false), None);
        assert_eq!(dictated(Family::V4, None, true), Some(Source::Loopback));
        assert_eq!(dictated(Family::V4, fixed, true), Some(address("10.0.0.5")));
        assert_eq!(dictated(Family::V6, fixed, false), None);
        assert_eq!(dictated(Family::V4, loopback, false), Some(address("127.0.0.1")));
        assert_eq!(dictated(Family::V6, loopback, false), Some(Source::Loopback));
    }
}
