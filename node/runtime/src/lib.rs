//! What every layer of a node stands on. Knows nothing of clusters, certificates or routes.
//!
//! | module | contents |
//! |---|---|
//! | [`error`](mod@error) | faults, and the one table that turns them into gRPC and HTTP responses |
//! | [`shutdown`] | the stop signal |
//! | [`telemetry`] | log output, metrics and traces |
//! | [`log`] | the logging macros of all layers, and the throttle for repeated lines |
//! | [`pace`] | slowed reads |
//! | [`owner`] | what root's node does in the directories of other users |

pub mod error;
pub mod log;
pub mod owner;
pub mod pace;
pub mod shutdown;
pub mod telemetry;

pub use p2p_transport::{cork, lane, tap, text};

/// The time in Unix milliseconds.
pub fn unix_ms() -> u64 {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}
