//! The open connections, and which of them makes room for a new one.

use super::Entrance;
use p2p_auth::revocation::LiveConnection;
use p2p_transport::resets::Resets;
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

/// Time that a connection has to reach HTTP before it can be closed to make room.
pub(super) const FAIR_START: Duration = Duration::from_millis(250);
/// Idle time after which a connection without a certificate can be closed to make room; if none is idle, the age after which
/// an unauthenticated client's can.
pub(super) const FAIR_IDLE: Duration = Duration::from_secs(1);

/// Maximum number of connections opened with one node's certificate; a node needs two or three.
pub(super) const PER_NODE: usize = 64;

/// Why this node closed a connection that its client would have kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum Ended {
    /// To make room for another.
    Room,
    /// The client cancelled too many calls.
    Resets,
    /// The client does not read its responses.
    Unread,
}

/// State of one open connection.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) address: IpAddr,
    pub(super) entrance: Entrance,
    pub(super) opened: Instant,
    /// Whether the client has begun to speak HTTP.
    pub(super) established: AtomicBool,
    /// Whether the client has presented a certificate of this cluster.
    pub(super) member: AtomicBool,
    /// Whether it counts towards the limit of its address.
    pub(super) counted: AtomicBool,
    /// The credentials that it depends on, once they are known; never set for users of this host.
    pub(super) live: OnceLock<LiveConnection>,
    /// The number of calls in flight.
    pub(super) calls: AtomicU32,
    /// Whether its last response was one of HTTP/1.1 that lets the client send another request.
    pub(super) keeps_alive: AtomicBool,
    /// End of the last call, in milliseconds since `opened`; 0 until one has ended.
    pub(super) idle_since: AtomicU64,
    /// The client's recent cancellations.
    pub(super) resets: Mutex<Resets>,
    /// Why this node has closed the connection, if it has.
    pub(super) ended: Mutex<Option<Ended>>,
    pub(super) unread: super::Unread,
    /// Cancelled to close the connection at once.
    pub(super) end: CancellationToken,
}

impl Entry {
    /// How long the connection has been idle.
    pub(super) fn idle(&self, now: Instant) -> Duration {
        let since = Duration::from_millis(self.idle_since.load(Ordering::Relaxed));
        now.duration_since(self.opened).saturating_sub(since)
    }

    /// Its rank for making room, the highest first, or `None` if it may stay: connections that have not reached HTTP rank
    /// above idle ones, and older or longer idle ones above others.
    fn eviction_rank(&self, now: Instant) -> Option<(bool, Duration)> {
        let age = now.duration_since(self.opened);
        if !self.established.load(Ordering::Relaxed) {
            return (age >= FAIR_START).then_some((true, age));
        }
        let busy = self.member.load(Ordering::Relaxed) || self.calls.load(Ordering::Relaxed) > 0;
        let idle = self.idle(now);
        (!busy && idle >= FAIR_IDLE).then_some((false, idle))
    }

    /// Whether the client has presented no credentials.
    pub(super) fn is_anonymous(&self) -> bool {
        self.live.get().is_some_and(LiveConnection::is_of_nobody)
    }

    /// Whether it was opened with the certificate of `node`.
    fn is_of(&self, node: &NodeId) -> bool {
        self.live.get().and_then(LiveConnection::node) == Some(node)
    }

    pub(super) fn end(&self, why: Ended) {
        lock(&self.ended).get_or_insert(why);
        self.end.cancel();
    }

