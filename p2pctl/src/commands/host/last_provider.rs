//! The services that would have no provider without this host.

use super::{certificates, settings::Settings};
use p2p_client::Connection;
use p2p_identity::IdentityFiles;
use p2p_proto::v1::{ServiceInfo, ServiceState};

/// A warning that names the services that only this host serves. A node that does not respond serves nothing, so there is no
/// warning for it.
pub(super) async fn warning(settings: &Settings, files: &IdentityFiles) -> Option<String> {
    let options = certificates::connect_as_node(settings, files).ok()?;
    let connection = Connection::connect(&options).await.ok()?;
    let services = connection.list_services().await.ok()?;
    let node = settings.config.node_id.as_str();
    let only_here = services.iter().filter(|service| is_served_only_at(node, service));
    let names: Vec<&str> = only_here.map(|service| service.name.as_str()).collect();
    if names.is_empty() {
        return None;
    }
    Some(format!("no other host serves {}; those calls fail once this host has left", names.join(", ")))
}

/// Whether `node` has an instance of `service` that is neither drained nor disabled, and no other node has a serving instance.
fn is_served_only_at(node: &str, service: &ServiceInfo) -> bool {
    let (own, others): (Vec<_>, Vec<_>) =
        service.providers.iter().partition(|provider| provider.node_id == node);
    let is_in_service = own
        .iter()
        .any(|provider| matches!(provider.state(), ServiceState::Serving | ServiceState::NotServing));
    is_in_service && !others.iter().any(|provider| provider.state() == ServiceState::Serving)
}
