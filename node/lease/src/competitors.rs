//! The other leases on a deploy's services: which of them count, and which go first.

use p2p_proto::v1::{DeployLease, LeasePhase, RivalLease};
use std::{cmp::Reverse, time::Duration};

/// How long the leases of a host count after its node has gone. It may be restarting, and then resumes them.
pub(crate) const ABSENCE_MAX: Duration = Duration::from_secs(60);
/// The maximum number of other deploys in a response.
const RIVALS_MAX: usize = 16;

/// Whether the node of another host runs, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// The node runs, though it may be starting or stopping.
    Present,
    /// The node has left or been down for this long.
    Absent(Duration),
}

/// What a node knows of the other deploys of some services, on all hosts.
#[derive(Debug, Default)]
pub struct Competitors {
    /// Each lease, with the name of its node.
    leases: Vec<(String, DeployLease)>,
    /// Whether another host provides those services, so that a claim may be on its way.
    pub(crate) has_other_hosts: bool,
    /// Whether such a host has just failed to answer, so that its claim may be held up.
    pub has_silent_host: bool,
}

impl Competitors {
    /// Adds the `leases` of other deploys at this `node`.
    pub fn add_local(&mut self, node: &str, leases: &[DeployLease]) {
        for lease in leases {
            if !self.leases().any(|known| known == lease) {
                self.leases.push((node.to_owned(), *lease));
            }
        }
    }

    /// Adds another `node` that provides one of the services, with the `leases` in its record. A node that has been gone for long
    /// does not count, since it cannot end its leases.
    pub fn add_host(&mut self, node: &str, presence: Presence, leases: &[DeployLease]) {
        if matches!(presence, Presence::Absent(time) if time >= ABSENCE_MAX) {
            return;
        }
        self.has_other_hosts |= presence == Presence::Present || !leases.is_empty();
        self.add_local(node, leases);
    }

    fn leases(&self) -> impl Iterator<Item = &DeployLease> {
        self.leases.iter().map(|(_, lease)| lease)
    }

    /// The ticket of a claim that queues behind all of them.
    pub(crate) fn next_ticket(&self) -> u64 {
        self.leases().map(|lease| lease.ticket).max().unwrap_or(0).saturating_add(1)
    }

    pub(crate) fn any_goes_before(&self, claim: &DeployLease) -> bool {
        self.leases().any(|lease| goes_before(lease, claim))
    }

    /// The leases for which a deploy with the lease `own` has to wait, and the failed leases. The latest phase comes first.
    pub fn rivals(mut self, own: Option<DeployLease>) -> Vec<RivalLease> {
        self.leases.retain(|(_, lease)| {
            lease.phase() == LeasePhase::Failed || own.is_none_or(|own| goes_before(lease, &own))
        });
        self.leases.sort_by_key(|(_, lease)| (Reverse(lease.phase()), lease.ticket, lease.id));
        self.leases.truncate(RIVALS_MAX);
        self.leases.into_iter().map(|(node_id, lease)| RivalLease { node_id, lease: Some(lease) }).collect()
    }
}

/// Whether the `claim` has to wait for `competitor`. Claims go in the order of their tickets, and the id breaks a tie.
fn goes_before(competitor: &DeployLease, claim: &DeployLease) -> bool {
    match competitor.phase() {
        LeasePhase::Claimed => (competitor.ticket, competitor.id) < (claim.ticket, claim.id),
        LeasePhase::Draining | LeasePhase::Watched => true,
        LeasePhase::Failed | LeasePhase::Unspecified => false,
    }
}
