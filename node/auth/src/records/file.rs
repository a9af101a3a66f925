//! The journal of a coordinator's records. Every function blocks on the disk.

use super::table::Entry;
use p2p_persist::{Journal, PersistError, StateDirectory};
use prost::Message as _;
use std::{fs::OpenOptions, os::unix::fs::OpenOptionsExt as _, path::Path};

/// The journal's name in the state directory.
pub const FILE: &str = "token_records.journal";
/// An empty file that tells the next start that the journal lacks entries. A full disk usually still takes an empty file.
const UNSAVED_MARK: &str = "token_records_unsaved";

#[derive(Debug)]
pub(super) struct RecordFile {
    directory: StateDirectory,
    /// `None` if the journal could not be opened or replaced.
    journal: Option<Journal>,
}

/// What a start finds on disk.
pub(super) struct Contents {
    pub(super) entries: Vec<Entry>,
    pub(super) has_lost_entries: bool,
}

impl RecordFile {
    /// Reads the journal. An unreadable journal counts as lost, because it must not keep a coordinator from starting.
    pub(super) fn open(directory: &StateDirectory) -> (Self, Contents) {
        let mut file = Self { directory: directory.clone(), journal: None };
        let has_lost_entries = directory.path().join(UNSAVED_MARK).exists();
        let mut contents = Contents { entries: Vec::new(), has_lost_entries };
        match Journal::open(directory, Path::new(FILE)) {
            Ok((journal, replay)) => {
                file.journal = Some(journal);
                contents.has_lost_entries |= replay.moved_to.is_some();
                for bytes in replay.records {
                    match Entry::decode(bytes.as_slice()) {
                        Ok(entry) => contents.entries.push(entry),
                        Err(_) => contents.has_lost_entries = true,
                    }
                }
            }
            Err(error) => {
                p2p_types::error!(%error, "the records of tokens could not be read, and are lost");
                contents.has_lost_entries = true;
            }
        }
        (file, contents)
    }

    /// Appends `entries`. After a failure, call [`Self::replace`].
    pub(super) fn append(&mut self, entries: &[Entry]) -> Result<(), PersistError> {
        let encoded: Vec<Vec<u8>> = entries.iter().map(Entry::encode_to_vec).collect();
        let journal =
            self.journal.as_mut().expect("a journal that failed is replaced before the next append");
        journal.append(encoded.iter().map(Vec::as_slice)).inspect_err(|_| self.mark_unsaved())
    }

    /// Replaces all entries.
    pub(super) fn replace(&mut self, entries: Vec<Entry>) -> Result<(), PersistError> {
        let encoded: Vec<Vec<u8>> = entries.into_iter().map(|entry| entry.encode_to_vec()).collect();
        self.journal = None;
        let journal = Journal::create(&self.directory, Path::new(FILE), encoded.iter().map(Vec::as_slice));
        self.journal = Some(journal.inspect_err(|_| self.mark_unsaved())?);
        // Usually there is no mark. A mark that stays only makes the list say that it is incomplete.
        p2p_persist::owner::remove_file(&self.directory.path().join(UNSAVED_MARK)).ok();
        Ok(())
    }

    fn mark_unsaved(&self) {
        let path = self.directory.path().join(UNSAVED_MARK);
        // The mark may exist already. Any other failure has the same cause as that of the write, which is logged.
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).ok();
    }
}
