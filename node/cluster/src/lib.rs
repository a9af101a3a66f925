//! The control plane: who is in the cluster. It publishes a view, and never sees a call; that is `p2p-proxy`.
//!
//! | module | contents |
//! |---|---|
//! | [`gossip`] | the task that drives the protocol of `p2p-core` |
//! | [`enrol`] | joining, renewal of certificates, rotation of the root |
//! | `policy` | storing, applying and putting in force the cluster's policy |

pub mod enrol;
pub mod gossip;
#[doc(hidden)]
pub mod policy;
mod seed;
