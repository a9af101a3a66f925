//! HTTP/2 settings for programs that open connections with hyper.

use hyper::client::conn::http2::Builder;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use p2p_core::flow::WINDOW_BASE;
use p2p_transport::{head::HEAD_TAKEN, settings::CANCELLED_MAX};

/// A builder with fixed windows, of which 64 stalled streams use up that of the connection.
#[deprecated(note = "use `Channel`, whose windows follow the link")]
pub fn builder() -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .initial_stream_window_size(WINDOW_BASE)
        .initial_connection_window_size(64 * WINDOW_BASE)
        .max_header_list_size(HEAD_TAKEN)
        .max_concurrent_reset_streams(CANCELLED_MAX)
        .max_local_error_reset_streams(None::<usize>);
    builder
}
