//! Revocations on disk: appended to a journal immediately, and merged into the state file from time to time.
//!
//! A revocation must be durable before it is acknowledged, and appending is cheaper than rewriting the whole file. A *segment* is
//! a signed piece of one coordinator's log of revocations. If a file is damaged, the revocations are *incomplete*: the node then
//! accepts no token and no admin certificate until another node has sent them again.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use p2p_config::FileName;
use p2p_persist::{Journal, Loaded, PersistError, StateDirectory, StateFile};
use p2p_proto::v1::{RevocationPositions, RevocationSegment};
use prost::Message as _;
use serde::{Deserialize, Serialize};
use std::{
    path::PathBuf,
    sync::{Arc, mpsc},
};
use tokio::sync::{oneshot, watch};

/// The maximum number of write requests that wait for the disk. When the queue is full, revocations signed by others are not
/// stored until the next save. Revocations signed here wait for their result, so there are never that many.
const QUEUE_CAPACITY: usize = 256;

/// `jwt_blacklist.json`: encoded segments, base64.
#[derive(Debug, Default, Serialize, Deserialize)]
struct RevocationFile {
    segments: Vec<String>,
    /// How far this node has received each coordinator's log: an encoded `RevocationPositions`, base64.
    #[serde(default)]
    positions: String,
    /// Revocations were lost, and no other node has sent them again yet.
    #[serde(default)]
    incomplete: bool,
}

/// The revocations found on disk.
#[derive(Debug, Default)]
pub struct StoredRevocations {
    /// Segments, which this node has already verified.
    pub segments: Vec<RevocationSegment>,
    /// How far this node has received each coordinator's log.
    pub positions: RevocationPositions,
    /// Whether a file was damaged, now or earlier, so that revocations may be missing.
    pub incomplete: bool,
}

/// The complete revocations of a node, to be stored.
#[derive(Debug, Default)]
pub struct RevocationSnapshot {
    /// All segments.
    pub segments: Vec<Arc<RevocationSegment>>,
    /// How far this node has received each coordinator's log.
    pub positions: RevocationPositions,
    /// Whether revocations may be missing.
    pub incomplete: bool,
}

/// Work for the thread that owns the files. The sender, if there is one, gets the result.
enum WriteRequest {
    Append(Vec<Arc<RevocationSegment>>, Option<oneshot::Sender<Result<(), PersistError>>>),
    Save(RevocationSnapshot, Option<oneshot::Sender<Result<(), PersistError>>>),
}

/// A handle to the thread that owns the two files. The thread ends when the last handle is dropped.
#[derive(Clone, Debug)]
pub struct RevocationWriter {
    requests: mpsc::SyncSender<WriteRequest>,
    end: WriterEnd,
}

/// Notifies when the thread of a [`RevocationWriter`] has ended.
#[derive(Clone, Debug)]
pub struct WriterEnd(watch::Receiver<()>);

impl WriterEnd {
    /// Waits until the thread ends, because the last [`RevocationWriter`] was dropped or due to a bug.
    pub async fn ended(&mut self) {
        // No value is ever sent.
        while self.0.changed().await.is_ok() {}
    }
}

impl RevocationWriter {
    /// Opens and reads the files in `directory`. If `must_exist`, a missing file is treated as damaged. Blocks on the disk.
    ///
    /// # Errors
    ///
    /// If files that may be intact cannot be read, or writing fails.
    pub fn open(
        directory: &StateDirectory,
        name: &FileName,
        must_exist: bool,
    ) -> Result<(Self, StoredRevocations), PersistError> {
        let (files, stored) = Self::open_files(directory, name, must_exist)?;
        let (requests, queue) = mpsc::sync_channel(QUEUE_CAPACITY);
        let thread = std::thread::Builder::new().name("revocations".to_owned());
        let path = directory.path().join(name);
        let (alive, end) = watch::channel(());
        let work = move || {
            files.work(&queue);
            drop(alive);
        };
        thread.spawn(work).map_err(|source| PersistError::Write { path, source })?;
        Ok((Self { requests, end: WriterEnd(end) }, stored))
    }

    /// Notifies when the thread has ended.
    pub fn end(&self) -> WriterEnd {
        self.end.clone()
    }

