//! What commands print about the nodes that a change of trust has affected or missed.
//!
//! A change of trust is an eviction, a readmission, a retirement or a revocation. An evicted coordinator's signatures are void,
//! so its own bans of other nodes end with its eviction, and can return with its readmission.

use p2p_proto::v1::BanChanges;
use serde::Serialize;

/// A line that lists `nodes` between two texts; empty if there are no nodes.
pub(crate) fn line(before: &str, nodes: &[String], after: &str) -> String {
    if nodes.is_empty() { String::new() } else { format!("{before} {}{after}\n", nodes.join(", ")) }
}

/// The line on the members that have not confirmed a change in time; empty if all have.
pub(crate) fn unconfirmed(missing: &[String]) -> String {
    line("not confirmed by", missing, "; they learn of it by gossip")
}

/// The line on the members that were not asked to confirm a change, because they are down or suspect; empty if there are none.
pub(crate) fn unreachable(members: &[String]) -> String {
    line("unreachable:", members, "; they enforce it only once they reach another node")
}

/// How a coordinator's eviction or readmission has changed the bans of other nodes.
#[derive(Serialize)]
pub(super) struct OtherBans {
    /// The nodes that are no longer evicted.
    pub(super) readmitted: Vec<String>,
    /// The node names that were handed over to a new host, and whose earlier hosts are no longer banned.
    pub(super) former_holders: Vec<String>,
    evicted_again: Vec<String>,
}

impl OtherBans {
    pub(super) fn of(changes: Option<BanChanges>) -> Self {
        let BanChanges { readmitted, former_holders, evicted_again } = changes.unwrap_or_default();
        Self { readmitted, former_holders, evicted_again }
    }

    pub(super) fn text(&self) -> String {
        line("no longer evicted, and free to return:", &self.readmitted, "")
            + &line("no longer banned: the former holders of", &self.former_holders, "")
            + &line("evicted again:", &self.evicted_again, "; `p2pctl cluster readmit` lifts that")
    }
}
