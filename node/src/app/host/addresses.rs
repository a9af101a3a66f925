//! Which address each name gets in `/etc/hosts`.
//!
//! A loopback address leads to the client's own host on every port but one. So the node never moves names there by itself: they
//! are on loopback only by `names_on_loopback`, or because the previous release has put them there.

use crate::host::{
    PROBE_IP,
    hosts_file::{self, HostsEntry, UNREACHABLE},
};
use p2p_types::host_name::{self, HostName};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

/// The names that the policy declares for this node.
#[derive(Clone, Debug, Default)]
pub(in crate::app) struct Names {
    pub declared: BTreeMap<HostName, DeclaredName>,
    /// `names_on_loopback`.
    pub are_on_loopback: bool,
}

/// The addresses that a name may have.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::app) struct DeclaredName {
    /// `None` if the host's configuration allows none of the name's listeners.
    pub virtual_ip: Option<Ipv4Addr>,
    /// `None` if none of the name's listeners is open there.
    pub loopback: Option<Ipv4Addr>,
    /// Whether another program has one of the name's ports on loopback, and would get its clients there.
    pub is_loopback_taken: bool,
}

/// The kind of address that all names of a host have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AddressKind {
    Virtual,
    Loopback,
    Unreachable,
}

impl AddressKind {
    /// The kind that an earlier process has written into the hosts `file`.
    pub(super) fn in_file(file: &[u8]) -> Self {
        let addresses = hosts_file::addresses_in(file);
        if addresses.iter().copied().any(host_name::is_virtual_ip) {
            Self::Virtual
        } else if addresses.iter().copied().any(host_name::is_in_range) {
            Self::Loopback
        } else {
            Self::Unreachable
        }
    }
}

impl Names {
    /// The virtual IPs that need a socket.
    pub(in crate::app) fn virtual_ips(&self) -> BTreeSet<Ipv4Addr> {
        self.declared.values().filter_map(|name| self.virtual_ip_of(name)).collect()
    }

    fn virtual_ip_of(&self, name: &DeclaredName) -> Option<Ipv4Addr> {
        if self.are_on_loopback { None } else { name.virtual_ip.filter(|ip| *ip != PROBE_IP) }
    }

    /// The kind of address that follows `previous`. While the virtual IPs fail, names keep their addresses, which clients cache.
    pub(super) fn address_kind(&self, previous: AddressKind, virtual_ips_work: bool) -> AddressKind {
        if self.are_on_loopback {
            AddressKind::Loopback
        } else if self.virtual_ips().is_empty() {
            AddressKind::Unreachable
        } else if virtual_ips_work {
            AddressKind::Virtual
        } else {
            previous
        }
    }

    pub(super) fn entries(&self, kind: AddressKind) -> Vec<HostsEntry> {
        let mut entries = Vec::new();
        for (name, declared) in &self.declared {
            let address = match kind {
                AddressKind::Virtual => self.virtual_ip_of(declared),
                AddressKind::Loopback if !declared.is_loopback_taken => declared.loopback,
                AddressKind::Loopback | AddressKind::Unreachable => None,
            };
            entries.push(HostsEntry { name: name.clone(), address: address.unwrap_or(UNREACHABLE) });
        }
        entries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The address that a name gets after `file`.
    fn address(file: &str, are_on_loopback: bool, is_loopback_taken: bool, virtual_ips_work: bool) -> String {
        let name = DeclaredName {
            virtual_ip: "247.128.0.1".parse().ok(),
            loopback: "127.128.0.1".parse().ok(),
            is_loopback_taken,
        };
        let names = Names { declared: [("db.p2p.internal".parse().unwrap(), name)].into(), are_on_loopback };
        let kind = names.address_kind(AddressKind::in_file(file.as_bytes()), virtual_ips_work);
        names.entries(kind)[0].address.to_string()
    }

    #[test]
    fn a_name_moves_to_loopback_only_by_the_setting() {
        let (upgraded, current) = ("127.128.0.1 db.p2p.internal", "247.128.0.1 db.p2p.internal");
        for file in ["", upgraded, current] {
            assert_eq!(address(file, false, true, true), "247.128.0.1");
            assert_eq!(address(file, true, false, true), "127.128.0.1");
            assert_eq!(address(file, true, true, true), "255.255.255.255");
        }
        assert_eq!(address("", false, false, false), "255.255.255.255");
        assert_eq!(address(upgraded, false, false, false), "127.128.0.1");
        assert_eq!(address(current, false, false, false), "247.128.0.1");
    }
}
