//! What `enable` and `deploy` wait for: the health check passes, and the other nodes know that the instance serves.
//!
//! A *standby*, such as a database's replica, fails its health check on purpose. It counts as ready if its port accepts
//! connections and another instance serves.

use super::{POLL_INTERVAL, WatchedServices, is_served};
use crate::{
    commands::services::with_instance,
    error::Failure,
    output::{Output, printable},
    session::{Session, is_transient},
};
use futures_util::future::join_all;
use p2p_client::CallError;
use p2p_config::format_duration;
use p2p_proto::v1::{MemberState, ServiceInfo, ServiceState, UpstreamInfo};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How many other nodes are polled. In a larger cluster they are a sample, which fits the default rate limit.
const NODES_MAX: usize = 16;
/// Timeout of a request to another node.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// The polling interval while the change spreads.
const SPREAD_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits until the `enabled` instances get calls. Times out `wait` after `started_at`.
pub(in crate::commands::services) async fn until_serving(
    enabled: &mut WatchedServices<'_>,
    started_at: Instant,
    wait: Duration,
    session: &Session<'_>,
    output: &Output,
) -> Result<(), Failure> {
    let mut readiness = ReadinessWait { subject: enabled.names(), enabled, unready_reason: String::new() };
    let steps = async {
        loop {
            let attempt = async {
                readiness.until_healthy().await?;
                readiness.until_known(output).await
            };
            match attempt.await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) if is_transient(&error) => readiness.unready_reason = error.to_string(),
                Err(error) => return Err(session.call_failure(&error)),
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let result = timeout(wait.saturating_sub(started_at.elapsed()), steps).await;
    result.unwrap_or_else(|_elapsed| {
        Err(Failure::timed_out(printable(&format!(
            "{} is enabled, but not ready after {}: {}",
            readiness.subject,
            format_duration(wait),
            readiness.unready_reason
        ))))
    })
}

/// Why `upstream` is not ready, judged by its state and its last health check; `None` if it is ready.
pub(in crate::commands::services) fn unready_reason(
    upstream: &UpstreamInfo,
    service: &ServiceInfo,
) -> Option<String> {
    let problem = &upstream.problem;
    if upstream.state() != ServiceState::Serving {
        return Some(format!("it is {} again", upstream.state().as_str()));
    }
    if upstream.standby && upstream.checked {
        let reason = standby_unready_reason(upstream, service)?;
        return Some(format!("{problem}, and {reason}"));
    }
    if !upstream.healthy {
        return Some(if upstream.advice.is_empty() {
            problem.clone()
        } else {
            format!("{problem} ({})", upstream.advice)
        });
    }
    None
}

/// Why a standby, which fails its health check on purpose, is not ready; `None` if it is ready.
fn standby_unready_reason(standby: &UpstreamInfo, service: &ServiceInfo) -> Option<&'static str> {
    if !standby.standby_accepts {
        return Some("its node has not seen its port accept a connection");
    }
    if is_served(service) { None } else { Some("no other instance serves") }
}

/// An instance that is not ready.
struct UnreadyInstance {
    name: String,
    reason: String,
}

/// A wait for instances to become ready. Records what it is waiting for, which the message of a timeout needs.
struct ReadinessWait<'a, 'c> {
    enabled: &'a mut WatchedServices<'c>,
    /// The instances that are not ready.
    subject: String,
    /// Why those instances are not ready.
    unready_reason: String,
}

impl ReadinessWait<'_, '_> {
    /// Polls the node until every instance is ready.
    async fn until_healthy(&mut self) -> Result<(), CallError> {
        while let Some(unready) = self.first_unready() {
            self.subject = unready.name;
            self.unready_reason = unready.reason;
            sleep(POLL_INTERVAL).await;
            self.enabled.refresh().await?;
        }
        Ok(())
    }

    fn first_unready(&self) -> Option<UnreadyInstance> {
        if let Some(target) = self.enabled.missing_target() {
            return Some(UnreadyInstance {
                name: target.to_string(),
                reason: "it is not registered".to_owned(),
            });
        }
        for (upstream, service) in self.enabled.upstreams() {
            let name = with_instance(&service.name, &upstream.instance);
            if let Some(reason) = unready_reason(upstream, service) {
                return Some(UnreadyInstance { name, reason });
            }
            if !upstream.checked {
                return Some(UnreadyInstance {
                    name,
                    reason: "its node has not checked it again yet".to_owned(),
                });
            }
        }
        None
    }

    /// Polls up to [`NODES_MAX`] other nodes until each knows that the instances serve. The requests go through the connected
    /// node, and so reach nodes behind NAT. Returns false if an instance is no longer ready.
    async fn until_known(&mut self, output: &Output) -> Result<bool, CallError> {
        "other nodes have not been asked yet".clone_into(&mut self.unready_reason);
        let connection = self.enabled.connection();
        let provider = match self.enabled.node() {
            Some(node) => node.to_string(),
            None => connection.cluster_status().await?.node_id,
        };
        let members = connection.list_nodes().await?;
        let alive = members.iter().filter(|member| member.state() == MemberState::Alive);
        let mut nodes: Vec<_> =
            alive.map(|member| member.node_id.as_str()).filter(|node| *node != provider).collect();
        // The other providers first: they are drained next.
        let providers: Vec<_> = self.enabled.services.iter().flat_map(|service| &service.providers).collect();
        nodes.sort_by_key(|node| !providers.iter().any(|provider| provider.node_id == *node));
        nodes.truncate(NODES_MAX);
        while !nodes.is_empty() {
            self.unready_reason = format!("it is not yet known to serve at {}", nodes.join(", "));
            sleep(SPREAD_POLL_INTERVAL).await;
            let responses = join_all(nodes.iter().map(|node| self.is_known_at(node, &provider))).await;
            for (node, response) in std::mem::take(&mut nodes).into_iter().zip(responses) {
                match response {
                    Ok(true) => {}
                    Ok(false) => nodes.push(node),
                    // One broken node must not stop every deployment.
                    Err(error) => output.note(&printable(&format!("{node} could not be asked: {error}"))),
                }
            }
            // No node will list an instance that has crashed meanwhile.
            if !nodes.is_empty() {
                self.enabled.refresh().await?;
                if self.first_unready().is_some() {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Whether `node` knows that each healthy instance serves at `provider`.
    async fn is_known_at(&self, node: &str, provider: &str) -> Result<bool, CallError> {
        let connection = self.enabled.connection().with_timeout(NODE_TIMEOUT);
        let services = connection.list_services_at(node).await?;
        let mut serving = Vec::new();
        for service in &services {
            for known in &service.providers {
                // An excluded instance never gets calls, so there is nothing more to wait for.
                let is_enabled = matches!(known.state(), ServiceState::Serving | ServiceState::Excluded);
                if known.node_id == provider && is_enabled {
                    serving.push((&service.name, &known.instance));
                }
            }
        }
        let mut healthy = self.enabled.upstreams().into_iter().filter(|(upstream, _)| upstream.healthy);
        Ok(healthy.all(|(upstream, service)| serving.contains(&(&service.name, &upstream.instance))))
    }
}
