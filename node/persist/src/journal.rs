//! A journal: records are appended durably, with one fsync for all that are waiting, until they are merged into a state file.
//!
//! ```text
//! "p2pjrnl1" then, for each record: length (u32, little endian) · first 8 bytes of SHA-256(length, payload) · payload
//! ```
//!
//! An incomplete record at the end, left by a crash, was never acknowledged and is truncated. A record that does not
//! match its checksum while others follow is damage: the file is moved aside, and the records before the damage are
//! still returned.

use super::{PersistError, StateDirectory, disk, file::move_aside};
use aws_lc_rs::digest::{Context, SHA256};
use std::{
    fs::File,
    io::{self, Read as _},
    path::{Path, PathBuf},
};

const MAGIC: &[u8; 8] = b"p2pjrnl1";
/// The size of a record's length and checksum, in bytes.
const RECORD_HEADER_LEN: usize = 12;
/// The maximum size of a record, in bytes.
pub(crate) const MAX_RECORD_LEN: usize = 4 * 1024 * 1024;
/// The maximum size of a journal, in bytes; normally, it is merged long before.
pub(crate) const MAX_JOURNAL_LEN: u64 = 256 * 1024 * 1024;

/// The contents of a journal.
#[derive(Debug, Default)]
pub struct Replay {
    /// The records, oldest first.
    pub records: Vec<Vec<u8>>,
    /// The new path of the file if it was damaged, in which case records may be missing.
    pub moved_to: Option<PathBuf>,
}

/// An open journal. Dropping it leaves the file unchanged.
#[derive(Debug)]
pub struct Journal {
    directory: StateDirectory,
    path: PathBuf,
    file: File,
    /// The length of the valid part of the file, in bytes.
    len: u64,
    /// Whether the file may contain bytes beyond `len`, or lack its header. It is set before each change, and cleared once that
    /// is on disk.
    torn: bool,
}

impl Journal {
    /// Opens the journal `name` in `directory`, creates it if missing, and reads its records.
    ///
    /// # Errors
    ///
    /// [`PersistError::Read`] and [`PersistError::Write`] for errors of the system, [`PersistError::MoveAside`] if a
    /// damaged journal cannot be moved aside.
    pub fn open(directory: &StateDirectory, name: &Path) -> Result<(Self, Replay), PersistError> {
        let path = directory.path().join(name);
        let write_error = |source| PersistError::Write { path: path.clone(), source };
        let mut replay = Replay::default();
        let mut valid_len = 0;
        match std::fs::symlink_metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(source) => return Err(PersistError::Read { path, source }),
            Ok(metadata) if !metadata.is_file() || metadata.len() > MAX_JOURNAL_LEN => {
                replay.moved_to = Some(move_aside(directory, name, "it is not a journal")?);
            }
            Ok(_) => {
                let read = |source| PersistError::Read { path: path.clone(), source };
                let mut bytes = Vec::new();
                File::open(&path)
                    .map_err(read)?
                    .take(MAX_JOURNAL_LEN)
                    .read_to_end(&mut bytes)
                    .map_err(read)?;
                let ParsedJournal { records, end, tail } = parse(&bytes);
                replay.records = records;
                valid_len = end;
                if tail == Tail::Damaged {
                    replay.moved_to =
                        Some(move_aside(directory, name, "a record does not match its checksum")?);
                    valid_len = 0;
                } else if end < bytes.len() {
                    p2p_types::info!(file = %path.display(), bytes = bytes.len() - end, "removed a record that a crash had cut short");
                }
            }
        }
        let file = disk::open_or_create(&path).map_err(write_error)?;
        let directory = directory.clone();
        let mut journal = Self { directory, file, path: path.clone(), len: valid_len as u64, torn: true };
        journal.repair().map_err(write_error)?;
        Ok((journal, replay))
    }

    /// Atomically replaces the journal `name` in `directory` by a journal of `records`, and opens that. An earlier handle of the
    /// journal must not be used afterwards, even if this fails.
    ///
    /// # Errors
    ///
    /// [`PersistError::Write`] if writing fails, [`PersistError::TooLarge`] above the limits.
    pub fn create<'a>(
        directory: &StateDirectory,
        name: &Path,
        records: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<Self, PersistError> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend(encode(&directory.path().join(name), MAGIC.len() as u64, records)?);
        directory.replace(name, &bytes)?;
        Self::open(directory, name).map(|(journal, _)| journal)
    }

    /// Appends records, which are on disk when this returns. Either all are stored, or none.
    ///
    /// # Errors
    ///
    /// [`PersistError::Write`] if writing fails, [`PersistError::TooLarge`] above the limits.
    pub fn append<'a>(&mut self, records: impl IntoIterator<Item = &'a [u8]>) -> Result<(), PersistError> {
        let written = self.write_records(records);
        self.directory.writes().count(written)
    }

    /// [`Self::append`] without the metrics.
    fn write_records<'a>(&mut self, records: impl IntoIterator<Item = &'a [u8]>) -> Result<(), PersistError> {
        let offset = self.len.max(MAGIC.len() as u64);
        let bytes = encode(&self.path, offset, records)?;
        let len = offset + bytes.len() as u64;
        // Remains of a failed write must not precede the new records.
        let written = self.repair().and_then(|()| {
            self.torn = true;
            disk::write(&mut self.file, &bytes)?;
            disk::sync_data(&self.file)
        });
        if let Err(source) = written {
            if let Err(error) = self.repair() {
                p2p_types::error!(file = %self.path.display(), %error, "an incomplete record could not be removed yet");
            }
            return Err(PersistError::Write { path: self.path.clone(), source });
        }
        self.len = len;
        self.torn = false;
        Ok(())
    }

    /// Empties the journal after its records were stored elsewhere.
    ///
    /// # Errors
    ///
    /// [`PersistError::Write`] if writing fails. The next start may then find the records again.
    pub fn clear(&mut self) -> Result<(), PersistError> {
        self.len = 0;
        self.torn = true;
        self.repair().map_err(|source| PersistError::Write { path: self.path.clone(), source })
    }

    /// Whether it contains no records.
    #[cfg(test)]
    fn is_empty(&self) -> bool {
        self.len <= MAGIC.len() as u64
    }

    /// Reduces the file to its valid part. Until that succeeds, nothing is appended: new records after an incomplete
    /// record would be taken for damage.
    fn repair(&mut self) -> io::Result<()> {
        if !self.torn {
            return Ok(());
        }
        disk::truncate(&mut self.file, self.len)?;
        if self.len == 0 {
            disk::write(&mut self.file, MAGIC)?;
        }
        disk::sync(&self.file)?;
        if self.len == 0 {
            self.directory.sync()?;
            self.len = MAGIC.len() as u64;
        }
        self.torn = false;
        Ok(())
    }
}

