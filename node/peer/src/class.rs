//! Which connection a TCP stream, or a large HTTP transfer, takes.
//!
//! Streams of one connection queue behind each other in its socket's buffer, so a download would delay the others by hundreds of
//! milliseconds. TCP services, large HTTP transfers and the legs of their tunnels, therefore have connections of their own.

use crate::{Key, PeerSlot};
use p2p_core::gossip::View;
use p2p_runtime::lane::Lane;
use p2p_transport::lock;
use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::Instant;

/// The maximum number of connections to one peer for TCP services, and again for legs. With those for calls, they must fit into
/// the 64 connections that a node admits from another, and the tunnels of a pair: 32 at a relay of release 0.2.
const PER_PEER: usize = 12;
/// The same for large HTTP transfers. All services share these, so that they take none that a database needs.
const TRANSFERS_PER_PEER: usize = 4;
/// From this number on, a connection is added only for a service that has no quiet one.
const SPREAD_MAX: usize = 6;
/// Connections per service and lane before streams share one. Whether a stream will carry bulk is unknown when it opens.
const SPREAD: usize = 2;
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
    /// A leg of a tunnel for either.
    TcpLeg,
}

impl Class {
    /// Whether its streams cannot be repeated, so that silence must not close it.
    pub(crate) fn carries_tcp(&self) -> bool {
        *self != Self::Calls
    }

    /// The class of the legs of its tunnel.
    pub(crate) fn of_legs(&self) -> Self {
        if self.carries_tcp() { Self::TcpLeg } else { Self::Calls }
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
    pub(crate) fn counter(self: &Arc<Self>) -> impl Fn(&[u8]) + use<> {
        let traffic = self.clone();
        move |bytes| {
            if traffic.bytes.fetch_add(bytes.len(), Relaxed) % BULK_BYTES + bytes.len() >= BULK_BYTES {
                let mut marks = lock(&traffic.marks);
                *marks = [marks[1], Some(Instant::now())];
            }
        }
    }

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
    /// Its streams wait for an outage to end.
    Stalled,
}

impl Load {
    pub(crate) fn of(slot: &PeerSlot, view: &View) -> Self {
        if !slot.has(|open| open.is_held() && open.validity.holds()) {
            return if slot.is_dialling() { Self::Quiet } else { Self::Unused };
        }
        let may_serve =
            |relay: &_| view.members.get::<p2p_core::NodeId>(relay).is_some_and(|it| it.may_serve());
        if slot.has(|open| open.liveness().is_silent() || !open.via().is_none_or(may_serve)) {
            Self::Stalled
        } else if slot.has(|open| open.traffic.is_bulk()) {
            Self::Bulk
        } else {
            Self::Quiet
        }
    }
}

/// The slot for a new stream among the `open` ones of its peer; `None` to add one.
pub(crate) fn choose<'a>(open: &[(&'a Key, Load)], class: &Class, lane: Lane) -> Option<&'a Key> {
    // A tunnel lasts, and any of its later streams may carry bulk.
    let acceptable = if *class == Class::TcpLeg { Load::Unused } else { Load::Quiet };
    let suitable = || open.iter().filter(|(key, load)| key.class == *class && *load <= acceptable);
    let in_lane = || suitable().filter(|(key, _)| key.lane == lane);
    let limit = if *class == Class::Transfers { TRANSFERS_PER_PEER } else { PER_PEER };
    if open.len() < SPREAD_MAX.min(limit)
        && in_lane().count() < SPREAD
        && in_lane().all(|(_, load)| *load != Load::Unused)
    {
        return None;
    }
    // Further streams gather on one connection, where their writes are batched.
    let best = suitable().min_by_key(|(key, load)| (key.lane != lane, *load, std::cmp::Reverse(key.number)));
    let at_limit = || open.iter().min_by_key(|(_, load)| *load).filter(|_| open.len() >= limit);
    best.or_else(at_limit).map(|(key, _)| *key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    #[test]
    fn streams_avoid_bulk_and_other_services_until_the_limit() {
        let place = ("w".parse().unwrap(), p2p_core::relay::OUTBOUND_ONLY);
        for seed in 0..200 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut keys = Vec::new();
            for number in 0..100 {
                let class = Class::Tcp(rng.random_range(0..=seed % 20).to_string().into());
                let loads = [Load::Unused, Load::Quiet, Load::Bulk, Load::Stalled];
                let open: Vec<_> = keys.iter().map(|key| (key, loads[rng.random_range(0..4)])).collect();
                let Some(chosen) = choose(&open, &class, Lane::current()) else {
                    keys.push(Key { class, number, ..Key::of_calls(&place) });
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
        let place = ("w".parse().unwrap(), p2p_core::relay::OUTBOUND_ONLY);
        let keys =
            [0, 1, 2, 3].map(|number| Key { class: Class::Transfers, number, ..Key::of_calls(&place) });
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
