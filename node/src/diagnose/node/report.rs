//! The findings about this node that only it can make. The node reports them with its statistics.

use super::policy::PolicyChecks;
use crate::{
    diagnose::cluster::{self as findings, FindingKind},
    local_node::LocalNode,
    rpc::cluster,
};
use p2p_auth::Auth;
use p2p_config::RunningConfig;
use p2p_gossip::engine::View;
use p2p_proto::v1::Finding;
use p2p_proxy::insight::Insight;
use p2p_types::ServiceName;
use std::sync::Arc;

/// This node's report about itself.
#[derive(Debug)]
pub(crate) struct OwnReport {
    pub local: LocalNode,
    pub auth: Arc<Auth>,
    pub insight: Arc<Insight>,
    pub running: RunningConfig,
    pub policy: PolicyChecks,
}

impl OwnReport {
    /// The findings of the report.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let here = self.local.id.as_str();
        let view = self.local.view();
        let impaired = |problem: cluster::OwnProblem| {
            let impact = "calls that enter or end there may fail";
            FindingKind::NodeImpaired.finding(here, problem.description, impact, problem.fix.to_owned())
        };
        let mut own_findings: Vec<_> =
            cluster::own_problems(&self.local, &self.auth, &view).into_iter().map(impaired).collect();
        if let Some(refused) = self.insight.refused_connections().get() {
            own_findings.push(findings::of_refused_connections(here, refused));
        }
        for (service, instances) in self.policy.registry.unexpected_overlaps() {
            own_findings.push(findings::of_unexpected_overlap(here, service.as_str(), &instances));
        }
        for (service, reason) in self.policy.registry.refused_rivals() {
            own_findings.push(findings::of_refused_rival(here, service.as_str(), reason));
        }
        own_findings.extend(self.policy.findings());
        own_findings.extend(self.listener_findings(&view));
        findings::reported_by(here, &own_findings)
    }

    /// What is wrong with this node's listeners, the most urgent first.
    fn listener_findings(&self, view: &View) -> Vec<Finding> {
        let here = self.local.id.as_str();
        let members = view.members.values().filter(|member| !member.evicted);
        let known_services =
            members.flat_map(|member| member.records.services.keys()).map(ServiceName::as_str);
        // The services of an absent member still exist, so a listener that names one is not misspelt.
        let absent = self.local.gossip.expected_members().absent();
        let known_services =
            known_services.chain(absent.values().flat_map(|member| &member.services).map(String::as_str));
        let listeners = self.running.listeners();

        let mut own_findings = Vec::new();
        for declared in self.running.declared() {
            let Some(problem) = &declared.problem else { continue };
            let listener = &declared.listener;
            own_findings.push(findings::of_unopened_listener(
                here,
                &listener.label(),
                &listener.target(),
                problem,
            ));
        }
        let host = self.running.host_status();
        if let Some(reason) = &host.names_problem
            && !host.is_address_only
        {
            own_findings.push(findings::of_broken_names(here, reason));
        }
        if let Some(reason) = &host.loopback_reason {
            own_findings.push(findings::of_names_on_loopback(here, reason));
        }
        if let Some(name) = &host.busy_name {
            own_findings.push(findings::of_busy_name(here, name.as_str()));
        }
        for listener in listeners.iter() {
            let listen = &listener.label();
            let service = listener.service.as_ref().map(|_| listener.target());
            if let Some(activity) = self.insight.listener(listener.listen) {
                if let Some(dropped) = activity.recently_dropped() {
                    own_findings.push(findings::of_dropped_data(
                        here,
                        listen,
                        &listener.target(),
                        dropped,
                        host.table_problem.as_deref(),
                    ));
                }
                if let Some(reason) = activity.reason_for_refusing_all() {
                    own_findings.push(findings::of_refusing_listener(
                        here,
                        listen,
                        service.as_deref(),
                        &reason,
                    ));
                }
            }
            if let Some(service) = &service {
                own_findings.extend(findings::of_listener(here, listen, service, known_services.clone()));
            }
        }
        // Kinds are ordered by urgency.
        own_findings.sort_by_key(|finding| FindingKind::named(&finding.check));
        own_findings
    }
}
