//! Every HTTP/2 setting, of both directions. Windows only start here; [`crate::flow`] changes them.

use crate::{
    head::{HEADER_LIST_MAX, UPSTREAM_HEADER_LIST_MAX},
    resets::ResetLimiter,
    window::connection_window,
};
use std::time::Duration;

/// How many cancelled calls a client connection remembers. For five seconds, responses to them are ignored; by default, h2
/// takes more than a few for an attack, and closes the connection with all its calls.
pub(crate) const CANCELLED_MAX: usize = 16 * 1024;
/// How much of one stream may wait for the socket of a client or server, in bytes.
pub(crate) const SEND_BUFFER: usize = 32 * 1024;
/// How much of a large transfer is read, framed or written at a time. Each such step costs a system call and a wakeup.
pub(crate) const BULK: usize = 128 * 1024;
/// How much TLS may buffer for another node, so that a frame with its head takes one write.
pub const PEER_TLS_BUFFER: usize = BULK + 4096;
/// How many streams a client opens before it knows the server's limit (RFC 9113 § 6.5.2 recommends no lower one).
const INITIAL_STREAMS_MAX: usize = 100;
/// No limit on small frames: h2 would close a connection that holds many. We merge them instead, and their window slows the
/// sender.
const SMALL_FRAMES_MAX: usize = usize::MAX;
/// The timeout of a ping between nodes, in seconds. TCP streams must survive an outage of 15 s, after which the next
/// retransmission may take as long again.
const PEER_PING_TIMEOUT_SECS: u64 = 35;
/// The timeout of a ping to a peer that is probably gone.
pub(crate) const LAST_PING_TIMEOUT: Duration = Duration::from_secs(3);

/// Pings that detect a host that has vanished.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeepAlive {
    pub(crate) interval: Duration,
    /// How long the other side may stay silent after a ping.
    pub(crate) timeout: Duration,
}

impl KeepAlive {
    /// Outlasts an outage of 15 s and the wait for the next retransmission, yet finds a vanished host within 40 s.
    pub(crate) const OUTAGE_TOLERANT: Self = Self::seconds(11, 28);

    /// Pings with this `interval` and `timeout`, both in seconds.
    const fn seconds(interval: u64, timeout: u64) -> Self {
        Self { interval: Duration::from_secs(interval), timeout: Duration::from_secs(timeout) }
    }
}

/// What a connection is opened to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outbound {
    /// From a client to its entry node.
    Entry,
    /// From a node to another node.
    Peer,
    /// From a node to a service's process.
    Upstream,
}

impl Outbound {
    pub(crate) fn keep_alive(self) -> Option<KeepAlive> {
        match self {
            Self::Entry => Some(KeepAlive::seconds(11, 10)),
            Self::Peer => Some(KeepAlive::seconds(40, PEER_PING_TIMEOUT_SECS)),
            // gRPC servers close a connection that pings while it is quiet.
            Self::Upstream => None,
        }
    }
}

/// The settings of a client connection whose streams start with `window`.
pub(crate) fn client(outbound: Outbound, window: u32) -> h2::client::Builder {
    let mut builder = h2::client::Builder::new();
    builder
        .enable_push(false)
        .max_header_list_size(if outbound == Outbound::Upstream {
            UPSTREAM_HEADER_LIST_MAX
        } else {
            HEADER_LIST_MAX
        })
        .initial_window_size(window)
        .initial_connection_window_size(connection_window(window))
        .max_send_buffer_size(SEND_BUFFER)
        .data_frame_budget(SMALL_FRAMES_MAX)
        .initial_max_send_streams(INITIAL_STREAMS_MAX)
        .max_concurrent_reset_streams(CANCELLED_MAX)
        .max_local_error_reset_streams(None);
    if outbound == Outbound::Peer {
        builder.max_frame_size(BULK as u32).max_send_buffer_size(BULK);
    }
    builder
}

/// Who has opened a connection to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Inbound {
    /// A client.
    Client {
        /// Its limit of concurrent streams.
        streams: u32,
    },
    /// Another node.
    Peer,
}

impl Inbound {
    pub(crate) fn keep_alive(self) -> Option<KeepAlive> {
        match self {
            Self::Client { .. } => Some(KeepAlive::OUTAGE_TOLERANT),
            // Nodes also ping from their side, and monitor each other.
            Self::Peer => Some(KeepAlive::seconds(120, PEER_PING_TIMEOUT_SECS)),
        }
    }
}

/// The settings of a server connection whose streams start with `window`.
pub(crate) fn server(inbound: Inbound, window: u32) -> h2::server::Builder {
    let mut builder = h2::server::Builder::new();
    builder
        .max_header_list_size(HEADER_LIST_MAX)
        .initial_window_size(window)
        .initial_connection_window_size(connection_window(window))
        .max_send_buffer_size(SEND_BUFFER)
        .data_frame_budget(SMALL_FRAMES_MAX);
    match inbound {
        // After a stall, all calls that timed out in it arrive together with their resets, and h2 may read them all before it
        // hands one over. So h2 allows the same burst as `ResetLimiter`, which detects floods (CVE-2023-44487) by their rate.
        Inbound::Client { streams } => builder
            .max_concurrent_streams(streams)
            .max_pending_accept_reset_streams(ResetLimiter::burst(streams) as usize),
        // One connection carries the calls of many clients. Calls beyond a stream limit would silently wait at the sender; calls
        // refused by `calls_max` go to another provider instead. Cancellations are limited where a call enters.
        Inbound::Peer => builder
            .max_frame_size(BULK as u32)
            .max_send_buffer_size(BULK)
            .max_pending_accept_reset_streams(usize::MAX)
            .max_local_error_reset_streams(None),
    };
    builder
}
