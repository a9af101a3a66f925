//! What the records and the view say about the instances of a service.

use super::Absence;
use crate::registry::precedence::Published;
use p2p_balancer::active::{Choice, InstanceId, Observation, Status};
use p2p_gossip::engine::View;
use p2p_proto::v1::{LeasePhase, MemberState, ServiceRecord, ServiceState};
use p2p_types::NodeId;
use std::collections::BTreeMap;

/// What this node knows of the nodes of the cluster.
pub(super) struct Members<'a> {
    pub(super) here: &'a NodeId,
    pub(super) view: &'a View,
    pub(super) absences: &'a BTreeMap<NodeId, Absence>,
}

impl Members<'_> {
    /// The instances in the `winners` of a service, and those that its `choice` names.
    pub(super) fn observe(&self, winners: &[Published<'_>], choice: Option<&Choice>) -> Observation {
        let mut observation = Observation::default();
        for &(node, record) in winners {
            for (name, state) in instances(record) {
                let instance = InstanceId { node: node.clone(), name: name.to_owned() };
                observation.statuses.insert(instance, self.status(node, published_status(record, state)));
            }
        }
        let Some(choice) = choice else { return observation };
        for instance in choice.rivals.iter().chain([&choice.active]) {
            if !observation.statuses.contains_key(instance) {
                observation.statuses.insert(instance.clone(), self.status(&instance.node, Status::Withdrawn));
            }
        }
        for (_, record) in winners.iter().filter(|(node, _)| **node == choice.active.node) {
            for instance in observation.statuses.keys() {
                if record.healthy_together.contains(&instance.to_string()) {
                    observation.healthy_together.insert(instance.clone());
                }
            }
        }
        observation
    }

    /// The status of an instance at `node`, whose records give it the status `published`.
    fn status(&self, node: &NodeId, published: Status) -> Status {
        if node == self.here {
            return published;
        }
        let Some(member) = self.view.members.get(node) else {
            return match self.absences.get(node) {
                Some(Absence::Down) => Status::Away,
                Some(Absence::Dismissed) => Status::Withdrawn,
                None => Status::Unknown,
            };
        };
        if member.evicted {
            return Status::Withdrawn;
        }
        if member.may_serve() {
            return published;
        }
        if !matches!(member.state, MemberState::Down | MemberState::Left) {
            // It runs, but its records are from an earlier start.
            return Status::Unknown;
        }
        // A drain outlasts the stop of its node. A forgotten node has no records of services.
        if published == Status::Withdrawn { Status::Withdrawn } else { Status::Away }
    }
}

/// The name and state of each instance of `record`.
pub(super) fn instances(record: &ServiceRecord) -> Vec<(&str, ServiceState)> {
    if record.instances.is_empty() {
        return vec![("", record.state())];
    }
    record.instances.iter().map(|instance| (instance.name.as_str(), instance.state())).collect()
}

/// The status of an instance that has `state` in `record`.
fn published_status(record: &ServiceRecord, state: ServiceState) -> Status {
    // A record does not say which instance a lease is for. So during a deploy, no drain at that node counts as an operator's.
    let is_deploying =
        record.leases.iter().any(|lease| matches!(lease.phase(), LeasePhase::Draining | LeasePhase::Failed));
    match state {
        ServiceState::Serving => Status::Healthy,
        ServiceState::Draining if is_deploying => Status::Deploying,
        ServiceState::Draining | ServiceState::Disabled => Status::Withdrawn,
        ServiceState::NotServing | ServiceState::Excluded | ServiceState::Unspecified => Status::Failing,
    }
}
