//! Counts the calls that found no instance during the deploy.

use futures_util::future::join_all;
use p2p_client::Connection;
use p2p_proto::v1::{CountUnservedRequest, CountUnservedResponse};
use p2p_types::ServiceName;
use std::{collections::BTreeSet, time::Instant};

/// The services of a deploy, and its start. The nodes remember when calls have failed, so they are asked only at the end.
pub(super) struct UnservedCalls {
    connection: Connection,
    names: BTreeSet<ServiceName>,
    started_at: Instant,
}

impl UnservedCalls {
    pub(super) async fn start(connection: &Connection, names: &[ServiceName]) -> UnservedCalls {
        Self { connection: connection.clone(), names: without_overlap(names), started_at: Instant::now() }
    }

    /// The calls that have failed for lack of an instance since [`Self::start`], at any entry node. If some node has not
    /// responded, the number is a lower bound, and zero becomes `None`.
    pub(super) async fn count(&self) -> Option<u64> {
        let responses = join_all(self.names.iter().map(|name| self.count_for(name))).await;
        total(&responses)
    }

    async fn count_for(&self, name: &ServiceName) -> CountUnservedResponse {
        let within_ms = u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        let request = CountUnservedRequest { name: name.to_string(), within_ms };
        // The count is an extra, whose failure must not fail the deploy.
        self.connection
            .count_unserved(request)
            .await
            .unwrap_or(CountUnservedResponse { calls: 0, incomplete: true })
    }
}

/// Leaves out each name that a pattern in `names` includes, since its calls would be counted twice.
fn without_overlap(names: &[ServiceName]) -> BTreeSet<ServiceName> {
    let mut distinct = BTreeSet::new();
    for name in names {
        if !names.iter().any(|other| other != name && other.includes(name.as_str())) {
            distinct.insert(name.clone());
        }
    }
    distinct
}

fn total(responses: &[CountUnservedResponse]) -> Option<u64> {
    let mut calls: u64 = 0;
    for response in responses {
        calls = calls.saturating_add(response.calls);
    }
    if calls == 0 && responses.iter().any(|response| response.incomplete) {
        return None;
    }
    Some(calls)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_call_counts_twice() {
        let names =
            ["shop.Orders", "shop.*", "api", "api"].map(|name| ServiceName::or_pattern(name).unwrap());
        let distinct = without_overlap(&names);
        assert_eq!(Vec::from_iter(distinct.iter().map(ServiceName::as_str)), ["api", "shop.*"]);
    }

    #[test]
    fn zero_needs_a_response_from_every_node() {
        let part = |calls, incomplete| CountUnservedResponse { calls, incomplete };
        assert_eq!(total(&[part(0, false), part(0, false)]), Some(0));
        assert_eq!(total(&[part(0, false), part(0, true)]), None);
        assert_eq!(total(&[part(2, false), part(3, true)]), Some(5));
    }
}
