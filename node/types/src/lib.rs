//! The types that all crates share, and a few small tools.
//!
//! This crate is internal to P2P Core, and may change in any release.
//!
//! | module | contents |
//! |---|---|
//! | [`id`] [`spiffe`] [`principal`] | who is who; like the names below, they only parse if valid |
//! | [`method`] [`namespace`] [`host_name`] | the names of services, methods and listeners |
//! | [`scope`] [`grant`] [`rights`] | what a token may call, a node may provide, and a token may do with the cluster |
//! | [`portable`] | reads the escaped globs in stored certificates and tokens |
//! | [`Protocol`] [`Database`] | what a service speaks, and the rules that follow from it |
//! | [`outcome`] | how a call ended, and how metrics, traces and the balancer classify that |
//! | [`release`] | the oldest release that may be a member |
//! | [`address`] | what the addresses of members mean |
//! | [`time`] [`bucket`] | the clock of code without I/O, and a rate limit that runs on it |
//! | [`backoff`] | the delays between attempts |
//! | [`unix`] | the wall clock, and its times as people read them |
//! | [`tag`] | fast maps keyed by node, and interning of values that are read often |
//! | [`log`] | the logging macros of all crates, and the throttle for repeated lines |
//! | [`text`] [`redact`] | the encodings of files that users write; text without its keys and passwords |
//! | [`suggest`] [`advice`] | "did you mean"; suggested commands |

pub mod address;
pub mod advice;
pub mod backoff;
pub mod bucket;
mod database;
pub mod grant;
pub mod host_name;
pub mod id;
pub mod log;
pub mod method;
pub mod namespace;
pub mod outcome;
pub mod portable;
pub mod principal;
mod protocol;
pub mod redact;
pub mod release;
pub mod rights;
pub mod scope;
pub mod spiffe;
pub mod suggest;
pub mod tag;
pub mod text;
pub mod time;
pub mod unix;

pub use database::Database;
pub use grant::Grant;
pub use id::{ClusterId, Epoch, NodeId};
pub use method::{MethodPath, ServiceName};
pub use principal::{Principal, Subject, TokenHolder};
pub use protocol::{Protocol, ProtocolRules};
pub use scope::Scope;
pub use spiffe::{Role, SpiffeId};
pub use time::MonotonicTime;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// An ALPN protocol that a client offers beside `h2` to request the cluster's certificate, whatever name it has dialled. It is
/// never negotiated.
pub const CLUSTER_ALPN: &[u8] = b"p2p-cluster";
/// The key in an error's details that marks a conflicting change of the policy. Its value is the newer version.
pub const POLICY_CONFLICT: &str = "newer_version";
/// The key in an error's details that has the settings which a refused registration would drop, as a JSON object.
pub const DROPPED_SETTINGS: &str = "dropped_settings";
/// The key in an error's details that marks the refused registration of a server which asks for no password. Its value is as
/// for [`DROPPED_SETTINGS`].
pub const PASSWORDLESS: &str = "passwordless";
/// The maximum size of the policy's document, in bytes.
pub const MAX_POLICY_BYTES: usize = 256 * 1024;

/// Locks `mutex` and ignores poisoning: nothing done under these locks can panic halfway through a change.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Formats an error and its causes in one line.
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |&error| error.source().map(|cause| cause as _));
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
