//! When the node returns free memory to the kernel.
//!
//! Buffers come from glibc, which gives each thread an arena, and shrinks that only from its end. Without a trim, every call
//! thread would keep the most that slow readers have ever made it buffer. Small blocks come from mimalloc, which keeps free pages
//! for each thread until that thread returns them.

use p2p_telemetry::resident_bytes;
use p2p_transport::flow::Budget;
use std::time::Duration;
use tokio::{
    runtime::Handle,
    task::spawn_blocking,
    time::{sleep, timeout},
};

/// The longest time between two trims. It covers what the budget does not count, such as closed connections.
const INTERVAL: Duration = Duration::from_secs(10);
/// The shortest time between two trims.
const DELAY: Duration = Duration::from_millis(50);

/// Trims the heap for ever. The slow part, glibc's, runs on a thread that serves no calls.
pub(super) async fn keep_heap_small(call_threads: Vec<Handle>) {
    loop {
        let is_under_load = timeout(INTERVAL, much_may_be_free(Budget::global())).await.is_ok();
        // Under load, the threads would need their pages again at once.
        if !is_under_load {
            p2p_heap::trim_this_thread();
            for thread in &call_threads {
                thread.spawn(async { p2p_heap::trim_this_thread() });
            }
        }
        spawn_blocking(p2p_heap::trim).await.ok();
    }
}

/// Waits until the buffered bytes have fallen by a quarter of the budget. Growth of the process is added to the fall, because one
/// thread's buffers may fill as fast as another's empty.
async fn much_may_be_free(budget: &Budget) {
    let resident_before = resident_bytes();
    let buffered_before = budget.buffered();
    loop {
        budget.changed_under_load().await;
        sleep(DELAY).await;
        let fallen = buffered_before.saturating_sub(budget.buffered());
        let grown = resident_bytes().saturating_sub(resident_before);
        if fallen + grown > budget.size() / 4 {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{cell::Cell, thread};
    use tokio::runtime::Builder;

    thread_local! {
        static IS_TRIMMED: Cell<bool> = const { Cell::new(false) };
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_call_thread_returns_its_own_pages() {
        p2p_heap::also_trim_with(|| IS_TRIMMED.set(true));
        let runtime = Builder::new_current_thread().enable_time().build().unwrap();
        tokio::spawn(keep_heap_small(vec![runtime.handle().clone()]));
        sleep(INTERVAL * 2).await;

        // The runtime runs the tasks that wait for it before it looks at its timers.
        let call_thread = thread::spawn(move || {
            runtime.block_on(async { sleep(DELAY).await });
            IS_TRIMMED.get()
        });
        assert!(call_thread.join().unwrap());
    }
}
