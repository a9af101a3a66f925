//! The one active instance of each service with `one_active`, as this node has chosen it for the calls that enter here.
//!
//! `p2p_balancer::active` has the rules. They run whenever the table's entry of such a service is built, so that a choice and its
//! table never disagree.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | what the registry tells others about the choices |
//! | `observe` | what the records say about each instance |
//! | `choices` | the choices, with the messages about them |
//! | `route` | what a choice leaves of a method's endpoints |
//! | `file` | the choices on disk |

mod choices;
mod file;
mod observe;
mod route;

pub(super) use choices::{Choices, ChoicesByService};
pub use file::ActiveInstancesFile;
pub(crate) use route::ActiveRoute;

use super::Registry;
use choices::ServiceChoice;
use p2p_types::{NodeId, ServiceName};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::SystemTime,
};
use tokio::sync::broadcast;

/// The maximum number of changes that wait for a slow subscriber.
pub(super) const CHANGES_MAX: usize = 256;

/// The instance that gets the calls of a service that enter at this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActiveInstance {
    /// Its node.
    pub node: NodeId,
    /// Its name; empty for the default instance.
    pub instance: String,
    /// When this node chose it.
    pub since: SystemTime,
}

/// This node has chosen another active instance, or its first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActiveChange {
    /// The service or pattern.
    pub service: ServiceName,
    /// The previous active instance, if there was one.
    pub from: Option<ActiveInstance>,
    /// The new active instance.
    pub to: ActiveInstance,
    /// The cause, such as "db-1 is down".
    pub reason: String,
}

/// What has become of a node that the view lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// The node is down, and expected back.
    Down,
    /// Nobody expects it back, as after `cluster forget`.
    Dismissed,
}

impl Registry {
    /// The instance that this node has chosen for `service`. It stays chosen while it fails, until another takes over.
    pub fn active_instance(&self, service: &str) -> Option<ActiveInstance> {
        self.choice_of(service)?.active_instance()
    }

    /// Whether only one instance of `service` may get calls.
    pub fn has_one_active(&self, service: &str) -> bool {
        self.choice_of(service).is_some()
    }

    /// The services whose calls this node refuses although an instance is healthy, because it may be a stale primary. Each has the
    /// reason, which names the remedy.
    pub fn refused_rivals(&self) -> Vec<(ServiceName, String)> {
        let mut refused = Vec::new();
        for (service, state) in self.choices.borrow().iter() {
            if state.needs_operator
                && let Some(reason) = &state.refusal
            {
                refused.push((service.clone(), reason.clone()));
            }
        }
        refused
    }

    /// Notifies of each change of an active instance, once it is in the table.
    pub fn active_changes(&self) -> broadcast::Receiver<ActiveChange> {
        self.active_changed.subscribe()
    }

    /// The choice for `service`, or for the pattern that serves it.
    fn choice_of(&self, service: &str) -> Option<ServiceChoice> {
        let choices = self.choices.borrow();
        if choices.is_empty() {
            return None;
        }
        if let Some(choice) = choices.get(service) {
            return Some(choice.clone());
        }
        let table = self.table();
        let route = table.undescribed.of(service)?.active.as_ref()?;
        choices.get(&route.service).cloned()
    }

    /// Whether this node has chosen an instance of `service` since its choice with the number `serial`.
    pub(crate) fn has_chosen_since(&self, service: &ServiceName, serial: u64) -> bool {
        has_chosen_since(&self.choices.borrow(), service, serial)
    }

    /// Resolves once this node has chosen an instance of `service` since the choice that `serial` returns, if it returns one.
    pub(crate) async fn await_later_choice(&self, service: &ServiceName, serial: impl Fn() -> Option<u64>) {
        let mut choices = self.choices.subscribe();
        let is_outdated = |choices: &ChoicesByService| {
            serial().is_some_and(|serial| has_chosen_since(choices, service, serial))
        };
        // Never an error: the registry holds the sender.
        choices.wait_for(is_outdated).await.ok();
    }

    /// Resolves once the active instance of `service` is at another node than `provider`.
    pub async fn await_active_elsewhere(&self, service: &str, provider: &NodeId) {
        let mut choices = self.choices.subscribe();
        while self.active_instance(service).is_none_or(|active| active.node == *provider) {
            // Never an error: the registry holds the sender.
            choices.changed().await.ok();
        }
    }

    /// Lets the choices change, which [`ActiveInstancesFile::restore`] has suspended. Call it once the node knows its own
    /// instances, the policy and the members.
    pub fn start_choosing(&self) {
        let mut upkeep = self.upkeep();
        upkeep.choices.resume();
        self.rebuild(&mut upkeep);
    }

    /// Asks `absence_of` about each node that has an active instance, but is missing from the view. Without an answer, such an
    /// instance stays active.
    pub fn update_absences(&self, absence_of: impl Fn(&NodeId) -> Option<Absence>) {
        let mut absences = BTreeMap::new();
        for node in self.missing_active_nodes() {
            if let Some(absence) = absence_of(&node) {
                absences.insert(node, absence);
            }
        }
        let mut upkeep = self.upkeep();
        if upkeep.choices.replace_absences(absences) {
            self.rebuild(&mut upkeep);
        }
    }

    fn missing_active_nodes(&self) -> BTreeSet<NodeId> {
        let view = self.members();
        let choices = self.choices.borrow();
        let nodes = choices.values().filter_map(ServiceChoice::active).map(|active| &active.node);
        nodes.filter(|node| !view.members.contains_key(*node)).cloned().collect()
    }

    /// Announces what the latest rebuild has changed in `choices`. The table comes first, so that a client whose connection is
    /// reset finds the new instance.
    pub(super) fn publish_choices(&self, choices: &mut Choices) {
        if let Some(by_service) = choices.take_unpublished() {
            self.choices.send_replace(by_service);
        }
        for change in choices.take_changes() {
            // An error only means that nobody has subscribed.
            self.active_changed.send(change).ok();
        }
    }
}

fn has_chosen_since(choices: &ChoicesByService, service: &ServiceName, serial: u64) -> bool {
    choices.get(service).is_some_and(|current| current.serial > serial)
}
