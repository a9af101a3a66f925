//! The open connections, and which of them is closed in favour of a new connection.

use super::Entrance;
use p2p_auth::revocation::LiveConnection;
use p2p_transport::resets::ResetLimiter;
use p2p_types::{MonotonicTime, NodeId, lock};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Time that a connection has to reach HTTP before it can be closed at a limit.
pub(super) const FAIR_START: Duration = Duration::from_millis(250);
/// Idle time after which a connection without a certificate can be closed at a limit. If no connection is idle, this is also the
/// age after which an anonymous client's connection can be closed.
pub(super) const FAIR_IDLE: Duration = Duration::from_secs(1);

/// Maximum number of connections opened with one node's certificate; a node needs two or three.
pub(super) const PER_NODE: usize = 64;

/// Why this node closed a connection that its client would have kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum CloseReason {
    /// A new connection needed its capacity.
    Capacity,
    /// The client cancelled too many calls.
    Resets,
    /// The client does not read its responses.
    Unread,
}

/// How readily a connection is closed at a limit. The fields are compared in their order, and the highest rank is closed first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct EvictionRank {
    /// Whether the connection has not reached HTTP.
    is_opening: bool,
    /// For how long it has been opening, or else idle.
    duration: Duration,
}

/// State of one open connection.
///
/// A connection begins as *opening*, and becomes *established* with the start of its first request. An established connection is
/// *busy* while it has `calls`, and otherwise *idle*. Independently, a certificate in the TLS handshake makes it a *member's*,
/// and ends its count at its address. `is_established` and `is_member` are never cleared.
#[derive(Debug)]
pub(super) struct OpenConnection {
    pub(super) address: IpAddr,
    pub(super) entrance: Entrance,
    pub(super) opened: Instant,
    /// Whether the client has begun to speak HTTP.
    pub(super) is_established: AtomicBool,
    /// Whether the client has presented a certificate of this cluster.
    pub(super) is_member: AtomicBool,
    /// Whether the connection counts towards the limit of its address.
    pub(super) is_counted_at_address: AtomicBool,
    /// The connection's credentials, once they are known; never set for users of this host.
    pub(super) live: OnceLock<LiveConnection>,
    /// The number of calls in flight.
    pub(super) calls: AtomicU32,
    /// Whether the last response was in HTTP/1.1, and lets the client send another request.
    pub(super) keeps_alive: AtomicBool,
    /// End of the last call, in milliseconds since `opened`; 0 until one has ended.
    pub(super) idle_since: AtomicU64,
    /// The client's recent cancellations.
    pub(super) resets: Mutex<ResetLimiter>,
    /// Why this node has closed the connection, if it has.
    pub(super) close_reason: Mutex<Option<CloseReason>>,
    pub(super) read_timers: super::ReadTimers,
    /// Cancelled to close the connection at once.
    pub(super) closed: CancellationToken,
}

impl OpenConnection {
    /// How long the connection has been idle.
    pub(super) fn idle(&self, now: Instant) -> Duration {
        let since = Duration::from_millis(self.idle_since.load(Ordering::Relaxed));
        now.duration_since(self.opened).saturating_sub(since)
    }

    /// The connection's rank for being closed at a limit, or `None` if it may stay.
    fn eviction_rank(&self, now: Instant) -> Option<EvictionRank> {
        let age = now.duration_since(self.opened);
        if !self.is_established.load(Ordering::Relaxed) {
            if age < FAIR_START {
                return None;
            }
            return Some(EvictionRank { is_opening: true, duration: age });
        }
        let is_protected = self.is_member.load(Ordering::Relaxed) || self.calls.load(Ordering::Relaxed) > 0;
        let idle = self.idle(now);
        if is_protected || idle < FAIR_IDLE {
            return None;
        }
        Some(EvictionRank { is_opening: false, duration: idle })
    }

    /// Whether the client has presented no credentials.
    pub(super) fn is_anonymous(&self) -> bool {
        self.live.get().is_some_and(LiveConnection::is_anonymous)
    }

    /// Whether the connection was opened with the certificate of `node`.
    fn is_of(&self, node: &NodeId) -> bool {
        self.live.get().and_then(LiveConnection::node) == Some(node)
    }

