//! The listeners of the policy that have found another program at their port. The node does not bind such a port, also after a
//! reboot: if it took the port while that program restarts, the program's clients would reach a different server.

use p2p_config::Listener;
use p2p_persist::{PersistError, StateDirectory, StateFile};
use p2p_types::lock;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

const FILE: &str = "taken_ports.json";

/// The contents of the file.
#[derive(Debug, Default, Serialize, Deserialize)]
struct StoredListeners {
    listeners: BTreeSet<TakenListener>,
}

/// A listener of the policy. With another target or protocol it is a different listener, which may try the port again.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct TakenListener {
    listen: SocketAddr,
    target: String,
    protocol: String,
}

impl TakenListener {
    fn of(listener: &Listener) -> Self {
        Self {
            listen: listener.listen,
            target: listener.target(),
            protocol: listener.protocol.as_str().to_owned(),
        }
    }
}

/// The listeners whose port another program had. Each change is saved in the background.
#[derive(Debug)]
pub(super) struct TakenPorts {
    entries: Arc<Mutex<BTreeSet<TakenListener>>>,
    file: Arc<Mutex<StateFile<StoredListeners>>>,
}

impl TakenPorts {
    /// Reads the file. Blocks.
    pub(super) fn load(directory: &StateDirectory) -> Result<Self, PersistError> {
        let (file, loaded) = StateFile::<StoredListeners>::load(directory, FILE)?;
        let stored = loaded.ok().unwrap_or_default();
        Ok(Self { entries: Arc::new(Mutex::new(stored.listeners)), file: Arc::new(Mutex::new(file)) })
    }

    pub(super) fn contains(&self, listener: &Listener) -> bool {
        lock(&self.entries).contains(&TakenListener::of(listener))
    }

    pub(super) fn insert(&self, listener: &Listener) {
        if lock(&self.entries).insert(TakenListener::of(listener)) {
            self.save();
        }
    }

    pub(super) fn remove(&self, listener: &Listener) {
        if lock(&self.entries).remove(&TakenListener::of(listener)) {
            self.save();
        }
    }

    /// Forgets all listeners but the `declared` ones.
    pub(super) fn retain(&self, declared: &[Listener]) {
        let declared: BTreeSet<_> = declared.iter().map(TakenListener::of).collect();
        let mut entries = lock(&self.entries);
        if !entries.is_subset(&declared) {
            entries.retain(|entry| declared.contains(entry));
            self.save();
        }
    }

    fn save(&self) {
        let entries = self.entries.clone();
        let file = self.file.clone();
        tokio::task::spawn_blocking(move || {
            // The entries are read under the file's lock, so that the last save has the newest entries.
            let file = lock(&file);
            let listeners = lock(&entries).clone();
            if let Err(error) = file.save(&StoredListeners { listeners }) {
                tracing::error!(%error, "the ports of other programs could not be saved; a restart may take them");
            }
        });
    }
}
