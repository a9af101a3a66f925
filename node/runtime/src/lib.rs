//! What every layer of a node stands on. Knows nothing of clusters, certificates or routes.
//!
//! | module | contents |
//! |---|---|
//! | [`error`](mod@error) | faults, and the one table that turns them into gRPC and HTTP responses |
//! | [`shutdown`] | the stop signal |
//! | [`lane`] | which runtime a connection belongs to |
//! | [`telemetry`] | log output, metrics and traces |
//! | [`log`] | the logging macros of all layers |
//! | `text` | the encodings of files that users write |
//! | [`cork`] [`pace`] [`tap`] | I/O wrappers: coalesced writes, slowed reads, intercepted reads |

pub mod cork;
pub mod error;
pub mod lane;
pub mod log;
pub mod pace;
pub mod shutdown;
pub mod tap;
pub mod telemetry;
#[doc(hidden)]
pub mod text;
