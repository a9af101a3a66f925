//! Durable state: files that are either complete or absent, in a directory that one process owns.
//!
//! This crate is internal to P2P Core, and may change in any release.
//!
//! | file | contents |
//! |---|---|
//! | [`directory`] | [`StateDirectory`]: creation, the lock, durable writes |
//! | [`file`](mod@file) | [`StateFile`]: one versioned JSON file that preserves unknown fields |
//! | [`journal`] | [`Journal`]: records appended durably between two saves of a state file |
//! | `disk` | the operations that change the disk, each of which tests can make fail |
//! | `names` | files that follow a change of their configured name |
//! | `marks` | empty files that say how a node belongs to its cluster |
//! | [`owner`] | file operations that are safe for a node that runs as root in the directories of other users |
//! | `writes` | metrics |
//! | [`gossip`] | [`GossipFile`]: the epoch, which rises at each start, and the last addresses of members |
//!
//! ```text
//! save:  T → JSON → .<name>.tmp (0600) → fsync → rename to <name> → fsync of the directory
//! load:  <name> → T, or <name>.corrupt-<time> if it is damaged
//! ```
//!
//! Guarantees, on a disk that keeps what it has confirmed by fsync:
//!
//! - *State files are atomic*: whenever the process is killed, and whichever step of a save fails, the next start reads
//!   either the previous state or the saved state. If the save returned `Ok`, it is the latter.
//! - *Acknowledged records are durable*: once [`Journal::append`] has returned `Ok`, the record is read at every later
//!   start until [`Journal::clear`], even if appends or clears in between failed or were torn. Records that were not
//!   acknowledged may or may not be read.
//! - *Epochs are unique*: [`GossipFile::start`] only returns epochs that are on disk, and higher than any that it
//!   returned before, unless that lies more than a day ahead of the clock.
//! - *Damage is reported*: a file that is invalid (length, checksum, format or version; a directory or a link) is moved
//!   aside, never overwritten or followed, and its owner is informed. Handling the loss is up to the owner.
//! - *A full or read-only disk changes nothing*: a state that cannot be stored is refused with the reason, and the
//!   stored state is kept.
//!
//! Not guaranteed: anything on a disk that confirms writes that it did not perform, or that returns altered but
//! well-formed data: JSON has no checksum, unlike journals. `tests.rs`, `journal.rs` and
//! `revocation/writer.rs` of `p2p-auth` make each step fail (`disk/faults.rs`); `node/tests/system/crash.rs`, `disk.rs` and
//! `damage.rs` do the same to real processes.
//!
//! Every call in this crate blocks on the disk: call it from a blocking thread, not from an async task. What is
//! stored, and when, is up to the owners of the state.

pub mod directory;
mod disk;
mod error;
pub mod file;
pub mod gossip;
pub mod journal;
pub mod marks;
mod names;
pub mod owner;
#[cfg(test)]
mod tests;
mod writes;

#[cfg(feature = "testing")]
pub use self::disk::faults;
pub use self::{
    directory::StateDirectory,
    error::PersistError,
    file::{Loaded, MAX_FILE_LEN, StateFile},
    gossip::{GossipFile, KnownMember},
    journal::Journal,
    writes::WriteMetrics,
};
