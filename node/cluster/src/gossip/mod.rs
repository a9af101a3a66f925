//! The task that drives the `p2p-core` engine, and the streams that carry its frames.
//!
//! | file | what it holds |
//! |---|---|
//! | `handle` | the API for the rest of the node: view, publish, leave, accepted streams |
//! | `task` `task/links` | the event loop: commands and time in, effects out; opening, using and closing streams |
//! | `link` | one gossip stream: hello, then frames both ways |
//! | `inbox` `outbox` | receive limits, per peer and in total; the bounded send queue of each peer |
//! | `frame` | encoding and decoding of messages, with compression for peers that support it |
//! | `revoke` `task/revocations` | revocations as callers ask for them; signing, persisting and enforcing them |
//! | `receipt` | confirmation of evictions by every member |
//! | `keyring` | signing and verifying for the engine, with this node's identity |
//! | `events` `metrics` `zones` | logging, metrics, and metrics by zone |
//!
//! ```text
//! rpc::gossip (accepted streams) ┐                      ┌ watch: View → registry, gateway, rpc
//! links (dialled streams) ───────┼─ commands → task ────┤
//! app (publish, leave) ──────────┘     │   ↑            └ frames → links
//!                                   p2p_core::gossip::Engine
//! ```

mod events;
mod evicted;
mod frame;
mod handle;
mod inbox;
mod keyring;
mod link;
mod memory;
mod metrics;
mod outbox;
mod receipt;
mod revoke;
mod skew;
mod task;
mod zones;

pub use handle::{Gossip, GossipCost, Watched};
pub use keyring::NodeKeyring;
pub use link::{Accepted, LinkError};
pub use memory::Memory;
pub use receipt::Receipt;
pub use revoke::{Enforced, Revoke, Revoking};
pub use task::{GossipSetup, spawn};

pub(crate) use task::unix_ms;
