//! Runs the steps of a deploy in order, and stops at the first failure.
//!
//! A *step* restarts one host or instance by running the user's *command*. Its *lease* is the deploy's hold on those processes at
//! their node: their drain lasts only as long as the lease, which lapses unless it is renewed. Leases also order concurrent
//! deploys: a step has its *turn* once no other lease is ahead of its own.
//!
//! The step's [`Stage`] says at any moment how its lease is taken again, and how it ends. If the step loses its turn before the
//! command starts, it waits for another and starts over.

use super::{
    DeployArgs,
    drain_wait::DrainWait,
    fleet::{DeployStep, KnownInstances, LeftOutReason},
    input::CommandInput,
    lease,
    progress::StepProgress,
    report::DeployReport,
    restart::{Restart, unless_stopped},
    routing::{NewCalls, Relapse, Routing},
};
use crate::{
    commands::services::state::LeaseClient,
    error::{Exit, Failure},
    session::Session,
    signals::StopSignals,
};
use p2p_lease::{LEASE_TTL, Stage};
use p2p_types::unix::{short, unix_now};
use std::time::{Duration, Instant};

/// How the phases of a step have ended, unless they have failed.
enum PhasesOutcome {
    /// `enabled` has the names of the instances that serve the new release.
    Deployed { enabled: Vec<String> },
    /// The step has lost its turn before the command, and must start again.
    TurnLost,
}

/// A deploy in progress.
pub(super) struct Rollout<'a> {
    args: &'a DeployArgs,
    routing: Routing<'a>,
    report: &'a mut DeployReport,
    stop: StopSignals,
    input: CommandInput,
    deployed: Vec<DeployStep>,
    /// The instances that a step has dealt with.
    known: KnownInstances,
    slowest_step: Duration,
    /// The id of the latest step's lease, which the next step must not mistake for the lease of another deploy.
    latest_lease: Option<u64>,
}

impl<'a> Rollout<'a> {
    pub(super) async fn run(
        args: &'a DeployArgs,
        routing: Routing<'a>,
        report: &'a mut DeployReport,
    ) -> Result<(), Failure> {
        let steps = &routing.fleet.steps;
        let mut rollout = Self {
            args,
            routing,
            report,
            stop: StopSignals::listen()?,
            // The command may run more than once. With --all that holds even for a plan of one step, since hosts may arrive.
            input: CommandInput::new(args.all || steps.len() > 1)?,
            deployed: Vec::new(),
            known: KnownInstances::default(),
            slowest_step: Duration::ZERO,
            latest_lease: None,
        };
        for planned in steps {
            rollout.deploy(planned).await?;
        }
        if args.all {
            rollout.deploy_arrivals().await?;
        }
        for step in rollout.find_arrivals().await? {
            rollout.leave_out(&step, LeftOutReason::Arrived);
        }
        rollout.check_deployed().await
    }

    /// Makes one further round for the hosts and instances that have arrived meanwhile.
    async fn deploy_arrivals(&mut self) -> Result<(), Failure> {
        let mut steps = Vec::new();
        for step in self.find_arrivals().await? {
            if self.can_command_select(&step) {
                steps.push(step);
            }
        }
        if !steps.is_empty() {
            self.routing.output.note("More instances have arrived.");
            super::check_command(&self.args.command, &steps)?;
            super::plan::print(&steps, self.routing.output);
            self.report.add_steps(&steps);
            unless_stopped(&mut self.stop, self.routing.check_all(&steps)).await?;
        }
        for step in &steps {
            self.deploy(step).await?;
        }
        Ok(())
    }

    async fn find_arrivals(&mut self) -> Result<Vec<DeployStep>, Failure> {
        let Routing { fleet, session, .. } = self.routing;
        unless_stopped(&mut self.stop, session.response(fleet.arrivals(self.args, &self.known))).await
    }

    /// Whether the command's placeholders distinguish `step` from every planned step. Otherwise the command would restart a
    /// planned step again.
    fn can_command_select(&self, step: &DeployStep) -> bool {
        let names_host = super::command::has_node_placeholder(&self.args.command);
        let is_ambiguous =
            |earlier: &DeployStep| earlier.id == step.id || (!names_host && earlier.node() != step.node());
        !self.routing.fleet.steps.iter().any(is_ambiguous)
    }

    fn leave_out(&mut self, step: &DeployStep, reason: LeftOutReason) {
        self.routing.output.note(&format!("{} is left out: {}", step.id, reason.text()));
        self.report.mark_left_out(&step.id, reason);
    }

    /// Runs the `planned` step under a lease, and ends that lease.
    async fn deploy(&mut self, planned: &DeployStep) -> Result<(), Failure> {
        let Routing { fleet, session, output, .. } = self.routing;
        self.known.add(planned);
        let lease_client = fleet.lease_for(planned);
        let progress = StepProgress::new(&planned.id, output);

        lease_client.step().previous_lease = self.latest_lease.replace(lease_client.id());
        let turn = lease::await_turn(&lease_client, &progress, session);
        let mut result = unless_stopped(&mut self.stop, turn).await;
        let is_unreachable =
            result.as_ref().is_err_and(|failure| matches!(failure.exit, Exit::Unreachable | Exit::TimedOut));
        // An ephemeral host may have gone for good since the plan was made, which must not stop the deploy of the others.
        if is_unreachable && self.args.all && fleet.is_gone(planned.node()).await {
            self.leave_out(planned, LeftOutReason::Gone);
            return Ok(());
        }
        if result.is_ok() {
            result = tokio::select! {
                biased;
                result = self.restart(planned, &lease_client, &progress) => result,
                never = lease::renew(&lease_client, &progress) => match never {},
            };
        }
        let has_lease_ended = lease::end(&lease_client).await;
        let stage = lease_client.step().stage;
        progress.end(if result.is_ok() { "ready" } else { "stopped" });
        result.map_err(|failure| {
            self.explain_state(planned, stage, progress.has_drained(), has_lease_ended, failure)
        })
    }

