//! A socket between two calls, and the headers with which nodes agree on parking and resuming it.
//!
//! A TCP connection travels as one call, which a node's restart would end. So both ends first *detach* from the call and *park*
//! their sockets, each with its *tail*: the bytes that it has yet to write. A later call *claims* the provider's socket by its
//! id, and the connection goes on.

use super::{
    Socket,
    pump::{EndState, Link},
};
use crate::{
    flow::{Budget, Charge},
    pump::{Mode, Position, Progress, Pump, Side},
};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use std::{
    fmt, io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    sync::{Arc, Mutex, Weak},
};

/// In a request, [`Resume`]. In a response, the provider's consent to it.
const RESUME: HeaderName = HeaderName::from_static("p2p-tcp-resume");
const OFFER: &str = "1";
const RESUMED: &str = "resumed";
/// Trailer: the provider has parked its socket under this id.
const PARKED: HeaderName = HeaderName::from_static("p2p-tcp-parked");

/// Names a parked socket. It is a secret, and works once.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct ParkId(pub [u8; 16]);

impl fmt::Debug for ParkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ParkId")
    }
}

impl ParkId {
    fn parse(text: &str) -> Option<Self> {
        u128::from_str_radix(text, 16).ok().map(|id| Self(id.to_be_bytes()))
    }

    fn to_text(self) -> String {
        format!("{:032x}", u128::from_be_bytes(self.0))
    }

    /// The id in the trailers of a call that was detached.
    pub fn of_trailers(trailers: &HeaderMap) -> Option<Self> {
        Self::parse(trailers.get(PARKED)?.to_str().ok()?)
    }

    pub(super) fn add_to(self, trailers: &mut HeaderMap) {
        trailers.insert(PARKED, sensitive_value(&self.to_text()));
    }
}

/// A header value that is marked as sensitive.
fn sensitive_value(text: &str) -> HeaderValue {
    let mut value = HeaderValue::from_str(text).expect("digits and spaces are a value");
    value.set_sensitive(true);
    value
}

/// What an entry node requests of a provider.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resume {
    /// A new connection, which either end may detach.
    Offer,
    /// The socket with this id, and the progress of the caller's end.
    Claim(ParkId, Progress),
}

impl Resume {
    /// Removes the offer or claim from the `headers` of a request.
    pub fn take(headers: &mut HeaderMap) -> Option<Self> {
        Self::parse(headers.remove(RESUME)?.to_str().ok()?)
    }

    fn parse(text: &str) -> Option<Self> {
        let position = |bytes: &str, has_ended: &str| {
            Some(Position { bytes: bytes.parse().ok()?, has_ended: has_ended.parse().ok()? })
        };
        // A claim has five fields. A sixth takes all the rest, and makes the text invalid.
        match text.splitn(6, ' ').collect::<Vec<&str>>()[..] {
            [OFFER] => Some(Self::Offer),
            [id, sent, has_sent_end, received, has_received_end] => Some(Self::Claim(
                ParkId::parse(id)?,
                Progress {
                    sent: position(sent, has_sent_end)?,
                    received: position(received, has_received_end)?,
                },
            )),
            _ => None,
        }
    }

    /// Adds the offer or claim to the `headers` of a request.
    pub fn add_to_request(self, headers: &mut HeaderMap) {
        let position = |position: Position| format!("{} {}", position.bytes, position.has_ended);
        let value = match self {
            Self::Offer => HeaderValue::from_static(OFFER),
            Self::Claim(id, progress) => sensitive_value(
                &[id.to_text(), position(progress.sent), position(progress.received)].join(" "),
            ),
        };
        headers.insert(RESUME, value);
    }

    /// The value of the header with which a provider agrees to this request.
    fn consent(self) -> &'static str {
        match self {
            Self::Offer => OFFER,
            Self::Claim(..) => RESUMED,
        }
    }

    /// Adds the provider's consent to the `headers` of its response.
    pub fn grant(self, headers: &mut HeaderMap) {
        headers.insert(RESUME, HeaderValue::from_static(self.consent()));
    }

    /// Whether the `headers` of a response have the provider's consent. A provider that does not know claims would take a claim
    /// for a new connection.
    pub fn is_granted(self, headers: &HeaderMap) -> bool {
        headers.get(RESUME).is_some_and(|value| value == self.consent())
    }
}

