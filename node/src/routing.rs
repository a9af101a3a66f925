//! Whether routing is up to date. The registry follows gossip's view of the cluster in a task of its own, so it can lag behind.

use p2p_gossip::engine::View;
use p2p_proxy::registry::Registry;
use std::{sync::Arc, time::Duration};
use tokio::{sync::watch, time::timeout};

/// How long a response waits for the registry, which may never catch up with a view that changes without a pause.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether the registry has followed the latest `view`.
pub(crate) fn is_current(registry: &Registry, view: &watch::Receiver<Arc<View>>) -> bool {
    let latest = view.borrow().clone();
    Arc::ptr_eq(&registry.cluster(), &latest)
}

/// Waits until the registry has followed the latest `view`. A list of members or services is held back until then, because its
/// reader may act on it at once, as by calling a member that has just appeared.
pub(crate) async fn await_current(registry: &Registry, view: &watch::Receiver<Arc<View>>) {
    let mut updates = registry.updates();
    // Not `wait_for`: it holds the channel's lock, for which an update waits with the lock that `is_current` needs.
    let catch_up = async {
        while !is_current(registry, view) {
            updates.changed().await.ok();
        }
    };
    timeout(CATCH_UP_TIMEOUT, catch_up).await.ok();
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use p2p_telemetry::Metrics;
    use std::pin::pin;
    use tokio::time::Instant;

    fn registry() -> Registry {
        Registry::new("c1".parse().expect("a node id"), &Metrics::default())
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_update_to_the_latest_view_ends_the_wait() {
        let registry = registry();
        let (older, latest) = (Arc::new(View::default()), Arc::new(View::default()));
        let (_gossip, view) = watch::channel(latest.clone());
        let mut waiting = pin!(await_current(&registry, &view));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        registry.update(older);
        assert_eq!(waiting.as_mut().now_or_never(), None);
        registry.update(latest);
        assert_eq!(waiting.now_or_never(), Some(()));
        assert_eq!(await_current(&registry, &view).now_or_never(), Some(()));
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_a_registry_that_stays_behind_is_bounded() {
        let (_gossip, view) = watch::channel(Arc::default());
        let start = Instant::now();
        await_current(&registry(), &view).await;
        assert_eq!(start.elapsed(), CATCH_UP_TIMEOUT);
    }
}
