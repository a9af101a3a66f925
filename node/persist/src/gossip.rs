//! The durable state of gossip: the epoch, which rises at each start of the node and is on disk before anyone sees it;
//! and the last addresses of other members, so that a restarted node finds them even if every seed is gone.
//!
//! The file also has the *expected* members, which are neither ephemeral, retired nor evicted. Records are not stored, so without
//! this list nobody would miss a host that stays off after a power cut.

use super::{Loaded, PersistError, StateDirectory, StateFile};
use arc_swap::ArcSwap;
use p2p_gossip::engine::expected::ExpectedMembers;
use p2p_types::{Epoch, NodeId, lock};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct GossipState {
    node_id: NodeId,
    epoch: Epoch,
    #[serde(default)]
    members: Vec<KnownMember>,
    /// Where outbound-only members were reached. They are not in `members`, since a refusal there proves nothing.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    local_addresses: BTreeMap<NodeId, SocketAddr>,
    /// The expected members that have not stopped.
    #[serde(default)]
    expected: ExpectedMembers,
    /// The epoch in which `expected` was written. It differs from `epoch` if an older release has run since, which preserves
    /// `expected` without updating it. The list is then stale.
    #[serde(default)]
    expected_in: Option<Epoch>,
    /// The expected members that have stopped. The stored format keeps them apart, because release 0.6.0 would show them as down
    /// if they were in `expected`.
    #[serde(default)]
    stopped: ExpectedMembers,
    /// The epoch in which `stopped` was written, like `expected_in`.
    #[serde(default)]
    stopped_in: Option<Epoch>,
}

/// The last known address of a member. The member may no longer be alive there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownMember {
    /// The member's id.
    pub node_id: NodeId,
    /// Its epoch at that time.
    pub epoch: Epoch,
    /// The address where it accepted connections.
    pub address: SocketAddr,
    /// When this node forgot the member because it had been down for long, in Unix seconds; 0 while it is remembered.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub forgotten_at: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "the signature that serde calls")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// `gossip_state.json`: the epoch of the current start, from which the next epoch is derived, and the members.
#[derive(Debug)]
pub struct GossipFile {
    file: StateFile<GossipState>,
    /// The state on disk.
    state: ArcSwap<GossipState>,
    /// Held while the state is replaced.
    write_lock: Mutex<()>,
    moved_aside: Option<PathBuf>,
}

impl GossipFile {
    /// Determines the epoch of a new start of `node_id`: higher than every earlier epoch, and durable when this returns.
    ///
    /// If the file is missing or damaged, or its epoch so far ahead that peers refuse it, the epoch is taken from the clock
    /// (`unix_ms`). That is higher than the previous epoch unless the clock was set back; in that case, peers report the higher
    /// epoch that they remember, and [`Self::raise`] adopts it.
    ///
    /// # Errors
    ///
    /// [`PersistError::OtherNode`] if the directory belongs to another node, or any error of loading and saving.
    /// Without a stored epoch, a node must not start.
    pub fn start(
        directory: &StateDirectory,
        file_name: impl AsRef<Path>,
        node_id: &NodeId,
        unix_ms: u64,
    ) -> Result<Self, PersistError> {
        let (file, loaded) = StateFile::<GossipState>::load(directory, file_name)?;
        let (stored, moved_aside) = match loaded {
            Loaded::Missing => (None, None),
            Loaded::Corrupt { moved_to } => (None, Some(moved_to)),
            Loaded::Ok(state) if state.node_id != *node_id => {
                return Err(PersistError::OtherNode {
                    path: file.path(),
                    found: state.node_id,
                    expected: node_id.clone(),
                });
            }
            Loaded::Ok(state) => (Some(state), None),
        };
        let last_epoch = stored.as_ref().map(|state| state.epoch);
        let mut epoch = Epoch::next(last_epoch, unix_ms);
        if last_epoch == Some(epoch) {
            return Err(PersistError::EpochExhausted { path: file.path() });
        }
        if epoch.is_too_far_ahead(unix_ms) {
            p2p_types::warn!(
                epoch = epoch.0,
                unix_ms,
                file = %file.path().display(),
                "the stored epoch is more than a day ahead of this host's clock, which is wrong or was; taking a new one",
            );
            epoch = Epoch::next(None, unix_ms);
        }
        let mut state = GossipState {
            node_id: node_id.clone(),
            epoch,
            members: Vec::new(),
            local_addresses: BTreeMap::new(),
            expected: ExpectedMembers::default(),
            expected_in: Some(epoch),
            stopped: ExpectedMembers::default(),
            stopped_in: Some(epoch),
        };
        if let Some(stored) = stored {
            state.members = stored.members;
            state.local_addresses = stored.local_addresses;
            // A list that the last start has not updated is stale, and is dropped.
            if stored.expected_in == last_epoch {
                state.expected = stored.expected;
            }
            if stored.stopped_in == last_epoch {
                state.stopped = stored.stopped;
            }
        }
        file.save(&state)?;
        Ok(Self { file, state: ArcSwap::from_pointee(state), write_lock: Mutex::new(()), moved_aside })
    }

