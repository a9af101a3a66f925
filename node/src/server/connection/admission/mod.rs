//! Connection admission: limits the open connections, and at a limit closes the least valuable connection in favour of the new.
//!
//! A connection is *opening* until its client has sent the start of an HTTP request, and then *established*. There are three
//! limits: on all connections, on the connections of one address, and on opening connections. At a limit, `table` closes the
//! first of these:
//!
//! 1. the oldest opening connection;
//! 2. the longest idle connection without a certificate;
//! 3. a connection of an anonymous client, which has presented neither certificate nor token.
//!
//! A young connection is spared, unless its address has many others at the same stage. So ten thousand clients that stall, at
//! whatever stage, do not keep out a client that works. A new client is refused only if all other connections still wait for
//! their first response, have a certificate, or serve authenticated callers. Each node may have only a few connections: beyond
//! that, a new connection replaces an older connection of the same node.
//!
//! Operators must still reach a full node. So the listeners together get only nine tenths of the limit on all connections, and
//! the local socket has that limit to itself.
//!
//! `calls` counts the calls of each connection, and defends against HTTP/2 Rapid Reset.

mod calls;
mod table;

pub(in crate::server) use calls::{CallCounter, CallGuard};
pub(super) use table::CloseReason;

use super::metrics::ConnectionMetrics;
use crate::server::{ServerLimits, body::slow_reader::ReadTimers};
use arc_swap::ArcSwap;
use p2p_auth::revocation::LiveConnection;
use p2p_proxy::limit::client_address;
use p2p_transport::resets::ResetLimiter;
use p2p_types::lock;
use rustix::process::{Resource, getrlimit};
use std::{
    net::IpAddr,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};
use table::{OpenConnection, Table};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// File descriptors reserved for state files and outgoing connections, unless that is more than half of all.
const FILES_RESERVED: usize = 2048;

/// Where a connection has come in, which decides the limits that apply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum Entrance {
    /// The node's port.
    Port,
    /// The node's port or a tunnel, from an address that many clients share: loopback, a proxy or a relay.
    SharedAddress,
    Listener,
    Socket,
}

/// The limit at which a connection was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::server) enum LimitReached {
    #[error("the client's address has {0} connections, the maximum (connections_per_address_max)")]
    Address(usize),
    #[error("{0} connections have not sent a request yet, the maximum (handshakes_max)")]
    Opening(usize),
    #[error("the node has {0} connections, the maximum (connections_max, or its limit of open files)")]
    Node(usize),
    #[error(
        "the listeners have {0} connections, nine tenths of the node's maximum (connections_max, or its limit of open files)"
    )]
    Listeners(usize),
}

impl LimitReached {
    /// The label of this refusal in the metrics.
    pub(in crate::server) fn label(self) -> &'static str {
        match self {
            Self::Address(_) => "address_limit",
            Self::Opening(_) => "opening_limit",
            Self::Node(_) | Self::Listeners(_) => "limit",
        }
    }
}

/// The open connections of a node.
#[derive(Debug)]
pub(in crate::server) struct Admission {
    limits: ArcSwap<ServerLimits>,
    /// How many connections the limit of open files allows.
    file_limit: usize,
    table: Mutex<Table>,
    metrics: ConnectionMetrics,
}

