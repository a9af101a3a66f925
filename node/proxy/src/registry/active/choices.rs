//! The choices of this node, and the messages that explain them.

use super::{Absence, ActiveChange, ActiveInstance, observe::Members};
use crate::registry::{precedence::Published, table::BuildContext};
use p2p_balancer::active::{Choice, Decision, InstanceId, Observation, Status, decide, drop_if_contested};
use p2p_types::{NodeId, ServiceName};
use std::{collections::BTreeMap, time::SystemTime};

/// The maximum number of instances that a refusal names.
const NAMED_MAX: usize = 3;

/// The services and patterns with `one_active`.
pub(in crate::registry) type ChoicesByService = BTreeMap<ServiceName, ServiceChoice>;

/// The state of one service with `one_active`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::registry) struct ServiceChoice {
    pub(super) choice: Option<Choice>,
    /// When the active instance was chosen.
    pub(super) since: SystemTime,
    /// Numbers the choices of this process from 1, so that a call can tell whether its instance was replaced.
    pub(super) serial: u64,
    /// Why no instance takes over, although one may be healthy.
    pub(super) refusal: Option<String>,
    /// Whether the only healthy instances are rivals, so that calls are refused until an operator decides.
    pub(super) needs_operator: bool,
    /// Whether the choice stems from an earlier process, and nothing is known of its instance yet.
    is_unconfirmed: bool,
}

impl ServiceChoice {
    const UNDECIDED: Self = Self {
        choice: None,
        since: SystemTime::UNIX_EPOCH,
        serial: 0,
        refusal: None,
        needs_operator: false,
        is_unconfirmed: false,
    };

    pub(super) fn active(&self) -> Option<&InstanceId> {
        self.choice.as_ref().map(|choice| &choice.active)
    }

    pub(super) fn active_instance(&self) -> Option<ActiveInstance> {
        let active = self.active()?;
        Some(ActiveInstance { node: active.node.clone(), instance: active.name.clone(), since: self.since })
    }
}

/// The choices of this node. They change only while the table is built.
#[derive(Debug, Default)]
pub(in crate::registry) struct Choices {
    by_service: ChoicesByService,
    /// The nodes with an active instance that the view lacks, if their fate is known.
    absences: BTreeMap<NodeId, Absence>,
    last_serial: u64,
    /// Whether the node is starting, and so knows too little to choose.
    is_suspended: bool,
    /// Whether an input other than the table's has changed.
    is_review_due: bool,
    is_unpublished: bool,
    /// The changes that are yet to be announced.
    changes: Vec<ActiveChange>,
}

impl Choices {
    /// Adopts a choice that an earlier process has made.
    pub(super) fn restore(&mut self, service: ServiceName, choice: Choice, since: SystemTime) {
        self.last_serial += 1;
        let restored = ServiceChoice {
            choice: Some(choice),
            since,
            serial: self.last_serial,
            is_unconfirmed: true,
            ..ServiceChoice::UNDECIDED
        };
        self.by_service.insert(service, restored);
        self.is_unpublished = true;
        self.is_review_due = true;
    }

    pub(super) fn suspend(&mut self) {
        self.is_suspended = true;
    }

    pub(super) fn resume(&mut self) {
        self.is_suspended = false;
        self.is_review_due = true;
    }

    /// Returns whether `absences` are news.
    pub(super) fn replace_absences(&mut self, absences: BTreeMap<NodeId, Absence>) -> bool {
        let is_new = self.absences != absences;
        self.absences = absences;
        self.is_review_due |= is_new;
        is_new
    }

    /// The services whose entries must be built again, whatever else has changed.
    pub(in crate::registry) fn take_due(&mut self) -> Vec<ServiceName> {
        if !std::mem::take(&mut self.is_review_due) {
            return Vec::new();
        }
        self.by_service.keys().cloned().collect()
    }

    /// The services whose active instance is at `node`.
    pub(in crate::registry) fn active_at(&self, node: &NodeId) -> impl Iterator<Item = ServiceName> {
        let at_node = self
            .by_service
            .iter()
            .filter(move |(_, state)| state.active().is_some_and(|one| one.node == *node));
        at_node.map(|(service, _)| service.clone())
    }

    pub(super) fn take_unpublished(&mut self) -> Option<ChoicesByService> {
        if std::mem::take(&mut self.is_unpublished) { Some(self.by_service.clone()) } else { None }
    }

    pub(super) fn take_changes(&mut self) -> Vec<ActiveChange> {
        std::mem::take(&mut self.changes)
    }

