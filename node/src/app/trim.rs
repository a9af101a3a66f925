//! When the node returns free memory to the kernel.
//!
//! Buffers come from glibc, which gives each thread an arena, and shrinks that only from its end. Left alone, every call thread
//! would keep the most that slow readers have ever made it buffer.

use p2p_runtime::telemetry::resident_bytes;
use p2p_transport::flow::Budget;
use std::time::Duration;
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

/// The longest time between two trims. It covers what the budget does not count, such as closed connections.
const INTERVAL: Duration = Duration::from_secs(10);
/// The shortest time between two trims.
const PAUSE: Duration = Duration::from_millis(50);

/// Trims the heap for ever, on a thread that serves no calls.
pub(super) async fn keep_heap_small() {
    loop {
        timeout(INTERVAL, much_may_be_free(Budget::global())).await.ok();
        spawn_blocking(p2p_heap::trim).await.ok();
    }
}

/// Waits until the buffered bytes have fallen by a quarter of the budget. Growth of the process counts as well, because one
/// thread's buffers may fill as fast as another's empty.
async fn much_may_be_free(budget: &Budget) {
    let resident = resident_bytes();
    let held = budget.held();
    loop {
        budget.changed_under_load().await;
        sleep(PAUSE).await;
        let fallen = held.saturating_sub(budget.held());
        let grown = resident_bytes().saturating_sub(resident);
        if fallen + grown > budget.size() / 4 {
            return;
        }
    }
}
