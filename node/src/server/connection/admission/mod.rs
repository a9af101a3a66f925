//! Connection admission.
//!
//! There are three limits: on all connections, on those of one address, and on those that have not reached HTTP yet. At a
//! limit, the least valuable connection is closed to make room: first one that has not reached HTTP, then one without a
//! certificate or a call in flight, the longest idle first, and then any whose client has presented neither certificate nor
//! token. Each gets a moment to prove itself, unless its address has many others at the same stage.
//!
//! So ten thousand clients that stall, at whatever stage, do not keep out one that works. A newcomer is refused only if all
//! other connections still wait for their first response, belong to members, or serve authenticated callers. Each node may
//! have only a few connections: beyond that, a new one replaces one of its own.

mod table;

pub(super) use table::Ended;

use super::metrics::ConnectionMetrics;
use crate::server::{ServerLimits, body::slow_reader::Unread};
use arc_swap::ArcSwap;
use bytes::Bytes;
use p2p_auth::revocation::LiveConnection;
use p2p_core::calls::Resets;
use p2p_proxy::limit::client_address;
use rustix::process::{Resource, getrlimit};
use std::{
    net::IpAddr,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};
use table::{Entry, Table, locked};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// File descriptors kept for state files and outgoing connections, unless that is more than half of all.
const FILES_RESERVED: usize = 2048;

/// The open connections of a node.
#[derive(Debug)]
pub(in crate::server) struct Admission {
    limits: ArcSwap<ServerLimits>,
    /// How many connections the limit of open files leaves room for.
    files: usize,
    table: Mutex<Table>,
    metrics: ConnectionMetrics,
}

impl Admission {
    pub(in crate::server) fn new(limits: ServerLimits, metrics: ConnectionMetrics) -> Arc<Self> {
        metrics.show_limits(&limits);
        let limit = getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok());
        let files = limit.map_or(usize::MAX, |limit| limit - (limit / 2).min(FILES_RESERVED));
        Arc::new(Self { limits: ArcSwap::from_pointee(limits), files, table: Mutex::default(), metrics })
    }

    /// The limits for new connections.
    pub(in crate::server) fn limits(&self) -> Arc<ServerLimits> {
        self.limits.load_full()
    }

    /// Sets the limits for new connections. If more are open already, each new one replaces the least valuable, as usual.
    pub(in crate::server) fn limit_to(&self, limits: ServerLimits) {
        self.metrics.show_limits(&limits);
        self.limits.store(Arc::new(limits));
    }

    /// Admits a connection from `address`, or returns the limit that was reached. An address that many clients share is
    /// `exempt` from the limit per address.
    pub(in crate::server) fn admit(
        self: &Arc<Self>,
        address: IpAddr,
        exempt: bool,
    ) -> Result<Ticket, &'static str> {
        let now = Instant::now();
        let address = client_address(address);
        let limits = self.limits.load();
        let mut table = locked(&self.table);
        let limited_address = if exempt { None } else { Some(address) };
        self.make_room(&mut table, &limits, limited_address, now)?;
        let entry = Arc::new(Entry {
            address,
            opened: now,
            speaks: AtomicBool::new(false),
            member: AtomicBool::new(false),
            counted: AtomicBool::new(!exempt),
            live: OnceLock::new(),
            calls: AtomicU32::new(0),
            keeps_alive: AtomicBool::new(false),
            idle_since: AtomicU64::new(0),
            resets: Mutex::new(Resets::for_streams(limits.streams)),
            ended: Mutex::default(),
            unread: Unread::default(),
            end: CancellationToken::new(),
        });
        let number = table.add(&entry);
        self.update_gauges(&table);
        drop(table);
        Ok(Ticket { admission: self.clone(), number, entry })
    }

    /// Closes a connection at each limit that a newcomer would exceed, or returns the limit at which none may be closed.
    /// `address` is the newcomer's, unless that is exempt.
    fn make_room(
        &self,
        table: &mut Table,
        limits: &ServerLimits,
        address: Option<IpAddr>,
        now: Instant,
    ) -> Result<(), &'static str> {
        if let Some(address) = address {
            let of_address = table.by_address.get(&address).copied().unwrap_or_default();
            let is_of_address =
                |entry: &Entry| entry.address == address && entry.counted.load(Ordering::Relaxed);
            if of_address >= limits.per_address && !table.make_room(now, is_of_address) {
                return Err("address_limit");
            }
        }
        if table.opening.len() >= limits.opening && !table.make_room_to_open(now, address) {
            return Err("opening_limit");
        }
        let open_max = limits.connections.min(self.files);
        if table.open.len() >= open_max && !table.make_room(now, |_| true) {
            return Err("limit");
        }
        Ok(())
    }

    /// Whether an HTTP/1.1 client that was not told to close has had a response within `pause`.
    pub(in crate::server) fn expects_requests(&self, pause: Duration) -> bool {
        let now = Instant::now();
        locked(&self.table)
            .open
            .values()
            .any(|it| it.keeps_alive.load(Ordering::Relaxed) && it.idle(now) < pause)
    }

    fn update_gauges(&self, table: &Table) {
        let number = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        self.metrics.open.set(number(table.open.len()));
        self.metrics.opening.set(number(table.opening.len()));
    }
}

