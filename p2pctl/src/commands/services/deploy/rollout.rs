//! Runs the steps in order, and stops at the first failure.

use super::{
    DeployArgs,
    fleet::{Reason, Step},
    input::Input,
    progress::Progress,
    report::Report,
    restart::{Restart, unless_stopped},
    routing::{NewCalls, Relapse, Routing},
};
use crate::{
    error::Failure,
    output::time::{short, unix_now},
    session::Session,
    signals::Stop,
};
use std::time::{Duration, Instant};

/// A deploy in progress.
pub(super) struct Rollout<'a> {
    args: &'a DeployArgs,
    routing: Routing<'a>,
    report: &'a mut Report,
    stop: Stop,
    input: Input,
    deployed: Vec<Step>,
    slowest_step: Duration,
}

impl<'a> Rollout<'a> {
    pub(super) async fn run(
        args: &'a DeployArgs,
        routing: Routing<'a>,
        report: &'a mut Report,
    ) -> Result<(), Failure> {
        let steps = &routing.fleet.steps;
        let mut rollout = Self {
            args,
            routing,
            report,
            stop: Stop::listen()?,
            input: Input::for_steps(steps.len())?,
            deployed: Vec::new(),
            slowest_step: Duration::ZERO,
        };
        for planned in steps {
            rollout.deploy(planned).await?;
        }
        rollout.check_deployed().await
    }

    /// Checks that the `planned` step is safe now, and runs it.
    async fn deploy(&mut self, planned: &Step) -> Result<(), Failure> {
        let Routing { fleet, session, output, .. } = self.routing;
        // An admin may have disabled an instance since the plan was made.
        let step = unless_stopped(&mut self.stop, session.answer(fleet.look_again(planned))).await?;
        if step.instances.is_empty() {
            output.note(&format!("{} is left out: {}", step.id, Reason::Disabled.text()));
            self.report.mark_disabled(&step.id);
            return Ok(());
        }
        self.input.check()?;
        self.check_deployed().await?;
        let new_calls = unless_stopped(&mut self.stop, self.routing.check_now(&step)).await?;
        check_token(self.args.wait.max(2 * self.slowest_step), session)?;

        let began = Instant::now();
        let progress = Progress::new(&step.id, output);
        let restart = Restart { args: self.args, fleet, step: &step, progress: &progress, session, output };
        let result = tokio::select! {
            biased;
            result = self.restart(&restart, new_calls) => result,
            never = progress.report(new_calls) => match never {},
        };
        progress.end(if result.is_ok() { "ready" } else { "stopped" });
        result?;
        self.slowest_step = self.slowest_step.max(began.elapsed());
        self.report.mark_deployed(&step.id);
        self.deployed.push(step);
        Ok(())
    }

    /// Runs the phases of a step. However they end, the instances that were drained are enabled again.
    async fn restart(&mut self, restart: &Restart<'_>, new_calls: NewCalls) -> Result<(), Failure> {
        let id = &restart.step.id;
        if let Err(failure) = self.drain_and_run_command(restart, new_calls).await {
            return Err(restart.undo_drain(failure).await);
        }
        self.report.mark_restarted(id);
        let watched = restart.enable_and_watch(&mut self.stop).await;
        watched.map_err(|failure| Failure { message: format!("on {id}, {}", failure.message), ..failure })
    }

    async fn drain_and_run_command(
        &mut self,
        restart: &Restart<'_>,
        new_calls: NewCalls,
    ) -> Result<(), Failure> {
        restart.drain(new_calls, &mut self.stop).await?;
        // A drain can take long, and this step may now have the last server that works.
        self.check_deployed().await?;
        let command = restart.start_command(&self.input)?;
        self.report.mark_failed(&restart.step.id);
        command.finish(&mut self.input, self.args.command_timeout, &mut self.stop).await
    }

    /// Fails if a step that was deployed has stopped serving.
    async fn check_deployed(&mut self) -> Result<(), Failure> {
        let relapse = unless_stopped(&mut self.stop, self.routing.check_restarted(&self.deployed)).await?;
        let Some(Relapse { index, symptom }) = relapse else { return Ok(()) };
        let id = &self.deployed[index].id;
        self.report.mark_failed(id);
        Err(Failure::other(format!("{id} was healthy after its restart, but {symptom}"))
            .line("`p2pctl doctor` says why."))
    }
}

/// Fails if the caller's token ends within `needed`: a host that is drained now could not be enabled again.
pub(super) fn check_token(needed: Duration, session: &Session<'_>) -> Result<(), Failure> {
    let Some(lifetime) = session.latest_token()?.and_then(|token| token.lifetime()) else { return Ok(()) };
    let left = u64::try_from(lifetime.end.saturating_sub(unix_now())).unwrap_or(0);
    if left >= needed.as_secs() {
        return Ok(());
    }
    let text = format!(
        "your token expires in {}, but a step may take {}, and its host would stay drained",
        short(left),
        short(needed.as_secs())
    );
    Err(Failure::denied(text).hint("Use a token with a longer lifetime."))
}
