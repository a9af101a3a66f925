//! One step: drain, run the command, enable, wait until it is healthy, and watch it.

use super::{
    DeployArgs, command,
    fleet::{Fleet, Instance, Step},
    input::Input,
    probation,
    progress::{Phase, Progress},
    routing::NewCalls,
};
use crate::{
    commands::services::{
        state::{Controlled, POLL_INTERVAL, QUIET, Watched, serving::until_serving},
        with_instance,
    },
    error::Failure,
    output::{Output, printable},
    session::{Session, may_pass},
    signals::Stop,
};
use futures_util::future::join_all;
use p2p_client::CallError;
use p2p_node::config::format_duration;
use p2p_proto::v1::{ServiceInfo, ServiceState};
use std::time::{Duration, Instant};

/// How long calls in flight may take by default.
const DRAIN_WAIT: Duration = Duration::from_secs(30);
/// How long calls in flight may take while new calls wait, whose `queue_timeout` must also cover the restart.
const DRAIN_WAIT_WITH_QUEUE: Duration = Duration::from_secs(5);
/// How long enabling is tried again while a node cannot be reached.
const ENABLE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Restart<'a> {
    pub(super) args: &'a DeployArgs,
    pub(super) fleet: &'a Fleet,
    pub(super) step: &'a Step,
    pub(super) progress: &'a Progress<'a>,
    pub(super) session: &'a Session<'a>,
    pub(super) output: &'a Output,
}

/// Awaits `work`, unless a signal asks to stop first.
pub(super) async fn unless_stopped<T>(
    stop: &mut Stop,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    tokio::select! {
        biased;
        () = stop.asked() => Err(command::interrupted()),
        result = work => result,
    }
}

