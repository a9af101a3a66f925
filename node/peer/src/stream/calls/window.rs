//! The credit of a response: flow control for one call on a peer stream, so that a body is not sent far ahead of its reader.
//!
//! A body travels in *parts*. Each part uses up its `cost`: its length, but at least `PART_MIN` unless it is empty, since the
//! receiver needs that much memory to store even a small part.

use super::{CREDIT, Violation};
use p2p_transport::{flow::cost, window::WINDOW_MAX};

/// How many more bytes of a response's body may be sent. Both sides keep count: the sender to stay within the limit, the
/// receiver to enforce it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Window {
    left: u32,
}

impl Default for Window {
    fn default() -> Self {
        Self { left: CREDIT }
    }
}

impl Window {
    /// Reserves up to `wanted` bytes for one part. Returns 0 if the credit that is left does not cover even the smallest cost.
    pub(crate) fn take(&mut self, wanted: usize) -> usize {
        let taken = wanted.min(self.left as usize);
        match self.left.checked_sub(cost(taken)) {
            Some(left) => self.left = left,
            None => return 0,
        }
        taken
    }

    /// Records the receipt of a part with `body` bytes.
    ///
    /// # Errors
    ///
    /// If the part exceeds the credit.
    pub(crate) fn received(&mut self, body: usize) -> Result<(), Violation> {
        self.left = self.left.checked_sub(cost(body)).ok_or(Violation::OverCredit)?;
        Ok(())
    }

    /// Grants `bytes` more.
    ///
    /// # Errors
    ///
    /// If that makes the credit larger than any window.
    pub(crate) fn grant(&mut self, bytes: u32) -> Result<(), Violation> {
        let left = self.left.checked_add(bytes).filter(|left| *left <= WINDOW_MAX);
        self.left = left.ok_or(Violation::CreditOverflow)?;
        Ok(())
    }
}
