//! `RegistryService.Lease` at the node that it concerns: adds what gossip knows of other deploys, and describes the result.
//!
//! A *lease* drains processes only while its deploy renews it. Deploys of one service take turns, so each node publishes its
//! leases. *Shared* upstreams are those that the deploy does not name, but that have the same process, and so are drained, too.

use super::{UserServices, invalid, selector};
use crate::{
    local_node::LocalNode,
    rpc::{members, permit::Permitted},
};
use futures_util::future::join_all;
use p2p_auth::Auth;
use p2p_lease::{Competitors, Presence};
use p2p_proto::{
    health::{HealthCheckRequest, health_client::HealthClient},
    v1::{InstanceId, LeaseAction, LeasePhase, LeaseRequest, LeaseResponse, MemberState},
};
use p2p_proxy::{
    router::Router,
    upstream::{Deploy, LeaseCoverage, Selector},
};
use p2p_transport::error::Fault;
use p2p_types::{NodeId, ServiceName, unix::unix_ms};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// How many other hosts are asked whether they answer. A host that is cut off notices that with any of them.
const PROBED_HOSTS_MAX: usize = 4;
/// A host that takes longer to answer is silent. It is half of the time for which a claim spreads.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The leases of deploys on this node's upstreams.
#[derive(Debug)]
pub(crate) struct DeployLeases {
    pub local: LocalNode,
    pub services: UserServices,
    pub auth: Arc<Auth>,
    pub router: Arc<Router>,
}

impl DeployLeases {
    /// Takes the action that `request` names.
    pub(in crate::rpc) async fn perform(
        &self,
        request: &Permitted<LeaseRequest>,
        actor: String,
    ) -> Result<LeaseResponse, Fault> {
        let request = request.message();
        if request.names.is_empty() || request.names.len() > p2p_config::service::MAX_SERVICES {
            return Err(invalid(format!(
                "a lease is for 1 to {} services",
                p2p_config::service::MAX_SERVICES
            )));
        }
        let selectors = request.names.iter().map(|name| selector(name)).collect::<Result<_, _>>()?;
        let deploy = Deploy { id: request.id, selectors, reached: request.reached(), actor };

        let leases = self.services.upstreams.leases();
        let has_silent_host = request.action() == LeaseAction::Claim
            && leases.waits_for_silent_hosts(&deploy)
            && self.has_silent_host(&leases.covered(&deploy)).await;
        let covered = leases.covered(&deploy);
        let (mut competitors, _) = self.find_competitors(&covered);
        competitors.has_silent_host = has_silent_host;
        let state = leases.perform(&deploy, request.action(), &competitors).await?;
        if state.lease.is_some() && !request.watch_results.is_empty() {
            self.services.upstreams.record_watch(&deploy.selectors, &request.watch_results).await?;
        }

        let mut services = self.services.list();
        services.retain(|service| covered.services.iter().any(|name| name.as_str() == service.name));
        let mut response = LeaseResponse {
            phase: state.lease.map_or(LeasePhase::Unspecified, |lease| lease.phase()).into(),
            is_new: state.is_new,
            has_turn: state.has_turn,
            rivals: competitors.rivals(state.lease),
            services,
            shared: covered.shared.iter().map(ToString::to_string).collect(),
            ended: u32::try_from(state.ended).unwrap_or(u32::MAX),
            ..LeaseResponse::default()
        };
        if request.check_shared {
            self.add_forecast(&covered.shared, &mut response);
        }
        Ok(response)
    }

    /// The other deploys of the `covered` services, and the other providers that take calls. Skips members that the policy
    /// excludes, since they must not hold up deploys.
    fn find_competitors(&self, covered: &LeaseCoverage) -> (Competitors, Vec<NodeId>) {
        let policy = self.auth.cluster_policy().policy().cloned().unwrap_or_default();
        let view = self.local.view();
        let mut competitors = Competitors::default();
        competitors.add_local(self.local.id.as_str(), &covered.competing_leases);
        let mut providers = Vec::new();
        for (node, member) in &view.members {
            if *node == self.local.id || member.evicted {
                continue;
            }
            let presence = if matches!(member.state, MemberState::Alive | MemberState::Suspect) {
                Presence::Present
            } else {
                Presence::Absent(Duration::from_millis(unix_ms().abs_diff(member.since_unix_ms)))
            };
            for name in &covered.services {
                if let Some(record) = member.records.services.get(name)
                    && policy.excludes(node, name.as_str()).is_none()
                {
                    competitors.add_host(node.as_str(), presence, &record.leases);
                    if member.may_serve() && providers.last() != Some(node) {
                        providers.push(node.clone());
                    }
                }
            }
        }
        (competitors, providers)
    }

    /// Whether another provider of the `covered` services does not answer, so that gossip may not have brought its claim yet.
    /// Even an error is an answer.
    async fn has_silent_host(&self, covered: &LeaseCoverage) -> bool {
        let (_, mut providers) = self.find_competitors(covered);
        providers.truncate(PROBED_HOSTS_MAX);
        let mut probes = Vec::new();
        for node in &providers {
            probes.push(async move {
                let connection = members::connect(&self.local.gossip, node).await?;
                HealthClient::new(connection).check(HealthCheckRequest::default()).await
            });
        }
        tokio::time::timeout(PROBE_TIMEOUT, join_all(probes)).await.is_err()
    }

    /// Adds what would become of the calls of the `shared` upstreams. The deploy may have no right to request this forecast by
    /// their names.
    fn add_forecast(&self, shared: &[Selector], response: &mut LeaseResponse) {
        let mut drained = BTreeMap::<&ServiceName, Vec<InstanceId>>::new();
        for Selector { name, instance } in shared {
            let instance = instance.clone().unwrap_or_default().as_str().to_owned();
            drained
                .entry(name)
                .or_default()
                .push(InstanceId { node_id: self.local.id.to_string(), instance });
        }
        for (name, instances) in drained {
            response.shared_forecasts.push(self.router.check_drain(name, &instances, &[]));
        }
    }
}
