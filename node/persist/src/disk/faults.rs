//! Simulates disk failures at a chosen step, for tests. Affects only the current thread, so that tests do not interfere
//! with each other.

use std::{
    cell::Cell,
    fs::File,
    io::{self, Write as _},
};

/// The kind of failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// One step fails without any effect, as when the disk is full for a moment.
    Once,
    /// One write stores half of its bytes, then fails.
    TornOnce,
    /// This step and all later steps fail, and writes are torn: the process, or the disk, is gone.
    Gone,
}

impl Fault {
    /// Every kind.
    pub const ALL: [Self; 3] = [Self::Once, Self::TornOnce, Self::Gone];
}

/// A fault that is yet to occur, or that persists.
#[derive(Clone, Copy)]
struct Plan {
    /// The number of steps that still succeed.
    passing: usize,
    fault: Fault,
}

thread_local! {
    static PLAN: Cell<Option<Plan>> = const { Cell::new(None) };
}

/// Runs `work` with `fault` after `passing` successful steps. Returns the result of `work`, and whether the fault occurred.
pub fn with<T>(passing: usize, fault: Fault, work: impl FnOnce() -> T) -> (T, bool) {
    PLAN.set(Some(Plan { passing, fault }));
    let result = work();
    let remaining = PLAN.replace(None);
    let occurred = match fault {
        Fault::Once | Fault::TornOnce => remaining.is_none(),
        Fault::Gone => remaining.is_some_and(|plan| plan.passing == 0),
    };
    (result, occurred)
}

/// Advances the plan by one step, and returns the fault of that step, if any.
fn next() -> Option<Fault> {
    let Plan { passing, fault } = PLAN.get()?;
    if passing > 0 {
        PLAN.set(Some(Plan { passing: passing - 1, fault }));
        return None;
    }
    if fault != Fault::Gone {
        PLAN.set(None);
    }
    Some(fault)
}

fn error() -> io::Error {
    io::Error::from(io::ErrorKind::StorageFull)
}

/// Called before a step other than a write. Fails if the plan says so.
pub(super) fn step() -> io::Result<()> {
    if next().is_some() { Err(error()) } else { Ok(()) }
}

/// Called before a write. Fails if the plan says so, for a torn write after writing half of `bytes`.
pub(super) fn write(file: &mut File, bytes: &[u8]) -> io::Result<()> {
    match next() {
        None => Ok(()),
        Some(Fault::Once) => Err(error()),
        Some(Fault::TornOnce | Fault::Gone) => {
            file.write_all(&bytes[..bytes.len() / 2])?;
            Err(error())
        }
    }
}
