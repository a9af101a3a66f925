//! The control plane: who is in the cluster. It publishes a view, and never sees a call; that is `p2p-proxy`.
//!
//! | module | contents |
//! |---|---|
//! | [`gossip`] | the task that drives the protocol of `p2p-core` |
//! | [`enrol`] | joining, renewal of certificates, rotation of the root |

pub mod enrol;
pub mod gossip;
