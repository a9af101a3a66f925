//! Renewals that need an operator, for `p2pctl doctor`: this node's own failed renewal, and the renewals that
//! this coordinator has refused. The refused nodes may be behind NAT or unable to start, and so cannot report it themselves.

use super::{certificate_of, is_present};
use crate::enrol::{RenewError, refusal::EnrolRefusal};
use p2p_auth::revocation::Revocations;
use p2p_gossip::engine::View;
use p2p_identity::{NodeIdentity, PeerCertificate};
use p2p_types::NodeId;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// How long a refusal is reported. A node that is still running retries sooner.
const REMEMBERED: Duration = Duration::from_secs(600);
/// The maximum number of nodes that are reported.
const NODES_MAX: usize = 256;

#[derive(Default)]
pub(super) struct RefusedRenewals {
    others: BTreeMap<NodeId, RefusedRenewal>,
    own: Option<OwnFailure>,
}

struct RefusedRenewal {
    reason: String,
    refused_at: Instant,
    /// The start of the node's newest certificate at that time. A later certificate resolves the refusal.
    newest_not_before: u64,
}

struct OwnFailure {
    reason: String,
    /// This node's key at the time of the failure.
    public_key: Vec<u8>,
    /// Whether a coordinator has refused; otherwise no coordinator was able to renew the certificate.
    is_refusal: bool,
}

impl RefusedRenewals {
    /// Remembers a refusal of a node that has proved its identity, unless a retry resolves it. `observed_not_before` is the start
    /// of the node's newest certificate that this coordinator has observed.
    pub(super) fn record(
        &mut self,
        presented: &PeerCertificate,
        refusal: &EnrolRefusal,
        observed_not_before: u64,
    ) {
        if !matches!(refusal, EnrolRefusal::Superseded(_) | EnrolRefusal::TooOld { .. }) {
            return;
        }
        let node = &presented.spiffe.name;
        let newest_not_before = observed_not_before.max(presented.not_before.as_secs());
        let others = &mut self.others;
        others.retain(|_, refusal| refusal.refused_at.elapsed() < REMEMBERED);
        if others.len() < NODES_MAX || others.contains_key(node) {
            others.insert(
                node.clone(),
                RefusedRenewal { reason: refusal.to_string(), refused_at: Instant::now(), newest_not_before },
            );
        }
    }

    /// Remembers why this node's own renewal has failed, unless the cause is local.
    pub(super) fn record_own(&mut self, error: &RenewError, identity: &NodeIdentity) {
        let (reason, is_refusal) = match error {
            RenewError::Refused { message, .. } => (message.clone(), true),
            RenewError::NoCoordinator | RenewError::Unreachable { .. } => (error.to_string(), false),
            RenewError::Files(_) | RenewError::Ca(_) | RenewError::Interrupted(_) | RenewError::Tls(_) => {
                return;
            }
        };
        let public_key = identity.certificate().public_key.clone();
        self.own = Some(OwnFailure { reason, public_key, is_refusal });
    }

    /// The nodes whose renewal still needs an operator, each with the reason. This node comes first.
    pub(super) fn list(
        &self,
        identity: &NodeIdentity,
        view: &View,
        revocations: &Revocations,
    ) -> Vec<(NodeId, String)> {
        let mut listed = Vec::new();
        if let Some(own) = &self.own
            && own.needs_operator(identity, view)
        {
            listed.push((identity.spiffe().name.clone(), own.reason.clone()));
        }
        for (node, refused) in &self.others {
            if refused.needs_operator(node, view, revocations) {
                listed.push((node.clone(), refused.reason.clone()));
            }
        }
        listed
    }
}

impl RefusedRenewal {
    /// A refusal needs an operator for [`REMEMBERED`], unless its node is evicted or has published a later certificate.
    fn needs_operator(&self, node: &NodeId, view: &View, revocations: &Revocations) -> bool {
        if self.refused_at.elapsed() >= REMEMBERED || revocations.is_evicted(node) {
            return false;
        }
        let published = view.members.get(node).and_then(|member| certificate_of(member));
        published.is_none_or(|certificate| certificate.not_before.as_secs() <= self.newest_not_before)
    }
}

impl OwnFailure {
    /// A failure needs an operator until this node has a new key, if it was a refusal or no other member is present.
    fn needs_operator(&self, identity: &NodeIdentity, view: &View) -> bool {
        if self.public_key != identity.certificate().public_key {
            return false;
        }
        // An evicted or replaced node gets no response, since every member refuses its handshakes.
        let own = &identity.spiffe().name;
        let is_isolated = !view.members.iter().any(|(node, member)| node != own && is_present(member));
        self.is_refusal || is_isolated
    }
}
