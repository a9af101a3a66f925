//! Connections to other nodes: dialling, authentication of the peer, and the pool that all calls share.
//!
//! Each runtime has one HTTP/2 connection per peer. That of a call thread carries passed-through calls and the peer stream
//! ([`stream`]), that of the main runtime gossip; without call threads, it carries all. It is dialled on first use, by one dialler at a time, within [`DIAL_TIMEOUT`]. The pool drops it when
//! it breaks, cannot follow a renewal ([`reauth`]), or has been unused for [`IDLE_MAX`]. Beyond
//! `peer_connections_max` idle connections, the least recently used are dropped. A dropped connection closes once its last call
//! has ended. One that falls silent is replaced (`liveness`, `recovery`). A peer that cannot be dialled is reached through a
//! `relay`.
//!
//! TCP services have further connections (`class`), which silence does not end, but membership does (`departures`).

mod class;
mod connector;
mod departures;
mod dial;
mod direct;
pub mod reauth;
mod recovery;
#[doc(hidden)]
pub mod relay;
mod send;
pub mod stream;
#[cfg(test)]
mod tests;

pub use dial::{DialError, OVERTIME, PeerConnection, dial};
pub use p2p_transport::{connection::address, error_chain};
#[expect(deprecated, reason = "it is released")]
pub use send::{SendError, send};
pub use stream::{PeerStream, Streams, Unanswered as StreamUnanswered, Way};

use class::Class;
use connector::{Paths, PeerConnector, PeerSlot};
use p2p_auth::revocation::Revocations;
use p2p_core::{NodeId, gossip::View};
use p2p_identity::IdentityStore;
use p2p_runtime::{lane::Lane, telemetry::Metrics};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
};
use std::{
    collections::{BTreeSet, HashMap},
    net::SocketAddr,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::watch,
};

/// Timeout of a dial: TCP, TLS and the HTTP/2 preface.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection without gossip or new calls is kept.
pub const IDLE_MAX: Duration = Duration::from_secs(60);
/// The window with which a stream between nodes starts, in bytes.
#[deprecated(note = "windows follow the link")]
pub const STREAM_WINDOW: u32 = p2p_core::flow::WINDOW_BASE;
/// The largest window of a connection (RFC 9113 § 6.9.1).
#[deprecated(note = "windows follow the link")]
pub const CONNECTION_WINDOW: u32 = (1 << 31) - 1;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DialLabels {
    result: &'static str,
}

fn is_in_use(slot: &PeerSlot) -> bool {
    slot.is_dialling() || slot.has(PeerConnection::is_held)
}

/// A node and the address at which it is dialled.
type Place = (NodeId, SocketAddr);
type Slots = HashMap<Key, Arc<PeerSlot>>;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Key {
    place: Place,
    lane: Lane,
    class: Class,
    /// Tells apart the connections of one class.
    number: u64,
}

impl Key {
    /// The current lane's connection for calls.
    fn of_calls(place: &Place) -> Self {
        Self { place: place.clone(), lane: Lane::current(), class: Class::Calls, number: 0 }
    }
}

/// Open connections to other nodes.
#[derive(Debug)]
pub struct PeerPool {
    /// For the connectors. It is created unshared, and learns of its `Arc` before it first dials for a slot.
    this: Arc<OnceLock<Weak<Self>>>,
    identity: Arc<IdentityStore>,
    revocations: Arc<Revocations>,
    limit: usize,
    start: Instant,
    /// By node and address, so that callers of a node that has moved neither wait for a dial of its old address nor share its
    /// error.
    slots: Mutex<Slots>,
    tracked: Mutex<HashMap<NodeId, departures::Tracked>>,
    /// The address that worked last, for members that have several.
    last_reached: Mutex<HashMap<NodeId, SocketAddr>>,
    /// The lane that carries no calls, if there is one.
    gossip_lane: OnceLock<Lane>,
    /// When a lane that uses another one's stream may next dial, in milliseconds since the pool was created.
    next_own_dial: AtomicU64,
    streams: Arc<Streams>,
    view: watch::Sender<Arc<View>>,
    unreachable: watch::Sender<BTreeSet<NodeId>>,
    relays: relay::Relays,
    open: Gauge,
    dials: Family<DialLabels, Counter>,
}

