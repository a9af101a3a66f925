//! An entry node's choice of the one instance that gets the calls of a service with `one_active`.
//!
//! A *rival* is an instance that may be a stale primary. An instance becomes a rival in two ways:
//!
//! - The active instance's own node reports that both have stayed healthy together. No other witness will do: after a power cut,
//!   the dead primary seems healthy beside its successor until its node is declared down.
//! - It was the active instance, and was replaced without failing its check.
//!
//! It remains a rival until it fails its check or is withdrawn. [`decide`] has the rules, and `docs/design/routing.md` their
//! reasons.

#[cfg(test)]
mod tests;

use p2p_types::NodeId;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// The maximum number of rivals of a choice.
const RIVALS_MAX: usize = 64;

/// One instance of a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InstanceId {
    /// Its node.
    pub node: NodeId,
    /// Its name; empty for the default instance.
    pub name: String,
}

/// `NODE` or `NODE/INSTANCE`, as in a record's `healthy_together`.
impl fmt::Display for InstanceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.name.is_empty() {
            write!(f, "{}", self.node)
        } else {
            write!(f, "{}/{}", self.node, self.name)
        }
    }
}

/// What an entry node knows of an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// The instance passes its check.
    Healthy,
    /// The instance fails its check.
    Failing,
    /// A deploy has drained it.
    Deploying,
    /// An operator has drained, disabled, removed or excluded it, or has dismissed its node.
    Withdrawn,
    /// Its node is down, stopped or restarting.
    Away,
    /// The entry node has no current record of its node, which is not known to be down.
    Unknown,
}

impl Status {
    /// What follows the name of an instance in a message.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "is healthy",
            Self::Failing => "fails its check",
            Self::Deploying => "is being deployed",
            Self::Withdrawn => "was drained or removed",
            Self::Away => "is down",
            Self::Unknown => "has not been heard from yet",
        }
    }
}

/// What an entry node knows of a service now.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// The instances. A missing instance is [`Status::Unknown`].
    pub statuses: BTreeMap<InstanceId, Status>,
    /// The instances that the active instance's node has seen healthy together.
    pub healthy_together: BTreeSet<InstanceId>,
}

impl Observation {
    /// The status of `instance`.
    pub fn status(&self, instance: &InstanceId) -> Status {
        self.statuses.get(instance).copied().unwrap_or(Status::Unknown)
    }

    fn healthy(&self) -> Vec<InstanceId> {
        let healthy = self.statuses.iter().filter(|(_, status)| **status == Status::Healthy);
        healthy.map(|(instance, _)| instance.clone()).collect()
    }

    /// Whether `instance` shows that it no longer acts as a primary.
    fn has_stepped_down(&self, instance: &InstanceId) -> bool {
        matches!(self.status(instance), Status::Failing | Status::Withdrawn)
    }
}

/// What an entry node stores of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    /// The only instance that may get calls.
    pub active: InstanceId,
    /// The instances that may be stale primaries.
    pub rivals: BTreeSet<InstanceId>,
}

impl Choice {
    fn update_rivals(&mut self, observation: &Observation) {
        self.rivals.retain(|rival| !observation.has_stepped_down(rival));
        // A node with several instances may be reporting on another of them.
        if observation.healthy_together.contains(&self.active) {
            for instance in &observation.healthy_together {
                self.add_rival(instance, observation);
            }
        }
    }

    fn add_rival(&mut self, instance: &InstanceId, observation: &Observation) {
        if *instance != self.active
            && !observation.has_stepped_down(instance)
            && self.rivals.len() < RIVALS_MAX
        {
            self.rivals.insert(instance.clone());
        }
    }

    fn change_to(&mut self, successor: InstanceId, observation: &Observation) {
        self.rivals.remove(&successor);
        let predecessor = std::mem::replace(&mut self.active, successor);
        self.add_rival(&predecessor, observation);
    }
}

/// What [`decide`] has done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The active instance, if any, is the same as before.
    Unchanged,
    /// Another instance is active now, or the first.
    Changed,
    /// Nothing has changed, because each of these instances could become the active instance.
    Ambiguous(Vec<InstanceId>),
    /// Nothing has changed, because the only healthy instances are these rivals.
    OnlyRivals(Vec<InstanceId>),
}

/// Drops a `choice` from before a restart if the node may have missed a failover: the active instance is healthy, but so is
/// another that was no rival. The active instance may then be the old primary.
pub fn drop_if_contested(choice: &mut Option<Choice>, observation: &Observation) {
    let Some(stored) = choice else { return };
    let healthy = observation.healthy();
    let has_newcomer = healthy.iter().any(|other| *other != stored.active && !stored.rivals.contains(other));
    if has_newcomer && healthy.contains(&stored.active) {
        *choice = None;
    }
}

/// Brings `choice` up to date with `observation`.
///
/// 1. The active instance stays while it is healthy, and while nothing is known of it.
/// 2. Otherwise the candidates are the healthy instances. Rivals are candidates only if an operator has withdrawn the active
///    instance.
/// 3. A sole candidate becomes the active instance. Among several, nothing shows which is stale.
pub fn decide(choice: &mut Option<Choice>, observation: &Observation) -> Decision {
    let mut candidates = observation.healthy();
    if let Some(choice) = choice {
        choice.update_rivals(observation);
        match observation.status(&choice.active) {
            Status::Healthy | Status::Unknown => return Decision::Unchanged,
            Status::Withdrawn => {}
            Status::Failing | Status::Deploying | Status::Away => {
                let rivals: Vec<_> =
                    candidates.extract_if(.., |other| choice.rivals.contains(&*other)).collect();
                if candidates.is_empty() && !rivals.is_empty() {
                    return Decision::OnlyRivals(rivals);
                }
            }
        }
    }
    if candidates.len() > 1 {
        return Decision::Ambiguous(candidates);
    }
    let Some(successor) = candidates.pop() else { return Decision::Unchanged };
    match choice {
        Some(choice) => choice.change_to(successor, observation),
        None => *choice = Some(Choice { active: successor, rivals: BTreeSet::new() }),
    }
    Decision::Changed
}
