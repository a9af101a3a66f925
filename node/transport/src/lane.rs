//! Which runtime a connection belongs to. A call that uses only connections of its own thread wakes no other thread.

use tokio::runtime::{Handle, Id};

/// Identifies a runtime: one call thread, or the node's main runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Lane(Option<Id>);

impl Lane {
    /// The lane of the running task.
    pub fn current() -> Self {
        Self(Handle::try_current().ok().map(|runtime| runtime.id()))
    }
}
