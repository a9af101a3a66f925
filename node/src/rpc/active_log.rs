//! The changes of active instances at this node, which are retained for `cluster events`.
//!
//! The registry chooses the active instance of a service with `one_active`, and announces each change. It keeps no history.

use super::cluster::timestamp_ms;
use p2p_gossip::engine::View;
use p2p_proto::{Timestamp, v1::ActiveInstanceChange};
use p2p_proxy::registry::{ActiveChange, ActiveInstance, Registry};
use p2p_types::lock;
use std::{
    collections::{BTreeSet, VecDeque},
    sync::{Arc, Mutex},
    time::{SystemTime, UNIX_EPOCH},
};
use tokio::sync::broadcast::{self, Receiver, error::RecvError};

/// The number of changes that are retained, and that may wait for a slow reader.
const CHANGES_MAX: usize = 256;

/// The latest changes of active instances.
#[derive(Debug)]
pub(crate) struct ActiveLog {
    started: SystemTime,
    /// Oldest first.
    retained: Mutex<VecDeque<ActiveInstanceChange>>,
    upcoming: broadcast::Sender<ActiveInstanceChange>,
}

impl ActiveLog {
    /// Records the changes of `registry`, until that is dropped.
    pub(crate) fn start(registry: &Registry) -> Arc<Self> {
        let changes = registry.active_changes();
        let log = Arc::new(Self::new());
        tokio::spawn(log.clone().follow(changes));
        log
    }

    fn new() -> Self {
        Self {
            started: SystemTime::now(),
            retained: Mutex::default(),
            upcoming: broadcast::Sender::new(CHANGES_MAX),
        }
    }

    async fn follow(self: Arc<Self>, mut changes: Receiver<ActiveChange>) {
        loop {
            match changes.recv().await {
                Ok(change) => self.add(to_message(change)),
                Err(RecvError::Lagged(missed)) => {
                    tracing::warn!(missed, "changes of active instances are missing from the events");
                }
                Err(RecvError::Closed) => return,
            }
        }
    }

    fn add(&self, change: ActiveInstanceChange) {
        // It is sent under the lock, so that a reader gets it either as a retained or as an upcoming change.
        let mut retained = lock(&self.retained);
        if retained.len() == CHANGES_MAX {
            retained.pop_front();
        }
        retained.push_back(change.clone());
        // Sending fails while nobody follows.
        self.upcoming.send(change).ok();
    }

    /// The retained changes, oldest first, and those to come. The choices that have outlived a restart of this node come first.
    pub(super) fn watch(
        &self,
        registry: &Registry,
        view: &View,
    ) -> (Vec<ActiveInstanceChange>, Receiver<ActiveInstanceChange>) {
        let mut past = self.choices_before_start(registry, view);
        let retained = lock(&self.retained);
        past.retain(|choice| retained.iter().all(|change| change.service != choice.service));
        past.extend(retained.iter().cloned());
        (past, self.upcoming.subscribe())
    }

    /// The active instances that were chosen before this node's start, oldest first.
    fn choices_before_start(&self, registry: &Registry, view: &View) -> Vec<ActiveInstanceChange> {
        let records = view.members.values().flat_map(|member| member.records.services.values());
        let services: BTreeSet<&str> = records.map(|record| record.name.as_str()).collect();
        let mut choices = Vec::new();
        for service in services {
            if let Some(active) = registry.active_instance(service)
                && active.since < self.started
            {
                choices.push((service, active));
            }
        }
        choices.sort_by_key(|(_, active)| active.since);
        let messages = choices.into_iter().map(|(service, active)| ActiveInstanceChange {
            reason: "it was active before this node's start".to_owned(),
            ..choice_of(service, &active)
        });
        messages.collect()
    }
}

/// When `active` was chosen, to the millisecond, like the other events.
pub(super) fn since(active: &ActiveInstance) -> Timestamp {
    let since_epoch = active.since.duration_since(UNIX_EPOCH).unwrap_or_default();
    timestamp_ms(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

fn choice_of(service: &str, active: &ActiveInstance) -> ActiveInstanceChange {
    ActiveInstanceChange {
        at: Some(since(active)),
        service: service.to_owned(),
        node_id: active.node.to_string(),
        instance: active.instance.clone(),
        ..ActiveInstanceChange::default()
    }
}

fn to_message(change: ActiveChange) -> ActiveInstanceChange {
    let previous = match &change.from {
        None => String::new(),
        Some(from) if from.instance.is_empty() => from.node.to_string(),
        Some(from) => format!("{}/{}", from.node, from.instance),
    };
    let choice = choice_of(change.service.as_str(), &change.to);
    ActiveInstanceChange { previous, reason: change.reason, ..choice }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_changes_are_kept() {
        let log = ActiveLog::new();
        for number in 0..=CHANGES_MAX {
            log.add(ActiveInstanceChange { service: number.to_string(), ..ActiveInstanceChange::default() });
        }
        let retained = lock(&log.retained);
        assert_eq!((retained.len(), retained[0].service.as_str()), (CHANGES_MAX, "1"));
    }
}
