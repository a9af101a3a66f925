//! Leases across a graceful restart of the node, as in a reboot that a deploy's command has started.

use p2p_lease::{Lease, Subject};
use p2p_proto::v1::DeployLease;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    time::{Instant, SystemTime},
};

/// A lease in the file of registered services.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StoredLease {
    id: u64,
    ticket: u64,
    /// The number of a `LeasePhase`.
    phase: i32,
    subject: Subject,
    #[serde(default)]
    older_drains: BTreeSet<String>,
    /// Decides nothing, but 0.11.0 cannot open the file without it.
    claimed_at: SystemTime,
}

impl StoredLease {
    pub(super) fn of(lease: &Lease) -> Self {
        let DeployLease { id, ticket, phase } = lease.published;
        Self {
            id,
            ticket,
            phase,
            subject: lease.subject.clone(),
            older_drains: lease.older_drains.clone(),
            claimed_at: SystemTime::now() - lease.claimed.elapsed(),
        }
    }

    /// The lease, as if it had been renewed `now`.
    pub(super) fn resume(self, now: Instant) -> Lease {
        let Self { id, ticket, phase, subject, older_drains, .. } = self;
        Lease::new(subject, DeployLease { id, ticket, phase }, older_drains, now)
    }
}
