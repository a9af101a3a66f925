//! One step of a deploy, as p2pctl takes it: when it may drain, when it may start its command, and how its lease ends.

use p2p_proto::v1::{LeaseAction, LeasePhase, LeaseResponse, RivalLease};
use std::collections::BTreeSet;

/// How far a step has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// The command has not started.
    #[default]
    Preparing,
    /// The command has started, and the drain has not ended.
    Restarting,
    /// The new release may get calls, and has not passed its checks.
    Watching,
    /// The new release has passed its checks.
    Passed,
    /// The new release is bad, and must get no calls.
    Rejected,
}

/// What follows from the response to a claim.
#[derive(Debug, PartialEq, Eq)]
pub enum Turn {
    /// The step may drain.
    Go,
    /// The step claims again. Has the node of a deploy that goes first, if there is one.
    Wait(Option<String>),
    /// The deploy at this node has failed, which stops the step.
    Stop(String),
}

/// What follows from the last renewal before the command.
#[derive(Debug, PartialEq, Eq)]
pub enum Start {
    /// The command may start.
    Go,
    /// The drain has lapsed. The step waits for its turn again.
    Lapsed,
    /// The deploy at this node drains or watches, too. The step releases its lease, and waits for its turn again.
    Yield(String),
    /// The deploy at this node has failed, which stops the step.
    Stop(String),
}

/// The state of a step.
#[derive(Debug, Default)]
pub struct Step {
    /// How far the step has come.
    pub stage: Stage,
    /// The lease of the deploy's previous step, which the node may still list. It is waited for, but is no other deploy.
    pub previous_lease: Option<u64>,
    /// The leases that had failed when the step began, and so do not stop it; `None` until the first response.
    earlier_failures: Option<BTreeSet<u64>>,
}

impl Step {
    /// The phase in which a renewal takes the lease again, if it has lapsed. A running command cannot wait for a turn.
    pub fn reached_phase(&self) -> LeasePhase {
        match self.stage {
            Stage::Preparing => LeasePhase::Claimed,
            Stage::Restarting => LeasePhase::Draining,
            Stage::Watching | Stage::Passed | Stage::Rejected => LeasePhase::Watched,
        }
    }

    /// How the lease ends if the step stops now. A release that is left unchecked stops the deploys that wait.
    pub fn end_action(&self) -> LeaseAction {
        match self.stage {
            Stage::Preparing | Stage::Passed => LeaseAction::Release,
            Stage::Restarting | Stage::Watching => LeaseAction::Fail,
            Stage::Rejected => LeaseAction::FailAndDrain,
        }
    }

    /// Judges the `response` to a claim.
    pub fn judge_turn(&mut self, response: &LeaseResponse) -> Turn {
        if let Some(node) = self.find_new_failure(response) {
            return Turn::Stop(node);
        }
        if response.has_turn {
            return Turn::Go;
        }
        let is_ahead = |rival: &&RivalLease| {
            phase_of(rival) != LeasePhase::Failed && Some(id_of(rival)) != self.previous_lease
        };
        Turn::Wait(response.rivals.iter().find(is_ahead).map(|rival| rival.node_id.clone()))
    }

    /// Judges the `response` to the last renewal before the command. Two deploys that have missed each other's claims may both
    /// yield, and their new claims then put them in order.
    pub fn judge_start(&mut self, response: &LeaseResponse) -> Start {
        if let Some(node) = self.find_new_failure(response) {
            return Start::Stop(node);
        }
        if response.phase() != LeasePhase::Draining {
            return Start::Lapsed;
        }
        let is_active =
            |rival: &&RivalLease| matches!(phase_of(rival), LeasePhase::Draining | LeasePhase::Watched);
        match response.rivals.iter().find(is_active) {
            Some(rival) => Start::Yield(rival.node_id.clone()),
            None => Start::Go,
        }
    }

    /// The node of a deploy that has failed since the step began. The step need not have seen that deploy at work.
    fn find_new_failure(&mut self, response: &LeaseResponse) -> Option<String> {
        let mut failed = response.rivals.iter().filter(|rival| phase_of(rival) == LeasePhase::Failed);
        let earlier = self.earlier_failures.get_or_insert_with(|| failed.clone().map(id_of).collect());
        failed.find(|rival| !earlier.contains(&id_of(rival))).map(|rival| rival.node_id.clone())
    }
}

fn phase_of(rival: &RivalLease) -> LeasePhase {
    rival.lease.unwrap_or_default().phase()
}

fn id_of(rival: &RivalLease) -> u64 {
    rival.lease.unwrap_or_default().id
}
