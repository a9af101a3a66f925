//! HTTP/2 settings of client connections.
//!
//! Many callers share a connection, and some cancel their calls while the response is on its way. By default h2 remembers only a
//! few cancelled calls; it treats responses to others as an attack, and closes the connection with all its calls.

use crate::head::HEAD_TAKEN;
use hyper::client::conn::http2::Builder;
use hyper_util::rt::{TokioExecutor, TokioTimer};

/// Maximum number of cancelled calls that are remembered. For five seconds, responses to them are ignored; those to any others
/// are reset.
#[doc(hidden)]
pub const TAKEN_BACK: usize = 16 * 1024;
/// Flow control window of each stream between a client and a node, in bytes.
#[doc(hidden)]
pub const CLIENT_STREAM_WINDOW: u32 = 256 * 1024;
/// That of their connection: how much one can make the other buffer. Fewer than 64 stalled streams hold up no other.
#[doc(hidden)]
pub const CLIENT_CONNECTION_WINDOW: u32 = 64 * CLIENT_STREAM_WINDOW;

/// A builder with the common settings of all client connections.
pub fn builder() -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .initial_stream_window_size(CLIENT_STREAM_WINDOW)
        .initial_connection_window_size(CLIENT_CONNECTION_WINDOW)
        .max_header_list_size(HEAD_TAKEN)
        .max_concurrent_reset_streams(TAKEN_BACK)
        .max_local_error_reset_streams(None::<usize>);
    builder
}
