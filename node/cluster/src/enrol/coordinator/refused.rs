//! Renewals that need an operator, for `p2pctl doctor`: those that this coordinator refused, since their nodes may be behind
//! NAT or unable to start, and this node's own.

use super::{Enrolment, is_there};
use crate::enrol::{RenewError, refusal::Refusal};
use p2p_core::NodeId;
use p2p_identity::PeerCertificate;
use std::{
    collections::BTreeMap,
    sync::{MutexGuard, PoisonError},
    time::Duration,
};
use tokio::time::Instant;

/// How long a refusal is reported. A node that is still running asks again sooner.
const REMEMBERED: Duration = Duration::from_secs(600);
/// The maximum number of nodes that are reported.
const NODES_MAX: usize = 256;

#[derive(Default)]
pub(super) struct RefusedRenewals {
    others: BTreeMap<NodeId, Refused>,
    own: Option<OwnFailure>,
}

struct Refused {
    reason: String,
    at: Instant,
    /// The start of the node's newest certificate at that time. A later one resolves the refusal.
    newest: u64,
}

struct OwnFailure {
    reason: String,
    public_key: Vec<u8>,
    is_refusal: bool,
}

impl Enrolment {
    fn refused(&self) -> MutexGuard<'_, RefusedRenewals> {
        let mut refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        refused.others.retain(|_, it| it.at.elapsed() < REMEMBERED);
        refused
    }

    /// Remembers a refusal of a node that has proved its identity, unless a retry resolves it.
    pub(super) fn note_refusal(&self, presented: &PeerCertificate, refusal: &Refusal) {
        if !matches!(refusal, Refusal::Superseded(_) | Refusal::TooOld { .. }) {
            return;
        }
        let node = &presented.spiffe.name;
        let newest = self.sighting(node).map_or(0, |it| it.not_before).max(presented.not_before.as_secs());
        let others = &mut self.refused().others;
        if others.len() < NODES_MAX || others.contains_key(node) {
            others.insert(node.clone(), Refused { reason: refusal.to_string(), at: Instant::now(), newest });
        }
    }

    /// Remembers why this node could not renew its current certificate.
    pub fn note_own_failure(&self, error: &RenewError) {
        let (reason, is_refusal) = match error {
            RenewError::Refused { message, .. } => (message.clone(), true),
            RenewError::Nobody | RenewError::Away { .. } => (error.to_string(), false),
            RenewError::Files(_) | RenewError::Ca(_) | RenewError::Interrupted(_) | RenewError::Tls(_) => {
                return;
            }
        };
        let public_key = self.identity.current().certificate().public_key.clone();
        self.refused().own = Some(OwnFailure { reason, public_key, is_refusal });
    }

    /// The nodes that are known not to get a new certificate, with the reasons.
    pub fn refused_renewals(&self) -> Vec<(NodeId, String)> {
        let identity = self.identity.current();
        let own_id = &identity.spiffe().name;
        // An evicted or replaced node gets no response, since every member refuses its handshakes.
        let is_alone = !self.view.borrow().members.iter().any(|(node, it)| node != own_id && is_there(it));
        let refused = self.refused();
        let own = refused.own.iter().filter(|own| {
            own.public_key == identity.certificate().public_key && (own.is_refusal || is_alone)
        });
        let others = refused.others.iter().filter(|(node, refused)| {
            !self.revocations.is_evicted(node)
                && self.published(node).is_none_or(|it| it.not_before.as_secs() <= refused.newest)
        });
        let others = others.map(|(node, refused)| (node.clone(), refused.reason.clone()));
        own.map(|own| (own_id.clone(), own.reason.clone())).chain(others).collect()
    }
}