    /// Milliseconds since the connection was opened.
    pub(super) fn age_ms(&self) -> u64 {
        u64::try_from(self.opened.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Counts the cancellation of a call that began at `began_ms`, and closes the connection if there are too many. Members are
    /// exempt: nodes pass on the cancellations of their clients.
    pub(super) fn record_client_reset(&self, began_ms: u64) {
        if self.member.load(Ordering::Relaxed) {
            return;
        }
        let now_ms = self.age_ms();
        let now = MonotonicTime::at(Duration::from_millis(now_ms));
        let call_lasted = Duration::from_millis(now_ms.saturating_sub(began_ms));
        let are_too_many = lock(&self.resets).taken_back(now, call_lasted);
        if are_too_many {
            self.end(Ended::Resets);
        }
    }
}

/// The open connections by their numbers, which ascend, and how many of them each address has.
#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) next: u64,
    pub(super) open: HashMap<u64, Arc<Entry>>,
    /// Those that have not reached HTTP yet, the oldest first.
    pub(super) opening: BTreeMap<u64, Arc<Entry>>,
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
    pub(super) fn add(&mut self, entry: &Arc<Entry>) -> u64 {
        let number = self.next;
        self.next += 1;
        self.open.insert(number, entry.clone());
        self.opening.insert(number, entry.clone());
        if let Some(count) = self.count_at(entry.entrance) {
            *count += 1;
        }
        if entry.counted.load(Ordering::Relaxed) {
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

    /// Removes the connection from those that have not reached HTTP.
    pub(super) fn leave_opening(&mut self, number: u64) {
        if let Some(entry) = self.opening.remove(&number)
            && entry.counted.load(Ordering::Relaxed)
        {
            decrement(&mut self.opening_by_address, entry.address);
        }
    }

    /// Stops counting the connection towards the limit of its address.
    pub(super) fn leave_address(&mut self, number: u64, entry: &Entry) {
        if !entry.counted.swap(false, Ordering::Relaxed) {
            return;
        }
        decrement(&mut self.by_address, entry.address);
        if self.opening.contains_key(&number) {
            decrement(&mut self.opening_by_address, entry.address);
        }
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<Arc<Entry>> {
        let entry = self.open.remove(&number)?;
        if let Some(count) = self.count_at(entry.entrance) {
            *count -= 1;
        }
        self.leave_opening(number);
        self.leave_address(number, &entry);
        Some(entry)
    }

    /// Closes the least valuable connection among those that `fit`; returns whether there was one.
    pub(super) fn make_room(&mut self, now: Instant, fit: impl Fn(&Entry) -> bool) -> bool {
        let yielding = self.open.iter().filter(|(_, entry)| fit(entry));
        let yielding = yielding.filter_map(|(number, entry)| Some((entry.eviction_rank(now)?, *number)));
        let least = yielding.max().map(|(_, number)| number);
        let least =
            least.or_else(|| self.oldest_anonymous(now, &fit)).or_else(|| self.idlest_anonymous(now, &fit));
        self.end(least)
    }

    /// The fallback if all are young: the longest idle connection of an anonymous client that has had its response.
    fn idlest_anonymous(&self, now: Instant, fit: impl Fn(&Entry) -> bool) -> Option<u64> {
        let served = self.open.iter().filter(|(_, entry)| {
            let is_idle = entry.calls.load(Ordering::Relaxed) == 0;
            fit(entry) && is_idle && entry.idle_since.load(Ordering::Relaxed) > 0 && entry.is_anonymous()
        });
        served.max_by_key(|(_, entry)| entry.idle(now)).map(|(number, _)| *number)
    }

    /// The fallback if all are busy: the oldest unauthenticated connection of the address that has the most. Its calls do
    /// not protect it, because callers can make a call last as long as they like.
    fn oldest_anonymous(&self, now: Instant, fit: impl Fn(&Entry) -> bool) -> Option<u64> {
        let anonymous = self.open.iter().filter(|(_, entry)| {
            fit(entry) && now.duration_since(entry.opened) >= FAIR_IDLE && entry.is_anonymous()
        });
        let least =
            anonymous.max_by_key(|(number, entry)| (self.by_address.get(&entry.address), Reverse(**number)));
        least.map(|(number, _)| *number)
    }

    /// Closes a connection that has not reached HTTP: one of the address that has the most of them, if `newcomer`
    /// (`None` if exempt) will have less than half as many, otherwise the oldest. So an address that opens thousands a
    /// second keeps out only itself.
    pub(super) fn make_room_to_open(&mut self, now: Instant, newcomer: Option<IpAddr>) -> bool {
        let own =
            newcomer.and_then(|address| self.opening_by_address.get(&address)).copied().unwrap_or_default();
        let most = self.opening_by_address.iter().max_by_key(|(_, count)| **count);
        let most = most.filter(|(_, count)| **count > 2 * (own + 1)).map(|(address, _)| *address);
        let least = match most {
            Some(address) => self
                .opening
                .iter()
                .find(|(_, entry)| entry.address == address && entry.counted.load(Ordering::Relaxed)),
            None => self.opening.iter().next().filter(|(_, oldest)| oldest.eviction_rank(now).is_some()),
        };
        let least = least.map(|(number, _)| *number);
        self.end(least)
    }

    /// If `node` has more than [`PER_NODE`] connections, closes its oldest idle one, or its oldest if all are busy;
    /// never the `newest`.
    pub(super) fn keep_few_of(&mut self, node: &NodeId, newest: u64) {
        let own = self.open.iter().filter(|(_, entry)| entry.is_of(node));
        // Pairs of "is busy" and the number, so that the least is idle if any is, and then the oldest.
        let own: Vec<(bool, u64)> =
            own.map(|(number, entry)| (entry.calls.load(Ordering::Relaxed) > 0, *number)).collect();
        if own.len() > PER_NODE {
            let least = own.into_iter().filter(|(_, number)| *number != newest).min();
            self.end(least.map(|(_, number)| number));
        }
    }

    /// Closes the connection `number` to make room; returns whether there was one.
    pub(super) fn end(&mut self, number: Option<u64>) -> bool {
        let ended = number.and_then(|number| self.remove(number));
        if let Some(entry) = &ended {
            entry.end(Ended::Room);
        }
        ended.is_some()
    }
}