/// One open connection; dropping it frees its place.
#[derive(Debug)]
pub(in crate::server) struct Ticket {
    admission: Arc<Admission>,
    number: u64,
    entry: Arc<Entry>,
}

impl Ticket {
    /// Records that the client has reached HTTP, so that the connection no longer counts as opening.
    pub(super) fn speaks(&self) {
        let mut table = locked(&self.admission.table);
        // A connection that had to make room is no longer counted.
        if table.open.contains_key(&self.number) && !self.entry.speaks.swap(true, Ordering::Relaxed) {
            table.leave_opening(self.number);
            self.admission.update_gauges(&table);
        }
    }

    /// The client has presented a certificate of this cluster: the connection no longer counts towards its address, which
    /// others may share, and does not make room for others.
    pub(super) fn mark_as_member(&self) {
        self.entry.member.store(true, Ordering::Relaxed);
        locked(&self.admission.table).leave_address(self.number, &self.entry);
    }

    /// The connection depends on the credentials registered as `live`. Members do not make room for others, so each node may
    /// have only a few connections: one stolen certificate must not take all places.
    pub(in crate::server) fn rests_on(&self, live: &LiveConnection) {
        self.entry.live.get_or_init(|| live.clone());
        if let Some(node) = live.node() {
            locked(&self.admission.table).keep_few_of(node, self.number);
        }
    }

    /// Counts the connection as closed for being idle.
    pub(super) fn ends_idle(&self) {
        self.admission.metrics.ended("idle");
    }

    /// The connection's call counter.
    pub(in crate::server) fn activity(&self) -> Activity {
        Activity(self.entry.clone())
    }

    /// Waits until the connection must be closed at once.
    pub(in crate::server) async fn ended(&self) {
        self.entry.end.cancelled().await;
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

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut table = locked(&self.admission.table);
        table.remove(self.number);
        self.admission.update_gauges(&table);
        drop(table);
        if let Some(why) = *locked(&self.entry.ended) {
            self.admission.metrics.ended(match why {
                Ended::Room => "room",
                Ended::Resets => "resets",
                Ended::Unread => "unread",
            });
        }
    }
}

/// Counts the calls of one connection.
#[derive(Clone, Debug)]
pub(in crate::server) struct Activity(Arc<Entry>);

impl Activity {
    pub(super) fn set_keeps_alive(&self, keeps_alive: bool) {
        self.0.keeps_alive.store(keeps_alive, Ordering::Relaxed);
    }

    /// Counts a call that begins.
    pub(in crate::server) fn begin(&self) -> Begun {
        self.0.calls.fetch_add(1, Ordering::Relaxed);
        Begun { entry: self.0.clone(), began: self.now(), answered: false }
    }

    /// Whether more than one call is in flight.
    pub(super) fn are_several(&self) -> bool {
        self.0.calls.load(Ordering::Relaxed) > 1
    }

    /// Whether no call is in flight.
    pub(super) fn are_none(&self) -> bool {
        self.0.calls.load(Ordering::Relaxed) == 0
    }

    /// Milliseconds since the connection was opened, for [`Self::broke_off`].
    pub(in crate::server) fn now(&self) -> u64 {
        self.0.age()
    }

    /// Counts a request that began at `began` and was aborted by its client. Its handler may answer the broken body at once,
    /// which looks like a completed call. If the call is dropped before that, it counts twice.
    pub(in crate::server) fn broke_off(&self, began: u64) {
        self.0.taken_back(began);
    }
}

/// A call in flight. If it is dropped before any of its response was fetched, the client has cancelled it.
#[derive(Debug)]
pub(in crate::server) struct Begun {
    entry: Arc<Entry>,
    /// In milliseconds since the connection was opened.
    pub(super) began: u64,
    answered: bool,
}

impl Begun {
    /// Records that the response is being fetched, or has no body.
    pub(in crate::server) fn answered(&mut self) {
        self.answered = true;
    }

    /// Tracks part of a finite response on its way to the client. Unauthenticated clients must read it in time.
    pub(in crate::server) fn hands_over(&self, part: Bytes) -> Bytes {
        if !self.entry.is_of_stranger() {
            return part;
        }
        let entry = self.entry.clone();
        self.entry.unread.within_time(part, move || entry.end(Ended::Unread))
    }
}

impl Drop for Begun {
    fn drop(&mut self) {
        let entry = &self.entry;
        // Only the last call reads the clock, and does so before the connection counts as idle.
        let leaves_others = |calls| (calls > 1).then(|| calls - 1);
        if entry.calls.fetch_update(Ordering::Relaxed, Ordering::Relaxed, leaves_others).is_err() {
            entry.idle_since.store(entry.age().max(1), Ordering::Relaxed);
            entry.calls.fetch_sub(1, Ordering::Relaxed);
        }
        if !self.answered {
            entry.taken_back(self.began);
        }
    }
}

#[cfg(test)]
pub(in crate::server) mod tests;
