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
    /// All steps fail from one on, the first being a torn write: the process, or the disk, is gone.
    Gone,
}

impl Fault {
    /// Every kind.
    pub const ALL: [Self; 3] = [Self::Once, Self::TornOnce, Self::Gone];
}

thread_local! {
    /// The number of steps that still succeed, and the failure after them.
    static PLAN: Cell<Option<(usize, Fault)>> = const { Cell::new(None) };
}

/// Runs `work` with `fault` after `passing` successful steps. Returns whether the fault occurred.
pub fn with<T>(passing: usize, fault: Fault, work: impl FnOnce() -> T) -> (T, bool) {
    PLAN.set(Some((passing, fault)));
    let done = work();
    let left = PLAN.replace(None);
    let met = match fault {
        Fault::Once | Fault::TornOnce => left.is_none(),
        Fault::Gone => left.is_some_and(|(passing, _)| passing == 0),
    };
    (done, met)
}

/// The failure of the next step, if any.
fn next() -> Option<Fault> {
    match PLAN.get() {
        None => None,
        Some((0, fault @ (Fault::Once | Fault::TornOnce))) => {
            PLAN.set(None);
            Some(fault)
        }
        Some((0, Fault::Gone)) => Some(Fault::Gone),
        Some((passing, fault)) => {
            PLAN.set(Some((passing - 1, fault)));
            None
        }
    }
}

fn error() -> io::Error {
    io::Error::from(io::ErrorKind::StorageFull)
}

pub(super) fn step() -> io::Result<()> {
    next().map_or(Ok(()), |_| Err(error()))
}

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
