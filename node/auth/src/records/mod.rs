//! A coordinator's records: the tokens that it has issued, and the names of subjects and admins that it has seen.
//!
//! | file | contents |
//! |---|---|
//! | `table` | the records in memory, and their limits |
//! | `file` | the journal that stores them |
//!
//! ```text
//! issue, connect ─▶ Entry ─▶ Table ─▶ list
//!                      └─▶ queue ─▶ one blocking task ─▶ token_records.journal
//! ```
//!
//! No decision depends on the records, so nothing here returns an error: a list says that it is incomplete instead. No lock
//! that a caller takes is held during a write.

mod file;
mod table;
#[cfg(test)]
mod tests;

pub use file::FILE;

use crate::token::{NewAccessToken, admin_of, issuer::IssuedToken};
use file::RecordFile;
use p2p_persist::StateDirectory;
use p2p_proto::{
    Timestamp,
    v1::{TokenList, TokenMinter, TokenRecord},
};
use p2p_types::{NodeId, lock, unix::unix_now};
use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};
use table::{Entry, Table};
use tokio::sync::watch;

/// Tokens that live no longer than this get no record. Jobs request them in large numbers.
const SHORT_LIFE: Duration = Duration::from_hours(1);
/// How long the issue of a token waits for the disk.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum delay after a failed write, since the next attempt writes all records.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The maximum number of entries that wait for the disk. Beyond it, the next write takes all records from the table.
const MAX_QUEUED: usize = 1_024;
/// The journal is compacted once it has this many entries more than twice those of the table.
const COMPACTION_SLACK: usize = 1_024;

/// The record of the token `issued`, which `issued_by` has requested as `new`.
pub fn token_record(
    new: &NewAccessToken,
    issued: &IssuedToken,
    may_issue: Vec<String>,
    issued_by: &str,
) -> TokenRecord {
    let timestamp =
        |seconds: u64| Timestamp { seconds: i64::try_from(seconds).unwrap_or(i64::MAX), nanos: 0 };
    let minters = new.minters.iter().map(|minter| TokenMinter {
        id: minter.holder.jti.to_string(),
        subject: minter.holder.subject.to_string(),
        issued_at: minter.issued_at,
        coordinator: minter.signer.to_string(),
    });
    TokenRecord {
        id: issued.jti.clone(),
        subject: new.subject.to_string(),
        scope: new.scope.globs().iter().map(ToString::to_string).collect(),
        may_issue,
        issued_by: issued_by.to_owned(),
        admin: admin_of(&new.minters).map(|admin| admin.to_string()).unwrap_or_default(),
        minters: minters.collect(),
        issued_at: Some(timestamp(issued.issued_at)),
        expires_at: Some(timestamp(issued.expires_at)),
        coordinator: issued.issuer.name.to_string(),
        is_revoked: false,
    }
}

/// The records of this coordinator.
#[derive(Debug)]
pub struct RecordStore {
    state: Mutex<StoreState>,
    /// Only the writing task locks it.
    file: Mutex<RecordFile>,
    /// The number of changes for which a write has ended, whether or not it succeeded.
    attempted: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct StoreState {
    table: Table,
    /// The entries that the journal lacks.
    queue: Vec<Entry>,
    /// The number of changes since the start.
    changes: u64,
    /// The number of entries in the journal, including obsolete entries.
    journal_len: usize,
    /// Whether the journal lacks more than the entries in `queue`.
    needs_rewrite: bool,
    is_writing: bool,
    /// When the last write failed, unless a later write has succeeded.
    failed_at: Option<Instant>,
}

/// The next change of the journal.
enum Write {
    Append(Vec<Entry>),
    Replace(table::Snapshot),
}

impl StoreState {
    /// Applies `entry`, and queues it for the disk if it is news.
    fn add(&mut self, entry: Entry, now: i64) {
        self.table.prune(now);
        if !self.table.apply(entry.clone()) {
            return;
        }
        self.changes += 1;
        if self.queue.len() < MAX_QUEUED {
            self.queue.push(entry);
        } else {
            self.needs_rewrite = true;
        }
    }

    fn is_write_due(&self) -> bool {
        let has_failed_recently = self.failed_at.is_some_and(|at| at.elapsed() < RETRY_DELAY);
        !has_failed_recently && (self.needs_rewrite || !self.queue.is_empty())
    }

    fn take_write(&mut self) -> Write {
        let queue = std::mem::take(&mut self.queue);
        if self.needs_rewrite || self.journal_len > 2 * self.table.count() + COMPACTION_SLACK {
            self.needs_rewrite = false;
            self.journal_len = self.table.count();
            return Write::Replace(self.table.snapshot());
        }
        self.journal_len += queue.len();
        Write::Append(queue)
    }
}

impl RecordStore {
    /// Reads the records in `directory`, without those that are obsolete at the Unix time `now`. Blocks.
    pub fn load(directory: &StateDirectory, now: i64) -> Arc<Self> {
        let (file, contents) = RecordFile::open(directory);
        Self::with_contents(file, contents, now)
    }

