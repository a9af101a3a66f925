//! Helpers for queues that are usually short.

use std::collections::VecDeque;

/// The number of elements above which a queue frees its memory once it is empty.
pub(crate) const RETAINED_CAPACITY: usize = 64;

/// Removes and returns the first element. An empty queue that has grown large frees its memory.
pub(crate) fn take_first<T>(queue: &mut VecDeque<T>) -> Option<T> {
    let first = queue.pop_front();
    if first.is_none() && queue.capacity() > RETAINED_CAPACITY {
        *queue = VecDeque::new();
    }
    first
}