    /// Opens both files, and reads their revocations. Any damage marks the revocations as incomplete, on disk as well.
    fn open_files(
        directory: &StateDirectory,
        name: &FileName,
        must_exist: bool,
    ) -> Result<(RevocationFiles, StoredRevocations), PersistError> {
        let (file, loaded) = StateFile::<RevocationFile>::load(directory, name.as_str())?;
        let journal_name = PathBuf::from(format!("{}.journal", name.as_str()));
        let is_new = matches!(loaded, Loaded::Missing);
        let is_missing = is_new || !directory.path().join(&journal_name).exists();
        let damaged = matches!(loaded, Loaded::Corrupt { .. }) || (must_exist && is_missing);
        let contents = loaded.ok().unwrap_or_default();
        let mut stored =
            StoredRevocations { incomplete: damaged || contents.incomplete, ..StoredRevocations::default() };
        let positions = BASE64_STANDARD.decode(&contents.positions).ok();
        match positions.and_then(|bytes| RevocationPositions::decode(bytes.as_slice()).ok()) {
            Some(positions) => stored.positions = positions,
            None => stored.incomplete = true,
        }
        for text in contents.segments {
            stored.add(BASE64_STANDARD.decode(text).ok());
        }
        let (journal, replay) = Journal::open(directory, &journal_name)?;
        stored.incomplete |= replay.moved_to.is_some();
        for record in replay.records {
            stored.add(Some(record));
        }
        let mut files = RevocationFiles { file, journal };
        if stored.incomplete {
            // Received segments are lost, so the positions are reset, and other nodes send everything again. The flag is saved,
            // since the next start has to know as well.
            stored.positions = RevocationPositions::default();
            let segments = stored.segments.iter().cloned().map(Arc::new).collect();
            files.save(&RevocationSnapshot {
                segments,
                incomplete: true,
                ..RevocationSnapshot::default()
            })?;
        } else if is_new {
            // An empty file is saved, so that the next start can tell if the file was lost.
            files.file.save(&RevocationFile::default())?;
        }
        Ok((files, stored))
    }

    /// Stores segments. The result arrives when they are on disk.
    pub fn append(
        &self,
        segments: Vec<Arc<RevocationSegment>>,
    ) -> oneshot::Receiver<Result<(), PersistError>> {
        let (result_sender, response) = oneshot::channel();
        self.submit(WriteRequest::Append(segments, Some(result_sender)));
        response
    }

    /// Stores segments signed by others, without reporting the result.
    pub fn append_in_background(&self, segments: Vec<Arc<RevocationSegment>>) {
        self.submit(WriteRequest::Append(segments, None));
    }

    /// Replaces everything stored with `all`, which must include all segments passed earlier.
    pub fn save(&self, all: RevocationSnapshot) -> oneshot::Receiver<Result<(), PersistError>> {
        let (result_sender, response) = oneshot::channel();
        self.submit(WriteRequest::Save(all, Some(result_sender)));
        response
    }

    /// Hands `request` to the thread. If the queue is full, the request is dropped with its sender, so the receiver gets an
    /// error.
    fn submit(&self, request: WriteRequest) {
        if self.requests.try_send(request).is_err() {
            p2p_types::warn!(
                "the disk cannot keep up with revocations; they will be stored with the next save"
            );
        }
    }
}

impl StoredRevocations {
    /// Adds an `encoded` segment. A segment that is `None` or cannot be decoded was damaged, so the revocations are incomplete.
    fn add(&mut self, encoded: Option<Vec<u8>>) {
        match encoded.and_then(|bytes| RevocationSegment::decode(bytes.as_slice()).ok()) {
            Some(segment) => self.segments.push(segment),
            None => self.incomplete = true,
        }
    }
}

/// The state file and its journal. Only the writer's thread uses them.
struct RevocationFiles {
    file: StateFile<RevocationFile>,
    journal: Journal,
}

impl RevocationFiles {
    /// Carries out the requests in `queue` until the last `RevocationWriter` is dropped.
    fn work(mut self, queue: &mpsc::Receiver<WriteRequest>) {
        while let Ok(request) = queue.recv() {
            let (result, result_sender) = match request {
                WriteRequest::Append(segments, result_sender) => (self.append(&segments), result_sender),
                WriteRequest::Save(all, result_sender) => (self.save(&all), result_sender),
            };
            if let Err(error) = &result {
                p2p_types::error!(%error, "revocations could not be kept on disk");
            }
            // A receiver that is gone has shut down.
            if let Some(result_sender) = result_sender {
                result_sender.send(result).ok();
            }
        }
    }

    fn append(&mut self, segments: &[Arc<RevocationSegment>]) -> Result<(), PersistError> {
        let encoded: Vec<Vec<u8>> = segments.iter().map(|segment| segment.encode_to_vec()).collect();
        self.journal.append(encoded.iter().map(Vec::as_slice))
    }

