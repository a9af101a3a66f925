//! The choices on disk, so that a restart does not lead a node back to a stale primary.

use super::ChoicesByService;
use crate::registry::Registry;
use p2p_balancer::active::{Choice, InstanceId};
use p2p_persist::{Loaded, PersistError, StateDirectory, StateFile};
use p2p_types::{NodeId, ServiceName, unix::since_epoch};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

const FILE: &str = "active_instances.json";
/// The maximum number of choices that are stored.
const SERVICES_MAX: usize = 4096;
/// The delay after a write, which bounds the writes that other nodes can cause.
const SAVE_DELAY: Duration = Duration::from_millis(50);
/// The delay after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The contents of the file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct StoredChoices {
    #[serde(default)]
    services: BTreeMap<String, StoredChoice>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct StoredChoice {
    active: StoredInstance,
    /// In Unix seconds.
    since: u64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    rivals: Vec<StoredInstance>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct StoredInstance {
    node: NodeId,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    instance: String,
}

impl StoredInstance {
    fn of(id: &InstanceId) -> Self {
        Self { node: id.node.clone(), instance: id.name.clone() }
    }

    fn id(&self) -> InstanceId {
        InstanceId { node: self.node.clone(), name: self.instance.clone() }
    }
}

impl StoredChoices {
    fn of(choices: &ChoicesByService) -> Self {
        let mut services = BTreeMap::new();
        for (service, state) in choices.iter().take(SERVICES_MAX) {
            let Some(choice) = &state.choice else { continue };
            let stored = StoredChoice {
                active: StoredInstance::of(&choice.active),
                since: since_epoch(state.since).as_secs(),
                rivals: choice.rivals.iter().map(StoredInstance::of).collect(),
            };
            services.insert(service.to_string(), stored);
        }
        Self { services }
    }
}

/// The active instances that this node has chosen, on disk.
#[derive(Debug)]
pub struct ActiveInstancesFile {
    file: Arc<StateFile<StoredChoices>>,
    saved: StoredChoices,
}

impl ActiveInstancesFile {
    /// Reads the file. Blocks.
    ///
    /// # Errors
    ///
    /// The file exists, but cannot be read.
    pub fn load(directory: &StateDirectory) -> Result<Self, PersistError> {
        let (file, loaded) = StateFile::<StoredChoices>::load(directory, FILE)?;
        if let Loaded::Corrupt { moved_to } = &loaded {
            p2p_types::warn!(moved_to = %moved_to.display(), "the list of active instances was damaged; choosing them again");
        }
        Ok(Self { file: Arc::new(file), saved: loaded.ok().unwrap_or_default() })
    }

    /// Hands the choices to `registry`, which changes none of them until [`Registry::start_choosing`].
    pub fn restore(&self, registry: &Registry) {
        let mut upkeep = registry.upkeep();
        upkeep.choices.suspend();
        for (name, stored) in &self.saved.services {
            let Ok(service) = ServiceName::or_pattern(name) else { continue };
            let rivals = stored.rivals.iter().map(StoredInstance::id).collect();
            let since = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(stored.since));
            let since = since.unwrap_or_else(SystemTime::now);
            upkeep.choices.restore(service, Choice { active: stored.active.id(), rivals }, since);
        }
        registry.rebuild(&mut upkeep);
    }

    /// Saves the choices of `registry` whenever they change. Never returns.
    pub async fn follow(mut self, registry: Arc<Registry>) {
        let mut choices = registry.choices.subscribe();
        // A failed write is repeated, but logged only once.
        let mut has_failed = false;
        loop {
            let current = StoredChoices::of(&choices.borrow_and_update());
            if current == self.saved {
                // Never an error: the registry holds the sender.
                choices.changed().await.ok();
                continue;
            }
            let result = self.save(current).await;
            if !has_failed && let Err(error) = &result {
                p2p_types::warn!(%error, "the active instances could not be saved; a restart may choose a stale primary");
            }
            has_failed = result.is_err();
            tokio::time::sleep(if has_failed { RETRY_DELAY } else { SAVE_DELAY }).await;
        }
    }

    async fn save(&mut self, choices: StoredChoices) -> Result<(), String> {
        let file = self.file.clone();
        let write = tokio::task::spawn_blocking(move || file.save(&choices).map(|()| choices));
        let written = write.await.map_err(|error| error.to_string())?;
        self.saved = written.map_err(|error| error.to_string())?;
        Ok(())
    }
}
