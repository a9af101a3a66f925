//! The calls that this side makes on a peer stream.
//!
//! A response arrives in *parts*. Each part is charged to the call's *credit* (`Window`): how much the peer may still send before
//! the caller has consumed more.

use super::{CHUNK_MAX, Violation, Window};
use foldhash::HashMap;

/// The shape of one part of a response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Part {
    /// The part contains the response's head.
    pub(crate) head: bool,
    /// The number of body bytes in the part.
    pub(crate) body: usize,
    /// The part is the last of its response.
    pub(crate) end: bool,
}

#[derive(Debug)]
struct OutboundCall<T> {
    waiter: T,
    /// Whether the head of the response has arrived.
    has_head: bool,
    window: Window,
}

/// The recipient of a part.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Arrival<'a, T> {
    /// The call continues.
    More(&'a mut T),
    /// The call has ended with this part.
    Last(T),
    /// No recipient: the caller has given up.
    Nobody,
}

/// The calls in flight that this side has made, each with the party that waits for its response.
#[derive(Debug)]
pub(crate) struct OutboundCalls<T> {
    /// The number of the latest call. Numbers begin at 1.
    last_number: u64,
    calls: HashMap<u64, OutboundCall<T>>,
}

impl<T> Default for OutboundCalls<T> {
    fn default() -> Self {
        Self { last_number: 0, calls: HashMap::default() }
    }
}

impl<T> OutboundCalls<T> {
    /// Adds a call and returns its number.
    pub(crate) fn open(&mut self, waiter: T) -> u64 {
        self.last_number += 1;
        self.calls
            .insert(self.last_number, OutboundCall { waiter, has_head: false, window: Window::default() });
        self.last_number
    }

    /// Records a part of the response to call `number`.
    ///
    /// # Errors
    ///
    /// If the part breaks a rule.
    pub(crate) fn record_part(&mut self, number: u64, part: Part) -> Result<Arrival<'_, T>, Violation> {
        if part.body > CHUNK_MAX {
            return Err(Violation::Chunk);
        }
        if part.body == 0 && !part.head && !part.end {
            return Err(Violation::Empty);
        }
        if part.end {
            return match self.take_call(number)? {
                None => Ok(Arrival::Nobody),
                Some(mut call) => {
                    call.advance(part)?;
                    Ok(Arrival::Last(call.waiter))
                }
            };
        }
        self.check_was_made(number)?;
        let Some(call) = self.calls.get_mut(&number) else { return Ok(Arrival::Nobody) };
        call.advance(part)?;
        Ok(Arrival::More(&mut call.waiter))
    }

    /// Records that the peer refused call `number`.
    ///
    /// # Errors
    ///
    /// If the call was never made, or has already received a part of its response.
    pub(crate) fn refused(&mut self, number: u64) -> Result<Option<T>, Violation> {
        match self.take_call(number)? {
            Some(call) if call.has_head => Err(Violation::Head),
            call => Ok(call.map(|call| call.waiter)),
        }
    }

    /// Records that the caller has consumed parts that cost `bytes` of credit, and restores that credit. Returns whether the peer
    /// must be notified of it, which is needless once the call has ended.
    pub(crate) fn record_consumed(&mut self, number: u64, bytes: u32) -> bool {
        // A caller cannot consume more than was received, so this cannot overflow.
        self.calls.get_mut(&number).is_some_and(|call| call.window.grant(bytes).is_ok())
    }

    /// Forgets a call whose caller has given up. Returns whether the peer must be notified.
    pub(crate) fn forget(&mut self, number: u64) -> bool {
        self.calls.remove(&number).is_some()
    }

    /// Whether no call is in flight.
    pub(crate) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// Removes all calls and returns who waited for them.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = T> {
        self.calls.drain().map(|(_, call)| call.waiter)
    }

    /// Removes call `number`; `None` if it is no longer in flight.
    fn take_call(&mut self, number: u64) -> Result<Option<OutboundCall<T>>, Violation> {
        self.check_was_made(number)?;
        Ok(self.calls.remove(&number))
    }

    fn check_was_made(&self, number: u64) -> Result<(), Violation> {
        if number == 0 || number > self.last_number { Err(Violation::UnknownCall) } else { Ok(()) }
    }
}

impl<T> OutboundCall<T> {
    /// Records a part of the response and charges its credit. The first part must have the head, and no other may.
    fn advance(&mut self, part: Part) -> Result<(), Violation> {
        if part.head == self.has_head {
            return Err(Violation::Head);
        }
        self.has_head = true;
        self.window.received(part.body)
    }
}
