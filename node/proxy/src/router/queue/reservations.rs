//! The slots that this node has reserved for calls that are on their way.

use super::QUEUED;
use crate::upstream::CallSlot;
use http::HeaderMap;
use p2p_balancer::backlog::RESERVATION_LIFETIME;
use p2p_transport::lookup::Lookup as _;
use p2p_types::{NodeId, lock};
use std::{
    collections::{HashMap, hash_map::Entry},
    num::NonZeroU64,
    sync::{Arc, Mutex},
};
use tokio::{sync::oneshot, task::JoinHandle, time::timeout};

/// A slot that waits for its call.
#[derive(Debug)]
struct PendingSlot {
    entry_node: NodeId,
    slot: CallSlot,
    /// Dropping it ends the reservation's timer.
    _timer: oneshot::Sender<()>,
}

/// The reserved slots by their ids. The ids are random, because a client can set the header that carries an id.
#[derive(Debug, Default)]
pub(super) struct Reservations(Mutex<HashMap<NonZeroU64, PendingSlot>>);

impl Reservations {
    /// Reserves `slot` for a call from `entry_node`, for at most [`RESERVATION_LIFETIME`].
    pub(super) fn reserve(self: &Arc<Self>, slot: CallSlot, entry_node: NodeId) -> Reservation {
        let id: NonZeroU64 = rand::random();
        let (_timer, ended) = oneshot::channel();
        lock(&self.0).insert(id, PendingSlot { entry_node, slot, _timer });
        let reservations = self.clone();
        let timer = tokio::spawn(async move {
            timeout(RESERVATION_LIFETIME, ended).await.ok();
            reservations.cancel(id);
        });
        Reservation { id, reservations: self.clone(), timer }
    }

    /// Takes the slot that the `headers` of a call from `entry_node` name, if the slot is still reserved for it.
    pub(super) fn redeem(&self, headers: &HeaderMap, entry_node: &NodeId) -> Option<CallSlot> {
        let id = headers.value(QUEUED)?.to_str().ok()?.parse().ok()?;
        match lock(&self.0).entry(id) {
            Entry::Occupied(entry) if entry.get().entry_node == *entry_node => Some(entry.remove().slot),
            Entry::Occupied(_) | Entry::Vacant(_) => None,
        }
    }

    fn cancel(&self, id: NonZeroU64) {
        // Freed outside the lock, since the slot goes to the next ticket.
        let reserved = lock(&self.0).remove(&id);
        drop(reserved);
    }
}

/// A reserved slot of this node. Dropping it frees the slot, unless its call has taken the slot.
#[derive(Debug)]
pub(super) struct Reservation {
    pub(super) id: NonZeroU64,
    reservations: Arc<Reservations>,
    timer: JoinHandle<()>,
}

impl Reservation {
    /// Resolves when the call has taken the slot, or the reservation has expired.
    pub(super) async fn ended(mut self) {
        (&mut self.timer).await.ok();
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.reservations.cancel(self.id);
    }
}
