//! Counts the calls of a service that have found no instance, for the report of a deploy.

use super::stats::running_members;
use crate::{
    local_node::LocalNode,
    rpc::{
        members,
        permit::{DeployRequest, Permitted},
        services,
    },
};
use p2p_proto::v1::{
    CountUnservedRequest, CountUnservedResponse, ServiceState, insight_service_client::InsightServiceClient,
};
use p2p_proxy::insight::Insight;
use p2p_transport::error::Fault;
use p2p_types::NodeId;
use std::time::{Duration, Instant};

/// How long members have to respond.
const TIMEOUT: Duration = Duration::from_secs(3);

impl DeployRequest for CountUnservedRequest {
    fn services(&self) -> &[String] {
        std::slice::from_ref(&self.name)
    }

    fn new_state(&self) -> ServiceState {
        ServiceState::Unspecified
    }
}

/// The calls that have entered here.
pub(super) fn of_node(
    insight: &Insight,
    request: &CountUnservedRequest,
) -> Result<CountUnservedResponse, Fault> {
    let name = services::selector(&request.name)?.name;
    Ok(insight.count_unserved(&name, Duration::from_millis(request.within_ms)))
}

/// The calls that have entered at any running member.
pub(super) async fn of_cluster(
    local: &LocalNode,
    insight: &Insight,
    request: &Permitted<CountUnservedRequest>,
) -> Result<CountUnservedResponse, Fault> {
    let request = request.message();
    let started = Instant::now();
    let mut sum = of_node(insight, request)?;
    let send = |_: &NodeId, connection| {
        // A member that is asked later must look further back. Unlike a time of day, this needs no common clock.
        let delay_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let request = CountUnservedRequest {
            name: request.name.clone(),
            within_ms: request.within_ms.saturating_add(delay_ms),
        };
        async move { InsightServiceClient::new(connection).count_node_unserved(request).await }
    };
    for (_, response) in members::request_all(&local.gossip, running_members(local), TIMEOUT, send).await {
        match response {
            Ok(part) => {
                sum.calls = sum.calls.saturating_add(part.calls);
                sum.incomplete |= part.incomplete;
            }
            Err(_) => sum.incomplete = true,
        }
    }
    Ok(sum)
}
