//! Follows the services of one node while they drain or start.

use super::{Controlled, POLL_INTERVAL, QUIET};
use crate::{error::Failure, session::Session};
use futures_util::future::try_join_all;
use p2p_client::CallError;
use p2p_proto::v1::{ServiceInfo, ServiceState, UpstreamInfo};
use std::time::{Duration, Instant};

/// Services of one node that change together, with the state that the node has last reported for each.
pub(in crate::commands::services) struct Watched<'a> {
    pub(super) controlled: Vec<Controlled<'a>>,
    pub(super) services: Vec<ServiceInfo>,
}

impl<'a> Watched<'a> {
    /// `services` has the state of each of `controlled`, of which there is at least one.
    pub(in crate::commands::services) fn new(
        controlled: Vec<Controlled<'a>>,
        services: Vec<ServiceInfo>,
    ) -> Self {
        Self { controlled, services }
    }

    /// The instances that the targets name, each with its service.
    pub(in crate::commands::services) fn upstreams(&self) -> Vec<(&UpstreamInfo, &ServiceInfo)> {
        let mut all = Vec::new();
        for (controlled, service) in self.controlled.iter().zip(&self.services) {
            all.extend(controlled.target.upstreams(service).map(|upstream| (upstream, service)));
        }
        all
    }

    pub(in crate::commands::services) async fn refresh(&mut self) -> Result<(), CallError> {
        self.services = Controlled::fetch_all(&self.controlled).await?;
        Ok(())
    }

    /// Sets the state of all of them.
    pub(in crate::commands::services) async fn set_state(
        &mut self,
        to: ServiceState,
    ) -> Result<(), CallError> {
        self.services =
            try_join_all(self.controlled.iter().map(|controlled| controlled.set_state(to))).await?;
        Ok(())
    }

    pub(super) fn in_flight(&self) -> u32 {
        self.upstreams().iter().map(|(upstream, _)| upstream.in_flight).sum()
    }

    pub(super) fn names(&self) -> String {
        let names: Vec<String> = self.controlled.iter().map(|it| it.target.to_string()).collect();
        names.join(", ")
    }

    /// Waits until no call has been in flight for [`QUIET`], for at most `wait`. Returns whether all calls have
    /// finished.
    pub(in crate::commands::services) async fn settles(
        &mut self,
        wait: Duration,
        session: &Session<'_>,
    ) -> Result<bool, Failure> {
        let began = Instant::now();
        let mut quiet = Instant::now();
        while !wait.is_zero() && quiet.elapsed() < QUIET {
            if began.elapsed() >= wait {
                return Ok(self.in_flight() == 0);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            let left = wait.saturating_sub(began.elapsed()).max(session.global().timeout);
            let Ok(refreshed) = tokio::time::timeout(left, self.refresh()).await else {
                let names = self.names();
                return Err(Failure::timed_out(format!(
                    "the node did not report the calls to {names} in time; it keeps draining"
                )));
            };
            refreshed.map_err(|error| session.call_failure(&error))?;
            if self.in_flight() > 0 {
                quiet = Instant::now();
            }
        }
        Ok(true)
    }
}