    /// Replaces the state file with `all`, and then empties the journal, whose segments `all` includes.
    fn save(&mut self, all: &RevocationSnapshot) -> Result<(), PersistError> {
        let encode = |segment: &Arc<RevocationSegment>| BASE64_STANDARD.encode(segment.encode_to_vec());
        let segments = all.segments.iter().map(encode).collect();
        let positions = BASE64_STANDARD.encode(all.positions.encode_to_vec());
        self.file.save(&RevocationFile { segments, positions, incomplete: all.incomplete })?;
        self.journal.clear()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_persist::faults::{self, Fault};

    fn segment(text: &str) -> Arc<RevocationSegment> {
        Arc::new(RevocationSegment { body: text.as_bytes().to_vec().into(), ..RevocationSegment::default() })
    }

    fn open(directory: &StateDirectory) -> (RevocationWriter, StoredRevocations) {
        RevocationWriter::open(directory, &"jwt_blacklist.json".parse().expect("a name"), false)
            .expect("opens")
    }

    fn bodies(stored: &StoredRevocations) -> Vec<&[u8]> {
        stored.segments.iter().map(|segment| &*segment.body).collect()
    }

    #[tokio::test]
    async fn stored_segments_survive_in_the_journal_and_in_the_file() {
        let temporary = tempfile::tempdir().expect("a directory");
        let directory = StateDirectory::open(temporary.path()).expect("opens");
        let (writer, stored) = open(&directory);
        assert!(stored.segments.is_empty() && !stored.incomplete);
        writer.append(vec![segment("a"), segment("b")]).await.expect("answered").expect("kept");
        writer.append_in_background(vec![segment("c")]);
        writer.append(vec![]).await.expect("answered").expect("kept");
        assert_eq!(bodies(&open(&directory).1), [b"a", b"b", b"c"]);
        writer
            .save(RevocationSnapshot { segments: vec![segment("abc")], ..RevocationSnapshot::default() })
            .await
            .expect("answered")
            .expect("saved");
        writer.append(vec![segment("d")]).await.expect("answered").expect("kept");
        assert_eq!(bodies(&open(&directory).1), [b"abc".as_slice(), b"d"]);
    }

    #[test]
    fn whatever_step_fails_no_acknowledged_revocation_is_lost() {
        for fault in Fault::ALL {
            for passing in 0.. {
                let temporary = tempfile::tempdir().expect("a directory");
                let directory = StateDirectory::open(temporary.path()).expect("opens");
                let mut files = RevocationWriter::open_files(
                    &directory,
                    &"jwt_blacklist.json".parse().expect("a name"),
                    false,
                )
                .expect("opens")
                .0;
                let (mut all, mut acknowledged) = (Vec::new(), Vec::new());
                let ((), met) = faults::with(passing, fault, || {
                    for name in ["a", "b", "save", "c", "save", "d", "e"] {
                        if name == "save" {
                            let segments = all.clone();
                            files
                                .save(&RevocationSnapshot { segments, ..RevocationSnapshot::default() })
                                .ok();
                            continue;
                        }
                        all.push(segment(name));
                        if files.append(&[segment(name)]).is_ok() {
                            acknowledged.push(name.as_bytes());
                        }
                    }
                });
                drop(files);
                let (_, stored) = open(&directory);
                let context = format!("{fault:?} at step {passing}");
                assert!(!stored.incomplete, "{context}");
                let lost: Vec<_> =
                    acknowledged.iter().filter(|name| !bodies(&stored).contains(name)).collect();
                assert!(lost.is_empty(), "{context}: {lost:?}");
                if !met {
                    assert!(acknowledged.len() == 5 && passing > 20, "{passing} steps");
                    break;
                }
            }
        }
    }

    #[tokio::test]
    async fn damage_is_reported_and_what_can_be_read_is_read() {
        let temporary = tempfile::tempdir().expect("a directory");
        let directory = StateDirectory::open(temporary.path()).expect("opens");
        let (writer, _) = open(&directory);
        writer.append(vec![segment("a")]).await.expect("answered").expect("kept");
        std::fs::write(temporary.path().join("jwt_blacklist.json"), "{").expect("written");
        // Reported at every start until it is resolved.
        for _ in 0..2 {
            let (_, stored) = open(&directory);
            assert!(stored.incomplete);
            assert_eq!(bodies(&stored), [b"a"]);
            assert_eq!(stored.positions, RevocationPositions::default(), "what is lost was not seen");
        }
        let (writer, _) = open(&directory);
        writer.save(RevocationSnapshot::default()).await.expect("answered").expect("saved");
        assert!(!open(&directory).1.incomplete);
    }
}
