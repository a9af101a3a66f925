//! One end of a call that carries a TCP connection: what it sends, what it writes to its socket, and how it ends.
//!
//! Each direction has data, then [`Signal::End`], and finally the close of its half of the call. A call that may be resumed
//! can also be *detached* from its sockets: each end stops reading and sends a [`Signal::Marker`]. Once both have arrived, no
//! byte is on its way, and a new call can go on from [`Progress`] and the *tail* that each end has yet to write.
//!
//! A wrong byte is worse than a reset, so whatever is not foreseen here ends in [`Ending::Reset`].
//!
//! Detaching lets a TCP connection survive the restart of a node. This file has only the rules, without I/O, so that property
//! tests can run them; `tcp::pump` applies them to a socket.

use bytes::{Buf as _, Bytes, BytesMut};

/// An end of the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The end that has the client's socket, and sends the request.
    Caller,
    /// The end that has the server's socket, and sends the response.
    Provider,
}

/// The features that both ends understand. Each mode includes the features of the modes before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    /// The request closes after its end.
    Plain,
    /// The request stays open until the response is written, and a second end says that the client's socket has failed.
    Abort,
    /// The call can be detached.
    Resume,
}

/// What an end sends besides data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// The sender's program has ended its output.
    End,
    /// The sender has stopped reading its socket, in order to detach.
    Marker,
    /// The sender's half of the call is over. A request has no status, so its close is taken as clean unless the stream breaks.
    Close(Ending),
}

/// How a call ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// Both directions are complete.
    Clean,
    /// The socket waits for another call.
    Detached,
    /// The socket must be reset.
    Reset,
}

/// What an end does next for its half of the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outbound {
    /// Read the socket, and send the data or the end of input.
    Read,
    /// Send this signal.
    Send(Signal),
    /// Nothing yet.
    Wait,
}

/// What an end does next with its socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write<'a> {
    /// Write these bytes, or some of them.
    Data(&'a [u8]),
    /// Shut the socket's output down.
    End,
    /// Nothing yet.
    Wait,
}

/// How a socket has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SocketFailure {
    /// A read has failed.
    Read,
    /// A write has failed.
    Write,
    /// The system has reported an error. What the program sent before it can still be read.
    Reported,
}

/// One direction of a connection, over all its calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The bytes so far.
    pub bytes: u64,
    /// Whether [`Signal::End`] has followed those bytes.
    pub has_ended: bool,
}

/// How far a connection has come at one end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// From its socket to the other end.
    pub sent: Position,
    /// From the other end, including its tail.
    pub received: Position,
}

impl Progress {
    /// Whether nothing is missing or doubled between this end and the `other`.
    pub fn matches(self, other: Self) -> bool {
        self.sent == other.received && self.received == other.sent
    }
}

/// How far a half of the call has come, apart from the data and their end.
#[derive(Clone, Copy, Debug, Default)]
struct HalfState {
    /// Whether its [`Signal::Marker`] has passed.
    has_marker: bool,
    is_closed: bool,
}

/// The state of one end.
#[derive(Debug)]
pub struct Pump {
    side: Side,
    mode: Mode,
    progress: Progress,
    /// The bytes to write next. Only a detaching end receives more meanwhile, which gather in `backlog`.
    unwritten: Bytes,
    backlog: BytesMut,
    /// Whether this end has shut its socket's output down.
    is_shut_down: bool,
    outbound: HalfState,
    inbound: HalfState,
    is_detach_requested: bool,
    failure: Option<SocketFailure>,
    /// Whether this end has sent a second end; see [`Mode::Abort`].
    has_aborted: bool,
    /// The call has failed, or the other end has broken the rules.
    is_broken: bool,
    ending: Option<Ending>,
}

impl Pump {
    /// An end of a new connection.
    pub fn new(side: Side, mode: Mode) -> Self {
        Self::resume(side, mode, Progress::default(), Bytes::new())
    }