/// Checks that any header which parses keeps its meaning when it is written and parsed again. For the fuzz targets.
pub(super) fn fuzz_header(bytes: &[u8]) {
    if let Some(resume) = str::from_utf8(bytes).ok().and_then(Resume::parse) {
        let mut headers = HeaderMap::new();
        resume.add_to_request(&mut headers);
        assert_eq!(Resume::take(&mut headers), Some(resume));
    }
}

/// A socket that nobody reads or writes, and that belongs to no thread. Dropping it resets the connection.
pub struct Parked {
    socket: OwnedFd,
    progress: Progress,
    tail: Bytes,
    charge: Charge,
}

impl fmt::Debug for Parked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Parked").field("progress", &self.progress).finish_non_exhaustive()
    }
}

impl Parked {
    /// A socket that an earlier process has parked.
    pub fn new(socket: OwnedFd, progress: Progress, tail: Bytes) -> Self {
        Self { socket, progress, charge: Budget::global().charge(tail.len()), tail }
    }

    /// A socket that no call has read or written yet.
    ///
    /// # Errors
    ///
    /// No descriptor is left.
    pub fn unattached(socket: &Socket) -> io::Result<Self> {
        Ok(Self::new(socket.duplicate()?, Progress::default(), Bytes::new()))
    }

    /// The reverse of [`Self::unattached`], in this thread's runtime.
    ///
    /// # Errors
    ///
    /// The socket is broken, or has carried bytes.
    pub fn into_unattached(self) -> io::Result<Socket> {
        if self.progress != Progress::default() {
            return Err(io::Error::other("the socket was attached to a call"));
        }
        Socket::resumed(self.socket)
    }

    /// The socket of an end that has detached.
    pub(super) fn of(socket: &Socket, link: &Link<Socket>) -> io::Result<Self> {
        let socket = socket.duplicate()?;
        Ok(link.change(|state| {
            // The tail moves to the parked socket, which charges it to the memory budget itself.
            state.charge.set(0);
            Self::new(socket, state.pump.progress(), state.pump.take_tail())
        }))
    }

    /// Makes this the socket of `link`, in this thread's runtime.
    pub(super) fn resume(self, side: Side, link: &Link<Socket>) -> io::Result<Socket> {
        let socket = Socket::resumed(self.socket)?;
        link.change(|state| {
            state.pump = Pump::resume(side, Mode::Resume, self.progress, self.tail);
            state.reader = Some(socket.clone());
            state.charge = self.charge;
        });
        Ok(socket)
    }

    /// How far its connection has come.
    pub fn progress(&self) -> Progress {
        self.progress
    }

    /// The bytes that were received from the other end, but not yet written to the socket.
    pub fn tail(&self) -> &[u8] {
        &self.tail
    }
}

impl AsFd for Parked {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Controls one end of a call, without keeping it open. A provider's handle is an extension of its response.
#[derive(Clone, Debug)]
pub struct Detachable(Weak<Mutex<EndState<Socket>>>);

impl Detachable {
    pub(super) fn of(link: &Link<Socket>) -> Self {
        Self(Arc::downgrade(&link.0))
    }

    fn change(&self, change: impl FnOnce(&mut EndState<Socket>)) {
        if let Some(state) = self.0.upgrade() {
            Link(state).change(change);
        }
    }

    /// Lets this end detach: when the other end does, or when its writes stall while `is_hop_leaving` returns true.
    /// That function says whether a node that carries the call is about to detach it. Stalled writes may hide the other end's
    /// signal, so this end cannot wait for it.
    pub fn allow(&self, is_hop_leaving: impl Fn() -> bool + Send + 'static) {
        self.change(|state| {
            state.pump.allow_detaching();
            state.is_hop_leaving = Some(Box::new(is_hop_leaving));
        });
    }

    /// Sets the function that stores the socket of a provider that has detached, and returns its id. Without an id, the call ends
    /// with a reset.
    pub fn park_with(&self, park: impl FnOnce(Parked) -> Option<ParkId> + Send + 'static) {
        self.change(|state| state.park = Some(Box::new(park)));
    }

    /// Sets the function that is called if the connection is reset because the budget has no capacity for its tail.
    pub fn on_overflow(&self, report: fn()) {
        self.change(|state| state.on_overflow = Some(report));
    }

    /// Makes this end detach now.
    pub fn detach(&self) {
        self.change(|state| state.pump.detach());
    }
}