    /// Brings the choice for `service` up to date with its `winners`, and returns it. `None` if the service is balanced.
    pub(super) fn review(
        &mut self,
        service: &ServiceName,
        winners: &[Published<'_>],
        context: &BuildContext<'_>,
    ) -> Option<ServiceChoice> {
        let is_declared = winners.iter().any(|(_, record)| record.one_active);
        let before = match self.by_service.get(service) {
            Some(before) => before.clone(),
            None if is_declared => ServiceChoice::UNDECIDED,
            None => return None,
        };
        let mut after = before.clone();
        if self.is_suspended {
            after.refusal =
                Some("this node is starting, and has yet to learn which instance is active".to_owned());
            return Some(self.store(service, after));
        }

        let members = Members { here: context.here, view: &context.inputs.view, absences: &self.absences };
        let observation = members.observe(winners, before.choice.as_ref());
        if after.is_unconfirmed {
            drop_if_contested(&mut after.choice, &observation);
            after.is_unconfirmed =
                after.active().is_some_and(|active| observation.status(active) == Status::Unknown);
        }
        let decision = decide(&mut after.choice, &observation);
        if !is_declared && !may_declare_unseen(&after, winners, &observation) {
            self.by_service.remove(service);
            self.is_unpublished = true;
            return None;
        }

        after.refusal = refusal(service, &after, &decision, &observation);
        after.needs_operator = matches!(decision, Decision::OnlyRivals(_));
        if decision == Decision::Changed {
            self.last_serial += 1;
            after.serial = self.last_serial;
            after.since = SystemTime::now();
            self.record_change(service, &before, &after, &observation);
        }
        if matches!(decision, Decision::Ambiguous(_) | Decision::OnlyRivals(_))
            && after.refusal != before.refusal
            && let Some(reason) = &after.refusal
        {
            p2p_types::warn!(%service, %reason, "no instance can be made active; calls are refused");
        }
        Some(self.store(service, after))
    }

    fn store(&mut self, service: &ServiceName, state: ServiceChoice) -> ServiceChoice {
        let before = self.by_service.insert(service.clone(), state.clone());
        self.is_unpublished |= before.as_ref() != Some(&state);
        state
    }

    fn record_change(
        &mut self,
        service: &ServiceName,
        before: &ServiceChoice,
        after: &ServiceChoice,
        observation: &Observation,
    ) {
        let Some(active) = after.active() else { return };
        let Some(to) = after.active_instance() else { return };
        let reason = match before.active() {
            Some(predecessor) => format!("{predecessor} {}", observation.status(predecessor).as_str()),
            None => "it is the only healthy instance".to_owned(),
        };
        p2p_types::info!(%service, %active, %reason, "active instance changed");
        self.changes.push(ActiveChange {
            service: service.clone(),
            from: before.active_instance(),
            to,
            reason,
        });
    }
}

/// Whether the active instance may declare `one_active` in a record that this node lacks.
fn may_declare_unseen(state: &ServiceChoice, winners: &[Published<'_>], observation: &Observation) -> bool {
    let Some(active) = state.active() else { return false };
    let has_record = winners.iter().any(|(node, _)| **node == active.node);
    !has_record && observation.status(active) != Status::Withdrawn
}

/// Why the calls of `service` are refused after `decision`, if the states of its instances do not explain that.
fn refusal(
    service: &ServiceName,
    state: &ServiceChoice,
    decision: &Decision,
    observation: &Observation,
) -> Option<String> {
    match decision {
        Decision::Changed => None,
        Decision::Unchanged => {
            let active = state.active()?;
            if observation.status(active) != Status::Unknown {
                return None;
            }
            Some(format!("its active instance {active} {}", Status::Unknown.as_str()))
        }
        Decision::Ambiguous(healthy) => Some(format!(
            "only one instance may be active, but {} are healthy; stop the stale one, or let an admin run `p2pctl services drain {service} --node NODE` for it",
            list(healthy)
        )),
        Decision::OnlyRivals(rivals) => {
            let active = state.active()?;
            let status = observation.status(active);
            let remedy = if status == Status::Away {
                format!("`p2pctl cluster forget {}`", active.node)
            } else {
                drain_command(service, active)
            };
            Some(format!(
                "its active instance {active} {}, and {} may be a stale primary; to give up {active}, an admin runs {remedy}",
                status.as_str(),
                list(rivals)
            ))
        }
    }
}

fn drain_command(service: &ServiceName, InstanceId { node, name }: &InstanceId) -> String {
    let name = if name.is_empty() { "default" } else { name.as_str() };
    format!("`p2pctl services drain {service} --node {node} --instance {name}`")
}

fn list(instances: &[InstanceId]) -> String {
    let named: Vec<_> = instances.iter().take(NAMED_MAX).map(InstanceId::to_string).collect();
    named.join(" and ")
}
