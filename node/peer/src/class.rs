//! Which connection a TCP stream, or a large HTTP transfer, takes.
//!
//! Streams of one connection queue behind each other in its socket's buffer, so a download would delay the others by hundreds of
//! milliseconds. TCP services, large HTTP transfers and the legs of their tunnels, therefore have connections of their own.
//!
//! A *leg* is the part of a tunnel between a relay and one end. A *slot* is the pool's entry for one connection, and a *lane* is
//! one of the node's runtimes.

use crate::{PeerConnection, PeerSlot, SlotKey};
use p2p_gossip::engine::View;
use p2p_transport::lane::Lane;
use p2p_types::lock;
use std::{
    cmp::Reverse,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::Instant;

/// The maximum number of connections to one peer for TCP services, and again for legs. With those for calls, they must fit into
/// the 64 connections that a node admits from another, and into the tunnels that a relay carries for a pair.
const PER_PEER: usize = 12;
/// The maximum number of connections to one peer for large HTTP transfers. All services share these, so that transfers take no
/// connection that a database needs.
const TRANSFERS_PER_PEER: usize = 4;
/// Once a peer has this many connections, a further one is added only for a service that has no quiet connection.
const SPREAD_PER_PEER: usize = 6;
/// Connections per service and lane before streams share one. Whether a stream will carry bulk is unknown when it opens.
const SPREAD_PER_LANE: usize = 2;
/// A connection carries bulk if it has moved this many bytes within [`BULK_PERIOD`].
const BULK_BYTES: usize = 128 * 1024;
const BULK_PERIOD: Duration = Duration::from_secs(3);

/// What a connection carries.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Class {
    /// Calls or gossip, and the legs of their tunnels.
    Calls,
    /// The streams of the named TCP service.
    Tcp(Arc<str>),
    /// HTTP requests that may have a large body or response.
    Transfers,
    /// A leg of a tunnel for `Tcp` or `Transfers`.
    TcpLeg,
}

impl Class {
    /// Whether the streams of such a connection cannot be repeated, so that silence must not close it. True for transfers, too.
    pub(crate) fn carries_tcp(&self) -> bool {
        *self != Self::Calls
    }

    /// The class of the legs, if a connection of this class goes through a tunnel.
    pub(crate) fn leg_class(&self) -> Self {
        if self.carries_tcp() { Self::TcpLeg } else { Self::Calls }
    }

    /// The maximum number of connections of this class to one peer.
    fn connections_max(&self) -> usize {
        if *self == Self::Transfers { TRANSFERS_PER_PEER } else { PER_PEER }
    }

    /// The highest load of a connection that suits a new stream. A leg needs an unused connection: its tunnel lasts, and any
    /// later stream in the tunnel may carry bulk.
    fn acceptable_load(&self) -> Load {
        if *self == Self::TcpLeg { Load::Unused } else { Load::Quiet }
    }
}

/// The bytes of a connection, in both directions.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    bytes: AtomicUsize,
    /// The last two times at which the count passed a multiple of [`BULK_BYTES`], so that few reads and writes need the clock.
    marks: Mutex<[Option<Instant>; 2]>,
}

impl Traffic {
    /// A function that counts the bytes of each read or write.
    pub(crate) fn counter(self: &Arc<Self>) -> impl Fn(&[u8]) + use<> {
        let traffic = self.clone();
        move |bytes| {
            let count_before = traffic.bytes.fetch_add(bytes.len(), Relaxed);
            let passes_a_multiple = count_before % BULK_BYTES + bytes.len() >= BULK_BYTES;
            if passes_a_multiple {
                let mut marks = lock(&traffic.marks);
                *marks = [marks[1], Some(Instant::now())];
            }
        }
    }

    /// Whether both marks lie within the last [`BULK_PERIOD`], so that [`BULK_BYTES`] have moved in that time.
    fn is_bulk(&self) -> bool {
        lock(&self.marks)[0].is_some_and(|mark| mark.elapsed() < BULK_PERIOD)
    }
}

/// How well a slot suits a new stream, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Load {
    Unused,
    Quiet,
    Bulk,
    /// The slot's streams wait for an outage to end.
    Stalled,
}

impl Load {
    /// The load of `slot`, judged by its connections.
    pub(crate) fn of(slot: &PeerSlot, view: &View) -> Self {
        let is_in_use = slot.has(|open| open.is_in_use() && open.validity.allows_new_calls());
        if !is_in_use {
            // A dial has a stream that waits for it.
            return if slot.is_dialling() { Self::Quiet } else { Self::Unused };
        }
        if slot.has(|open| open.liveness().is_silent() || has_lost_its_relay(open, view)) {
            Self::Stalled
        } else if slot.has(|open| open.traffic.is_bulk()) {
            Self::Bulk
        } else {
            Self::Quiet
        }
    }
}

