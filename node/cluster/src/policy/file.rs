//! The policy on disk. A node that has had a policy but cannot read it *closes*: it refuses calls to its user services until a
//! member sends the policy again.

use super::history::History;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use p2p_gossip::{engine::PolicyVersions, policy::Revision, record::Keyring};
use p2p_persist::{Loaded, PersistError, StateDirectory, StateFile};
use p2p_proto::v1::SignedPolicy;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use std::{
    path::PathBuf,
    sync::{Arc, Mutex},
};

const NAME: &str = "policy.json";

/// Encoded `SignedPolicy` messages, as base64.
#[derive(Debug, Serialize, Deserialize)]
struct StoredPolicy {
    policy: String,
    discarded: Option<String>,
    /// The checksum of `policy`. Its signature cannot reveal damage, because the root or the signer may no longer be trusted.
    sha256: String,
}

/// `policy.json` in the state directory.
#[derive(Debug)]
pub struct PolicyFile {
    file: StateFile<StoredPolicy>,
    stored: Option<StoredPolicy>,
    /// Whether there was a policy, even if it cannot be read.
    pub(super) existed: bool,
    pub(super) directory: PathBuf,
    pub(super) history: Mutex<History>,
}

impl PolicyFile {
    /// Reads the file. Blocks on the disk.
    ///
    /// # Errors
    ///
    /// If the file exists but the system does not let us read it.
    pub fn load(directory: &StateDirectory) -> Result<Self, PersistError> {
        let (file, loaded) = StateFile::load(directory, NAME)?;
        // A damaged file that an earlier start has moved aside still closes the node. Otherwise a second restart would open it.
        let entries = std::fs::read_dir(directory.path()).into_iter().flatten().flatten();
        let existed = entries.into_iter().any(|entry| entry.file_name().to_string_lossy().starts_with(NAME));
        let history = Mutex::new(History::load(directory)?);
        Ok(Self {
            file,
            existed,
            stored: Loaded::ok(loaded),
            directory: directory.path().to_owned(),
            history,
        })
    }

    /// Takes the stored versions out of this struct. Returns no versions if the checksum does not match.
    pub(super) fn take(&mut self, keyring: &dyn Keyring) -> PolicyVersions {
        let decode = |text: &String| {
            let signed = SignedPolicy::decode(&*STANDARD.decode(text).ok()?).ok()?;
            Revision::decode(signed, keyring).ok().map(Arc::new)
        };
        let Some(stored) = self.stored.take() else { return PolicyVersions::default() };
        if stored.sha256 != checksum(&stored.policy, keyring) {
            return PolicyVersions::default();
        }
        PolicyVersions {
            current: decode(&stored.policy),
            discarded: stored.discarded.as_ref().and_then(decode),
            ..PolicyVersions::default()
        }
    }

    /// Stores the `current` version, and the version that was `discarded` in a conflict with it. Durable when this returns.
    /// Blocks on the disk.
    pub(super) fn save(
        &self,
        current: &Revision,
        discarded: Option<&Revision>,
        keyring: &dyn Keyring,
    ) -> Result<(), PersistError> {
        let encode = |revision: &Revision| STANDARD.encode(revision.signed.encode_to_vec());
        let policy = encode(current);
        self.file.save(&StoredPolicy {
            sha256: checksum(&policy, keyring),
            policy,
            discarded: discarded.map(encode),
        })
    }
}

fn checksum(text: &str, keyring: &dyn Keyring) -> String {
    STANDARD.encode(keyring.digest(text.as_bytes()))
}
