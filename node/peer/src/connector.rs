//! Gets a connection for one *slot*: the pool's entry for a peer, a class of traffic and a lane (one of the node's runtimes).
//!
//! The transport's `Pool` decides when to dial. This file adds what is special about nodes: the paths that a dial may take, and
//! the report of a peer as *unreachable* while calls wait for a slow dial.

use crate::{BackgroundDial, DIAL_TIMEOUT, DialError, Dialler, PeerConnection, SlotKey};
use p2p_balancer::{SILENCE_TIMEOUT, TICK};
use p2p_transport::{
    liveness::with_background,
    pool::{Connector, Pool},
};
use std::{
    io,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

/// How long later callers share the error of a dial that timed out, instead of waiting for a timeout themselves.
pub(crate) const TIMEOUT_SHARED: Duration = Duration::from_secs(1);

/// One lane's connection to one peer.
pub(crate) type PeerSlot = Pool<PeerConnector>;

/// The paths that a new connection may take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Paths {
    #[default]
    Any,
    /// Only the direct path, as for a leg of a tunnel.
    Direct,
    /// Any path, with a long timeout for a slow handshake.
    Background(BackgroundDial),
}

/// Dials for one slot, and records how the slot is used.
#[derive(Debug)]
pub(crate) struct PeerConnector {
    dialler: Weak<Dialler>,
    pub(crate) key: SlotKey,
    /// When the slot was last used, in milliseconds since its table was created.
    pub(crate) last_used: AtomicU64,
    /// When monitoring last took the slot. Monitoring does not update `last_used`.
    pub(crate) last_monitored: AtomicU64,
    /// Whether calls have used the slot, and not only gossip.
    pub(crate) has_calls: AtomicBool,
}

impl PeerConnector {
    pub(crate) fn new(dialler: Weak<Dialler>, key: SlotKey) -> Self {
        Self {
            dialler,
            key,
            last_used: AtomicU64::new(0),
            last_monitored: AtomicU64::new(0),
            has_calls: AtomicBool::new(false),
        }
    }
}

impl Connector for PeerConnector {
    type Connection = PeerConnection;
    type Error = DialError;
    type Options = Paths;

    async fn connect(&self, paths: Paths) -> Result<PeerConnection, DialError> {
        let SlotKey { peer_address, class, .. } = &self.key;
        let (_, address) = *peer_address;
        let stopped = || DialError::Network { address, error: io::Error::other("this node has stopped") };
        let dialler = self.dialler.upgrade().ok_or_else(stopped)?;
        // Reports the peer as unreachable if the dial is slow, calls have used this slot, and the lane has no connection for
        // calls.
        let report_if_slow = async {
            // A dial for TCP streams or transfers may need new connections to a relay, and so take many round trips. An open
            // connection for calls or gossip shows better whether the peer responds. So those connections are probed, and the
            // timeout starts only once none of them is usable.
            if class.carries_tcp() && dialler.slots.is_connected(peer_address) {
                tokio::time::sleep(TICK).await;
                dialler.recovery.check_all(|other| other == peer_address);
                while dialler.slots.is_connected(peer_address) {
                    tokio::time::sleep(TICK).await;
                }
            }
            tokio::time::sleep(SILENCE_TIMEOUT).await;
            // A dial that only gossip waits for reports nothing. A call may still join it.
            while !self.has_calls.load(Ordering::Relaxed) {
                tokio::time::sleep(TICK).await;
            }
            let has_connection_for_calls =
                dialler.slots.existing(peer_address).is_some_and(|slot| slot.peek(|_| ()).is_some());
            if !has_connection_for_calls {
                dialler.recovery.report_unreachable(peer_address);
            }
        };
        // Only the dial ends this wait.
        with_background(report_if_slow, dialler.reach(DIAL_TIMEOUT, peer_address, class, paths)).await
    }

    fn is_usable(&self, connection: &PeerConnection) -> bool {
        connection.is_usable()
    }

    fn backoff(error: &DialError) -> Duration {
        if error.is_timeout() { TIMEOUT_SHARED } else { Duration::ZERO }
    }

    /// Leaves the slot with one connection, the oldest usable one.
    fn added(slot: &Arc<PeerSlot>, connection: &PeerConnection) {
        // A silent connection that has recovered meanwhile stays, with its streams.
        let Some(oldest) = slot.peek(PeerConnection::channel) else { return };
        slot.retain(|open| open.as_ref().is(&oldest));
        if let Some(dialler) = slot.connector().dialler.upgrade()
            && connection.as_ref().is(&oldest)
        {
            // The new connection is the one that stays. If it goes through a relay, later dials prefer the relays.
            dialler.relays.paths.record_detour(connection);
        }
    }

    /// Drops the slot, unless somebody has connected since or waits for another dial.
    fn failed(slot: &Arc<PeerSlot>) {
        if let Some(dialler) = slot.connector().dialler.upgrade() {
            dialler.slots.forget(slot);
        }
    }
}
