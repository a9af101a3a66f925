//! What every layer of a node stands on. Knows nothing of clusters, certificates or routes.
//!
//! | module | contents |
//! |---|---|
//! | [`error`](mod@error) | faults, and the one table that turns them into gRPC and HTTP responses |
//! | [`shutdown`] | the stop signal |
//! | [`telemetry`] | log output, metrics and traces |
//! | [`log`] | the logging macros of all layers |
//! | [`pace`] | slowed reads |

pub mod error;
pub mod log;
pub mod pace;
pub mod shutdown;
pub mod telemetry;

pub use p2p_transport::{cork, lane, tap, text};
