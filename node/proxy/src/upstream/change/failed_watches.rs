//! The failed watches of deploys. The node remembers each failure, so that the next deploy of that instance asks for evidence.
//!
//! A failure is stored apart from the drain that may come with it. The next deploy ends that drain before it has seen a response,
//! and may then be interrupted.

use super::commands::Selector;
use crate::upstream::{UpstreamId, hosting::Hosting};
use p2p_proto::v1::{WatchFailure, WatchResult};
use p2p_transport::error::Fault;
use std::collections::BTreeSet;

/// Stores the `results` of a deploy's watch, as far as they concern the upstreams that its `selectors` select.
pub(in crate::upstream) async fn record(
    hosting: &Hosting,
    selectors: &[Selector],
    results: &[WatchResult],
) -> Result<(), Fault> {
    store(hosting, |id| {
        if !selectors.iter().any(|selector| selector.selects(id)) {
            return None;
        }
        let is_for_id = |result: &&WatchResult| {
            result.name == id.name.as_str() && result.instance == id.instance.as_str()
        };
        results.iter().find(is_for_id).map(WatchResult::failure)
    })
    .await
}

/// Forgets the failures of the selected upstreams.
pub(in crate::upstream) async fn forget(hosting: &Hosting, selector: &Selector) -> Result<(), Fault> {
    store(hosting, |id| if selector.selects(id) { Some(WatchFailure::Unspecified) } else { None }).await
}

/// Stores the `new_failure` of each upstream. `None` changes nothing, and `Unspecified` removes a failure.
async fn store(
    hosting: &Hosting,
    new_failure: impl Fn(&UpstreamId) -> Option<WatchFailure>,
) -> Result<(), Fault> {
    let _change = hosting.store.lock().await;
    let ids: Vec<UpstreamId> = hosting.services().keys().cloned().collect();
    let mut changes = Vec::new();
    for id in &ids {
        let key = id.to_string();
        if let Some(failure) = new_failure(id)
            && failure != hosting.store.failed_watch(&key)
        {
            changes.push((key, failure));
        }
    }
    if changes.is_empty() {
        return Ok(());
    }
    let hosted: BTreeSet<String> = ids.iter().map(ToString::to_string).collect();
    hosting.store.save(move |stored| stored.set_failed_watches(changes, &hosted)).await
}