    /// `failure`, with what becomes of the instances of `step`.
    fn explain_state(
        &self,
        step: &DeployStep,
        stage: Stage,
        has_drained: bool,
        has_lease_ended: bool,
        failure: Failure,
    ) -> Failure {
        let id = &step.id;
        if stage == Stage::Rejected {
            let state = if has_lease_ended { "stays drained" } else { "could not be drained for good" };
            let mut failure =
                failure.line(&format!("{id} {state}, while other instances serve. Your next deploy enables it once it answers a call. To keep this release instead:"));
            for instance in &step.instances {
                failure =
                    failure.line(&format!("  {}", self.routing.fleet.enable_command(step.node(), instance)));
            }
            return failure;
        }
        if !has_drained {
            return failure;
        }
        if has_lease_ended {
            return failure.line(&format!("This deploy no longer drains {id}."));
        }
        failure.line(&format!(
            "This deploy's drain of {id} ends by itself within {}.",
            short(LEASE_TTL.as_secs())
        ))
    }

    /// Checks that the `planned` step is safe now, and runs its phases.
    async fn restart(
        &mut self,
        planned: &DeployStep,
        lease_client: &LeaseClient,
        progress: &StepProgress<'_>,
    ) -> Result<(), Failure> {
        let Routing { fleet, session, output, .. } = self.routing;
        let started_at = Instant::now();
        loop {
            // An admin may have disabled an instance since the plan was made.
            let step = unless_stopped(&mut self.stop, session.response(fleet.poll_again(planned))).await?;
            self.known.add(&step);
            if step.instances.is_empty() {
                self.leave_out(&step, LeftOutReason::Disabled);
                return Ok(());
            }
            self.input.check()?;
            self.check_deployed().await?;
            let new_calls = unless_stopped(&mut self.stop, self.routing.check_now(&step)).await?;
            // The token must last for twice the slowest step so far, in case this step is slower.
            check_token(self.args, new_calls, 2 * self.slowest_step, session)?;

            let restart = Restart { args: self.args, step: &step, lease_client, progress, session, output };
            let outcome = tokio::select! {
                biased;
                result = self.run_phases(&restart, new_calls) => result?,
                never = progress.report(new_calls) => match never {},
            };
            if let PhasesOutcome::Deployed { enabled } = outcome {
                self.slowest_step = self.slowest_step.max(started_at.elapsed());
                self.report.mark_deployed(&step.id);
                if progress.has_seen_no_call() {
                    self.report.mark_watched_without_calls(&step.id);
                }
                self.deployed.push(step.with_only(&enabled));
                return Ok(());
            }
            unless_stopped(&mut self.stop, lease::await_turn(lease_client, progress, session)).await?;
        }
    }

    /// Drains the step, runs the command, and watches the new release.
    async fn run_phases(
        &mut self,
        restart: &Restart<'_>,
        new_calls: NewCalls,
    ) -> Result<PhasesOutcome, Failure> {
        let id = &restart.step.id;
        if !unless_stopped(&mut self.stop, restart.drain(new_calls)).await? {
            return Ok(PhasesOutcome::TurnLost);
        }
        // Checked again, because a drain can take long: if an earlier step has failed meanwhile, the command might restart the
        // last server that works.
        self.check_deployed().await?;
        if !unless_stopped(&mut self.stop, restart.may_start_command()).await? {
            return Ok(PhasesOutcome::TurnLost);
        }
        let command = restart.start_command(&self.input)?;
        // The report counts the step as failed from here on, until `restart` marks it as deployed.
        self.report.mark_failed(id);
        // Whatever stops the step from here on leaves a release unchecked, which must stop the deploys that wait.
        restart.lease_client.step().stage = Stage::Restarting;
        command.finish(&mut self.input, self.args.command_timeout, &mut self.stop).await?;
        self.report.mark_restarted(id);

        // The outer result is for a stop signal, and the inner result for a bad release.
        match unless_stopped(&mut self.stop, async { Ok(restart.enable_and_watch().await) }).await? {
            Ok(enabled) => {
                restart.lease_client.step().stage = Stage::Passed;
                Ok(PhasesOutcome::Deployed { enabled })
            }
            Err(bad_release) => {
                if bad_release.stays_drained {
                    restart.lease_client.step().stage = Stage::Rejected;
                }
                Err(Failure {
                    message: format!("on {id}, {}", bad_release.failure.message),
                    ..bad_release.failure
                })
            }
        }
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

/// Fails if the caller's token may expire during a step, whose lease could then not be renewed. A step may take the sum of its
/// timeouts, or the time that is `expected` from earlier steps.
pub(super) fn check_token(
    args: &DeployArgs,
    new_calls: NewCalls,
    expected: Duration,
    session: &Session<'_>,
) -> Result<(), Failure> {
    let Some(lifetime) = session.latest_token()?.and_then(|token| token.lifetime()) else { return Ok(()) };
    let drain_wait = DrainWait::new(args.drain_wait, new_calls).requests;
    let timeouts = drain_wait + args.command_timeout.unwrap_or_default() + args.wait;
    let needed = timeouts.max(expected).as_secs();
    let remaining = u64::try_from(lifetime.end.saturating_sub(unix_now())).unwrap_or(0);
    if remaining >= needed {
        return Ok(());
    }
    let text = format!(
        "your token expires in {}, but a step may take {} (--drain-wait, --command-timeout and --wait)",
        short(remaining),
        short(needed)
    );
    Err(Failure::denied(text).hint("Use a token with a longer lifetime."))
}
