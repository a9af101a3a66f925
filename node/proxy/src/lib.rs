//! The data plane: where a call goes. It reads a view of the cluster, and never changes it; that is `p2p-cluster`.
//!
//! | module | contents |
//! |---|---|
//! | [`limit`] | rate limits, and limits on calls in flight |
//! | [`registry`] | the methods of the cluster and their providers |
//! | [`router`] | the choice of a provider, and retries |
//! | [`upstream`] | the processes behind this node |

pub mod limit;
pub mod registry;
pub mod router;
pub mod upstream;
