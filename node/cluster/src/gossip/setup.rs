//! What gossip needs from the rest of the node.

use p2p_auth::revocation::{RevocationWriter, Revocations, StoredRevocations};
use p2p_config::SeedAddress;
use p2p_gossip::{engine::IntervalSettings, membership::LifeId};
use p2p_identity::{Anchors, IdentityStore};
use p2p_peer::PeerPool;
use p2p_persist::GossipFile;
use p2p_types::ClusterId;
use std::{sync::Arc, time::Duration};

/// What gossip needs to start.
#[derive(Debug)]
pub struct GossipSetup {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The identity of this start of the node.
    pub own: LifeId,
    /// Certificates.
    pub identity: Arc<IdentityStore>,
    /// The current trust bundle.
    pub anchors: Arc<Anchors>,
    /// Connections to other nodes.
    pub pool: Arc<PeerPool>,
    /// Addresses at which to look for other nodes.
    pub seeds: Vec<SeedAddress>,
    /// The delay between digest exchanges.
    pub interval: IntervalSettings,
    /// Messages larger than this many bytes are compressed for peers that support it; `None` disables compression.
    pub compression: Option<usize>,
    /// The maximum number of peers with an open stream.
    pub links_max: usize,
    /// Whether there may be other members. If so, the last addresses of lost members are dialled like seeds: a sample in each
    /// round, which is smaller while live members are known.
    pub may_have_peers: bool,
    /// The file that stores the epoch, and the members' addresses.
    pub file: Arc<GossipFile>,
    /// The revocations and their storage.
    pub revoking: RevocationSetup,
}

/// What gossip needs to enforce and persist revocations.
#[derive(Debug)]
pub struct RevocationSetup {
    /// The revocations that are enforced.
    pub table: Arc<Revocations>,
    /// Writes revocations to disk.
    pub writer: RevocationWriter,
    /// The revocations that were on disk at the start.
    pub stored: StoredRevocations,
    /// The delay between saves.
    pub autosave: Duration,
}
