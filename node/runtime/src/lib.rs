//! What every layer of a node stands on. Knows nothing of clusters, certificates or routes.
//!
//! | module | contents |
//! |---|---|
//! | [`error`](mod@error) | faults, and the one table that turns them into gRPC and HTTP responses |
//! | [`shutdown`] | the stop signal |
//! | [`telemetry`] | log output, metrics and traces |
//! | [`log`] | the logging macros of all layers |
//! | `text` | the encodings of files that users write |
//! | [`pace`] | slowed reads |

pub mod error;
pub mod log;
pub mod pace;
pub mod shutdown;
pub mod telemetry;
#[doc(hidden)]
pub mod text;

pub use p2p_transport::{cork, lane, tap};
