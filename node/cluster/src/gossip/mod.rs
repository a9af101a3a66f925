//! The task that drives the engine of `p2p-gossip`, and the streams that carry its frames.
//!
//! | file | what it holds |
//! |---|---|
//! | `handle` `revoke` `receipt` | the API for the rest of the node: view, publish, leave; revoke; confirm an eviction |
//! | `setup` `command` | what the task is given at its start, and the commands that it receives later |
//! | `task` | the event loop: commands and time in, effects out |
//! | `task/links` `task/seeds` `task/duplicate` | which streams are open, and whom to dial |
//! | `task/revocations` `task/admins` `task/trust` | signing, storing and enforcing revocations; revoked admins; the trust bundle |
//! | `task/backlog` `task/publisher` | states that wait to be verified; the state that the handle exposes |
//! | `stream` `link` | one gossip stream: hello, then frames both ways; its sending half |
//! | `inbox` `outbox` | receive limits, per peer and in total; the bounded send queue of each peer |
//! | `frame` | encoding and decoding of messages, with compression for peers that support it |
//! | `memory` `expected_members` | what the next start knows of members: where to dial, and whom to expect |
//! | `retire` | signing the retirements that members announce |
//! | `keyring` | signing and verifying for the engine, with this node's identity |
//! | `evicted` | how an evicted node finds that out |
//! | `too_old` | the members that were refused for their release |
//! | `events` `metrics` `zones` `skew` | logging, metrics, metrics by zone, and clock skew |
//!
//! The map of [`p2p_gossip::engine`] distinguishes the list in `expected_members` from the engine's other lists of members.
//!
//! ```text
//! rpc::gossip (accepted streams) ┐                      ┌ watch: View → registry, gateway, rpc
//! links (dialled streams) ───────┼─ commands → task ────┤
//! app (publish, leave) ──────────┘     │   ↑            └ frames → links
//!                                   p2p_gossip::engine::Engine
//! ```

mod command;
mod events;
mod evicted;
mod expected_members;
mod frame;
mod handle;
mod inbox;
mod keyring;
mod link;
mod memory;
mod metrics;
mod outbox;
mod receipt;
mod retire;
mod revoke;
mod setup;
mod skew;
mod stream;
mod task;
mod too_old;
mod zones;

pub use command::{Enforced, RevokeRequest};
pub use expected_members::SharedExpectations;
pub use handle::{Gossip, PolicyStatus};
pub use keyring::NodeKeyring;
pub use memory::MemberSaver;
pub use metrics::GossipCost;
pub use receipt::Receipt;
pub use setup::{GossipSetup, RevocationSetup};
pub use stream::Accepted;
pub use task::build;