    /// Closes the connection at once. The first reason is the one that the metrics record.
    pub(super) fn close(&self, reason: CloseReason) {
        lock(&self.close_reason).get_or_insert(reason);
        self.closed.cancel();
    }

    /// Milliseconds since the connection was opened.
    pub(super) fn age_ms(&self) -> u64 {
        u64::try_from(self.opened.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Counts the cancellation of a call that began at `began_ms`, and closes the connection if there are too many. Members are
    /// exempt: nodes pass on the cancellations of their clients.
    pub(super) fn record_client_reset(&self, began_ms: u64) {
        if self.is_member.load(Ordering::Relaxed) {
            return;
        }
        let now_ms = self.age_ms();
        let now = MonotonicTime::at(Duration::from_millis(now_ms));
        let call_lasted = Duration::from_millis(now_ms.saturating_sub(began_ms));
        let are_too_many = lock(&self.resets).record_cancellation(now, call_lasted);
        if are_too_many {
            self.close(CloseReason::Resets);
        }
    }
}

/// The open connections by their numbers, which ascend, and how many of them each address has.
#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) next: u64,
    pub(super) open: HashMap<u64, Arc<OpenConnection>>,
    /// The connections that have not reached HTTP yet, the oldest first.
    pub(super) opening: BTreeMap<u64, Arc<OpenConnection>>,
    pub(super) by_address: HashMap<IpAddr, usize>,
    pub(super) opening_by_address: HashMap<IpAddr, usize>,
    /// How many of the open connections are at listeners.
    pub(super) at_listeners: usize,
    /// How many of the open connections are at the local socket.
    pub(super) at_socket: usize,
}

fn decrement(counts: &mut HashMap<IpAddr, usize>, address: IpAddr) {
    if let Some(count) = counts.get_mut(&address) {
        *count -= 1;
        if *count == 0 {
            counts.remove(&address);
        }
    }
}

impl Table {
    pub(super) fn add(&mut self, entry: &Arc<OpenConnection>) -> u64 {
        let number = self.next;
        self.next += 1;
        self.open.insert(number, entry.clone());
        self.opening.insert(number, entry.clone());
        if let Some(count) = self.count_at(entry.entrance) {
            *count += 1;
        }
        if entry.is_counted_at_address.load(Ordering::Relaxed) {
            for counts in [&mut self.by_address, &mut self.opening_by_address] {
                *counts.entry(entry.address).or_default() += 1;
            }
        }
        number
    }

    /// The number of connections at `entrance`, if that has a limit of its own.
    fn count_at(&mut self, entrance: Entrance) -> Option<&mut usize> {
        match entrance {
            Entrance::Listener => Some(&mut self.at_listeners),
            Entrance::Socket => Some(&mut self.at_socket),
            Entrance::Port | Entrance::SharedAddress => None,
        }
    }

    /// Removes the connection from the opening connections.
    pub(super) fn leave_opening(&mut self, number: u64) {
        if let Some(entry) = self.opening.remove(&number)
            && entry.is_counted_at_address.load(Ordering::Relaxed)
        {
            decrement(&mut self.opening_by_address, entry.address);
        }
    }

