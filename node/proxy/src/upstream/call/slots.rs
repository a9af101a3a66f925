//! The slots of an instance (`max_concurrent`), and the tickets that wait for one.
//!
//! A ticket waits in the queue of each instance that may serve its call, and gets the first slot that becomes free at any of
//! them.

use super::Upstream;
use p2p_types::lock;
use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{
            AtomicU32, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
};
use tokio::{sync::oneshot, time::Instant};

/// A call in flight at the upstream, counted until its response has been read or dropped.
#[derive(Debug)]
pub(crate) struct CallSlot {
    pub(super) upstream: Arc<Upstream>,
}

impl CallSlot {
    /// The slot of a call that the caller has just added to `in_flight`.
    pub(super) fn counted(upstream: &Arc<Upstream>) -> Self {
        upstream.metrics.in_flight.inc();
        Self { upstream: upstream.clone() }
    }

    /// Adds a call to `in_flight`, unless that has reached `max_concurrent`.
    pub(super) fn take(upstream: &Arc<Upstream>) -> Option<Self> {
        let slots_max = upstream.slots_max();
        let one_more = |calls| if calls < slots_max { Some(calls + 1) } else { None };
        upstream.traffic.in_flight.try_update(SeqCst, SeqCst, one_more).ok()?;
        Some(Self::counted(upstream))
    }

    pub(crate) fn is_at(&self, upstream: &Upstream) -> bool {
        std::ptr::eq(&*self.upstream, upstream)
    }
}

impl Drop for CallSlot {
    fn drop(&mut self) {
        let traffic = &self.upstream.traffic;
        self.upstream.metrics.in_flight.dec();
        // A ticket is counted before it looks for a slot. So either the ticket finds this free slot, or the next line finds the
        // ticket.
        traffic.in_flight.fetch_sub(1, SeqCst);
        if traffic.tickets.count() > 0 {
            traffic.tickets.hand_out_slots();
        }
    }
}

/// The order of tickets: the smallest value gets the next slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TicketPriority {
    /// Whether the call is a TCP connection whose client has closed without sending a byte. That client has probably left, so its
    /// ticket counts as younger than all others.
    pub(crate) has_closed: bool,
    /// When the call arrived at its entry node.
    pub(crate) arrived: Instant,
}

/// The position of a ticket in each of its queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    priority: TicketPriority,
    /// Makes the rank unique.
    number: u64,
}

/// Where the slot of a ticket is sent. The first instance with a free slot takes the sender out, so a ticket gets only one slot.
type Recipient = Arc<Mutex<Option<oneshot::Sender<CallSlot>>>>;

/// A ticket in the queue of one instance.
struct QueuedTicket {
    /// The definition of the instance whose `max_concurrent` applies.
    upstream: Arc<Upstream>,
    recipient: Recipient,
}

/// A slot that was taken for a ticket, but not sent to it yet.
struct SlotGrant {
    sender: oneshot::Sender<CallSlot>,
    slot: CallSlot,
}

/// The tickets that wait for a slot of one instance, the oldest first.
#[derive(Default)]
pub(crate) struct TicketQueue {
    waiting: Mutex<BTreeMap<Rank, QueuedTicket>>,
    /// The length of `waiting`, which spares calls the lock.
    count: AtomicU32,
}

impl fmt::Debug for TicketQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} tickets", self.count())
    }
}

impl TicketQueue {
    pub(super) fn count(&self) -> u32 {
        self.count.load(SeqCst)
    }

    /// Changes `waiting` under its lock, and updates `count`.
    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<Rank, QueuedTicket>) -> T) -> T {
        let mut waiting = lock(&self.waiting);
        let result = change(&mut waiting);
        self.count.store(u32::try_from(waiting.len()).unwrap_or(u32::MAX), SeqCst);
        result
    }

    /// Gives each free slot to the oldest ticket.
    fn hand_out_slots(&self) {
        // A slot is sent outside the lock: if its ticket has just gone, the slot is dropped, which takes the lock again.
        while let Some(SlotGrant { sender, slot }) = self.change(Self::serve_oldest) {
            sender.send(slot).ok();
        }
    }

    /// Takes a free slot for the oldest ticket that still needs a slot, and removes that ticket. `None` if there is no such
    /// ticket, or no free slot.
    fn serve_oldest(waiting: &mut BTreeMap<Rank, QueuedTicket>) -> Option<SlotGrant> {
        loop {
            let oldest = waiting.first_entry()?;
            let mut recipient = lock(&oldest.get().recipient);
            if recipient.is_none() {
                // Another instance has served this ticket.
                drop(recipient);
                oldest.remove();
                continue;
            }
            let slot = CallSlot::take(&oldest.get().upstream)?;
            let sender = recipient.take().expect("checked under the same lock");
            drop(recipient);
            oldest.remove();
            return Some(SlotGrant { sender, slot });
        }
    }
}

/// A call's claim to the next free slot of some instances, until it is dropped.
#[derive(Debug)]
pub(crate) struct QueueTicket {
    rank: Rank,
    instances: Vec<Arc<Upstream>>,
    slot: oneshot::Receiver<CallSlot>,
}

impl QueueTicket {
    /// Enters a call with this `priority` into the queues of `instances`.
    pub(crate) fn present(instances: Vec<Arc<Upstream>>, priority: TicketPriority) -> Self {
        static NUMBERS: AtomicU64 = AtomicU64::new(0);
        let rank = Rank { priority, number: NUMBERS.fetch_add(1, Relaxed) };
        let (sender, slot) = oneshot::channel();
        let recipient = Arc::new(Mutex::new(Some(sender)));
        for upstream in &instances {
            let queue = &upstream.traffic.tickets;
            let ticket = QueuedTicket { upstream: upstream.clone(), recipient: recipient.clone() };
            queue.change(|waiting| waiting.insert(rank, ticket));
            queue.hand_out_slots();
        }
        Self { rank, instances, slot }
    }

    /// Waits for the slot; `None` if the ticket has no instance.
    pub(crate) async fn slot(&mut self) -> Option<CallSlot> {
        (&mut self.slot).await.ok()
    }

    /// Leaves the queues, and returns how many tickets wait in the shortest queue.
    pub(crate) fn leave(&self) -> u32 {
        let mut fewest = u32::MAX;
        for upstream in &self.instances {
            let queue = &upstream.traffic.tickets;
            queue.change(|waiting| waiting.remove(&self.rank));
            fewest = fewest.min(queue.count());
        }
        fewest
    }
}

impl Drop for QueueTicket {
    fn drop(&mut self) {
        self.leave();
    }
}
