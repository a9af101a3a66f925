//! Which outbound-only members a node tries on its own network, before any relay.
//!
//! An outbound-only member advertises no address, and is normally reached through a relay. A node on the same network may still
//! reach it at the `local_address` in its record, which saves the detour.

use p2p_proto::v1::NodeRecord;
use p2p_types::address::Distance;
use std::net::{IpAddr, SocketAddr};

/// The local address at which the node with the record `own` tries to dial `member`. Another site may use the same private
/// address, so it is tried only if it is on one of this host's subnets, or if both nodes name the same zone.
pub fn address(
    own: &NodeRecord,
    member: &NodeRecord,
    distance: impl FnOnce(IpAddr) -> Distance,
) -> Option<SocketAddr> {
    let address: SocketAddr = member.local_address.parse().ok()?;
    if !member.outbound_only || !is_usable(address) {
        return None;
    }
    let is_same_zone = !own.zone.is_empty() && own.zone == member.zone;
    match distance(address.ip().to_canonical()) {
        Distance::OnLink => Some(address),
        Distance::Routed if is_same_zone => Some(address),
        Distance::Own | Distance::Routed => None,
    }
}

/// Whether another host could dial `address`.
pub fn is_usable(address: SocketAddr) -> bool {
    let ip = address.ip().to_canonical();
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_link_local || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() || address.port() == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(zone: &str, local_address: &str) -> NodeRecord {
        NodeRecord {
            outbound_only: true,
            zone: zone.into(),
            local_address: local_address.into(),
            ..NodeRecord::default()
        }
    }

    #[test]
    fn a_member_is_tried_on_an_own_subnet_or_in_the_same_named_zone() {
        for (distance, own, theirs, is_tried) in [
            (Distance::OnLink, "a", "b", true),
            (Distance::Routed, "a", "a", true),
            (Distance::Routed, "a", "b", false),
            (Distance::Routed, "", "", false),
            (Distance::Own, "a", "a", false),
        ] {
            let found = address(&record(own, ""), &record(theirs, "192.168.1.2:8001"), |_| distance);
            assert_eq!(found.is_some(), is_tried, "{distance:?} from {own:?} to {theirs:?}");
        }
    }

    #[test]
    fn no_record_leads_to_loopback_or_a_link_local_address() {
        let addresses = "127.0.0.1:1 [::ffff:127.0.0.1]:1 [::1]:1 0.0.0.0:1 169.254.1.1:80 [fe80::1]:1 224.0.0.1:1 10.0.0.1:0 db:1";
        for text in addresses.split(' ') {
            assert_eq!(address(&record("a", ""), &record("a", text), |_| Distance::OnLink), None, "{text}");
        }
        let dialable = NodeRecord { outbound_only: false, ..record("a", "10.0.0.1:1") };
        assert_eq!(address(&dialable, &dialable, |_| Distance::OnLink), None);
    }
}
