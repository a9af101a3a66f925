//! The host names and addresses in a node's certificate, besides its SPIFFE id.
//!
//! Nodes verify each other by SPIFFE id and need no such names; curl, browsers and `p2pctl` do. A joining node gets the
//! names that it requests, unless they belong to another node: a worker must not be able to impersonate the coordinator
//! to a client that verifies host names. From then on, the node keeps its names and cannot request more: claims of
//! other members neither give a node names nor take any away.

use p2p_identity::San;
use std::{collections::BTreeSet, net::IpAddr};

/// The maximum number of names in one certificate.
pub(crate) const MAX_NAMES: usize = 16;
/// The maximum total length of all names, in bytes.
pub(crate) const MAX_NAMES_LEN: usize = 2048;

/// The names that belong to other nodes when a node requests a certificate.
#[derive(Debug)]
pub(crate) struct TakenNames {
    /// The sender's address.
    pub from: IpAddr,
    /// The names of coordinators.
    pub coordinators: BTreeSet<San>,
    /// The ids and addresses of other workers. Their host names are not included, since several nodes may share a host.
    pub workers: BTreeSet<San>,
}

/// The requested names of a joining node, sorted by whether its certificate gets them.
#[derive(Debug)]
pub(crate) struct ChosenNames {
    pub accepted: Vec<San>,
    /// For the log: at most [`MAX_NAMES`], and shortened.
    pub rejected: Vec<String>,
}

impl TakenNames {
    /// Chooses the names of a joining node that was reached at the address `dialled`: that address, and the `requested` names
    /// that are valid and belong to no other node, without duplicates.
    pub(crate) fn choose(&self, dialled: IpAddr, requested: &[String]) -> ChosenNames {
        let mut chosen = BTreeSet::new();
        let dialled = San::from(dialled);
        if self.may_be_dialled_at(&dialled) {
            chosen.insert(dialled);
        }
        let mut rejected = Vec::new();
        let mut bytes = 0;
        for text in requested {
            if let Ok(name) = text.parse::<San>() {
                if chosen.contains(&name) {
                    continue;
                }
                let is_free = is_local(&name) || !self.is_taken(&name);
                let fits = chosen.len() < MAX_NAMES && bytes + text.len() <= MAX_NAMES_LEN;
                if is_free && fits {
                    bytes += text.len();
                    chosen.insert(name);
                    continue;
                }
            }
            if rejected.len() < MAX_NAMES {
                rejected.push(text.chars().take(64).collect());
            }
        }
        ChosenNames { accepted: chosen.into_iter().collect(), rejected }
    }

    /// Chooses the names for a reissued certificate: the `current` names, even if another node has them, and the sender's
    /// address if it belongs to no other node and fits.
    pub(crate) fn choose_for_reissue(&self, current: &[San]) -> Vec<San> {
        let from = San::from(self.from);
        let mut names = current.to_vec();
        if !names.contains(&from) && !self.is_taken(&from) && names.len() < MAX_NAMES {
            names.push(from);
        }
        names
    }

    /// Several nodes may share an address. But an open port there does not prove that it is this node's, so the node
    /// gets a coordinator's address only if its request comes from there.
    fn may_be_dialled_at(&self, address: &San) -> bool {
        is_local(address) || *address == San::from(self.from) || !self.coordinators.contains(address)
    }

    /// Whether `name` belongs to another node.
    fn is_taken(&self, name: &San) -> bool {
        self.coordinators.contains(name) || self.workers.contains(name)
    }
}

/// Whether a name always refers to the local host.
fn is_local(name: &San) -> bool {
    match name {
        San::Dns(name) => name == "localhost",
        San::Ip(ip) => ip.is_loopback(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIALLED: [u8; 4] = [10, 0, 0, 7];

    fn set(names: &[&str]) -> BTreeSet<San> {
        names.iter().map(|text| text.parse().unwrap()).collect()
    }

    fn names(coordinators: &[&str], workers: &[&str]) -> TakenNames {
        TakenNames { from: [192, 0, 2, 1].into(), coordinators: set(coordinators), workers: set(workers) }
    }

    fn chosen(names: &TakenNames, requested: &[&str]) -> Vec<String> {
        let requested: Vec<String> = requested.iter().map(ToString::to_string).collect();
        names.choose(DIALLED.into(), &requested).accepted.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn invalid_and_taken_names_are_rejected() {
        let names = names(&["coordinator-1", "bank.example", "localhost", "127.0.0.1"], &["w-2", "10.0.0.1"]);
        let requested = [
            "w-1.example",
            "localhost",
            "127.0.0.1",
            "coordinator-1.",
            "w-2",
            "BANK.example",
            "::ffff:10.0.0.1",
            "10.0.0.7",
            "spiffe://c/coordinator/c",
            "a b",
            "",
        ];
        assert_eq!(chosen(&names, &requested), ["localhost", "w-1.example", "10.0.0.7", "127.0.0.1"]);
        let requested: Vec<String> = requested.iter().map(ToString::to_string).collect();
        let rejected = names.choose(DIALLED.into(), &requested).rejected;
        assert_eq!(
            rejected,
            [
                "coordinator-1.",
                "w-2",
                "BANK.example",
                "::ffff:10.0.0.1",
                "spiffe://c/coordinator/c",
                "a b",
                ""
            ]
        );
    }

    #[test]
    fn a_node_gets_a_coordinators_address_only_if_its_request_comes_from_there() {
        assert_eq!(chosen(&names(&[], &["10.0.0.7"]), &[]), ["10.0.0.7"]);
        let elsewhere = names(&["10.0.0.7"], &[]);
        assert!(chosen(&elsewhere, &["10.0.0.7"]).is_empty());
        assert!(elsewhere.choose("::ffff:10.0.0.7".parse().unwrap(), &[]).accepted.is_empty());
        let there = TakenNames { from: "::ffff:10.0.0.7".parse().unwrap(), ..elsewhere };
        assert_eq!(chosen(&there, &[]), ["10.0.0.7"]);
    }

    #[test]
    fn names_stay_whoever_else_has_them_and_an_address_is_added_if_it_is_free() {
        let current: Vec<San> = set(&["shop.example", "10.0.0.7"]).into_iter().collect();
        let with_new = [current.clone(), vec!["192.0.2.1".parse().unwrap()]].concat();
        let taken = ["shop.example", "10.0.0.7"];
        assert_eq!(names(&taken, &taken).choose_for_reissue(&current), with_new);
        assert_eq!(names(&[], &[]).choose_for_reissue(&with_new), with_new);
        assert_eq!(names(&["192.0.2.1"], &[]).choose_for_reissue(&current), current);
        assert_eq!(names(&[], &["::ffff:192.0.2.1"]).choose_for_reissue(&current), current);
        let full: Vec<San> = (0..MAX_NAMES).map(|n| San::Dns(format!("{n}.example"))).collect();
        assert_eq!(names(&[], &[]).choose_for_reissue(&full), full);
    }

    #[test]
    fn names_are_bounded() {
        let hosts: Vec<String> = (0..100).map(|n| format!("{n}.{}.example", "x".repeat(60))).collect();
        let local: Vec<String> = (0..100).map(|n| format!("127.0.0.{n}")).collect();
        for requested in [hosts, local] {
            let ChosenNames { accepted, rejected } = names(&[], &[]).choose(DIALLED.into(), &requested);
            assert_eq!((accepted.len(), rejected.len()), (MAX_NAMES, MAX_NAMES));
        }
    }
}
