//! The last versions of the policy, which each coordinator keeps for rollbacks.

use p2p_persist::{Loaded, PersistError, StateDirectory, StateFile};
use p2p_proto::v1::PolicyContent;
use serde::{Deserialize, Serialize};

const VERSIONS_MAX: usize = 10;

/// One version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// Its number.
    pub version: u64,
    /// The admin who applied it; empty if this coordinator has missed it.
    pub applied_by: String,
    /// When, in Unix ms; 0 if unknown.
    pub applied_at_ms: u64,
    /// The YAML.
    pub document: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Versions {
    /// The oldest first.
    versions: Vec<Version>,
}

impl Versions {
    /// Appends the version in `content`, after its previous document if this coordinator has missed that document. Keeps the last
    /// [`VERSIONS_MAX`].
    fn add(&mut self, content: &PolicyContent) {
        let PolicyContent { version, applied_by, applied_at_ms, document, previous_document, .. } =
            content.clone();
        // Known versions with this or a higher number were discarded in a conflict after a partition.
        self.versions.retain(|known| known.version < version);
        if !previous_document.is_empty()
            && self.versions.last().is_none_or(|last| last.document != previous_document)
        {
            let version = version.saturating_sub(1);
            self.versions.retain(|known| known.version < version);
            self.versions.push(Version { version, document: previous_document, ..Version::default() });
        }
        self.versions.push(Version { version, applied_by, applied_at_ms, document });
        self.versions.drain(..self.versions.len().saturating_sub(VERSIONS_MAX));
    }
}

/// `policy_history.json` in the state directory.
#[derive(Debug)]
pub(super) struct History {
    file: StateFile<Versions>,
    stored: Versions,
}

impl History {
    /// Blocks on the disk.
    pub(super) fn load(directory: &StateDirectory) -> Result<Self, PersistError> {
        let (file, loaded) = StateFile::load(directory, "policy_history.json")?;
        Ok(Self { file, stored: Loaded::ok(loaded).unwrap_or_default() })
    }

    /// The newest first.
    pub(super) fn versions(&self) -> Vec<Version> {
        self.stored.versions.iter().rev().cloned().collect()
    }

    /// Adds the current version, unless it is known. Blocks on the disk.
    pub(super) fn add(&mut self, content: &PolicyContent) {
        let before = self.stored.clone();
        self.stored.add(content);
        if self.stored != before
            && let Err(error) = self.file.save(&self.stored)
        {
            p2p_types::warn!(%error, "the history of the policy could not be stored");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_keeps_the_last_ten_and_the_one_before_a_gap() {
        let mut stored = Versions::default();
        for version in (1..=12).chain([12, 15]) {
            let (document, previous_document) = (version.to_string(), (version - 1).to_string());
            stored.add(&PolicyContent { version, document, previous_document, ..PolicyContent::default() });
        }
        assert!(stored.versions.iter().all(|version| version.document == version.version.to_string()));
        assert_eq!(
            Vec::from_iter(stored.versions.iter().map(|version| version.version)),
            [5, 6, 7, 8, 9, 10, 11, 12, 14, 15]
        );
    }
}
