//! The gossip protocol: who is a member, what each has published, what is revoked, and which policy is current.
//!
//! This crate is internal to P2P Core, and may change in any release.
//!
//! Nothing here reads a clock, opens a socket, spawns a task or blocks: the time ([`p2p_types::MonotonicTime`]), randomness and
//! bytes come in, effects go out. A cluster of any size therefore runs in a test, and a failure replays from its seed.
//! `p2p-cluster` owns the sockets and timers, and drives this crate from one task.
//!
//! | module | contents |
//! |---|---|
//! | [`engine`] | membership, records and revocations of one node as one state machine |
//! | [`membership`] | SWIM failure detection: foca plus our identities, guards and evidence |
//! | [`record`] | manifests and records, their verification, and the store that merges them |
//! | [`revocation`] | revocations by coordinators: signed segments, how they merge, who is evicted |
//! | [`policy`] | the signed versions of the policy, and their order |
//! | [`wire`] | the frame around a gossip message, and its compression |
//! | [`relay`] [`lan`] | the choice of relays; who is tried without one |
//! | [`snapshots`] | a large collection that readers share while it changes |
//!
//! Data flows one way: frame → [`wire::open`] → [`engine::Engine`] → [`membership`] / [`record`] / [`revocation`] →
//! effects and a new [`engine::View`] of the cluster.

pub mod engine;
pub mod lan;
pub mod membership;
pub mod policy;
mod queue;
pub mod record;
pub mod relay;
pub mod revocation;
pub mod snapshots;
#[cfg(test)]
mod testing;
pub mod wire;
