//! Bans: nodes that were evicted, former holders of an id that was handed over to a new host, and revoked admins. Their
//! certificates are not trusted, nor are those with an evicted *voucher*: a coordinator whose CA issued the certificate or a
//! predecessor.

use super::PeerCertificate;
use arc_swap::ArcSwap;
use p2p_types::{NodeId, Role};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The evicted nodes, handed-over ids and revoked admins, each set replaced as a whole. All clones share the sets, so certificate
/// verification follows every change. The sets are empty at first, and survive reloads of certificates.
#[derive(Clone, Debug, Default)]
pub struct Bans {
    evicted: Arc<ArcSwap<BTreeSet<NodeId>>>,
    /// For each id that was handed over, when its current holder obtained it, in Unix seconds.
    held_since: Arc<ArcSwap<BTreeMap<NodeId, u64>>>,
    /// For each revoked admin, the Unix time before which its certificates are void.
    admins: Arc<ArcSwap<BTreeMap<NodeId, u64>>>,
}

impl Bans {
    /// Replaces the set of evicted nodes. Closing their open connections is up to the caller.
    pub fn set(&self, nodes: BTreeSet<NodeId>) {
        self.evicted.store(Arc::new(nodes));
    }

    /// Replaces the handed-over ids, each with the Unix time at which its current holder obtained it. Returns the previous map.
    // A handover names a time, not keys. Naming the new key would void certificates that are made by hand later, and
    // naming the old keys would miss unknown keys.
    pub fn hand_over(&self, held_since: BTreeMap<NodeId, u64>) -> Arc<BTreeMap<NodeId, u64>> {
        self.held_since.swap(Arc::new(held_since))
    }

    /// When the current holder of a worker's id obtained it, in Unix seconds; 0 if the id was never handed over.
    pub fn held_since(&self, node: &NodeId) -> u64 {
        self.held_since.load().get(node).copied().unwrap_or(0)
    }

    /// Replaces the revoked admins. Closing their open connections is up to the caller.
    pub fn set_revoked_admins(&self, admins: BTreeMap<NodeId, u64>) {
        self.admins.store(Arc::new(admins));
    }

    /// The revoked admins, each with the Unix time from which new certificates are valid.
    pub fn revoked_admins(&self) -> Arc<BTreeMap<NodeId, u64>> {
        self.admins.load_full()
    }

    /// The current set of evicted nodes: a new `Arc` after each change.
    pub fn snapshot(&self) -> Arc<BTreeSet<NodeId>> {
        self.evicted.load_full()
    }

    /// Whether the node is evicted.
    pub fn contains(&self, node: &NodeId) -> bool {
        self.evicted.load().contains(node)
    }

    /// The banned node that a chain (leaf first, DER) depends on: the holder of the leaf if it was evicted or has lost
    /// its id, or an evicted coordinator whose CA is in the chain. For chains that were verified earlier, such as those
    /// of open connections and resumed TLS sessions; [`Trust`](super::Trust) checks this itself.
    pub fn banned_in<C: AsRef<[u8]>>(&self, chain: &[C]) -> Option<NodeId> {
        if self.evicted.load().is_empty()
            && self.held_since.load().is_empty()
            && self.admins.load().is_empty()
        {
            return None;
        }
        self.banned_node_of(&PeerCertificate::parse_chain(chain).ok()?)
    }

    /// The banned node that a certificate depends on: its holder if it was evicted, has lost its id or is a revoked admin, or
    /// else an evicted voucher.
    pub fn banned_node_of(&self, certificate: &PeerCertificate) -> Option<NodeId> {
        let id = &certificate.spiffe;
        // A certificate is void if it predates the revocation of its admin, or the handover of its id.
        let valid_from = if id.role == Role::Admin { &self.admins } else { &self.held_since };
        if valid_from.load().get(&id.name).is_some_and(|from| certificate.held_since.as_secs() < *from) {
            return Some(id.name.clone());
        }
        if names_a_node(id.role) && self.contains(&id.name) {
            return Some(id.name.clone());
        }
        certificate.vouchers.iter().find(|voucher| self.contains(voucher)).cloned()
    }
}

/// Whether the name in a certificate of this role is a node's. A token signer has its coordinator's name; an admin may
/// share a name with a node by coincidence.
pub(super) fn names_a_node(role: Role) -> bool {
    match role {
        Role::Coordinator | Role::Worker | Role::TokenSigner => true,
        Role::Admin => false,
    }
}
