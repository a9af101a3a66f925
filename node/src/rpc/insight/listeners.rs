//! This node's listeners, each with the providers that it leads to.

use crate::rpc::services::UserServices;
use p2p_config::{HostStatus, Listener, RunningConfig, declared::DeclaredListener};
use p2p_proto::v1::{ListenerInfo, ServiceInfo, ServiceState};
use p2p_proxy::insight::Insight;
use p2p_types::{Protocol, ServiceName};
use std::{collections::BTreeSet, sync::Arc};

/// The maximum number of providers that are named for one listener.
const PROVIDERS_MAX: usize = 16;

/// Describes this node's listeners.
#[derive(Debug)]
pub(crate) struct LocalListeners {
    pub services: UserServices,
    pub running: RunningConfig,
    pub insight: Arc<Insight>,
}

impl LocalListeners {
    pub(super) fn list(&self) -> Vec<ListenerInfo> {
        let services = self.services.list();
        let host = self.running.host_status();
        let info = |listener: &Listener, problem| self.describe(listener, problem, &services, &host);
        let mut all: Vec<_> = self.running.current().listeners.iter().map(|own| info(own, None)).collect();
        for DeclaredListener { listener, problem } in self.running.declared() {
            all.push(ListenerInfo { from_policy: true, ..info(&listener, problem) });
        }
        all
    }

    /// Describes `listener`. `problem` says why it is not open.
    fn describe(
        &self,
        listener: &Listener,
        problem: Option<String>,
        services: &[ServiceInfo],
        host: &HostStatus,
    ) -> ListenerInfo {
        let reached = services.iter().filter(|service| reaches(listener, service));
        let providers: BTreeSet<_> = reached
            .flat_map(|service| &service.providers)
            .filter(|provider| provider.state() == ServiceState::Serving)
            .map(super::stats::instance_name)
            .collect();
        // A listener with a problem may share its address with another listener, which is open.
        let activity = if problem.is_none() { self.insight.listener(listener.listen) } else { None };
        let name_problem = if listener.name.is_some() { host.names_problem.as_deref() } else { None };
        let virtual_ip = if host.has_virtual_ips && problem.is_none() { listener.virtual_ip() } else { None };
        ListenerInfo {
            listen: listener.listen.to_string(),
            service: listener.service.as_ref().map(ToString::to_string).unwrap_or_default(),
            namespace: listener.namespace.as_ref().map(ToString::to_string).unwrap_or_default(),
            protocol: listener.protocol.as_str().to_owned(),
            workload: listener.workload.as_ref().map(ToString::to_string).unwrap_or_default(),
            lacks_address: crate::server::listener::lacks_address(listener),
            provider_count: providers.len() as u64,
            providers: providers.into_iter().take(PROVIDERS_MAX).collect(),
            problem: problem.unwrap_or_default(),
            name: listener.name.as_ref().map(ToString::to_string).unwrap_or_default(),
            name_problem: name_problem.unwrap_or_default().to_owned(),
            virtual_ip: virtual_ip.map(|ip| ip.to_string()).unwrap_or_default(),
            is_address_only: name_problem.is_some() && host.is_address_only,
            ..activity.map(|activity| activity.info()).unwrap_or_default()
        }
    }

    /// The listeners, once this node has tried to open the listeners in `version` of the policy.
    pub(in crate::rpc) async fn list_after_policy(&self, version: u64) -> Vec<ListenerInfo> {
        self.running.await_declared(version).await;
        self.list()
    }
}

/// Whether `listener` leads to `service`, within its namespace: to the one service that it names, or else to every user service
/// that is not TCP.
fn reaches(listener: &Listener, service: &ServiceInfo) -> bool {
    let full_name = service.name.as_str();
    let name = listener.namespace.as_ref().map_or(Some(full_name), |namespace| namespace.strip(full_name));
    let Some(name) = name else { return false };
    match &listener.service {
        Some(only) => only.as_str() == name && service.protocol == listener.protocol.as_str(),
        None => {
            service.protocol != Protocol::Tcp.as_str()
                && ServiceName::or_pattern(full_name).is_ok_and(|name| !name.is_reserved())
        }
    }
}
