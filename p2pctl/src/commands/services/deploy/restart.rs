//! One step: drain, run the command, wait until it is healthy, and watch it.
//!
//! All of it happens under the step's *lease*, the deploy's hold on the processes at their node. A lease that is not renewed in
//! time lapses, which ends the drain and may give another deploy its turn. A *standby* is an instance that fails its health check
//! on purpose, such as a database's replica.

use super::{
    DeployArgs, command,
    drain_wait::DrainWait,
    fleet::DeployStep,
    input::CommandInput,
    lease, probation,
    progress::{Phase, StepProgress},
    routing::NewCalls,
    verdict,
};
use crate::{
    commands::services::{
        Target,
        state::{LeaseClient, POLL_INTERVAL, QUIET_PERIOD, WatchedServices, serving::until_serving},
        with_instance,
    },
    error::Failure,
    output::{Output, printable},
    session::{Session, is_transient},
    signals::StopSignals,
};
use p2p_client::ErrorKind;
use p2p_config::format_duration;
use p2p_lease::{Stage, Start};
use p2p_proto::v1::{LeaseAction, LeasePhase, LeaseResponse, ServiceState, WatchResult};
use std::time::Instant;

pub(super) struct Restart<'a> {
    pub(super) args: &'a DeployArgs,
    pub(super) step: &'a DeployStep,
    pub(super) lease_client: &'a LeaseClient,
    pub(super) progress: &'a StepProgress<'a>,
    pub(super) session: &'a Session<'a>,
    pub(super) output: &'a Output,
}

/// A release that has not proved healthy.
pub(super) struct BadRelease {
    pub(super) failure: Failure,
    /// Whether the release's calls fail while those of other instances succeed, so that callers fare better if it stays drained.
    pub(super) stays_drained: bool,
}

impl From<Failure> for BadRelease {
    fn from(failure: Failure) -> Self {
        Self { failure, stays_drained: false }
    }
}

/// Awaits `work`, unless p2pctl gets a stop signal first.
pub(super) async fn unless_stopped<T>(
    stop: &mut StopSignals,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    tokio::select! {
        biased;
        () = stop.received() => Err(command::interrupted()),
        result = work => result,
    }
}

