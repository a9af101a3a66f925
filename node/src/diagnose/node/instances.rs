//! What this node finds wrong with instances, apart from the results of their calls.

use crate::{diagnose::cluster as findings, local_node::LocalNode, rpc::cluster};
use p2p_cluster::gossip::Gossip;
use p2p_gossip::engine::View;
use p2p_proto::v1::{MemberState, NodeInfo, ServiceInfo, ServiceProvider, ServiceState, UpstreamInfo};
use p2p_proxy::{
    registry::Registry,
    router::Router,
    stats::{EJECTED, FAILING, OVERLOADED},
};
use p2p_types::{NodeId, ServiceName, advice::declared_url, unix::unix_now};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// How long an HTTP server may take for its first response before that is a finding, as it must not be at a node's restart.
const FIRST_RESPONSE_SECONDS: i64 = 20;

/// The members, with their services as routing sees them. An unresponsive service loses its entry in `service_states`, and so is
/// listed as serving, since it gets calls as a last resort. A member that has left keeps its services only if it is expected
/// back. Whoever retires a host accepts the loss of its services, which `p2pctl leave` names before it asks.
/// A service that the policy does not let a member provide is left out.
pub(crate) fn members_as_routed(gossip: &Gossip, registry: &Registry) -> Vec<NodeInfo> {
    gossip.expected_members().with(|expected, view| {
        let mut members = cluster::listed(gossip, expected, view, |_| true);
        for member in &mut members {
            let Ok(node) = member.node_id.parse::<NodeId>() else { continue };
            if member.state() == MemberState::Left && expected.get(&node).is_none() {
                member.services.clear();
            }
            member.services.retain(|service| !registry.is_excluded(&node, service));
            let records =
                view.members.get(&node).into_iter().flat_map(|published| &published.records.services);
            for (name, _) in records.filter(|(_, record)| record.unresponsive) {
                member.service_states.remove(name.as_str());
            }
        }
        members
    })
}

/// The services that have `one_active` anywhere in `view`, each with the providers that are alive and permitted.
pub(crate) fn one_active_services<'a>(
    view: &'a View,
    registry: &Registry,
) -> BTreeMap<&'a str, findings::Providers<'a>> {
    let alive = || view.members.iter().filter(|(_, member)| member.serves() && !member.evicted);
    let records = alive().flat_map(|(_, member)| &member.records.services);
    let names: BTreeSet<&ServiceName> =
        records.filter(|(_, record)| record.one_active).map(|(name, _)| name).collect();
    let mut services = BTreeMap::new();
    for name in names {
        let mut providers = findings::Providers::new();
        for (node, member) in alive() {
            if let Some(record) = member.records.services.get(name)
                && record.pattern.is_empty()
                && !registry.is_excluded(node, name.as_str())
            {
                providers.insert(node.as_str(), record.as_ref());
            }
        }
        services.insert(name.as_str(), providers);
    }
    services
}

/// What is wrong with an instance.
#[derive(Default)]
pub(crate) struct InstanceProblem {
    /// [`FAILING`], [`EJECTED`] or [`OVERLOADED`].
    pub kind: &'static str,
    pub reason: String,
}

/// The checks of instances.
#[derive(Debug)]
pub(crate) struct InstanceChecks {
    pub local: LocalNode,
    pub registry: Arc<Registry>,
    pub router: Arc<Router>,
}

