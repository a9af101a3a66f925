//! The leases of deploys, without I/O, clock or threads.
//!
//! A deploy holds a *lease* on the processes that it restarts, and the lease ends unless it is renewed. Deploys of one service
//! take *turns*, so that they do not drain all its instances at once. Gossip publishes the leases, and each new claim takes a
//! *ticket*, a number above all that its node knows. The phases are `Claimed` (waits for its turn), `Draining`, `Watched`
//! (restarted, while other deploys still wait) and `Failed`.
//!
//! | file | contents |
//! |---|---|
//! | `table` | a node's leases, and what a request does to them |
//! | `competitors` | which other leases count, and which go first |
//! | `step` | what p2pctl makes of the responses |
//! | `simulation` | all three together, under faults |

mod competitors;
#[cfg(test)]
mod simulation;
mod step;
mod table;

pub use competitors::{Competitors, Presence};
pub use step::{Stage, Start, Step, Turn};
pub use table::{Effect, LEASE_TTL, Lease, LeaseTable, Outcome, Request, Subject};
