//! Instances of TCP services whose port was closed at their last check.
//!
//! Such a server may have started since, so a connection tries it instead of failing: no byte has been read, and the client
//! would see a reset either way. For every other purpose, it is no provider.

use super::{
    Endpoint, LocalProvider, LocalService, Method, Table,
    table::{BuildContext, RemoteService},
};
use crate::endpoint::Transport;
use p2p_types::{Protocol, ServiceName};
use std::sync::Arc;

impl Table {
    /// Gives each TCP service the endpoints whose port was closed, this node's first.
    pub(super) fn add_closed_ports(
        &mut self,
        local: &[&LocalService],
        remote: &[&RemoteService<'_>],
        context: &BuildContext<'_>,
    ) {
        for service in local {
            self.add_to_tcp_method(&service.name, service.closed_ports().cloned().collect());
        }
        for remote in remote.iter().filter(|remote| remote.record.port_closed) {
            let Some(address) = remote.address() else { continue };
            let endpoint = Endpoint::new(remote.node.clone(), address);
            let endpoint =
                endpoint.with_service(Some(remote.name.clone()), context.metrics.ejections.clone());
            self.add_to_tcp_method(remote.name, vec![Arc::new(endpoint)]);
        }
    }

    /// Adds `endpoints` to the closed ports of the method by which connections reach the TCP `service`.
    fn add_to_tcp_method(&mut self, service: &ServiceName, endpoints: Vec<Arc<Endpoint>>) {
        if !endpoints.is_empty()
            && let Some(method) =
                self.methods.get_mut(format!("/{service}/{}", Protocol::TCP_METHOD).as_str())
        {
            Arc::make_mut(method).closed_ports.extend(endpoints);
        }
    }
}

impl LocalService {
    /// The endpoints of its instances whose port was closed. The list is empty while another instance takes calls, even a
    /// draining instance: the provider would hand a forwarded connection to that instance instead.
    pub(super) fn closed_ports(&self) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.processes
            .iter()
            .filter(|process| process.port_closed && !self.takes_calls())
            .map(|process| &process.endpoint)
    }
}

impl Method {
    /// This method with the instances whose port was closed instead of its providers, if it has any.
    #[cold]
    pub(crate) fn at_closed_ports(&self) -> Option<Self> {
        let first = self.closed_ports.first()?;
        let local = match &first.transport {
            Transport::Upstream(_) => Some(LocalProvider::Upstreams),
            Transport::Peer => None,
        };
        // `instances` are the endpoints at this node, and `providers` are other nodes.
        let (instances, providers): (Vec<_>, Vec<_>) =
            self.closed_ports.iter().cloned().partition(|endpoint| endpoint.upstream().is_some());
        Some(Self {
            local,
            instances: Arc::new(instances),
            providers: Arc::new(providers),
            protocol: self.protocol,
            tries_closed_ports: true,
            active: self.active.clone(),
            ..Self::new(self.info.clone(), self.access, self.metrics.clone())
        })
    }
}
