//! What a deploy has done to each step.
//!
//! A *step* is what one run of the user's command restarts: a host, or one instance of it. A host is *left out* if the deploy
//! skips it, for example because it is down.

use super::fleet::{DeployStep, Fleet, LeftOut, LeftOutReason, StepId};
use crate::error::{Exit, Failure};
use p2p_types::NodeId;
use serde::Serialize;
use std::fmt::Display;

/// Each step of the plan is in one of `deployed`, `failed` and `untouched`, unless it was left out meanwhile.
#[derive(Debug, Serialize)]
pub(super) struct DeployReport {
    /// The hosts whose command has succeeded, in order.
    restarted: Vec<NodeId>,
    /// The steps that run the new release, and have passed all checks.
    deployed: Vec<StepId>,
    /// The steps whose command has started, but which have failed or were interrupted. They may run either release.
    failed: Vec<StepId>,
    /// The steps whose command has not started.
    untouched: Vec<StepId>,
    left_out: Vec<LeftOut>,
    /// The deployed steps that have an instance of which the watch saw no call.
    watched_without_calls: Vec<StepId>,
    /// The calls that have found no instance during the deploy; `None` if that is not known.
    pub(super) unserved_calls: Option<u64>,
}

impl DeployReport {
    pub(super) fn new(fleet: &Fleet) -> Self {
        Self {
            restarted: Vec::new(),
            deployed: Vec::new(),
            failed: Vec::new(),
            untouched: fleet.steps.iter().map(|step| step.id.clone()).collect(),
            left_out: fleet.left_out.clone(),
            watched_without_calls: Vec::new(),
            unserved_calls: None,
        }
    }

    /// Adds `steps` that have arrived after the plan was made. A host that was left out may be among them.
    pub(super) fn add_steps(&mut self, steps: &[DeployStep]) {
        self.left_out.retain(|host| !steps.iter().any(|step| *step.node() == host.node_id));
        self.untouched.extend(steps.iter().map(|step| step.id.clone()));
    }

    /// Lists `step` as failed. A step is listed so from the start of its command until it has passed all checks.
    pub(super) fn mark_failed(&mut self, step: &StepId) {
        self.remove(step);
        self.failed.push(step.clone());
    }

    pub(super) fn mark_restarted(&mut self, step: &StepId) {
        if !self.restarted.contains(&step.node_id) {
            self.restarted.push(step.node_id.clone());
        }
    }

    pub(super) fn mark_deployed(&mut self, step: &StepId) {
        self.remove(step);
        self.deployed.push(step.clone());
    }

    pub(super) fn mark_watched_without_calls(&mut self, step: &StepId) {
        self.watched_without_calls.push(step.clone());
    }

    /// A note about the steps that have passed without evidence, if there are any.
    pub(super) fn missing_evidence(&self) -> Option<String> {
        if self.watched_without_calls.is_empty() {
            return None;
        }
        Some(format!(
            "No call arrived on {} during --min-healthy, so only health checks have tested the release there.",
            listed(&self.watched_without_calls)
        ))
    }

    pub(super) fn mark_left_out(&mut self, step: &StepId, reason: LeftOutReason) {
        self.untouched.retain(|other| other != step);
        self.left_out.push(LeftOut { node_id: step.node_id.clone(), reason });
    }

    fn remove(&mut self, step: &StepId) {
        for group in [&mut self.deployed, &mut self.failed, &mut self.untouched] {
            group.retain(|other| other != step);
        }
    }

    pub(super) fn has_changed(&self) -> bool {
        !self.deployed.is_empty() || !self.failed.is_empty()
    }

    /// The exit code, if no step has failed. It is `Degraded` if a host may still serve the old release: the host is down and
    /// expected back, or has an instance that arrived too late. Excluded, disabled and gone hosts get no calls.
    pub(super) fn exit(&self) -> Exit {
        let misses_a_host = self
            .left_out
            .iter()
            .any(|host| matches!(host.reason, LeftOutReason::Down | LeftOutReason::Arrived));
        if misses_a_host { Exit::Degraded } else { Exit::Success }
    }

    /// The result of a deploy in which no step has failed.
    pub(super) fn summary(&self, is_dry_run: bool) -> String {
        if is_dry_run {
            return format!("would restart {}\n", listed(&self.untouched));
        }
        format!("restarted {}\n", listed(&self.deployed))
    }

    /// `failure`, with how far the deploy has come.
    pub(super) fn explain(&self, failure: Failure) -> Failure {
        let failure = failure
            .line("The deploy has stopped.")
            .line(&format!("Deployed: {}", listed(&self.deployed)))
            .line(&format!("Failed or interrupted: {}", listed(&self.failed)))
            .line(&format!("Untouched: {}", listed(&self.untouched)));
        if !self.has_changed() {
            return failure;
        }
        failure
            .line("To roll back, run the deploy again with the command that installs the previous release.")
            .line("If calls have failed during --min-healthy and no client is calling now, add --min-healthy 0.")
    }
}

fn listed(items: &[impl Display]) -> String {
    if items.is_empty() {
        return "none".to_owned();
    }
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
