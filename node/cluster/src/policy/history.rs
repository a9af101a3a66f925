//! The last versions of the policy, which each coordinator keeps for rollbacks and reviews.

use p2p_persist::{Loaded, PersistError, StateDirectory, StateFile};
use p2p_proto::v1::PolicyContent;
use p2p_types::MAX_POLICY_BYTES;
use serde::{Deserialize, Serialize};

const VERSIONS_MAX: usize = 100;
/// The limit for all documents together. The history is sent as one message, and gRPC clients accept 4 MiB by default.
const DOCUMENT_BYTES_MAX: usize = 3 * 1024 * 1024;
const _: () = assert!(10 * MAX_POLICY_BYTES <= DOCUMENT_BYTES_MAX, "the manual promises ten versions");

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
    /// Appends the version in `content`, after its previous document if this coordinator has missed that document.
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
        while self.versions.len() > VERSIONS_MAX || self.document_bytes() > DOCUMENT_BYTES_MAX {
            self.versions.remove(0);
        }
    }

    fn document_bytes(&self) -> usize {
        self.versions.iter().map(|version| version.document.len()).sum()
    }

    /// Whether the newest version is the version in `content`.
    fn ends_with(&self, content: &PolicyContent) -> bool {
        self.versions.last().is_some_and(|last| {
            last.version == content.version
                && last.applied_by == content.applied_by
                && last.applied_at_ms == content.applied_at_ms
                && last.document == content.document
        })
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

    /// Whether any version has this `document`.
    pub(super) fn contains(&self, document: &str) -> bool {
        self.stored.versions.iter().any(|version| version.document == document)
    }

    /// Adds the current version, unless it is known. Blocks on the disk.
    pub(super) fn add(&mut self, content: &PolicyContent) {
        if self.stored.ends_with(content) {
            return;
        }
        self.stored.add(content);
        if let Err(error) = self.file.save(&self.stored) {
            p2p_types::warn!(%error, "the history of the policy could not be stored");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_keeps_100_versions_and_the_version_before_a_gap() {
        let mut stored = Versions::default();
        for version in (1..=102).chain([102, 105]) {
            let (document, previous_document) = (version.to_string(), (version - 1).to_string());
            stored.add(&PolicyContent { version, document, previous_document, ..PolicyContent::default() });
        }
        assert!(stored.versions.iter().all(|version| version.document == version.version.to_string()));
        assert_eq!(numbers(&stored), Vec::from_iter((5..=102).chain([104, 105])));
    }

    #[test]
    fn large_documents_displace_the_oldest_versions() {
        let mut stored = Versions::default();
        for version in 1..=70 {
            let document = "#".repeat(if version <= 50 { 10 } else { MAX_POLICY_BYTES });
            stored.add(&PolicyContent { version, document, ..PolicyContent::default() });
        }
        assert_eq!(numbers(&stored), Vec::from_iter(59..=70));
    }

    #[test]
    fn a_competing_version_with_the_same_number_is_new() {
        let content = PolicyContent { version: 1, document: "a".to_owned(), ..PolicyContent::default() };
        let mut stored = Versions::default();
        stored.add(&content);
        assert!(stored.ends_with(&content));
        assert!(!stored.ends_with(&PolicyContent { document: "b".to_owned(), ..content }));
    }

    fn numbers(stored: &Versions) -> Vec<u64> {
        stored.versions.iter().map(|version| version.version).collect()
    }
}