    /// Stops counting the connection towards the limit of its address.
    pub(super) fn leave_address(&mut self, number: u64, entry: &OpenConnection) {
        if !entry.is_counted_at_address.swap(false, Ordering::Relaxed) {
            return;
        }
        decrement(&mut self.by_address, entry.address);
        if self.opening.contains_key(&number) {
            decrement(&mut self.opening_by_address, entry.address);
        }
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<Arc<OpenConnection>> {
        let entry = self.open.remove(&number)?;
        if let Some(count) = self.count_at(entry.entrance) {
            *count -= 1;
        }
        self.leave_opening(number);
        self.leave_address(number, &entry);
        Some(entry)
    }

    /// Closes the least valuable connection that `is_eligible`. Returns whether there was such a connection.
    pub(super) fn close_least_valuable(
        &mut self,
        now: Instant,
        is_eligible: impl Fn(&OpenConnection) -> bool,
    ) -> bool {
        let victim = self
            .highest_ranked(now, &is_eligible)
            .or_else(|| self.oldest_anonymous(now, &is_eligible))
            .or_else(|| self.idlest_anonymous(now, &is_eligible));
        self.close(victim)
    }

    /// The first choice: the connection that has been opening, or else idle, for the longest time.
    fn highest_ranked(&self, now: Instant, is_eligible: impl Fn(&OpenConnection) -> bool) -> Option<u64> {
        let eligible = self.open.iter().filter(|(_, entry)| is_eligible(entry));
        let ranked = eligible.filter_map(|(number, entry)| Some((entry.eviction_rank(now)?, *number)));
        let (_rank, number) = ranked.max()?;
        Some(number)
    }

    /// The fallback if all connections are busy: the oldest anonymous connection of the address that has the most. Its calls do
    /// not protect it, because callers can make a call last as long as they like.
    fn oldest_anonymous(&self, now: Instant, is_eligible: impl Fn(&OpenConnection) -> bool) -> Option<u64> {
        let anonymous = self.open.iter().filter(|(_, entry)| {
            is_eligible(entry) && now.duration_since(entry.opened) >= FAIR_IDLE && entry.is_anonymous()
        });
        // Numbers ascend, so the lowest is the oldest.
        let (number, _) = anonymous
            .max_by_key(|(number, entry)| (self.by_address.get(&entry.address), Reverse(**number)))?;
        Some(*number)
    }

    /// The fallback if all connections are young: the longest idle connection of an anonymous client that has had its response.
    fn idlest_anonymous(&self, now: Instant, is_eligible: impl Fn(&OpenConnection) -> bool) -> Option<u64> {
        let served = self.open.iter().filter(|(_, entry)| {
            let is_idle = entry.calls.load(Ordering::Relaxed) == 0;
            is_eligible(entry)
                && is_idle
                && entry.idle_since.load(Ordering::Relaxed) > 0
                && entry.is_anonymous()
        });
        served.max_by_key(|(_, entry)| entry.idle(now)).map(|(number, _)| *number)
    }

    /// Closes a connection that has not reached HTTP, in favour of a new connection from `newcomer` (`None` if its address has no
    /// limit). Returns whether there was such a connection.
    pub(super) fn close_opening(&mut self, now: Instant, newcomer: Option<IpAddr>) -> bool {
        let victim = match self.flooding_address(newcomer) {
            // A flooding address loses its oldest opening connection even within `FAIR_START`. Otherwise it could fill the limit
            // with young connections, and keep out every other client.
            Some(address) => self.opening.iter().find(|(_, entry)| {
                entry.address == address && entry.is_counted_at_address.load(Ordering::Relaxed)
            }),
            None => self.opening.first_key_value().filter(|(_, oldest)| oldest.eviction_rank(now).is_some()),
        };
        let victim = victim.map(|(number, _)| *number);
        self.close(victim)
    }

    /// The address with the most opening connections, if it has more than twice as many as `newcomer` will have.
    fn flooding_address(&self, newcomer: Option<IpAddr>) -> Option<IpAddr> {
        let of_newcomer =
            newcomer.and_then(|address| self.opening_by_address.get(&address)).copied().unwrap_or_default();
        let (address, count) = self.opening_by_address.iter().max_by_key(|(_, count)| **count)?;
        if *count > 2 * (of_newcomer + 1) { Some(*address) } else { None }
    }

    /// If `node` has more than [`PER_NODE`] connections, closes its oldest idle connection, or its oldest if all are busy. Never
    /// closes the `newest`.
    pub(super) fn limit_connections_of(&mut self, node: &NodeId, newest: u64) {
        let of_node: Vec<_> = self.open.iter().filter(|(_, entry)| entry.is_of(node)).collect();
        if of_node.len() <= PER_NODE {
            return;
        }
        let older = of_node.into_iter().filter(|(number, _)| **number != newest);
        let victim = older.min_by_key(|(number, entry)| {
            let is_busy = entry.calls.load(Ordering::Relaxed) > 0;
            (is_busy, **number)
        });
        let victim = victim.map(|(number, _)| *number);
        self.close(victim);
    }

    /// Closes the connection with the number `victim`, to free its capacity. Returns whether there was such a connection.
    fn close(&mut self, victim: Option<u64>) -> bool {
        let Some(number) = victim else { return false };
        let Some(entry) = self.remove(number) else { return false };
        entry.close(CloseReason::Capacity);
        true
    }
}
