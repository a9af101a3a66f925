//! A queue ordered by due time; items that are due at the same time keep their order.

use p2p_types::MonotonicTime;
use std::{cmp::Reverse, collections::BinaryHeap};

/// The heap moves its entries around, so these are small, and the items are stored separately.
pub struct Queue<T> {
    heap: BinaryHeap<Reverse<(MonotonicTime, u64, u32)>>,
    items: Vec<Option<T>>,
    free: Vec<u32>,
    sequence: u64,
}

impl<T> Queue<T> {
    pub fn new() -> Self {
        Self { heap: BinaryHeap::new(), items: Vec::new(), free: Vec::new(), sequence: 0 }
    }

    pub fn push(&mut self, at: MonotonicTime, item: T) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.items.push(None);
            self.items.len() as u32 - 1
        });
        self.items[slot as usize] = Some(item);
        self.sequence += 1;
        self.heap.push(Reverse((at, self.sequence, slot)));
    }

    /// Takes the next item that is due by `end`.
    pub fn pop(&mut self, end: MonotonicTime) -> Option<(MonotonicTime, T)> {
        let Reverse((at, ..)) = self.heap.peek()?;
        if *at > end {
            return None;
        }
        let Reverse((at, _, slot)) = self.heap.pop()?;
        self.free.push(slot);
        let item = self.items[slot as usize].take().expect("it waits");
        Some((at, item))
    }
}