impl PeerPool {
    /// An empty pool that keeps at most `limit` idle connections.
    pub fn new(
        identity: Arc<IdentityStore>,
        revocations: Arc<Revocations>,
        limit: usize,
        metrics: &Metrics,
    ) -> Self {
        let open = Gauge::default();
        let dials = Family::<DialLabels, Counter>::default();
        for result in ["ok"].into_iter().chain(DialError::WORDS) {
            drop(dials.get_or_create(&DialLabels { result }));
        }
        metrics.register(|registry| {
            registry.register("peer_connections", "Connections from this node to peers", open.clone());
            let most = Gauge::<i64>::default();
            most.set(i64::try_from(limit).unwrap_or(i64::MAX));
            let help = "Limit on idle connections to peers (peer_connections_max); the least recently used beyond it are closed";
            registry.register("peer_connections_limit", help, most);
            registry.register("peer_dials", "Dials of other nodes by result", dials.clone());
        });
        let (streams, start, slots) = (Streams::new(metrics), Instant::now(), Mutex::default());
        let (view, unreachable, gossip_lane, next_own_dial) = Default::default();
        Self {
            this: Arc::default(),
            identity,
            revocations,
            limit,
            start,
            slots,
            tracked: Mutex::default(),
            last_reached: Mutex::default(),
            gossip_lane,
            next_own_dial,
            streams,
            view,
            unreachable,
            relays: relay::Relays::new(metrics),
            open,
            dials,
        }
    }

    /// Declares that connections of the current runtime carry no calls, so that peers keep them off their call threads.
    #[doc(hidden)]
    pub fn reserve_for_gossip(&self) {
        self.gossip_lane.get_or_init(Lane::current);
    }

    /// The identity that it dials with.
    pub fn identity(&self) -> &IdentityStore {
        &self.identity
    }

    /// What it knows about relays.
    #[doc(hidden)]
    pub fn relays(&self) -> &relay::Relays {
        &self.relays
    }

    /// Peer streams.
    pub fn streams(&self) -> &Arc<Streams> {
        &self.streams
    }

    /// An open peer stream to `node`, preferably over a connection that this side dialled. Never dials.
    pub fn stream(&self, node: &NodeId, address: SocketAddr) -> Option<PeerStream> {
        let ours = self.existing_slot(&(node.clone(), address)).and_then(|slot| {
            slot.connector().last_used.store(self.now(), Ordering::Relaxed);
            slot.peek(|open| open.stream(&self.streams))?
        });
        ours.or_else(|| self.streams.accepted(node, address))
    }

    fn existing_slot(&self, place: &Place) -> Option<Arc<PeerSlot>> {
        self.slots().get(&Key::of_calls(place)).cloned()
    }

