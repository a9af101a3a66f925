//! The methods that a command names, and the protocol of their service.

use super::check::CLUSTER_TIMEOUT;
use crate::{commands::listeners, session::Session};
use p2p_proto::v1::ServiceInfo;
use p2p_types::{Protocol, scope::MethodGlob};
use p2pctl_edit::policy::Methods;

/// Parses an argument. A bare service means all its methods.
pub(super) fn parse(text: &str) -> Result<MethodGlob, &'static str> {
    let glob = if text.contains(['/', '*']) { text.parse() } else { format!("{text}/*").parse() };
    glob.map_err(|_| "expected SERVICE, SERVICE/METHOD, or a pattern such as 'shop.*'")
}

pub(crate) fn all() -> MethodGlob {
    "*".parse().expect("a valid glob")
}

/// The name of the service of `glob`; `None` for a pattern.
pub(super) fn service(glob: &MethodGlob) -> Option<String> {
    glob.to_string().split_once('/').map(|(service, _)| service.to_owned())
}

/// `glob` with the protocol that its service has among `services`.
pub(super) fn with_protocol(services: &[ServiceInfo], glob: &MethodGlob) -> Methods {
    Methods {
        glob: glob.clone(),
        protocol: service(glob).and_then(|name| listeners::protocol_of(services, &name)),
    }
}

/// The protocol of the service; `None` unless a cluster can be reached that has the service.
pub(super) async fn registered_protocol(glob: &MethodGlob, session: &Session<'_>) -> Option<Protocol> {
    with_protocol(&registered(session).await?, glob).protocol
}

/// The services, if a cluster can be reached.
pub(super) async fn registered(session: &Session<'_>) -> Option<Vec<ServiceInfo>> {
    let list = async { session.connect().await.ok()?.list_services().await.ok() };
    tokio::time::timeout(CLUSTER_TIMEOUT, list).await.ok()?
}