    /// [`Self::load`] for a node that has lost other state, such as a restored coordinator. If it has no records, it has lost them.
    pub fn load_after_loss(directory: &StateDirectory, now: i64) -> Arc<Self> {
        let (file, mut contents) = RecordFile::open(directory);
        contents.has_lost_entries |= contents.entries.is_empty();
        Self::with_contents(file, contents, now)
    }

    fn with_contents(file: RecordFile, contents: file::Contents, now: i64) -> Arc<Self> {
        let mut state = StoreState { journal_len: contents.entries.len(), ..StoreState::default() };
        for entry in contents.entries {
            state.table.apply(entry);
        }
        if contents.has_lost_entries {
            state.table.mark_loss(now);
        }
        let has_pruned = state.table.prune(now);
        state.needs_rewrite = contents.has_lost_entries || has_pruned;
        let store =
            Self { state: Mutex::new(state), file: Mutex::new(file), attempted: watch::Sender::new(0) };
        store.write_all_due();
        Arc::new(store)
    }

    /// Remembers the subject of a token that was issued at the Unix time `now`. Unless the token is short-lived, also stores its
    /// `record`, and waits until that is on disk, the write has failed, or `WRITE_TIMEOUT` has passed.
    pub async fn add_token(self: &Arc<Self>, record: TokenRecord, now: i64) {
        let life = table::expiry(&record).saturating_sub(now);
        if life.unsigned_abs() <= SHORT_LIFE.as_secs() {
            self.add(Entry { subject: Some(record.subject), ..Entry::default() }, now);
            return;
        }
        let entry = Entry { subject: Some(record.subject.clone()), token: Some(record), ..Entry::default() };
        let Some(change) = self.add(entry, now) else { return };
        let mut attempted = self.attempted.subscribe();
        let written = attempted.wait_for(|attempted| *attempted >= change);
        if tokio::time::timeout(WRITE_TIMEOUT, written).await.is_err() {
            p2p_types::warn!("the disk is slow, so a token was issued before its record was stored");
        }
    }

    /// Remembers that `admin` has connected. Does not wait for the disk.
    pub fn add_admin(self: &Arc<Self>, admin: &NodeId) {
        self.add(Entry { admin: Some(admin.to_string()), ..Entry::default() }, unix_now());
    }

    /// The records at the Unix time `now`, as the list of `coordinator`. Copies them all, so call it from a blocking thread.
    pub fn list(self: &Arc<Self>, coordinator: &NodeId, now: i64) -> TokenList {
        let mut state = lock(&self.state);
        state.table.prune(now);
        let snapshot = state.table.snapshot();
        let has_failed = state.failed_at.is_some();
        // A failed write is repeated here, too, since the next change may be weeks away.
        self.start_writing(&mut state);
        drop(state);
        TokenList {
            coordinator: coordinator.to_string(),
            tokens: snapshot.tokens.into_iter().map(Arc::unwrap_or_clone).collect(),
            subjects: snapshot.subjects.iter().map(ToString::to_string).collect(),
            admins: snapshot.admins.iter().map(ToString::to_string).collect(),
            is_incomplete: has_failed || now < snapshot.incomplete_until,
            error: String::new(),
        }
    }

    /// Adds `entry`. Returns the number of changes that the running write will cover, if a write is running.
    fn add(self: &Arc<Self>, entry: Entry, now: i64) -> Option<u64> {
        let mut state = lock(&self.state);
        state.add(entry, now);
        self.start_writing(&mut state);
        if state.is_writing { Some(state.changes) } else { None }
    }

    /// Starts the writing task if a write is due. There is only one, so that a stuck disk cannot use up the blocking threads.
    fn start_writing(self: &Arc<Self>, state: &mut StoreState) {
        if state.is_writing || !state.is_write_due() {
            return;
        }
        state.is_writing = true;
        let store = self.clone();
        tokio::task::spawn_blocking(move || store.write_all_due());
    }

    /// Writes until no write is due. Blocks.
    fn write_all_due(&self) {
        loop {
            let mut state = lock(&self.state);
            let changes = state.changes;
            if !state.is_write_due() {
                state.is_writing = false;
                self.attempted.send_replace(changes);
                return;
            }
            let write = state.take_write();
            drop(state);

            let written = match write {
                Write::Append(entries) => lock(&self.file).append(&entries),
                Write::Replace(snapshot) => lock(&self.file).replace(snapshot.into_entries()),
            };
            if let Err(error) = &written {
                p2p_types::error!(%error, "the records of tokens could not be stored; tokens are still issued");
            }

            let mut state = lock(&self.state);
            if written.is_ok() {
                state.failed_at = None;
            } else {
                state.failed_at = Some(Instant::now());
                state.needs_rewrite = true;
            }
            self.attempted.send_replace(changes);
        }
    }
}