    fn slots(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the connection to `node`, dialling `address` if there is none. The dial continues even if its caller gives up,
    /// because the next caller can use its result.
    ///
    /// # Errors
    ///
    /// If nobody answers at `address`, or a node other than `node` does. Nothing was sent in that case.
    pub async fn get(
        self: &Arc<Self>,
        node: &NodeId,
        address: SocketAddr,
    ) -> Result<PeerConnection, Arc<DialError>> {
        Self::get_from(self.slot_for(&(node.clone(), address), &Class::Calls), Paths::Any).await
    }

    /// The connection of `slot`. A new one takes one of `paths`.
    async fn get_from(slot: Arc<PeerSlot>, paths: Paths) -> Result<PeerConnection, Arc<DialError>> {
        if let Some(open) = slot.peek(PeerConnection::clone) {
            return Ok(open);
        }
        let silent = slot.all().into_iter().find(|open| open.liveness().is_silent());
        let Some(silent) = silent else { return slot.get(paths).await };
        tokio::select! {
            connected = slot.get(paths) => connected,
            () = silent.liveness().recovered() => Ok(silent),
        }
    }

    /// Dials an address whose node is not known, such as a seed's. The returned connection names the node that answered, and
    /// joins the pool.
    pub async fn get_any(&self, address: SocketAddr) -> Result<PeerConnection, DialError> {
        let dialled = self
            .checked(address, async {
                self.handshake(address, &Class::Calls, dial::connect(address).await?).await
            })
            .await?;
        if dialled.node == self.identity.current().spiffe().name {
            return Ok(dialled);
        }
        let slot = self.slot(&(dialled.node.clone(), address));
        slot.insert(dialled.clone());
        Ok(slot.peek(PeerConnection::clone).unwrap_or(dialled))
    }

    /// Drops every connection; those in use close when their calls end.
    pub fn close(&self) {
        // Ends the dials of unreachable peers.
        self.view.send_replace(Arc::default());
        self.slots().clear();
        self.open.set(0);
    }

    /// Drops connections that have been idle for [`IDLE_MAX`]. Call it periodically.
    pub fn close_idle(&self) {
        let idle_since = self.now().saturating_sub(u64::try_from(IDLE_MAX.as_millis()).unwrap_or(u64::MAX));
        let mut slots = self.slots();
        slots.retain(|_, slot| {
            let recent = slot.connector().last_used.load(Ordering::Relaxed) > idle_since;
            recent || is_in_use(slot)
        });
        self.open.set(i64::try_from(slots.len()).unwrap_or(i64::MAX));
    }

    fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Drops the connections to a node; calls in flight may finish.
    pub fn let_go(&self, node: &NodeId) {
        let mut slots = self.slots();
        slots.retain(|key, _| key.place.0 != *node);
        self.open.set(i64::try_from(slots.len()).unwrap_or(i64::MAX));
    }

    async fn handshake(
        &self,
        address: SocketAddr,
        class: &Class,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Result<PeerConnection, DialError> {
        let present = self.identity.current();
        let for_gossip = !class.carries_tcp() && self.gossip_lane.get() == Some(&Lane::current());
        let dialled = dial::handshake(
            for_gossip,
            class.carries_tcp(),
            address,
            stream,
            present.peer_client_config(),
            self.revocations.live(),
        );
        let dialled = dialled.await?.until(present.not_after());
        self.end_with_member(&dialled.node, dialled.as_ref().pinger());
        let reauthenticator = reauth::Reauthenticator::new(&dialled, self.identity.clone());
        dialled.close_at(reauthenticator.run(present, self.view.subscribe()));
        Ok(dialled)
    }

    /// Limits a dial in time, refuses an evicted node, and counts the result.
    async fn checked(
        &self,
        address: SocketAddr,
        dialling: impl Future<Output = Result<PeerConnection, DialError>>,
    ) -> Result<PeerConnection, DialError> {
        let is_banned = |dialled: &PeerConnection| {
            let certificate = dialled.caller.certificate.as_ref();
            certificate.is_some_and(|certificate| self.identity.bans().banned_of(certificate).is_some())
        };
        let result = match tokio::time::timeout(DIAL_TIMEOUT, dialling).await {
            // Checked after the connection was registered: an eviction after this check closes it.
            Ok(Ok(dialled)) if is_banned(&dialled) => Err(DialError::Evicted { address, node: dialled.node }),
            Ok(result) => result,
            Err(_elapsed) => Err(DialError::Timeout { address }),
        };
        let word = result.as_ref().map_or_else(DialError::word, |_| "ok");
        self.dials.get_or_create(&DialLabels { result: word }).inc();
        result
    }

    /// The current lane's slot for calls to a node at an address, created if there is none.
    fn slot(&self, place: &Place) -> Arc<PeerSlot> {
        self.slot_at(&mut self.slots(), Key::of_calls(place))
    }

    fn slot_at(&self, slots: &mut Slots, key: Key) -> Arc<PeerSlot> {
        if !slots.contains_key(&key) && slots.len() >= self.limit {
            self.make_room(slots);
        }
        let slot = slots
            .entry(key)
            .or_insert_with_key(|key| PeerSlot::new(PeerConnector::new(self, key.clone())))
            .clone();
        slot.connector().last_used.store(self.now(), Ordering::Relaxed);
        self.open.set(i64::try_from(slots.len()).unwrap_or(i64::MAX));
        slot
    }

    /// Drops the least recently used idle connections until there is room for one more. Connections in use, including those
    /// used by gossip, do not count: dropping one would not close it, and a second one would be dialled beside it.
    fn make_room(&self, slots: &mut Slots) {
        let idle = slots.iter().filter(|(_, slot)| !is_in_use(slot));
        let mut idle: Vec<_> = idle
            .map(|(place, slot)| (slot.connector().last_used.load(Ordering::Relaxed), place.clone()))
            .collect();
        idle.sort_unstable_by_key(|(last_used, _)| *last_used);
        let excess = (idle.len() + 1).saturating_sub(self.limit);
        for (_, place) in idle.iter().take(excess) {
            slots.remove(place);
        }
    }

    /// Drops the slot of a failed dial, unless somebody is waiting for another dial or has connected since.
    fn forget(&self, slot: &Arc<PeerSlot>) {
        let key = &slot.connector().key;
        let mut slots = self.slots();
        let ours = slots.get(key).is_some_and(|kept| Arc::ptr_eq(kept, slot));
        // Two references: the map's and ours. A caller waiting for a dial holds a third.
        if ours && Arc::strong_count(slot) <= 2 && !slot.has(|_| true) {
            slots.remove(key);
        }
        self.open.set(i64::try_from(slots.len()).unwrap_or(i64::MAX));
    }
}