impl Restart<'_> {
    /// Drains the step's instances, and gives their calls time to end. After a failure, call [`Self::undo_drain`].
    pub(super) async fn drain(&self, new_calls: NewCalls, stop: &mut Stop) -> Result<(), Failure> {
        self.progress.begin(Phase::Drain, &format!("draining {}", self.step.instance_names()));
        // No signal interrupts these requests, or one could arrive after the request that takes it back.
        let mut services = Vec::new();
        for instance in &self.step.instances {
            services.push(
                self.session.answer(self.controlled(instance).set_state(ServiceState::Draining)).await?,
            );
        }
        let wait = self.args.drain_wait.unwrap_or(match new_calls {
            NewCalls::GoElsewhere | NewCalls::Fail => DRAIN_WAIT,
            NewCalls::Wait(_) => DRAIN_WAIT_WITH_QUEUE,
        });
        unless_stopped(stop, self.end_calls(self.watched(services), wait)).await
    }

    /// Gives the calls of the `drained` instances `wait` to finish, and then ends their streams.
    async fn end_calls(&self, mut drained: Watched<'_>, wait: Duration) -> Result<(), Failure> {
        if !wait.is_zero() && drained.settles(wait, self.session).await? {
            return Ok(());
        }
        for instance in &self.step.instances {
            let ended = self.session.answer(self.controlled(instance).end_streams()).await?;
            if ended > 0 {
                self.progress.note(&format!(
                    "ended {ended} of the streams and slow calls of {} after {} (--drain-wait)",
                    instance.name(),
                    format_duration(wait)
                ));
            }
        }
        drained.settles(2 * QUIET, self.session).await?;
        for (upstream, service) in drained.upstreams() {
            if upstream.in_flight > 0 {
                let name = with_instance(&service.name, &upstream.instance);
                let calls = count_of_calls(upstream.in_flight.into());
                self.progress
                    .note(&format!("{name} still has {calls} in flight, which the restart may cut off"));
            }
        }
        Ok(())
    }

    pub(super) fn start_command(&self, input: &Input) -> Result<command::Running, Failure> {
        let words = command::words_for(&self.args.command, &self.step.id)?;
        self.progress.begin(Phase::Command, &format!("running {}", command::shown(&words)));
        command::start(&words, input, self.output)
    }

    /// Enables the instances after their restart, and waits until they have proved healthy.
    pub(super) async fn enable_and_watch(&self, stop: &mut Stop) -> Result<(), Failure> {
        self.progress.begin(Phase::Start, "waiting until it is healthy");
        // No signal interrupts this, or the instances would stay drained.
        let instances: Vec<&Instance> = self.step.instances.iter().collect();
        let mut enabled = self.watched(self.enable(&instances).await.map_err(Failure::other)?);
        unless_stopped(stop, until_serving(&mut enabled, self.args.wait, self.session, self.output)).await?;
        self.note_surprises(&enabled);

        let period = self.args.min_healthy;
        if period.is_zero() {
            return Ok(());
        }
        self.progress
            .begin(Phase::MinHealthy, &format!("healthy; watching it for {}", format_duration(period)));
        unless_stopped(stop, probation::watch(&mut enabled, period, self.session)).await?;
        self.note_calls(&enabled);
        Ok(())
    }

    /// Says on how many calls the verdict about each of the `watched` instances rests.
    fn note_calls(&self, watched: &Watched<'_>) {
        for (upstream, service) in watched.upstreams() {
            let Some(calls) = upstream.calls else { continue };
            let name = with_instance(&service.name, &upstream.instance);
            let ended = count_of_calls(calls.ended);
            self.progress.note(&format!("{name} has had {ended}, of which {} failed", calls.failed));
        }
    }

    /// Says which of the `enabled` instances stand by, and which were drained before the deploy.
    fn note_surprises(&self, enabled: &Watched<'_>) {
        // A broken server can look like a standby, so the user gets to see its response.
        for (upstream, service) in enabled.upstreams() {
            if !upstream.healthy {
                let name = with_instance(&service.name, &upstream.instance);
                self.progress.note(&format!("{name} stands by, and gets no calls: {}", upstream.problem));
            }
        }
        for instance in &self.step.instances {
            if instance.info.state() == ServiceState::Draining {
                self.progress.note(&format!("{} was drained before, and is enabled now", instance.name()));
            }
        }
    }

    /// After `failure`, enables the instances that were not drained before. Returns it with what became of them.
    pub(super) async fn undo_drain(&self, failure: Failure) -> Failure {
        let (ours, others): (Vec<&Instance>, Vec<&Instance>) =
            self.step.instances.iter().partition(|instance| instance.info.state() == ServiceState::Serving);
        for instance in others {
            self.progress.note(&format!("{} was drained before, and stays so", instance.name()));
        }
        match self.enable(&ours).await {
            Ok(_) if ours.is_empty() => failure,
            Ok(_) => failure
                .line(&format!("{} is enabled again, and gets calls if its server runs.", self.step.id)),
            Err(text) => failure.line(&text),
        }
    }

    /// Enables all `instances` that it can, and returns the service of each. The error names those that may still be drained.
    async fn enable(&self, instances: &[&Instance]) -> Result<Vec<ServiceInfo>, String> {
        let results = join_all(instances.iter().map(|instance| self.enable_one(instance))).await;
        let node = self.step.node();
        let mut services = Vec::new();
        let mut problems = Vec::new();
        for (instance, result) in instances.iter().zip(results) {
            match result {
                Ok(service) => services.push(service),
                Err(error) => problems.push(format!(
                    "{} on {node} could not be enabled, and may still be drained ({error}); run `{}`",
                    instance.name(),
                    self.fleet.enable_command(node, instance)
                )),
            }
        }
        if problems.is_empty() { Ok(services) } else { Err(printable(&problems.join("\n"))) }
    }

    /// Enables `instance`. The command may have restarted its node, too, which is then waited for.
    async fn enable_one(&self, instance: &Instance) -> Result<ServiceInfo, CallError> {
        let began = Instant::now();
        loop {
            match self.controlled(instance).set_state(ServiceState::Serving).await {
                Err(error) if may_pass(&error) && began.elapsed() < ENABLE_TIMEOUT => {
                    tokio::time::sleep(POLL_INTERVAL).await
                }
                result => return result,
            }
        }
    }

    /// The step's instances, with the state of each in `services`.
    fn watched(&self, services: Vec<ServiceInfo>) -> Watched<'_> {
        Watched::new(self.step.instances.iter().map(|instance| self.controlled(instance)).collect(), services)
    }

    fn controlled<'i>(&'i self, instance: &'i Instance) -> Controlled<'i> {
        self.fleet.controlled(self.step.node(), &instance.target)
    }
}

fn count_of_calls(count: u64) -> String {
    if count == 1 { "1 call".to_owned() } else { format!("{count} calls") }
}