    /// An end that goes on where a detached one has stopped.
    pub fn resume(side: Side, mode: Mode, progress: Progress, tail: Bytes) -> Self {
        Self {
            side,
            mode,
            progress,
            unwritten: tail,
            backlog: BytesMut::new(),
            is_shut_down: false,
            outbound: HalfState::default(),
            inbound: HalfState::default(),
            is_detach_requested: false,
            failure: None,
            has_aborted: false,
            is_broken: false,
            ending: None,
        }
    }

    /// Changes to [`Mode::Resume`], on which the ends have agreed.
    pub fn allow_detaching(&mut self) {
        self.mode = Mode::Resume;
    }

    /// Begins to detach, if the mode allows it.
    pub fn detach(&mut self) {
        self.is_detach_requested |= self.mode == Mode::Resume;
    }

    /// Whether this end detaches. It never does after a failure of the socket: Linux reports a reset only once, so the next
    /// reader would see a clean end.
    pub fn is_detaching(&self) -> bool {
        self.is_detach_requested && self.failure.is_none()
    }

    /// What this end sends next. The first rule that matches decides.
    pub fn outbound(&self) -> Outbound {
        let close = |ending| Outbound::Send(Signal::Close(ending));
        let is_reading = !self.progress.sent.has_ended && !self.outbound.has_marker;
        match (self.side, self.failure) {
            _ if self.outbound.is_closed => Outbound::Wait,
            _ if self.is_broken => close(Ending::Reset),
            (_, Some(SocketFailure::Read)) => close(Ending::Reset),
            // A program that no longer reads may still have sent an error message.
            (_, Some(SocketFailure::Write | SocketFailure::Reported)) if is_reading => Outbound::Read,
            (Side::Caller, Some(_)) if self.must_abort() => Outbound::Send(Signal::End),
            (_, Some(_)) => close(Ending::Reset),
            // The socket is healthy from here on.
            _ if self.is_detaching() && !self.outbound.has_marker => Outbound::Send(Signal::Marker),
            _ if is_reading => Outbound::Read,
            // Nothing is left to read. The caller closes first, and the provider follows.
            (Side::Caller, None) if self.is_detaching() => close(Ending::Detached),
            (Side::Caller, None) if self.is_shut_down || self.mode == Mode::Plain => close(Ending::Clean),
            (Side::Provider, None) if self.inbound.is_closed && self.is_detaching() => {
                close(Ending::Detached)
            }
            (Side::Provider, None) if self.inbound.is_closed && self.is_shut_down => close(Ending::Clean),
            (Side::Caller | Side::Provider, None) => Outbound::Wait,
        }
    }

    /// Whether the provider would take the close of the request for a half-close, and let its server go on.
    fn must_abort(&self) -> bool {
        self.mode >= Mode::Abort && !self.has_aborted && !self.outbound.has_marker && !self.is_shut_down
    }

    /// Records that this end has read and sent `length` bytes.
    pub fn sent_data(&mut self, length: usize) {
        self.progress.sent.bytes += length as u64;
    }

    /// Records that this end has sent `signal`.
    pub fn sent(&mut self, signal: Signal) {
        match signal {
            Signal::End => {
                // A second end is an abort.
                self.has_aborted = self.progress.sent.has_ended;
                self.progress.sent.has_ended = true;
            }
            Signal::Marker => self.outbound.has_marker = true,
            Signal::Close(ending) => {
                self.outbound.is_closed = true;
                if self.side == Side::Provider {
                    self.ending = Some(ending);
                }
            }
        }
    }

    /// Whether this end takes the next message. Otherwise the message waits, which slows the other end down.
    pub fn is_receiving(&self) -> bool {
        !self.inbound.is_closed && self.can_write() && (self.is_detaching() || self.write() == Write::Wait)
    }

    /// Takes data of the other end.
    pub fn receive_data(&mut self, data: Bytes) {
        if self.progress.received.has_ended || self.inbound.has_marker {
            return self.break_off();
        }
        self.progress.received.bytes += data.len() as u64;
        if self.unwritten.is_empty() {
            self.unwritten = data;
        } else {
            self.backlog.extend_from_slice(&data);
        }
    }

