//! A TCP connection as one bidirectional call, `NAME/Connect`.
//!
//! The provider dials first, and then sends the response's headers. After them, each message in either direction is some bytes of
//! the connection, and an empty message is the end of that direction. The status is OK once both have ended. Whatever else ends
//! the call resets both sockets, so that nobody takes a part for the whole.
//!
//! If the client's socket fails, the caller ends the request without the empty message, or sends a second empty message if it has
//! sent the first already. Cancelling the call instead would discard the bytes that the server has yet to read.
//!
//! Between two nodes, a call can be detached from its sockets, and a later call resumes them. `crate::pump` has the rules.
//!
//! | file | contents |
//! |---|---|
//! | `caller` `provider` | the ends of the call |
//! | `pump` | what both run between their socket and the call |
//! | `parked` | a socket between two calls |
//! | `messages` | bytes to messages, and back |
//! | `socket` | a socket that is reset unless it ends cleanly |
//! | `unused` | a server's socket that its owner takes back if the client sends nothing |
//! | `keepalive` `handshake_guard` | detects a vanished host; the same during a handshake |
//! | `quick_ack` | sends the ACK that a program waits for |
//! | `diag` | queries the kernel about a socket |
//! | `owner` | the Unix user at the other end of a loopback connection |

mod caller;
mod diag;
mod handshake_guard;
mod keepalive;
pub(crate) mod messages;
mod owner;
mod parked;
mod provider;
mod pump;
pub(crate) mod quick_ack;
mod socket;
mod unused;

pub use caller::{CallerEnd, call, check_accepted, forward};
pub use handshake_guard::HandshakeGuard;
pub use keepalive::{Keepalive, enable as enable_keepalive, is_acknowledged};
pub use messages::fuzz_decoder;
pub use owner::owner;
pub use parked::{Detachable, ParkId, Parked, Resume};
pub(crate) use provider::serve_stream;
pub use provider::{resume, serve};
pub use quick_ack::HttpAck;
pub use socket::{ClientWatch, SilentEnd, Socket, listen, listen_beside};

use crate::{pump::SocketFailure, status};
use bytes::Bytes;
use http_body::{Body as HttpBody, Frame};
use http_body_util::BodyExt as _;
use messages::Decoder;
use pump::Link;
use std::io;
use tonic::{Code, Status, body::Body};

/// The only method of a TCP service.
pub const METHOD: &str = p2p_types::Protocol::TCP_METHOD;

/// Marks the request of a TCP connection, as an extension.
#[derive(Clone, Copy, Debug)]
pub struct IsConnection;

/// Why a connection did not end cleanly.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The call was refused, or has failed.
    #[error("{}", .0.message())]
    Call(Status),
    /// This side takes no more bytes.
    #[error(transparent)]
    Write(#[from] io::Error),
}

impl From<Status> for ConnectionError {
    fn from(status: Status) -> Self {
        Self::Call(status)
    }
}

impl ConnectionError {
    /// Whether the client or the server has reset the connection. Many do that in ordinary use.
    pub fn is_caused_by_program(&self) -> bool {
        match self {
            Self::Call(status) => is_program_close(status.code()),
            Self::Write(_) => true,
        }
    }
}

/// Whether the call of a connection ends with `code` if one of its programs closes or resets it.
pub fn is_program_close(code: Code) -> bool {
    [Code::Ok, Code::Aborted, Code::Cancelled].contains(&code)
}

/// Whether `length` bytes of a call's body contain payload, and not only the empty message.
pub fn has_payload(length: usize) -> bool {
    length > messages::PREFIX
}

/// The bytes of the connection in `data`, a frame that begins a message.
pub fn payload(data: &[u8]) -> &[u8] {
    data.get(messages::PREFIX..).unwrap_or_default()
}

fn reset() -> Status {
    Status::aborted("the connection was reset")
}

/// The error with which `trailers` end a call too early.
fn early_end(trailers: Option<&http::HeaderMap>) -> ConnectionError {
    match trailers.and_then(status::read) {
        Some(status) if status.code() != Code::Ok => ConnectionError::Call(status),
        Some(_) | None => ConnectionError::Call(reset()),
    }
}

/// Reads the status that follows the empty message.
pub(crate) async fn final_status(
    mut body: impl HttpBody<Data = Bytes, Error = Status> + Unpin,
) -> Result<(), ConnectionError> {
    let last = body.frame().await.transpose()?;
    pump::read_trailers(last.as_ref().and_then(Frame::trailers_ref)).map(drop)
}

/// Notifies `link` when `socket` is reset, or its other host has vanished. Never resolves.
async fn watch_socket(socket: &Socket, link: &Link<Socket>) -> ! {
    let failed = async {
        socket.failed().await;
        link.change(|state| state.pump.fail(SocketFailure::Reported));
    };
    tokio::join!(socket.watch(), failed).0
}

/// Wraps `body`, of either direction, and calls `count` with the payload bytes of each frame.
pub fn counted(body: Body, count: impl Fn(usize) + Send + 'static) -> Body {
    let mut decoder = Decoder::default();
    Body::new(body.map_frame(move |frame| {
        let mut data = frame.data_ref().cloned().unwrap_or_default();
        let mut length = 0;
        while let Ok(Some(payload)) = decoder.next(&mut data) {
            length += payload.len();
        }
        count(length);
        frame
    }))
}
