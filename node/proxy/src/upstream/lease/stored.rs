//! Leases across a graceful restart of the node, as in a reboot that a deploy's command has started.

use super::table::{LEASE_TTL, Lease, Subject};
use p2p_proto::v1::DeployLease;
use serde::{Deserialize, Serialize};
use std::time::{Instant, SystemTime};

/// A lease in the file of registered services.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StoredLease {
    id: u64,
    ticket: u64,
    /// The number of a `LeasePhase`.
    phase: i32,
    subject: Subject,
    claimed_at: SystemTime,
}

impl StoredLease {
    pub(super) fn of(lease: &Lease) -> Self {
        let DeployLease { id, ticket, phase } = lease.published;
        Self { id, ticket, phase, subject: lease.subject.clone(), claimed_at: lease.claimed_at }
    }

    /// The lease, as if it had been renewed `now`.
    pub(super) fn resume(self, now: Instant) -> Lease {
        let Self { id, ticket, phase, subject, claimed_at } = self;
        let published = DeployLease { id, ticket, phase };
        Lease { subject, published, claimed: now, claimed_at, expires: now + LEASE_TTL }
    }
}