impl Restart<'_> {
    /// Drains the step's processes, and gives their calls time to end. Returns false if it is no longer the deploy's turn.
    pub(super) async fn drain(&self, new_calls: NewCalls) -> Result<bool, Failure> {
        let response = self.session.response(self.lease_client.send(LeaseAction::Drain)).await?;
        if response.phase() != LeasePhase::Draining {
            return Ok(false);
        }
        self.progress.start_phase(Phase::Drain, &format!("draining {}", self.step.instance_names()));
        let wait = DrainWait::new(self.args.drain_wait, new_calls);
        // `shared` has the other registrations of the same processes, whose calls the restart would cut off, too.
        let targets = self.step.targets().chain(&self.step.shared).cloned().collect();
        self.end_calls(WatchedServices::of_lease(self.lease_client, targets, response.services), wait)
            .await?;
        Ok(true)
    }

    /// Gives the calls of the `drained` instances time to finish. Then ends their streams, and later their unanswered requests.
    async fn end_calls(&self, mut drained: WatchedServices<'_>, wait: DrainWait) -> Result<(), Failure> {
        let started_at = Instant::now();
        let names = self.step.instance_names();
        if !wait.streams.is_zero() && drained.wait_until_idle(wait.streams, self.session).await? {
            return Ok(());
        }
        let ended = self.session.response(self.lease_client.send(LeaseAction::EndOnlyStreams)).await?.ended;
        if ended > 0 {
            self.progress.print(&format!(
                "ended {ended} of the streams and connections of {names} after {} (--drain-wait)",
                format_duration(wait.streams)
            ));
        }

        // The ended streams need a moment to go, or they would be counted as cut requests.
        let remaining = wait.requests.saturating_sub(started_at.elapsed()).max(QUIET_PERIOD);
        if drained.wait_until_idle(remaining, self.session).await? {
            return Ok(());
        }
        let cut = self.session.response(self.lease_client.send(LeaseAction::EndStreams)).await?.ended;
        // Only a warning, since an exit code would make a script roll back a good release.
        if cut > 0 {
            self.progress.print(&format!(
                "warning: cut {} of {names} after {}s, which the server may have executed; raise --drain-wait",
                count_of_calls(cut.into()),
                started_at.elapsed().as_secs()
            ));
        }
        // A service counts as idle only after `QUIET_PERIOD` without calls, so twice that gives the ended calls a moment to go.
        // Any that remain are only reported, and do not stop the deploy.
        drained.wait_until_idle(2 * QUIET_PERIOD, self.session).await?;
        for (upstream, service) in drained.upstreams() {
            if upstream.in_flight > 0 {
                let name = with_instance(&service.name, &upstream.instance);
                let calls = count_of_calls(upstream.in_flight.into());
                self.progress
                    .print(&format!("{name} still has {calls} in flight, which the restart may cut off"));
            }
        }
        Ok(())
    }

    /// Renews the lease, and returns whether the command may start. If not, the step must wait for its turn again.
    pub(super) async fn may_start_command(&self) -> Result<bool, Failure> {
        let response = self.session.response(self.lease_client.send(LeaseAction::Renew)).await?;
        self.require_lease(&response)?;
        let start = self.lease_client.step().judge_start(&response);
        match start {
            Start::Go => Ok(true),
            Start::Lapsed => Ok(false),
            Start::Yield(node) => {
                let node = printable(&node);
                self.progress.print(&format!("the deploy at {node} has begun, too, so this one steps back"));
                self.session.response(self.lease_client.send(LeaseAction::Release)).await?;
                Ok(false)
            }
            Start::Stop(node) => Err(lease::failure_of_other(&node)),
        }
    }

    /// Warns if the lease has lapsed, and fails if another deploy has taken it meanwhile.
    fn require_lease(&self, response: &LeaseResponse) -> Result<(), Failure> {
        if response.phase() == LeasePhase::Unspecified {
            return Err(Failure::other("the lease has ended, and another deploy has taken it"));
        }
        if response.is_new {
            lease::warn_of_lapse(self.progress);
        }
        Ok(())
    }

    pub(super) fn start_command(&self, input: &CommandInput) -> Result<command::RunningCommand, Failure> {
        let argv = command::argv_for(&self.args.command, &self.step.id)?;
        self.progress.start_phase(Phase::Command, &format!("running {}", command::command_line(&argv)));
        command::start(&argv, input, self.output)
    }

    /// Ends the drain after the restart, and waits until the instances have proved healthy. Returns their names.
    pub(super) async fn enable_and_watch(&self) -> Result<Vec<String>, BadRelease> {
        self.progress.start_phase(Phase::Start, "waiting until it is healthy");
        let started_at = Instant::now();
        let response = self.end_drain(started_at).await?;
        self.lease_client.step().stage = Stage::Watching;
        let targets = self.enabled_targets(&response);
        if targets.is_empty() {
            return Ok(Vec::new());
        }
        let names = targets.iter().map(ToString::to_string).collect();
        let mut enabled = WatchedServices::of_lease(self.lease_client, targets, response.services);
        until_serving(&mut enabled, started_at, self.args.wait, self.session, self.output).await?;
        self.print_standbys(&enabled);

        let period = self.args.min_healthy;
        if period.is_zero() {
            self.store_results(probation::results(&enabled, &[])).await;
            return Ok(names);
        }
        self.progress
            .start_phase(Phase::MinHealthy, &format!("healthy; watching it for {}", format_duration(period)));
        let rejections =
            probation::watch(&mut enabled, self.step, self.lease_client, self.args, self.session).await?;
        self.store_results(probation::results(&enabled, &rejections)).await;
        if let Some(rejection) = rejections.into_iter().next() {
            let stays_drained =
                rejection.keeps_drain || probation::do_others_succeed(&enabled, self.lease_client).await;
            return Err(BadRelease { failure: rejection.failure, stays_drained });
        }
        self.print_call_counts(&enabled);
        Ok(names)
    }

    /// Has the node remember the `results` of the watch. They matter only to the next deploy, so an error is just a warning.
    async fn store_results(&self, results: Vec<WatchResult>) {
        if !results.is_empty()
            && let Err(error) = self.lease_client.store_watch_results(results).await
        {
            self.progress
                .print(&format!("warning: the result of --min-healthy could not be stored: {error}"));
        }
    }

    /// Ends the drain. Until `--wait` after `started_at`, waits for a node that reboots, and for a service that registers again.
    async fn end_drain(&self, started_at: Instant) -> Result<LeaseResponse, Failure> {
        loop {
            let error = match self.lease_client.send_once(LeaseAction::Watch).await {
                Ok(response) => return self.require_lease(&response).map(|()| response),
                Err(error) => error,
            };
            if !is_transient(&error) && error.kind() != ErrorKind::NotFound {
                return Err(self.session.call_failure(&error));
            }
            if started_at.elapsed() >= self.args.wait {
                let wait = format_duration(self.args.wait);
                return Err(Failure::timed_out(format!("it is not back after {wait}: {error}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The step's instances, except those that an admin has drained or disabled meanwhile.
    fn enabled_targets(&self, response: &LeaseResponse) -> Vec<Target> {
        let mut targets = Vec::new();
        for instance in &self.step.instances {
            let state = instance.target.find_in(&response.services).map(|upstream| upstream.state());
            match state {
                Some(state) if state != ServiceState::Serving => self.progress.print(&format!(
                    "{} was set to {} meanwhile, and stays so; its new release is not watched",
                    instance.name(),
                    state.as_str()
                )),
                Some(_) | None => targets.push(instance.target.clone()),
            }
            if instance.info.state() == ServiceState::Draining && state == Some(ServiceState::Serving) {
                self.progress.print(&format!("{} was drained before, and is enabled now", instance.name()));
            }
        }
        targets
    }

    /// Prints on how many calls the verdict about each of the `watched` instances rests.
    fn print_call_counts(&self, watched: &WatchedServices<'_>) {
        for (upstream, service) in watched.upstreams() {
            let Some(calls) = upstream.calls else { continue };
            let name = with_instance(&service.name, &upstream.instance);
            if verdict::has_had_no_call(upstream) {
                self.progress.report_no_call(&name);
                continue;
            }
            let ended = count_of_calls(calls.ended);
            self.progress.print(&format!("{name} has had {ended}, of which {} failed", calls.failed));
        }
    }

    /// Prints which of the `enabled` instances are standbys. A broken server can look like a standby, so the line includes the
    /// response to its health check.
    fn print_standbys(&self, enabled: &WatchedServices<'_>) {
        for (upstream, service) in enabled.upstreams() {
            if !upstream.healthy {
                let name = with_instance(&service.name, &upstream.instance);
                self.progress.print(&format!("{name} stands by, and gets no calls: {}", upstream.problem));
            }
        }
    }
}

pub(super) fn count_of_calls(count: u64) -> String {
    if count == 1 { "1 call".to_owned() } else { format!("{count} calls") }
}
