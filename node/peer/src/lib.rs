//! Connections to other nodes: dialling, authentication of the peer, and the pool that all calls share.
//!
//! This crate is internal to P2P Core, and may change in any release.
//!
//! Each runtime has one HTTP/2 connection per peer. The connection of a call thread carries passed-through calls and the peer
//! stream ([`stream`]), and the main runtime's carries gossip; without call threads, one connection carries both. A connection is
//! dialled on first use, by one dialler at a time, within [`DIAL_TIMEOUT`]. The pool drops a connection when it breaks, cannot
//! follow a renewal ([`reauth`]), or has been unused for `IDLE_MAX`. Beyond `peer_connections_max` idle connections, the least
//! recently used are dropped. A dropped connection closes once its last call has ended. A connection that falls silent is
//! replaced, and its peer is listed as unreachable meanwhile. A peer that cannot be dialled is reached through a `relay`.
//!
//! [`PeerPool`] wires the parts together and offers them to other crates. No part depends on it.
//!
//! | file | contents |
//! |---|---|
//! | `pool` | the public methods, and the wiring |
//! | `slots` `class` | the store: it holds the connections, and chooses one for a TCP stream or a large transfer |
//! | `connector` | how an empty slot gets its connection from the dialler |
//! | `dialler` | opens a connection over any path, within a timeout |
//! | `direct` `relay` | those paths |
//! | `handshake` `dial` `reauth` | TLS and HTTP/2 over a path; renewals of certificates |
//! | `recovery` | probes of late connections, and the unreachable peers |
//! | `departures` `forgotten` | what ends a connection with TCP streams: membership, or silence while a new one works |
//! | `closed_ports` | members that are alive, but cannot be dialled |
//! | `cluster` | this node's identity and view |
//! | `stream` | peer streams |
//!
//! | term | meaning |
//! |---|---|
//! | lane | one of the node's runtimes: the main one, or that of a call thread |
//! | peer address | a node, and the address at which it is dialled |
//! | class | what a connection carries: calls and gossip, a TCP service, large HTTP transfers, or a leg for the last two |
//! | slot | an entry of the pool, which dials and holds a connection of one lane and class to one peer address |
//! | tunnel, leg | a connection through a relay, and its part between the relay and one of its ends |

mod class;
mod closed_ports;
mod cluster;
mod connector;
mod departures;
mod dial;
mod dialler;
mod direct;
mod forgotten;
mod handshake;
mod pool;
pub mod reauth;
mod recovery;
pub mod relay;
mod slots;
pub mod stream;
#[cfg(test)]
mod tests;

pub use dial::{DialError, PeerConnection, dial, dial_through, stalls};
pub use dialler::{BackgroundDial, CONNECTED_TIMEOUT};
pub use pool::PeerPool;
pub use stream::{CallTransport, PeerStream, Streams};

use class::Class;
use cluster::Cluster;
use connector::{Paths, PeerSlot};
use dialler::Dialler;
use handshake::Handshaker;
use p2p_types::NodeId;
use recovery::Recovery;
use slots::{SlotKey, SlotTable};
use std::{net::SocketAddr, time::Duration};

/// Timeout of a dial: TCP, TLS and the HTTP/2 preface.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection without gossip or new calls is kept.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(60);

/// A node and the address at which it is dialled.
type PeerAddress = (NodeId, SocketAddr);