/// The bytes of `records`, to be written at `offset` of the journal at `path`. Fails above the limits.
fn encode<'a>(
    path: &Path,
    offset: u64,
    records: impl IntoIterator<Item = &'a [u8]>,
) -> Result<Vec<u8>, PersistError> {
    let too_large = |len, limit| PersistError::TooLarge { path: path.to_owned(), len, limit };
    let mut bytes = Vec::new();
    for record in records {
        if record.len() > MAX_RECORD_LEN {
            return Err(too_large(record.len() as u64, MAX_RECORD_LEN as u64));
        }
        let length = u32::try_from(record.len()).unwrap_or(u32::MAX).to_le_bytes();
        bytes.extend_from_slice(&length);
        bytes.extend_from_slice(&checksum(&length, record));
        bytes.extend_from_slice(record);
    }
    let len = offset + bytes.len() as u64;
    if len > MAX_JOURNAL_LEN {
        return Err(too_large(len, MAX_JOURNAL_LEN));
    }
    Ok(bytes)
}

fn checksum(length: &[u8], payload: &[u8]) -> [u8; 8] {
    let mut context = Context::new(&SHA256);
    context.update(length);
    context.update(payload);
    let mut first = [0; 8];
    first.copy_from_slice(&context.finish().as_ref()[..8]);
    first
}

/// What follows the valid records of a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tail {
    Empty,
    /// What a crash has left of the last write.
    Torn,
    Damaged,
}

struct ParsedJournal {
    /// The valid records.
    records: Vec<Vec<u8>>,
    /// The offset at which the valid records end.
    end: usize,
    tail: Tail,
}

fn parse(bytes: &[u8]) -> ParsedJournal {
    let mut records = Vec::new();
    let Some(mut rest) = bytes.strip_prefix(MAGIC.as_slice()) else {
        let has_part_of_magic = MAGIC.starts_with(bytes);
        let tail = if has_part_of_magic { Tail::Torn } else { Tail::Damaged };
        return ParsedJournal { records, end: 0, tail };
    };
    while let Some(payload) = first_record(rest) {
        records.push(payload.to_vec());
        rest = &rest[RECORD_HEADER_LEN + payload.len()..];
    }
    ParsedJournal { records, end: bytes.len() - rest.len(), tail: tail_of(rest) }
}

/// The length of the payload that the record at the start of `bytes` declares.
fn declared_length(bytes: &[u8]) -> Option<usize> {
    let header = bytes.get(..RECORD_HEADER_LEN)?;
    Some(u32::from_le_bytes([header[0], header[1], header[2], header[3]]) as usize)
}