    /// Takes a signal of the other end. A signal that is not valid in the current state breaks the connection off.
    pub fn receive(&mut self, signal: Signal) {
        let has_ended = self.progress.received.has_ended;
        match (signal, self.side) {
            (Signal::End, _) if !has_ended && !self.inbound.has_marker => {
                self.progress.received.has_ended = true
            }
            (Signal::Marker, _) if self.mode == Mode::Resume && !self.inbound.has_marker => {
                self.inbound.has_marker = true;
                self.detach();
            }
            (Signal::Close(Ending::Clean), Side::Provider) if has_ended || self.inbound.has_marker => {
                self.inbound.is_closed = true;
            }
            (Signal::Close(Ending::Clean), Side::Caller) if self.is_shut_down => {
                self.ending = Some(Ending::Clean)
            }
            (Signal::Close(Ending::Detached), Side::Caller)
                if self.inbound.has_marker && self.outbound.is_closed && self.is_detaching() =>
            {
                self.ending = Some(Ending::Detached);
            }
            (Signal::End | Signal::Marker | Signal::Close(_), _) => self.break_off(),
        }
    }

    /// Whether a provider has finished both directions, and waits only for the caller's close. `tcp::pump` limits that wait, and
    /// then takes the close as given.
    pub fn awaits_only_close(&self) -> bool {
        self.side == Side::Provider
            && self.mode != Mode::Resume
            && self.progress.sent.has_ended
            && self.is_shut_down
            && self.is_receiving()
    }

    /// Whether this end still writes to its socket: not after the call has ended or broken. A provider stops at any failure of
    /// its socket, a caller only at a failed write.
    fn can_write(&self) -> bool {
        let has_failed = match (self.failure, self.side) {
            (None, _) => false,
            (Some(_), Side::Provider) => true,
            // A caller goes on until the response ends, so that the rest of the request reaches the server.
            (Some(failure), Side::Caller) => failure == SocketFailure::Write,
        };
        self.ending.is_none() && !self.is_broken && !has_failed
    }

    /// What this end writes to its socket next.
    pub fn write(&self) -> Write<'_> {
        match &self.unwritten[..] {
            _ if !self.can_write() => Write::Wait,
            [] if self.progress.received.has_ended && !self.is_shut_down => Write::End,
            [] => Write::Wait,
            data => Write::Data(data),
        }
    }

    /// Records that this end has written `length` bytes to its socket.
    pub fn wrote(&mut self, length: usize) {
        self.unwritten.advance(length);
        if self.unwritten.is_empty() {
            self.unwritten = std::mem::take(&mut self.backlog).freeze();
        }
    }

    /// Records that this end has shut the output down.
    pub fn wrote_end(&mut self) {
        self.is_shut_down = true;
    }

    /// Records a failure of its socket. A failed read is never replaced by a later failure, and a caller's failed write gives
    /// the connection up.
    pub fn fail(&mut self, failure: SocketFailure) {
        if self.failure != Some(SocketFailure::Read) {
            self.failure = Some(failure);
        }
        if self.side == Side::Caller && failure == SocketFailure::Write {
            self.break_off();
        }
    }

    /// Gives the connection up, unless it has ended already. A caller ends at once; a provider ends once it has sent its close.
    pub fn break_off(&mut self) {
        self.is_broken = true;
        if self.side == Side::Caller {
            self.ending.get_or_insert(Ending::Reset);
        }
    }

    /// How the call has ended, if it has.
    pub fn ending(&self) -> Option<Ending> {
        self.ending
    }

    /// How far the connection has come.
    pub fn progress(&self) -> Progress {
        self.progress
    }

    /// The length of the tail: the bytes that this end has received, but not written.
    pub fn tail_length(&self) -> usize {
        self.unwritten.len() + self.backlog.len()
    }

    /// Takes the tail, as a copy that keeps no buffer of the call alive.
    pub fn take_tail(&mut self) -> Bytes {
        [std::mem::take(&mut self.unwritten), std::mem::take(&mut self.backlog).freeze()].concat().into()
    }
}

#[cfg(test)]
mod tests;
