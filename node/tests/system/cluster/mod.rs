//! A cluster of real processes over real TLS, from start to shutdown.
//!
//! | file | what it tests |
//! |---|---|
//! | `calls` | calls through a node other than the provider: everything arrives as sent |
//! | `streams` | streams of every kind, deadlines and cancellation through a hop |
//! | `events` | the reasons for a member's state, queried and followed live |
//! | `lifecycle` | joining, leaving, crashing, returning, and new certificates |
//! | `memory` | slow readers, and the memory of the nodes in between |
//! | `renewal` | certificates that renew, recover, expire and are replaced during calls |
//! | `sessions` | connections between nodes that outlive their certificates, and connections that must not |

mod calls;
mod events;
mod lifecycle;
mod memory;
mod renewal;
mod restarts;
mod sessions;
mod streams;
