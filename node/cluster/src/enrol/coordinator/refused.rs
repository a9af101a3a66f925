//! Renewals that need an operator, for `p2pctl doctor`: those that this coordinator refused, since their nodes may be behind
//! NAT or unable to start, and this node's own.

use super::{certificate_of, is_there};
use crate::enrol::{RenewError, refusal::Refusal};
use p2p_auth::revocation::Revocations;
use p2p_core::{NodeId, gossip::View};
use p2p_identity::{NodeIdentity, PeerCertificate};
use std::{collections::BTreeMap, time::Duration};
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

impl RefusedRenewals {
    /// Remembers a refusal of a node that has proved its identity, unless a retry resolves it. `seen` is the start of its newest
    /// certificate that was seen here.
    pub(super) fn note(&mut self, presented: &PeerCertificate, refusal: &Refusal, seen: u64) {
        if !matches!(refusal, Refusal::Superseded(_) | Refusal::TooOld { .. }) {
            return;
        }
        let node = &presented.spiffe.name;
        let newest = seen.max(presented.not_before.as_secs());
        let others = &mut self.others;
        others.retain(|_, it| it.at.elapsed() < REMEMBERED);
        if others.len() < NODES_MAX || others.contains_key(node) {
            others.insert(node.clone(), Refused { reason: refusal.to_string(), at: Instant::now(), newest });
        }
    }

    pub(super) fn note_own(&mut self, error: &RenewError, identity: &NodeIdentity) {
        let (reason, is_refusal) = match error {
            RenewError::Refused { message, .. } => (message.clone(), true),
            RenewError::Nobody | RenewError::Away { .. } => (error.to_string(), false),
            RenewError::Files(_) | RenewError::Ca(_) | RenewError::Interrupted(_) | RenewError::Tls(_) => {
                return;
            }
        };
        let public_key = identity.certificate().public_key.clone();
        self.own = Some(OwnFailure { reason, public_key, is_refusal });
    }

    pub(super) fn list(
        &self,
        identity: &NodeIdentity,
        view: &View,
        revocations: &Revocations,
    ) -> Vec<(NodeId, String)> {
        let own_id = &identity.spiffe().name;
        // An evicted or replaced node gets no response, since every member refuses its handshakes.
        let is_alone = !view.members.iter().any(|(node, it)| node != own_id && is_there(it));
        let own = self.own.iter().filter(|own| {
            own.public_key == identity.certificate().public_key && (own.is_refusal || is_alone)
        });
        let others = self.others.iter().filter(|(node, refused)| {
            let published = view.members.get(*node).and_then(|member| certificate_of(member));
            refused.at.elapsed() < REMEMBERED
                && !revocations.is_evicted(node)
                && published.is_none_or(|it| it.not_before.as_secs() <= refused.newest)
        });
        let others = others.map(|(node, refused)| (node.clone(), refused.reason.clone()));
        own.map(|own| (own_id.clone(), own.reason.clone())).chain(others).collect()
    }
}
