//! The steps at one host: drain, run the command, enable, and wait until it is healthy.

use super::{
    DeployArgs, command,
    fleet::{Fleet, Host, Instance},
    routing::NewCalls,
};
use crate::{
    commands::services::state::{Controlled, LOOK, QUIET, in_flight, serving::until_serving, settles},
    error::Failure,
    output::{Output, printable},
    session::{Session, may_pass},
    signals::Stop,
};
use futures_util::future::{join_all, try_join_all};
use p2p_client::CallError;
use p2p_core::NodeId;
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
    pub(super) host: &'a Host,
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
    /// Deploys the host. Adds it to `restarted` once its command has succeeded.
    pub(super) async fn run(
        &self,
        new_calls: NewCalls,
        stop: &mut Stop,
        restarted: &mut Vec<NodeId>,
    ) -> Result<(), Failure> {
        let began = Instant::now();
        if let Err(failure) = self.drain_and_run_command(new_calls, stop).await {
            return Err(self.undo_drain(failure).await);
        }
        restarted.push(self.host.node.clone());

        // No signal interrupts this, or the instances would stay drained.
        let instances: Vec<&Instance> = self.host.instances.iter().collect();
        let services = self.enable(&instances).await.map_err(Failure::other)?;
        self.note("waiting until it is healthy");
        let waits =
            instances.iter().zip(services).map(|(instance, service)| self.await_serving(instance, service));
        unless_stopped(stop, try_join_all(waits)).await?;
        self.note("ready");
        if let NewCalls::Wait(queue_timeout) = new_calls
            && began.elapsed() > queue_timeout
        {
            self.note(&format!(
                "warning: that took {:.1?}, so calls may have failed at their queue_timeout of {}",
                began.elapsed(),
                format_duration(queue_timeout)
            ));
        }
        Ok(())
    }

    async fn drain_and_run_command(&self, new_calls: NewCalls, stop: &mut Stop) -> Result<(), Failure> {
        let names: Vec<String> = self.host.instances.iter().map(name_of).collect();
        self.note(&format!("draining {}", names.join(", ")));
        // No signal interrupts these requests, or one could arrive after the request that takes it back.
        let mut services = Vec::new();
        for instance in &self.host.instances {
            services.push(
                self.session.answer(self.controlled(instance).set_state(ServiceState::Draining)).await?,
            );
        }
        let wait = self.args.drain_wait.unwrap_or(match new_calls {
            NewCalls::DoNotWait => DRAIN_WAIT,
            NewCalls::Wait(_) => DRAIN_WAIT_WITH_QUEUE,
        });
        let drains =
            self.host.instances.iter().zip(services).map(|(it, service)| self.end_calls(it, service, wait));
        unless_stopped(stop, try_join_all(drains)).await?;

        let words = command::words_for(&self.args.command, &self.host.node);
        self.note(&format!("running {}", command::shown(&words)));
        command::run(&words, stop, self.output).await
    }

    /// Gives the calls of a drained instance `wait` to finish, and then ends its streams.
    async fn end_calls(
        &self,
        instance: &Instance,
        mut service: ServiceInfo,
        wait: Duration,
    ) -> Result<(), Failure> {
        let drained = self.controlled(instance);
        if !wait.is_zero() && settles(wait, &drained, self.session, &mut service).await? {
            return Ok(());
        }
        let name = name_of(instance);
        let ended = drained.end_streams().await.map_err(|error| self.session.call_failure(&error))?;
        if ended > 0 {
            let wait = format_duration(wait);
            self.note(&format!(
                "ended {ended} of the streams and slow calls of {name} after {wait} (--drain-wait)"
            ));
        }
        if !settles(2 * QUIET, &drained, self.session, &mut service).await? {
            let calls = count_of_calls(in_flight(&service, &instance.target));
            self.note(&format!("{name} still has {calls} in flight, which the restart may cut off"));
        }
        Ok(())
    }

    /// After `failure`, enables the instances that were not drained before. Returns it with what became of them.
    async fn undo_drain(&self, failure: Failure) -> Failure {
        let (ours, others): (Vec<&Instance>, Vec<&Instance>) =
            self.host.instances.iter().partition(|instance| instance.info.state() == ServiceState::Serving);
        for instance in others {
            self.note(&format!("{} was drained before, and stays so", name_of(instance)));
        }
        match self.enable(&ours).await {
            Ok(_) if ours.is_empty() => failure,
            Ok(_) => failure
                .hint(&format!("{} is enabled again, and gets calls if its server runs", self.host.node)),
            Err(text) => failure.hint(&text),
        }
    }

    /// Enables all `instances` that it can, and returns the service of each. The error names those that may still be drained.
    async fn enable(&self, instances: &[&Instance]) -> Result<Vec<ServiceInfo>, String> {
        let results = join_all(instances.iter().map(|instance| self.enable_one(instance))).await;
        let node = &self.host.node;
        let mut services = Vec::new();
        let mut problems = Vec::new();
        for (instance, result) in instances.iter().zip(results) {
            match result {
                Ok(service) => services.push(service),
                Err(error) => problems.push(format!(
                    "{} on {node} could not be enabled, and may still be drained ({error}); run `{}`",
                    name_of(instance),
                    self.fleet.enable_command(node, instance)
                )),
            }
        }
        if problems.is_empty() { Ok(services) } else { Err(printable(&problems.join(". "))) }
    }

    /// Enables `instance`. The command may have restarted its node, too, which is then waited for.
    async fn enable_one(&self, instance: &Instance) -> Result<ServiceInfo, CallError> {
        let began = Instant::now();
        loop {
            match self.controlled(instance).set_state(ServiceState::Serving).await {
                Err(error) if may_pass(&error) && began.elapsed() < ENABLE_TIMEOUT => {
                    tokio::time::sleep(LOOK).await
                }
                result => return result,
            }
        }
    }

    /// Waits for at most `--wait` until the enabled `instance` is ready, and says if it stands by or was drained before.
    async fn await_serving(&self, instance: &Instance, mut service: ServiceInfo) -> Result<(), Failure> {
        let enabled = self.controlled(instance);
        let result = until_serving(&enabled, &mut service, self.args.wait, self.session, self.output).await;
        if let Err(failure) = result {
            return Err(Failure {
                message: format!("on {}, {}", self.host.node, failure.message),
                ..failure
            });
        }
        // A broken server can look like a standby, so the user gets to see its response.
        for standby in instance.target.upstreams(&service).filter(|upstream| !upstream.healthy) {
            self.note(&format!("{} stands by, and gets no calls: {}", name_of(instance), standby.problem));
        }
        if instance.info.state() == ServiceState::Draining {
            self.note(&format!("{} was drained before, and is enabled now", name_of(instance)));
        }
        Ok(())
    }

    fn controlled<'i>(&'i self, instance: &'i Instance) -> Controlled<'i> {
        self.fleet.controlled(&self.host.node, &instance.target)
    }

    fn note(&self, text: &str) {
        self.output.note(&printable(&format!("{}: {text}", self.host.node)));
    }
}

fn name_of(instance: &Instance) -> String {
    crate::commands::services::with_instance(instance.target.name.as_str(), &instance.info.instance)
}

fn count_of_calls(count: u32) -> String {
    if count == 1 { "1 call".to_owned() } else { format!("{count} calls") }
}
