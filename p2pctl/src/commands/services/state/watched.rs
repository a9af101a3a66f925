//! Follows the services of one node while they drain or start.
//!
//! `services enable` and `drain` follow one service. A deploy follows several, and reads their state through its lease, which is
//! its hold on their processes.

use super::{ControlledService, LeaseClient, POLL_INTERVAL, QUIET_PERIOD};
use crate::{
    commands::services::Target,
    error::Failure,
    session::{Session, is_transient},
};
use p2p_client::{CallError, Connection};
use p2p_proto::v1::{LeaseAction, ServiceInfo, UpstreamInfo};
use p2p_types::NodeId;
use std::time::{Duration, Instant};

/// Services of one node that change together, with the state that the node has last reported for each.
pub(in crate::commands::services) struct WatchedServices<'a> {
    source: StateSource<'a>,
    targets: Vec<Target>,
    pub(super) services: Vec<ServiceInfo>,
}

/// Where the state of the watched services comes from.
enum StateSource<'a> {
    Service(&'a ControlledService<'a>),
    Lease(&'a LeaseClient),
}

impl<'a> WatchedServices<'a> {
    pub(super) fn of_service(controlled: &'a ControlledService<'a>, service: ServiceInfo) -> Self {
        let targets = vec![controlled.target.clone()];
        Self { source: StateSource::Service(controlled), targets, services: vec![service] }
    }

    /// The `targets` among the `services` that a lease covers.
    pub(in crate::commands::services) fn of_lease(
        lease_client: &'a LeaseClient,
        targets: Vec<Target>,
        services: Vec<ServiceInfo>,
    ) -> Self {
        Self { source: StateSource::Lease(lease_client), targets, services }
    }

    /// The instances that the targets name, each with its service.
    pub(in crate::commands::services) fn upstreams(&self) -> Vec<(&UpstreamInfo, &ServiceInfo)> {
        let mut all = Vec::new();
        for target in &self.targets {
            for service in self.services.iter().filter(|service| service.name == target.name.as_str()) {
                all.extend(target.upstreams(service).map(|upstream| (upstream, service)));
            }
        }
        all
    }

    /// A target that the node no longer lists.
    pub(in crate::commands::services) fn missing_target(&self) -> Option<&Target> {
        self.targets.iter().find(|target| target.find_in(&self.services).is_none())
    }

    pub(in crate::commands::services) async fn refresh(&mut self) -> Result<(), CallError> {
        self.services = match self.source {
            StateSource::Service(controlled) => vec![controlled.fetch().await?],
            // The action `Unspecified` changes nothing, and only returns the state.
            StateSource::Lease(lease_client) => lease_client.send(LeaseAction::Unspecified).await?.services,
        };
        Ok(())
    }

    pub(super) fn connection(&self) -> &Connection {
        match self.source {
            StateSource::Service(controlled) => &controlled.connection,
            StateSource::Lease(lease_client) => &lease_client.connection,
        }
    }

    /// The member that has the services; `None` stands for the connected node.
    pub(super) fn node(&self) -> Option<&NodeId> {
        match self.source {
            StateSource::Service(controlled) => controlled.node,
            StateSource::Lease(lease_client) => Some(&lease_client.node),
        }
    }

    pub(super) fn in_flight(&self) -> u32 {
        self.upstreams().iter().map(|(upstream, _)| upstream.in_flight).sum()
    }

    pub(super) fn names(&self) -> String {
        let names: Vec<String> = self.targets.iter().map(ToString::to_string).collect();
        names.join(", ")
    }

    /// Waits until no call has been in flight for [`QUIET_PERIOD`], for at most `wait`. Returns whether all calls have finished.
    /// A single idle moment is not enough, since nodes that have not learnt of the drain may still call. A `wait` of zero returns
    /// true at once. A node that cannot be reached has the rest of `wait` to return.
    pub(in crate::commands::services) async fn wait_until_idle(
        &mut self,
        wait: Duration,
        session: &Session<'_>,
    ) -> Result<bool, Failure> {
        let started_at = Instant::now();
        let mut idle_since = Instant::now();
        while !wait.is_zero() && idle_since.elapsed() < QUIET_PERIOD {
            tokio::time::sleep(POLL_INTERVAL).await;
            // A request gets at least its usual timeout, so that the last poll before the end of `wait` does not fail.
            let request_timeout = wait.saturating_sub(started_at.elapsed()).max(session.global().timeout);
            let Ok(refreshed) = tokio::time::timeout(request_timeout, self.refresh()).await else {
                let names = self.names();
                return Err(Failure::timed_out(format!(
                    "the node did not report the calls to {names} in time"
                )));
            };
            let is_over = started_at.elapsed() >= wait;
            match refreshed {
                Ok(()) if is_over => return Ok(self.in_flight() == 0),
                Ok(()) if self.in_flight() == 0 => {}
                Ok(()) => idle_since = Instant::now(),
                Err(error) if is_transient(&error) && !is_over => idle_since = Instant::now(),
                Err(error) => return Err(session.call_failure(&error)),
            }
        }
        Ok(true)
    }
}
