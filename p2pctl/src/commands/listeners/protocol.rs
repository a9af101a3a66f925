//! Determines the protocol of a new listener's service.

use super::protocol_of;
use crate::{error::Failure, session::Session};
use p2p_client::Connection;
use p2p_proto::v1::ServiceInfo;
use p2p_types::{Protocol, suggest::nearest};
use std::time::{Duration, Instant};

/// The interval between lookups of a service that was registered elsewhere a moment ago.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The protocol of the providers of `name`, or the `fallback` if there is no provider. Without a fallback, this waits for a
/// provider. Fails if the result differs from the `given` protocol.
pub(crate) async fn await_protocol(
    name: &str,
    given: Option<Protocol>,
    fallback: Option<Protocol>,
    connection: &Connection,
    session: &Session<'_>,
) -> Result<Protocol, Failure> {
    let started = Instant::now();
    loop {
        let services = session.response(connection.list_services()).await?;
        if let Some(protocol) = protocol_of(&services, name).or(fallback) {
            if given.is_some_and(|given| given != protocol) {
                return Err(Failure::usage(format!("{name} speaks {}; omit --protocol", protocol.as_str())));
            }
            return Ok(protocol);
        }
        if started.elapsed() >= session.global().timeout {
            return Err(not_provided(name, &services));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Suggests the same name in a namespace, or else a similar name.
fn not_provided(name: &str, services: &[ServiceInfo]) -> Failure {
    let names: Vec<&str> = services.iter().map(|service| service.name.as_str()).collect();
    let in_namespace = names.iter().copied().find(|candidate| candidate.ends_with(&format!(".{name}")));
    let suggestion = match in_namespace.or_else(|| nearest(name, names.iter().copied())) {
        Some(similar) => format!("Did you mean {similar}? "),
        None => String::new(),
    };
    Failure::not_found(format!("no node provides {name}"))
        .hint(&format!("{suggestion}To add the listener first, pass --protocol tcp, http or grpc"))
}
