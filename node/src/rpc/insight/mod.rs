//! `p2p.v1.InsightService`: the findings, statistics and calls of the whole cluster.
//!
//! Each method for the cluster asks the members through its counterpart for one node: `GetNodeStats`, `CountNodeUnserved` or
//! `TapNode`. A tap shows calls as they happen; an *unserved* call has found no instance.
//!
//! Only a *root coordinator* may tap the cluster: one that the root has certified. A coordinator that has joined is not trusted
//! to act for an admin.

mod gauge;
mod listeners;
mod stats;
mod tap;
mod unserved;

pub(crate) use gauge::export_findings;
pub(crate) use listeners::LocalListeners;
pub(crate) use stats::Statistics;

use super::{from_root_coordinator, permit::Permitted, root_coordinator_only};
use crate::local_node::LocalNode;
use futures_util::stream::BoxStream;
use p2p_config::RunningConfig;
use p2p_proto::v1::{
    CountUnservedRequest, CountUnservedResponse, FindUnexpectedRequest, FindUnexpectedResponse,
    GetNodeStatsRequest, GetStatsRequest, Stats, TapRequest, TapResponse,
    insight_service_server::InsightService,
};
use p2p_proxy::insight::Insight;
use p2p_types::Epoch;
use std::{collections::BTreeMap, sync::Arc};
use tonic::{Request, Response, Status};

#[derive(Debug)]
pub(crate) struct Insights {
    pub local: LocalNode,
    pub insight: Arc<Insight>,
    pub running: RunningConfig,
    pub statistics: Statistics,
}

type Responses = BoxStream<'static, Result<TapResponse, Status>>;

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl InsightService for Insights {
    async fn get_stats(&self, request: Request<GetStatsRequest>) -> Result<Response<Stats>, Status> {
        let mut stats = self.statistics.of_cluster().await;
        let filter = request.into_inner().service;
        stats.rows.retain(|row| match filter.strip_suffix('*') {
            Some(package) => row.service.starts_with(package),
            None => filter.is_empty() || row.service == filter,
        });
        Ok(Response::new(stats))
    }

    async fn get_node_stats(&self, request: Request<GetNodeStatsRequest>) -> Result<Response<Stats>, Status> {
        // After a change of the policy, the caller wants to know whether the listeners of that version have opened.
        self.running.await_declared(request.get_ref().policy_version).await;
        Ok(Response::new(self.statistics.of_node()))
    }

    async fn count_unserved(
        &self,
        request: Request<CountUnservedRequest>,
    ) -> Result<Response<CountUnservedResponse>, Status> {
        let request = Permitted::check(request)?;
        unserved::of_cluster(&self.local, &self.insight, &request)
            .await
            .map(Response::new)
            .map_err(|fault| fault.to_status())
    }

    async fn count_node_unserved(
        &self,
        request: Request<CountUnservedRequest>,
    ) -> Result<Response<CountUnservedResponse>, Status> {
        unserved::of_node(&self.insight, request.get_ref())
            .map(Response::new)
            .map_err(|fault| fault.to_status())
    }

    /// The last epoch that this node knows of each named member. A coordinator asks before it retires a member, since it may have
    /// missed that member's last start.
    async fn find_unexpected(
        &self,
        request: Request<FindUnexpectedRequest>,
    ) -> Result<Response<FindUnexpectedResponse>, Status> {
        let expected_members = self.local.gossip.expected_members();
        let names = request.into_inner().node_ids;
        let epochs = expected_members.with(|expected, view| {
            let mut epochs = BTreeMap::new();
            for name in &names {
                if let Ok(node) = name.parse()
                    && let Some(Epoch(epoch)) = expected.last_epoch(view, &node)
                {
                    epochs.insert(name.clone(), epoch);
                }
            }
            epochs
        });
        Ok(Response::new(FindUnexpectedResponse { epochs }))
    }

    type TapStream = Responses;

    async fn tap(&self, request: Request<TapRequest>) -> Result<Response<Responses>, Status> {
        root_coordinator_only(&self.local).map_err(|fault| fault.to_status())?;
        tap::of_cluster(&self.local, &self.insight, request.into_inner()).await.map(Response::new)
    }

    type TapNodeStream = Responses;

    async fn tap_node(&self, request: Request<TapRequest>) -> Result<Response<Responses>, Status> {
        from_root_coordinator(request.extensions())?;
        tap::of_node(&self.insight, request.into_inner()).map(Response::new)
    }
}

/// Why a member's calls are missing. The text is truncated, since it comes from that member.
fn failure_reason(status: &Status) -> String {
    status.message().chars().take(200).collect()
}
