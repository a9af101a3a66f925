//! Opens TCP connections, directly or through an HTTP proxy.
//!
//! | file | contents |
//! |---|---|
//! | `dial` | one attempt, which never connects to itself |
//! | `staggered` | attempts at several addresses, of which the first wins |
//! | `host` | a name, with its last known addresses |
//! | `proxy` | an HTTP proxy |
//! | `proxy_env` | the environment variables that name the proxy |
//!
//! Tunnels through relays need the cluster, and are in `p2p-peer`.

mod dial;
mod host;
mod proxy;
mod proxy_env;
mod staggered;

pub use dial::{REJECTED, check_dial_result, dial, may_be_rejection, refuse_self};
pub use host::{Host, HostError};
pub use proxy::{allow_proxy, connect_to_node, record_resolved};
pub use proxy_env::ProxyEnv;
pub(crate) use staggered::connect;
pub use staggered::first_of;