    /// Checks that the file at `path` is not another node's. It changes nothing, and leaves other errors to [`Self::start`].
    ///
    /// # Errors
    ///
    /// [`PersistError::OtherNode`].
    pub fn check_owner(path: PathBuf, node_id: &NodeId) -> Result<(), PersistError> {
        let is_state_file =
            path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() <= super::MAX_FILE_LEN);
        if !is_state_file {
            return Ok(());
        }
        let Ok(bytes) = std::fs::read(&path) else { return Ok(()) };
        let Ok(state) = serde_json::from_slice::<GossipState>(&bytes) else { return Ok(()) };
        if state.node_id != *node_id {
            return Err(PersistError::OtherNode { path, found: state.node_id, expected: node_id.clone() });
        }
        Ok(())
    }

    /// The epoch of this start.
    pub fn epoch(&self) -> Epoch {
        self.state.load().epoch
    }

    /// The new path of the damaged file, if the epoch was taken from the clock because the file was damaged.
    pub fn moved_aside(&self) -> Option<&Path> {
        self.moved_aside.as_deref()
    }

    /// Adopts `epoch`, which is durable when this returns. An epoch lower than ours changes nothing.
    ///
    /// # Errors
    ///
    /// If saving fails; our epoch is then unchanged, and `epoch` must not be used.
    pub fn raise(&self, epoch: Epoch) -> Result<(), PersistError> {
        self.replace(|state| state.epoch = state.epoch.max(epoch)).map(drop)
    }

    /// The members that were last stored. Never waits for the disk.
    pub fn members(&self) -> Vec<KnownMember> {
        self.state.load().members.clone()
    }

    /// Replaces the stored members; durable when this returns. Returns whether anything was written, which is not the
    /// case if nothing has changed.
    ///
    /// # Errors
    ///
    /// If saving fails; the previous members are kept.
    pub fn save_members(&self, members: Vec<KnownMember>) -> Result<bool, PersistError> {
        self.replace(|state| state.members = members)
    }

    /// The local addresses of outbound-only members that were last stored.
    pub fn local_addresses(&self) -> BTreeMap<NodeId, SocketAddr> {
        self.state.load().local_addresses.clone()
    }

    /// [`Self::save_members`] for the local addresses of outbound-only members.
    pub fn save_local_addresses(
        &self,
        addresses: BTreeMap<NodeId, SocketAddr>,
    ) -> Result<bool, PersistError> {
        self.replace(|state| state.local_addresses = addresses)
    }

    /// The expected members that were last stored.
    pub fn expected(&self) -> ExpectedMembers {
        let state = self.state.load();
        state.expected.clone().into_iter().chain(state.stopped.clone()).collect()
    }

    /// [`Self::save_members`] for the expected members. It calls `list` under the lock for changes, so that no older list
    /// overwrites a newer list.
    ///
    /// # Errors
    ///
    /// If saving fails; the previous list is kept.
    pub fn save_expected(&self, list: impl FnOnce() -> ExpectedMembers) -> Result<bool, PersistError> {
        self.replace(|state| {
            (state.stopped, state.expected) = list().into_iter().partition(|(_, member)| member.has_stopped);
        })
    }

    /// Applies `change` to a copy of the state and saves it if it differs. The new state is adopted once it is durable.
    fn replace(&self, change: impl FnOnce(&mut GossipState)) -> Result<bool, PersistError> {
        // The lock guards no data, so it is usable even after a panic.
        let _changing = lock(&self.write_lock);
        let state = self.state.load_full();
        let mut changed = GossipState::clone(&state);
        change(&mut changed);
        changed.expected_in = Some(changed.epoch);
        changed.stopped_in = Some(changed.epoch);
        if changed == *state {
            return Ok(false);
        }
        self.file.save(&changed)?;
        self.state.store(Arc::new(changed));
        Ok(true)
    }
}