/// The payload of the record at the start of `bytes`, if that is complete and matches its checksum.
fn first_record(bytes: &[u8]) -> Option<&[u8]> {
    let length = declared_length(bytes)?;
    if length > MAX_RECORD_LEN {
        return None;
    }
    let payload = bytes.get(RECORD_HEADER_LEN..RECORD_HEADER_LEN + length)?;
    if checksum(&bytes[..4], payload) != bytes[4..RECORD_HEADER_LEN] {
        return None;
    }
    Some(payload)
}

/// Decides whether a crash or damage has left `rest`, which does not begin with a valid record.
fn tail_of(rest: &[u8]) -> Tail {
    if rest.is_empty() {
        return Tail::Empty;
    }
    let Some(length) = declared_length(rest) else { return Tail::Torn };
    // A file can grow before its data reaches the disk.
    if rest.iter().all(|byte| *byte == 0) {
        return Tail::Torn;
    }
    let is_last_record = length <= MAX_RECORD_LEN && RECORD_HEADER_LEN + length >= rest.len();
    if !is_last_record {
        return Tail::Damaged;
    }
    // A damaged length can make an earlier record look like the last record.
    let hides_record = (RECORD_HEADER_LEN..rest.len()).any(|offset| first_record(&rest[offset..]).is_some());
    if hides_record { Tail::Damaged } else { Tail::Torn }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::faults;
    use proptest::prelude::*;
    use std::assert_matches;

    struct Home {
        _temporary: tempfile::TempDir,
        directory: StateDirectory,
    }

    fn home() -> Home {
        let temporary = tempfile::tempdir().expect("a directory");
        let directory = StateDirectory::open(temporary.path()).expect("opens");
        Home { _temporary: temporary, directory }
    }

    impl Home {
        fn open(&self) -> (Journal, Replay) {
            Journal::open(&self.directory, Path::new("j")).expect("opens")
        }

        fn bytes(&self) -> Vec<u8> {
            std::fs::read(self.directory.path().join("j")).expect("reads")
        }

        fn replays(&self, bytes: &[u8]) -> Replay {
            std::fs::write(self.directory.path().join("j"), bytes).expect("writes");
            self.open().1
        }
    }

    #[test]
    fn what_was_appended_is_there_after_a_restart_until_it_is_cleared() {
        let home = home();
        let (mut journal, replay) = home.open();
        assert!(replay.records.is_empty() && replay.moved_to.is_none() && journal.is_empty());
        journal.append([b"one".as_slice(), b"".as_slice()]).expect("stored");
        journal.append([b"three".as_slice()]).expect("stored");
        drop(journal);
        let (mut journal, replay) = home.open();
        assert_eq!(replay.records, [b"one".to_vec(), b"".to_vec(), b"three".to_vec()]);
        journal.clear().expect("cleared");
        journal.append([b"four".as_slice()]).expect("stored");
        assert_eq!(home.open().1.records, [b"four".to_vec()]);
        let mode = std::os::unix::fs::PermissionsExt::mode(
            &std::fs::metadata(home.directory.path().join("j")).expect("there").permissions(),
        );
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn a_torn_end_is_cut_off_wherever_it_was_torn() {
        let home = home();
        let (mut journal, _) = home.open();
        journal.append([b"kept".as_slice()]).expect("stored");
        let before = home.bytes().len();
        journal.append([b"torn away".as_slice()]).expect("stored");
        let whole = home.bytes();
        for end in 0..whole.len() {
            let replay = home.replays(&whole[..end]);
            let expected = usize::from(end >= before);
            assert_eq!((replay.records.len(), replay.moved_to), (expected, None), "torn at {end}");
            let (mut journal, _) = home.open();
            journal.append([b"next".as_slice()]).expect("goes on");
            assert_eq!(home.open().1.records.len(), expected + 1);
        }
    }

    #[test]
    fn damage_in_the_middle_is_moved_aside_and_what_stands_before_it_is_read() {
        let home = home();
        let (mut journal, _) = home.open();
        for record in ["first", "second", "third"] {
            journal.append([record.as_bytes()]).expect("stored");
        }
        let mut bytes = home.bytes();
        let second = MAGIC.len() + RECORD_HEADER_LEN + "first".len();
        bytes[second + RECORD_HEADER_LEN] ^= 1;
        let replay = home.replays(&bytes);
        assert_eq!(replay.records, [b"first".to_vec()]);
        let moved = replay.moved_to.expect("moved aside");
        assert_eq!(std::fs::read(moved).expect("there"), bytes);
        assert!(home.open().0.is_empty(), "a new one was started");
        assert!(home.replays(b"something else entirely").moved_to.is_some());
    }

    #[test]
    fn a_damaged_length_before_further_records_is_never_taken_for_a_crash() {
        let home = home();
        home.open().0.append(["first", "second", "third"].map(str::as_bytes)).expect("stored");
        let whole = home.bytes();
        let second = MAGIC.len() + RECORD_HEADER_LEN + "first".len();
        for bit in 0..32 {
            let mut bytes = whole.clone();
            bytes[second + bit / 8] ^= 1 << (bit % 8);
            let replay = home.replays(&bytes);
            assert_eq!(replay.records, [b"first".to_vec()], "bit {bit}");
            assert!(replay.moved_to.is_some(), "bit {bit}");
        }
    }

    /// The records that must be found after operations on a journal, some of which failed, and those that may be found.
    #[derive(Default)]
    struct Expected {
        must: Vec<Vec<u8>>,
        may: Vec<Vec<u8>>,
    }

    impl Expected {
        fn append(&mut self, journal: &mut Journal, records: &[&str]) {
            let bytes: Vec<Vec<u8>> = records.iter().map(|record| record.as_bytes().to_vec()).collect();
            if journal.append(bytes.iter().map(Vec::as_slice)).is_ok() {
                self.must.extend(bytes.iter().cloned());
            }
            self.may.extend(bytes);
        }

        fn clear(&mut self, journal: &mut Journal) {
            if journal.clear().is_ok() {
                self.may.clear();
            }
            self.must.clear();
        }
    }

    #[test]
    fn whatever_step_fails_what_was_acknowledged_is_found_and_nothing_is_taken_for_damage() {
        for fault in faults::Fault::ALL {
            for passing in 0.. {
                let (home, mut expected) = (home(), Expected::default());
                let work = || {
                    let Ok((mut journal, _)) = Journal::open(&home.directory, Path::new("j")) else { return };
                    expected.append(&mut journal, &["one"]);
                    expected.append(&mut journal, &["two", "three"]);
                    expected.clear(&mut journal);
                    expected.append(&mut journal, &["four"]);
                    expected.append(&mut journal, &["five", "six"]);
                    expected.append(&mut journal, &["seven"]);
                };
                let ((), occurred) = faults::with(passing, fault, work);
                let (mut journal, replay) = home.open();
                let Expected { must, may } = expected;
                let context = format!("{fault:?} at step {passing}: {:?}", replay.records);
                assert_eq!(replay.moved_to, None, "{context}");
                let mut found = replay.records.iter();
                assert!(
                    must.iter().all(|record| found.any(|found| found == record)),
                    "{context} lacks of {must:?}"
                );
                assert!(replay.records.iter().all(|record| may.contains(record)), "{context}");
                journal.append([b"next".as_slice()]).expect("the disk is well again");
                assert_eq!(home.open().1.records.len(), replay.records.len() + 1, "{context}");
                if !occurred {
                    assert_eq!(must.len(), 4, "all steps passed");
                    assert!(passing > 15, "{passing} steps are too few");
                    break;
                }
            }
        }
    }

    #[test]
    fn too_much_is_refused_and_changes_nothing() {
        let home = home();
        let (mut journal, _) = home.open();
        journal.append([b"kept".as_slice()]).expect("stored");
        let large = vec![0; MAX_RECORD_LEN + 1];
        assert_matches!(journal.append([large.as_slice()]), Err(PersistError::TooLarge { .. }));
        assert_eq!(home.open().1.records, [b"kept".to_vec()]);
    }

    proptest! {
        #[test]
        fn the_records_before_a_changed_byte_are_replayed(
            records in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..20), 1..5),
            at: prop::sample::Index,
            flip in 1..=u8::MAX,
        ) {
            let home = home();
            home.open().0.append(records.iter().map(Vec::as_slice)).expect("stored");
            let mut bytes = home.bytes();
            let at = at.index(bytes.len());
            bytes[at] ^= flip;
            let mut end = MAGIC.len();
            let intact = records.into_iter().take_while(|record| {
                end += RECORD_HEADER_LEN + record.len();
                end <= at
            });
            prop_assert_eq!(home.replays(&bytes).records, intact.collect::<Vec<_>>());
        }

        /// Whatever the file contains, it can be opened, and the journal can be used.
        #[test]
        fn arbitrary_files_do_no_harm(bytes in proptest::collection::vec(any::<u8>(), 0..80), magic in any::<bool>()) {
            let home = home();
            let bytes = if magic { [MAGIC.as_slice(), &bytes].concat() } else { bytes };
            home.replays(&bytes);
            let (mut journal, replay) = home.open();
            let known = replay.records.len();
            journal.append([b"x".as_slice()]).expect("stored");
            drop(journal);
            prop_assert_eq!(home.open().1.records.len(), known + 1);
        }
    }
}
