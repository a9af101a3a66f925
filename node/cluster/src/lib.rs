//! The control plane: who is in the cluster. It publishes a view, and never sees a call; that is `p2p-proxy`.
//!
//! This crate is internal to P2P Core, and may change in any release.
//!
//! | module | contents |
//! |---|---|
//! | [`gossip`] | the task that drives the protocol of `p2p-gossip` |
//! | [`enrol`] | joining, renewal of certificates, rotation of the root |
//! | [`holder`] | whether another process holds this node's name at its start |
//! | `policy` | the cluster's policy: storing it, accepting a new one, and enforcing it at this node |
//! | `seed` | resolving the name of a seed |

pub mod enrol;
pub mod gossip;
pub mod holder;
pub mod policy;
mod seed;
