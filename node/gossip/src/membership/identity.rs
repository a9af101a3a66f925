//! The identity of a node in failure detection, which the library foca does by the SWIM protocol.
//!
//! In SWIM, a member that was declared down stays down. So a node that restarts, or was wrongly declared down, goes on under a
//! new identity: a later *life*, which replaces the earlier life everywhere.

use p2p_types::{
    id::{Epoch, NodeId},
    tag::Interner,
};
use serde::{Deserialize, Serialize};
use std::{cell::RefCell, fmt, net::SocketAddr, ops::Deref, sync::Arc};

/// One life of a node: its id, the epoch of the start, the renewals within that start, and a random number of the process.
/// Lives of one node are ordered by (epoch, generation, instance).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Life {
    /// The name in the node's certificate.
    pub node: NodeId,
    /// The epoch of this start.
    pub epoch: Epoch,
    /// The number of renewals since the start: one each time the cluster has declared this life down.
    pub generation: u64,
    /// A random number that identifies the process.
    pub instance: u32,
    /// The address where the node accepts connections.
    pub address: SocketAddr,
}

thread_local! {
    static LIVES: RefCell<Interner<Life>> = RefCell::new(Interner::default());
}

/// A [`Life`] that is cheap to compare and copy: all identities with the same contents share one copy.
///
/// Equality ignores the address, so that a node may come back elsewhere and still be the same.
#[derive(Clone, Serialize, Deserialize)]
#[serde(from = "Life", into = "Life")]
pub struct LifeId {
    /// A hash of the node id. It is stored here because foca compares it in every scan of its members.
    tag: u64,
    life: Arc<Life>,
}

impl From<Life> for LifeId {
    fn from(life: Life) -> Self {
        let tag = life.node.tag();
        let shared =
            |lives: &mut Interner<Life>| lives.intern(tag, |known| *known == life, || Arc::new(life.clone()));
        Self { tag, life: LIVES.with_borrow_mut(shared) }
    }
}

impl From<LifeId> for Life {
    fn from(identity: LifeId) -> Self {
        Arc::unwrap_or_clone(identity.life)
    }
}

impl Deref for LifeId {
    type Target = Life;
    fn deref(&self) -> &Life {
        &self.life
    }
}

impl fmt::Debug for LifeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.life.fmt(f)
    }
}

impl LifeId {
    /// The key by which the lives of one node are ordered; the greatest is the latest.
    pub(super) fn order(&self) -> (Epoch, u64, u32) {
        (self.epoch, self.generation, self.instance)
    }

    /// Whether this life is later than `other`, another life of the same node.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        self.order() > other.order()
    }

    /// Whether both lives are equal, including the address, which `==` ignores.
    pub(super) fn is_identical(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.life, &other.life) || self.life == other.life
    }
}

impl PartialEq for LifeId {
    fn eq(&self, other: &Self) -> bool {
        self.tag == other.tag
            && (Arc::ptr_eq(&self.life, &other.life)
                || self.order() == other.order() && self.node == other.node)
    }
}

impl Eq for LifeId {}

/// foca keeps one identity per `addr`, and calls `win_addr_conflict` to choose between two. That key is the tag (a hash) of the
/// node id, not the socket address, so each node has one life wherever it listens.
impl foca::Identity for LifeId {
    type Addr = u64;

    fn renew(&self) -> Option<Self> {
        Some(Life { generation: self.generation + 1, ..Life::clone(self) }.into())
    }

    fn addr(&self) -> u64 {
        self.tag
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.supersedes(adversary)
    }
}
