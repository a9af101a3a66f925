//! Revocations as enforced by this node.
//!
//! | file | contents |
//! |---|---|
//! | [`table`] | [`Revocations`]: lookups of revoked tokens and evicted nodes |
//! | [`live`] | open connections and the certificates and tokens they depend on, to close them upon revocation |
//! | [`writer`] | storage: a journal, and the state file into which it is merged |
//!
//! ```text
//! gossip task ── Effect::Revoked ─▶ Revocations (at once) ─▶ closes connections
//!      │                                  ▲
//!      └── segments ─▶ writer thread      └── read by auth for each token, by server and peer for each connection
//!                      journal, fsync ─▶ acknowledged
//! ```
//!
//! Not here: signing, merging and spreading (`p2p_gossip::revocation` and the gossip task), and permission to revoke.

pub mod live;
pub mod table;
pub mod writer;

pub(crate) use live::UsedToken;
pub use live::{LiveConnection, LiveConnections};
pub use table::{RevocationList, Revocations};
pub use writer::{RevocationSnapshot, RevocationWriter, StoredRevocations, WriterEnd};
