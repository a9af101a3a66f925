//! The calls that this side serves on a stream.

use super::Violation;
use foldhash::HashMap;

/// The calls in flight that the peer has made, each with its handler.
#[derive(Debug)]
pub(crate) struct Served<T> {
    /// The number of the latest call. Numbers begin at 1.
    last_number: u64,
    calls_max: usize,
    /// `None` for calls that the peer has cancelled but whose handler still runs; they keep their slot.
    calls: HashMap<u64, Option<T>>,
}

impl<T> Served<T> {
    /// An empty set that admits at most `calls_max` calls.
    pub(crate) fn new(calls_max: usize) -> Self {
        Self { last_number: 0, calls_max, calls: HashMap::default() }
    }

    /// Records that the peer makes call `number`. Returns whether a slot is free; if so, call [`Self::begin`].
    ///
    /// # Errors
    ///
    /// If the number is not higher than the last one.
    pub(crate) fn admit(&mut self, number: u64) -> Result<bool, Violation> {
        if number <= self.last_number {
            return Err(Violation::NumberReused);
        }
        self.last_number = number;
        Ok(self.calls.len() < self.calls_max)
    }

    /// Stores the handler of an admitted call.
    pub(crate) fn begin(&mut self, number: u64, call: T) {
        self.calls.insert(number, Some(call));
    }

    /// The handler of call `number`, if the call is in flight.
    ///
    /// # Errors
    ///
    /// If the peer never made the call.
    pub(crate) fn get(&mut self, number: u64) -> Result<Option<&mut T>, Violation> {
        self.check_was_made(number)?;
        Ok(self.calls.get_mut(&number).and_then(Option::as_mut))
    }

    /// Records that the peer has cancelled call `number`, and returns its handler. The call keeps its slot until the
    /// handler has ended, so that calls that are cancelled immediately are limited like all others.
    ///
    /// # Errors
    ///
    /// If the peer never made the call.
    pub(crate) fn cancelled(&mut self, number: u64) -> Result<Option<T>, Violation> {
        self.check_was_made(number)?;
        Ok(self.calls.get_mut(&number).and_then(Option::take))
    }

    /// Records that the handler of a call has ended. Returns whether the peer was still waiting for it.
    pub(crate) fn end(&mut self, number: u64) -> bool {
        self.calls.remove(&number).flatten().is_some()
    }

    /// Whether no call is in flight.
    pub(crate) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// Removes all calls and returns their handlers.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = T> {
        self.calls.drain().filter_map(|(_, call)| call)
    }

    fn check_was_made(&self, number: u64) -> Result<(), Violation> {
        if number == 0 || number > self.last_number { Err(Violation::UnknownCall) } else { Ok(()) }
    }
}
