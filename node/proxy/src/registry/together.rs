//! The instances of a service that are healthy together, each named `NODE` or `NODE/INSTANCE`.
//!
//! The registry tells an upstream which other instances are healthy. The upstream's checks decide which of them it has stayed
//! healthy beside, and that goes into the record of a service with `one_active`.

use super::{LocalService, Process, Registry};
use p2p_config::InstanceName;
use p2p_gossip::record::MAX_HEALTHY_TOGETHER;
use p2p_proto::v1::{ServiceRecord, ServiceState};
use p2p_types::{NodeId, ServiceName};
use std::collections::BTreeSet;

fn instance_name(node: &NodeId, instance: &str) -> String {
    if instance.is_empty() { node.to_string() } else { format!("{node}/{instance}") }
}

/// The instances in the `record` of `node` that pass their checks, and are not drained.
fn healthy_in(node: &NodeId, record: &ServiceRecord) -> Vec<String> {
    if record.instances.is_empty() && record.state() == ServiceState::Serving {
        return vec![node.to_string()];
    }
    let healthy = record.instances.iter().filter(|instance| instance.state() == ServiceState::Serving);
    healthy.take(MAX_HEALTHY_TOGETHER).map(|instance| instance_name(node, &instance.name)).collect()
}

/// Those of the `processes` that have stayed healthy beside other instances, and these instances, sorted.
fn together<'a>(processes: impl Iterator<Item = &'a Process>) -> Vec<String> {
    let mut names = BTreeSet::new();
    for process in processes.filter(|process| !process.healthy_beside.is_empty()) {
        names.insert(instance_name(&process.endpoint.node, process.offer.instance.as_str()));
        names.extend(process.healthy_beside.iter().cloned());
    }
    names.into_iter().take(MAX_HEALTHY_TOGETHER).collect()
}

impl LocalService {
    /// The value of [`ServiceRecord::healthy_together`].
    pub(super) fn healthy_together(&self) -> Vec<String> {
        together(self.processes.iter().map(|process| &**process).filter(|process| process.offer.one_active))
    }
}

impl Registry {
    /// The healthy instances of `service` besides this node's `instance`, as many as fit into a record together with it. Only
    /// providers that could get calls count. Reads no record of another service.
    pub(crate) fn other_healthy_instances(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
    ) -> BTreeSet<String> {
        const OTHERS_MAX: usize = MAX_HEALTHY_TOGETHER - 1;
        if self.is_excluded(&self.node, service.as_str()) {
            return BTreeSet::new();
        }
        let upkeep = self.upkeep();
        let mut healthy = Vec::new();
        for process in upkeep.inputs.local.get(service).into_iter().flat_map(|local| &local.processes) {
            if process.offer.instance != *instance && process.state == ServiceState::Serving {
                healthy.push(instance_name(&self.node, process.offer.instance.as_str()));
            }
        }
        for node in upkeep.members_publishing(service) {
            if healthy.len() >= OTHERS_MAX {
                break;
            }
            let Some(member) = upkeep.inputs.view.members.get(node) else { continue };
            let Some(record) = member.records.services.get(service) else { continue };
            // This node names the service exactly, and so outranks every pattern.
            let is_outranked = !record.pattern.is_empty();
            if member.may_serve() && !is_outranked && !self.is_excluded(node, service.as_str()) {
                healthy.extend(healthy_in(node, record));
            }
        }
        healthy.into_iter().take(OTHERS_MAX).collect()
    }

    /// This node's services without `one_active` whose health URL used to pass on one instance at a time, each with the instances
    /// on which it passes now.
    pub fn unexpected_overlaps(&self) -> Vec<(ServiceName, Vec<String>)> {
        let local = self.local();
        let mut overlaps = Vec::new();
        for (name, service) in local.iter() {
            let processes = service.processes.iter().map(|process| &**process);
            let instances = together(processes.filter(|process| !process.offer.one_active));
            if !instances.is_empty() {
                overlaps.push((name.clone(), instances));
            }
        }
        overlaps
    }
}