impl InstanceChecks {
    /// The upstream behind `provider`, if it is at this node.
    fn upstream_of<'a>(
        &self,
        service: &'a ServiceInfo,
        provider: &ServiceProvider,
    ) -> Option<&'a UpstreamInfo> {
        if provider.node_id != self.local.id.as_str() {
            return None;
        }
        service.upstreams.iter().find(|upstream| upstream.instance == provider.instance)
    }

    /// The upstream behind `provider`, if it is at this node and meant to serve.
    pub(crate) fn own_upstream<'a>(
        &self,
        service: &'a ServiceInfo,
        provider: &ServiceProvider,
    ) -> Option<&'a UpstreamInfo> {
        self.upstream_of(service, provider).filter(|upstream| upstream.state() == ServiceState::Serving)
    }

    /// For how long `provider` has been drained, disabled or failing, if it is at this node. A service that is registered through
    /// a pattern has no such time, since only the pattern itself can be enabled.
    pub(crate) fn state_seconds(&self, service: &ServiceInfo, provider: &ServiceProvider) -> Option<u64> {
        let upstream = self.upstream_of(service, provider)?;
        if upstream.name != service.name {
            return None;
        }
        // The time of an instance that hangs is not that of its state, which is still serving.
        if upstream.healthy && upstream.state() == ServiceState::Serving {
            return None;
        }
        let seconds = unix_now().saturating_sub(upstream.since?.seconds);
        Some(u64::try_from(seconds).unwrap_or_default())
    }

    /// What this node finds wrong with an instance, apart from the results of calls. The first problem that applies is returned.
    pub(crate) fn problem(
        &self,
        service: &ServiceInfo,
        provider: &ServiceProvider,
    ) -> Option<InstanceProblem> {
        let own = self.own_upstream(service, provider);
        if let Some(upstream) = own {
            if self.is_not_needed_yet(service, upstream) || may_be_loading(upstream) {
                return None;
            }
            if let Some(reason) = failure_reason(upstream) {
                return Some(InstanceProblem {
                    kind: FAILING,
                    reason: with_address_and_time(&reason, upstream),
                });
            }
        }
        // This node ejects another node as a whole, which proves nothing against any single instance there.
        if !provider.ejection.is_empty() && (own.is_some() || is_sole_instance(service, provider)) {
            return Some(InstanceProblem { kind: EJECTED, reason: provider.ejection.clone() });
        }
        let reason = self.overload_reason(service, provider, own)?;
        Some(InstanceProblem { kind: OVERLOADED, reason })
    }

    /// An upstream that is on standby or starting is no problem while its service has a provider.
    fn is_not_needed_yet(&self, service: &ServiceInfo, upstream: &UpstreamInfo) -> bool {
        if !upstream.standby && !upstream.starting {
            return false;
        }
        if service.state() == ServiceState::Serving {
            return true;
        }
        let members = members_as_routed(&self.local.gossip, &self.registry);
        findings::has_provider(&members, &service.name, unix_now())
    }

    /// An instance is overloaded if its upstream at this node, `own`, does not respond or sheds calls, or if calls wait too long
    /// for it.
    fn overload_reason(
        &self,
        service: &ServiceInfo,
        provider: &ServiceProvider,
        own: Option<&UpstreamInfo>,
    ) -> Option<String> {
        if let Some(upstream) = own {
            if provider.condition == "unresponsive" {
                return Some(with_address_and_time("its process does not respond", upstream));
            }
            if self.sheds_calls(service, upstream) {
                return Some(format!("it is at its limit of {} concurrent calls", upstream.max_concurrent));
            }
        }
        if self.has_lasting_queue(service, provider) {
            let here = &self.local.id;
            return Some(format!("for over a minute, calls have been waiting at {here} for its free places"));
        }
        None
    }

    /// Whether `upstream` sheds calls at its `max_concurrent`. If calls wait instead, every slot may be taken by design, and
    /// their entry nodes report when the wait has lasted too long.
    fn sheds_calls(&self, service: &ServiceInfo, upstream: &UpstreamInfo) -> bool {
        if upstream.max_concurrent == 0 || upstream.in_flight < upstream.max_concurrent {
            return false;
        }
        !ServiceName::or_pattern(&service.name).is_ok_and(|name| self.router.lets_calls_wait(&name))
    }

    /// Whether calls that have entered here have waited too long for a free slot at `provider`.
    fn has_lasting_queue(&self, service: &ServiceInfo, provider: &ServiceProvider) -> bool {
        let Ok(name) = ServiceName::or_pattern(&service.name) else { return false };
        let Ok(node) = provider.node_id.parse::<NodeId>() else { return false };
        provider.state() == ServiceState::Serving && self.router.is_overloaded(&name, &node)
    }
}

/// Whether `provider` is the only instance of `service` at its node.
fn is_sole_instance(service: &ServiceInfo, provider: &ServiceProvider) -> bool {
    service.providers.iter().filter(|other| other.node_id == provider.node_id).count() == 1
}

/// Whether `upstream` has only just begun to wait for its first response. The time includes that of a closed port before, so a
/// server that keeps crashing stays a finding.
fn may_be_loading(upstream: &UpstreamInfo) -> bool {
    let Some(since) = upstream.since else { return false };
    upstream.awaits_response && unix_now().saturating_sub(since.seconds) < FIRST_RESPONSE_SECONDS
}

/// What was `seen`, with the address of `upstream` and the time at which it began. The time is absolute, so that the text stays
/// the same while the problem lasts. Whoever may read findings may also list the upstreams.
fn with_address_and_time(seen: &str, upstream: &UpstreamInfo) -> String {
    let url = declared_url(upstream);
    let located = if seen.contains(&upstream.url) {
        seen.replace(&upstream.url, &url)
    } else {
        format!("{url}: {seen}")
    };
    match upstream.since {
        Some(since) => format!("{located}; this began at {since}"),
        None => located,
    }
}

/// An upstream is failing if it is unhealthy, hangs, or denies all logins.
fn failure_reason(upstream: &UpstreamInfo) -> Option<String> {
    if !upstream.healthy {
        if upstream.advice.is_empty() {
            return Some(upstream.problem.clone());
        }
        return Some(format!("{} ({})", upstream.problem, upstream.advice));
    }
    if upstream.hangs {
        return Some("it responds to no request, and its callers give up".to_owned());
    }
    if !upstream.login_problem.is_empty() {
        return Some(upstream.login_problem.clone());
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::Timestamp;

    #[test]
    fn a_failure_names_the_declared_address_once_and_its_beginning() {
        let upstream = UpstreamInfo {
            url: "tcp://127.0.0.1:6379".to_owned(),
            database: "redis".to_owned(),
            since: Some(Timestamp { seconds: 60, nanos: 0 }),
            ..UpstreamInfo::default()
        };
        assert_eq!(
            with_address_and_time("it does not answer", &upstream),
            "redis://127.0.0.1:6379: it does not answer; this began at 1970-01-01T00:01:00Z"
        );
        assert_eq!(
            with_address_and_time("tcp://127.0.0.1:6379 refuses connections", &upstream),
            "redis://127.0.0.1:6379 refuses connections; this began at 1970-01-01T00:01:00Z"
        );
    }
}
