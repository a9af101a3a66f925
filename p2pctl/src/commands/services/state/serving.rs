//! What `enable` waits for: a health check that passes, and other nodes that know of it.

use super::{Controlled, LOOK, is_served};
use crate::{
    error::Failure,
    output::{Output, printable},
    session::{Session, may_pass},
};
use futures_util::future::join_all;
use p2p_client::CallError;
use p2p_node::config::{format_duration, service::HEALTH_INTERVAL};
use p2p_proto::v1::{MemberState, ServiceInfo, ServiceState, UpstreamInfo};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How many other nodes are asked. In a larger cluster they are a sample, which fits the default rate limit.
const NODES_MAX: usize = 16;
/// Timeout of a request to another node.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// The polling interval while the change spreads.
const SPREAD_POLL: Duration = Duration::from_millis(200);
/// For how long an older node may report the previous process's health. It does not tell its interval, so this assumes the default.
const STALE_HEALTH: Duration = HEALTH_INTERVAL.saturating_add(Duration::from_secs(1));

/// Waits at most `wait` until the enabled instances get calls, and leaves their latest state in `service`.
pub(in crate::commands::services) async fn until_serving(
    enabled: &Controlled<'_>,
    service: &mut ServiceInfo,
    wait: Duration,
    session: &Session<'_>,
    output: &Output,
) -> Result<(), Failure> {
    let mut progress = Progress { enabled, service, obstacle: String::new() };
    let steps = async {
        loop {
            let attempt = async {
                progress.until_healthy().await?;
                progress.until_known(output).await
            };
            match attempt.await {
                Err(error) if may_pass(&error) => progress.obstacle = error.to_string(),
                result => return result.map_err(|error| session.call_failure(&error)),
            }
            sleep(LOOK).await;
        }
    };
    let result = timeout(wait, steps).await;
    result.unwrap_or_else(|_elapsed| {
        Err(Failure::timed_out(printable(&format!(
            "{} is enabled, but not ready after {}: {}",
            enabled.target,
            format_duration(wait),
            progress.obstacle
        ))))
    })
}

/// Why `upstream` is not ready, once it has `waited` this long since it was enabled; `None` if it is.
fn obstacle(upstream: &UpstreamInfo, service: &ServiceInfo, waited: Duration) -> Option<String> {
    let problem = &upstream.problem;
    if upstream.state() != ServiceState::Serving {
        return Some(format!("it is {} again", upstream.state().word()));
    }
    if upstream.standby && upstream.checked {
        let why = standby_obstacle(upstream, service)?;
        return Some(format!("{problem}, and {why}"));
    }
    if !upstream.healthy {
        return Some(if upstream.advice.is_empty() {
            problem.clone()
        } else {
            format!("{problem} ({})", upstream.advice)
        });
    }
    let check_time = STALE_HEALTH.saturating_add(Duration::from_millis(upstream.health_timeout_ms));
    if !upstream.checked && waited < check_time {
        return Some("its node has not checked it again yet".to_owned());
    }
    None
}

/// Why a standby that declines its check is not ready, if it is not.
fn standby_obstacle(standby: &UpstreamInfo, service: &ServiceInfo) -> Option<&'static str> {
    if !standby.standby_accepts {
        return Some("its node has not seen its port accept a connection");
    }
    if is_served(service) { None } else { Some("no other instance serves") }
}

struct Progress<'a> {
    enabled: &'a Controlled<'a>,
    service: &'a mut ServiceInfo,
    /// What is being waited for.
    obstacle: String,
}

impl Progress<'_> {
    /// Polls the node until every instance of the target is ready.
    async fn until_healthy(&mut self) -> Result<(), CallError> {
        let started = Instant::now();
        loop {
            let mut upstreams = self.enabled.target.upstreams(self.service);
            let obstacle = upstreams.find_map(|upstream| obstacle(upstream, self.service, started.elapsed()));
            drop(upstreams);
            let Some(obstacle) = obstacle else { return Ok(()) };
            self.obstacle = obstacle;
            sleep(LOOK).await;
            *self.service = self.enabled.look().await?;
        }
    }

    /// Polls up to [`NODES_MAX`] other nodes until each knows that the instances serve. The requests go through the connected
    /// node, and so reach nodes behind NAT.
    async fn until_known(&mut self, output: &Output) -> Result<(), CallError> {
        "other nodes have not been asked yet".clone_into(&mut self.obstacle);
        let connection = &self.enabled.connection;
        let provider = match self.enabled.node {
            Some(node) => node.to_string(),
            None => connection.cluster_status().await?.node_id,
        };
        let members = connection.list_nodes().await?;
        let alive = members.iter().filter(|member| member.state() == MemberState::Alive);
        let mut nodes: Vec<_> = alive.map(|it| it.node_id.as_str()).filter(|it| *it != provider).collect();
        // The other providers first: they are drained next.
        nodes.sort_by_key(|node| !self.service.providers.iter().any(|it| it.node_id == *node));
        nodes.truncate(NODES_MAX);
        while !nodes.is_empty() {
            self.obstacle = format!("it is not yet known to serve at {}", nodes.join(", "));
            sleep(SPREAD_POLL).await;
            let responses = join_all(nodes.iter().map(|node| self.is_known_at(node, &provider))).await;
            for (node, response) in std::mem::take(&mut nodes).into_iter().zip(responses) {
                match response {
                    Ok(true) => {}
                    Ok(false) => nodes.push(node),
                    // One broken node must not stop every deployment.
                    Err(error) => output.note(&printable(&format!("{node} could not be asked: {error}"))),
                }
            }
        }
        Ok(())
    }

    /// Whether `node` knows that each healthy instance of the target serves at `provider`.
    async fn is_known_at(&self, node: &str, provider: &str) -> Result<bool, CallError> {
        let services = self.enabled.connection.with_timeout(NODE_TIMEOUT).list_services_at(node).await?;
        let mut serving = Vec::new();
        for service in services.iter().filter(|it| it.name == self.service.name) {
            for known in &service.providers {
                if known.node_id == provider && known.state() == ServiceState::Serving {
                    serving.push(&known.instance);
                }
            }
        }
        let mut healthy = self.enabled.target.upstreams(self.service).filter(|upstream| upstream.healthy);
        Ok(healthy.all(|upstream| serving.contains(&&upstream.instance)))
    }
}
