//! `RegistryService.Lease` at the node that it concerns: adds what gossip knows of other deploys, and describes the result.
//!
//! A *lease* drains processes only while its deploy renews it. Deploys of one service take turns, so each node publishes its
//! leases. *Shared* upstreams are those that the deploy does not name, but that have the same process, and so are drained, too.

use super::{UserServices, invalid, selector};
use crate::{local_node::LocalNode, rpc::permit::Permitted};
use p2p_auth::Auth;
use p2p_proto::v1::{DeployLease, InstanceId, LeasePhase, LeaseRequest, LeaseResponse, RivalLease};
use p2p_proxy::{
    router::Router,
    upstream::{Competitors, Deploy, LeaseCoverage, LeaseState, Selector},
};
use p2p_transport::error::Fault;
use p2p_types::{NodeId, ServiceName};
use std::{collections::BTreeMap, sync::Arc};

/// The maximum number of other deploys in a response.
const COMPETING_LEASES_MAX: usize = 16;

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
        let deploy = Deploy { id: request.id, selectors, actor };

        let leases = self.services.upstreams.leases();
        let covered = leases.covered(&deploy);
        let others = OtherHosts::find(&self.local, &self.auth, &covered);
        let mut competing: Vec<_> =
            covered.competing_leases.iter().map(|lease| (self.local.id.clone(), *lease)).collect();
        competing.extend(others.leases);
        let competition = Competitors {
            leases: competing.iter().map(|(_, lease)| *lease).collect(),
            is_sole_host: !others.exist,
        };
        let state = leases.perform(&deploy, request.action(), &competition).await?;
        if state.lease.is_some() && !request.watch_results.is_empty() {
            self.services.upstreams.record_watch(&deploy.selectors, &request.watch_results).await?;
        }

        let mut services = self.services.list();
        services.retain(|service| covered.services.iter().any(|name| name.as_str() == service.name));
        let mut response = LeaseResponse {
            phase: state.lease.map_or(LeasePhase::Unspecified, |lease| lease.phase()).into(),
            is_new: state.is_new,
            has_turn: state.has_turn,
            rivals: relevant_leases(competing, &state),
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

/// The other providers of a lease's services.
#[derive(Default)]
struct OtherHosts {
    exist: bool,
    leases: Vec<(NodeId, DeployLease)>,
}

impl OtherHosts {
    /// Skips members that are gone, since they cannot end their lease, and members that the policy excludes, since they must not
    /// hold up deploys.
    fn find(local: &LocalNode, auth: &Auth, covered: &LeaseCoverage) -> Self {
        let policy = auth.cluster_policy().policy().cloned().unwrap_or_default();
        let view = local.view();
        let mut others = Self::default();
        for (node, member) in &view.members {
            if *node == local.id || !member.may_serve() {
                continue;
            }
            for name in &covered.services {
                if let Some(record) = member.records.services.get(name)
                    && policy.excludes(node, name.as_str()).is_none()
                {
                    others.exist = true;
                    others.leases.extend(record.leases.iter().map(|lease| (node.clone(), *lease)));
                }
            }
        }
        others.leases.sort_by_key(|(_, lease)| lease.id);
        others.leases.dedup();
        others
    }
}

/// The `competing` leases for which the deploy has to wait, and the failed leases. The leases in the latest phase come first.
fn relevant_leases(mut competing: Vec<(NodeId, DeployLease)>, state: &LeaseState) -> Vec<RivalLease> {
    competing.retain(|(_, lease)| lease.phase() == LeasePhase::Failed || state.waits_for(lease));
    competing.sort_by_key(|(_, lease)| (std::cmp::Reverse(lease.phase()), lease.ticket, lease.id));
    competing.truncate(COMPETING_LEASES_MAX);
    competing
        .into_iter()
        .map(|(node, lease)| RivalLease { node_id: node.to_string(), lease: Some(lease) })
        .collect()
}