/// Whether `connection` goes through a relay that no longer serves.
fn has_lost_its_relay(connection: &PeerConnection, view: &View) -> bool {
    let Some(via) = connection.via() else { return false };
    let Some(relay) = view.members.get(via) else { return true };
    !relay.may_serve()
}

/// The slot for a new stream among the `open` slots of its peer; `None` if a slot should be added.
pub(crate) fn choose<'a>(open: &[(&'a SlotKey, Load)], class: &Class, lane: Lane) -> Option<&'a SlotKey> {
    if should_spread(open, class, lane) {
        return None;
    }
    if let Some(key) = best_suitable(open, class, lane) {
        return Some(key);
    }
    if open.len() < class.connections_max() {
        return None;
    }
    // At the limit, the stream must share a connection with bulk, or with another service.
    let (least_loaded, _) = open.iter().min_by_key(|(_, load)| *load)?;
    Some(least_loaded)
}

/// Whether a slot suits a new stream of `class`: it is of that class, and not too busy.
fn suits(key: &SlotKey, load: Load, class: &Class) -> bool {
    key.class == *class && load <= class.acceptable_load()
}

/// Whether a stream gets a new connection even if an open one would suit. That is so while the peer has few connections, and the
/// lane has fewer than [`SPREAD_PER_LANE`] that suit, all of them in use.
fn should_spread(open: &[(&SlotKey, Load)], class: &Class, lane: Lane) -> bool {
    if open.len() >= SPREAD_PER_PEER.min(class.connections_max()) {
        return false;
    }
    let mut in_use = 0;
    for &(key, load) in open {
        if key.lane != lane || !suits(key, load, class) {
            continue;
        }
        if load == Load::Unused {
            return false;
        }
        in_use += 1;
    }
    in_use < SPREAD_PER_LANE
}

/// The best slot that suits: preferably in the stream's own lane, then the least loaded, then the newest. The last rule gathers
/// further streams on one connection, where their writes are batched.
fn best_suitable<'a>(open: &[(&'a SlotKey, Load)], class: &Class, lane: Lane) -> Option<&'a SlotKey> {
    let suitable = open.iter().filter(|(key, load)| suits(key, *load, class));
    let (best, _) = suitable.min_by_key(|(key, load)| {
        let is_in_other_lane = key.lane != lane;
        let newest_first = Reverse(key.number);
        (is_in_other_lane, *load, newest_first)
    })?;
    Some(best)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    #[test]
    fn streams_avoid_bulk_and_other_services_until_the_limit() {
        let peer_address = ("w".parse().unwrap(), p2p_types::address::OUTBOUND_ONLY);
        for seed in 0..200 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut keys = Vec::new();
            for number in 0..100 {
                let class = Class::Tcp(rng.random_range(0..=seed % 20).to_string().into());
                let loads = [Load::Unused, Load::Quiet, Load::Bulk, Load::Stalled];
                let open: Vec<_> = keys.iter().map(|key| (key, loads[rng.random_range(0..4)])).collect();
                let Some(chosen) = choose(&open, &class, Lane::current()) else {
                    keys.push(SlotKey { class, number, ..SlotKey::of_calls(&peer_address) });
                    assert!(keys.len() <= PER_PEER, "seed {seed}");
                    continue;
                };
                let quiet = || open.iter().filter(|(_, load)| *load <= Load::Quiet);
                let is_full = open.len() == PER_PEER;
                assert!(chosen.class == class || is_full, "seed {seed}");
                assert!(
                    quiet().any(|(key, _)| *key == chosen) || (is_full && quiet().count() == 0),
                    "seed {seed}"
                );
            }
        }
    }

    #[test]
    fn transfers_share_a_connection_with_bulk_only_at_their_limit() {
        let peer_address = ("w".parse().unwrap(), p2p_types::address::OUTBOUND_ONLY);
        let keys = [0, 1, 2, 3].map(|number| SlotKey {
            class: Class::Transfers,
            number,
            ..SlotKey::of_calls(&peer_address)
        });
        let mut open = keys.each_ref().map(|key| (key, Load::Bulk));
        assert_eq!(choose(&open[..3], &Class::Transfers, Lane::current()), None);
        assert!(choose(&open, &Class::Transfers, Lane::current()).is_some());
        open[2].1 = Load::Quiet;
        assert_eq!(choose(&open, &Class::Transfers, Lane::current()), Some(&keys[2]));
    }

    #[tokio::test(start_paused = true)]
    async fn only_recent_fast_traffic_is_bulk() {
        let traffic = Arc::<Traffic>::default();
        let count = traffic.counter();
        for _ in 0..100 {
            count(&[0; 8192]);
            assert!(!traffic.is_bulk());
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        (0..32).for_each(|_| count(&[0; 8192]));
        assert!(traffic.is_bulk());
        tokio::time::advance(BULK_PERIOD).await;
        assert!(!traffic.is_bulk());
    }
}