impl Admission {
    pub(in crate::server) fn new(limits: ServerLimits, metrics: ConnectionMetrics) -> Arc<Self> {
        metrics.publish_limits(&limits);
        let limit = getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok());
        let file_limit = limit.map_or(usize::MAX, |limit| limit - (limit / 2).min(FILES_RESERVED));
        Arc::new(Self { limits: ArcSwap::from_pointee(limits), file_limit, table: Mutex::default(), metrics })
    }

    /// The limits for new connections.
    pub(in crate::server) fn limits(&self) -> Arc<ServerLimits> {
        self.limits.load_full()
    }

    /// Sets the limits for new connections. If more are open already, each new connection replaces the least valuable, as usual.
    pub(in crate::server) fn set_limits(&self, limits: ServerLimits) {
        self.metrics.publish_limits(&limits);
        self.limits.store(Arc::new(limits));
    }

    /// Admits a connection from `address`, or returns the limit that was reached.
    pub(in crate::server) fn admit(
        self: &Arc<Self>,
        address: IpAddr,
        entrance: Entrance,
    ) -> Result<Permit, LimitReached> {
        let now = Instant::now();
        let address = client_address(address);
        let limits = self.limits.load();
        let mut table = lock(&self.table);
        let limited_address = if entrance == Entrance::Port { Some(address) } else { None };
        self.free_capacity(&mut table, &limits, entrance, limited_address, now)?;
        let entry = Arc::new(OpenConnection {
            address,
            entrance,
            opened: now,
            is_established: AtomicBool::new(false),
            is_member: AtomicBool::new(false),
            is_counted_at_address: AtomicBool::new(limited_address.is_some()),
            live: OnceLock::new(),
            calls: AtomicU32::new(0),
            keeps_alive: AtomicBool::new(false),
            idle_since: AtomicU64::new(0),
            resets: Mutex::new(ResetLimiter::for_streams(limits.streams)),
            close_reason: Mutex::default(),
            read_timers: ReadTimers::default(),
            closed: CancellationToken::new(),
        });
        let number = table.add(&entry);
        self.update_gauges(&table);
        drop(table);
        Ok(Permit { admission: self.clone(), number, entry })
    }

    /// Closes a connection at each limit that a new connection would exceed, or returns the limit at which no connection may be
    /// closed. `address` is the new connection's, unless its address has no limit.
    fn free_capacity(
        &self,
        table: &mut Table,
        limits: &ServerLimits,
        entrance: Entrance,
        address: Option<IpAddr>,
        now: Instant,
    ) -> Result<(), LimitReached> {
        // 1. The connections of one address.
        if let Some(address) = address {
            let of_address = table.by_address.get(&address).copied().unwrap_or_default();
            let is_of_address = |entry: &OpenConnection| {
                entry.address == address && entry.is_counted_at_address.load(Ordering::Relaxed)
            };
            if of_address >= limits.per_address && !table.close_least_valuable(now, is_of_address) {
                return Err(LimitReached::Address(limits.per_address));
            }
        }
        // 2. The connections that have not reached HTTP.
        if table.opening.len() >= limits.opening && !table.close_opening(now, address) {
            return Err(LimitReached::Opening(limits.opening));
        }
        let open_max = limits.connections.min(self.file_limit);
        let listeners_max = open_max - open_max / 10;
        // 3. The connections at listeners, which leave a tenth of the limit to the node's port.
        if entrance == Entrance::Listener
            && table.at_listeners >= listeners_max
            && !table.close_least_valuable(now, |entry| entry.entrance == Entrance::Listener)
        {
            return Err(LimitReached::Listeners(listeners_max));
        }
        // 4. All connections. The local socket has this limit to itself.
        let is_at_socket = entrance == Entrance::Socket;
        let open = if is_at_socket { table.at_socket } else { table.open.len() - table.at_socket };
        let shares_limit = |entry: &OpenConnection| (entry.entrance == Entrance::Socket) == is_at_socket;
        if open >= open_max && !table.close_least_valuable(now, shares_limit) {
            return Err(LimitReached::Node(open_max));
        }
        Ok(())
    }

    /// Whether an HTTP/1.1 client has had a response within `period` that left its connection open. Its next request may be on
    /// its way, so a stopping node waits before it closes connections.
    pub(in crate::server) fn expects_requests(&self, period: Duration) -> bool {
        let now = Instant::now();
        lock(&self.table)
            .open
            .values()
            .any(|entry| entry.keeps_alive.load(Ordering::Relaxed) && entry.idle(now) < period)
    }

    fn update_gauges(&self, table: &Table) {
        let number = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        self.metrics.open.set(number(table.open.len()));
        self.metrics.opening.set(number(table.opening.len()));
    }
}

/// The permit of one open connection; dropping it removes the connection from the table.
#[derive(Debug)]
pub(in crate::server) struct Permit {
    admission: Arc<Admission>,
    number: u64,
    entry: Arc<OpenConnection>,
}

impl Permit {
    /// Records that the client has begun to speak HTTP, so that the connection is no longer opening.
    pub(super) fn mark_established(&self) {
        let mut table = lock(&self.admission.table);
        // A connection that admission has closed is no longer in the table.
        if table.open.contains_key(&self.number) && !self.entry.is_established.swap(true, Ordering::Relaxed) {
            table.leave_opening(self.number);
            self.admission.update_gauges(&table);
        }
    }

    /// Records that the client has presented a certificate of this cluster. The connection is no longer counted at its address,
    /// which others may share, and is never closed in favour of a new connection.
    pub(super) fn mark_as_member(&self) {
        self.entry.is_member.store(true, Ordering::Relaxed);
        lock(&self.admission.table).leave_address(self.number, &self.entry);
    }

    /// Gives admission the connection's credentials, by which it recognizes an anonymous client. `live` also learns of the tokens
    /// that the client presents later.
    ///
    /// Also limits the connections of a node. A connection with a certificate is never closed in favour of another, so one stolen
    /// certificate could otherwise use up the whole limit.
    pub(in crate::server) fn bind_credentials(&self, live: &LiveConnection) {
        self.entry.live.get_or_init(|| live.clone());
        if let Some(node) = live.node() {
            lock(&self.admission.table).limit_connections_of(node, self.number);
        }
    }

    /// Counts the connection in the metrics as closed for being idle.
    pub(super) fn record_idle_close(&self) {
        self.admission.metrics.ended("idle");
    }

    /// The connection's call counter.
    pub(in crate::server) fn calls(&self) -> CallCounter {
        CallCounter(self.entry.clone())
    }

    /// Waits until admission closes the connection: at a limit, for too many resets, or for unread responses.
    pub(in crate::server) async fn ended(&self) {
        self.entry.closed.cancelled().await;
    }

    /// Waits until the connection has been idle for `timeout`.
    pub(super) async fn idle_for(&self, timeout: Duration) {
        loop {
            let idle = match self.entry.calls.load(Ordering::Relaxed) {
                0 => self.entry.idle(Instant::now()),
                _ => Duration::ZERO,
            };
            match timeout.checked_sub(idle) {
                None | Some(Duration::ZERO) => return,
                Some(rest) => tokio::time::sleep(rest).await,
            }
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut table = lock(&self.admission.table);
        table.remove(self.number);
        self.admission.update_gauges(&table);
        drop(table);
        if let Some(reason) = *lock(&self.entry.close_reason) {
            self.admission.metrics.ended(match reason {
                CloseReason::Capacity => "room",
                CloseReason::Resets => "resets",
                CloseReason::Unread => "unread",
            });
        }
    }
}

#[cfg(test)]
pub(in crate::server) mod tests;
