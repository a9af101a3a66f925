//! Calls as frames of a shared, long-lived gRPC stream: the caller's side, for nodes and clients.
//!
//! Instead of an HTTP/2 stream of its own, a call takes two frames here, which are written together with those of other calls.
//! Calls that a stream does not carry are sent as ordinary requests.
//!
//! | file | contents |
//! |---|---|
//! | `asking` | the calls in flight, and the handling of frames about them |
//! | `ask` | a call and its response |
//! | `frame` | conversion between HTTP and frames |
//! | `queue` | outgoing frames |
//! | `tokens` | access tokens that travel only once |
//!
//! The rules for calls and credit are in `crate::calls`, the provider's side, which only nodes have, in
//! `p2p_node::peer::stream`.

mod ask;
mod asking;
mod frame;
mod queue;
mod tokens;

pub use ask::Unanswered;
pub use asking::{Excess, OutboundHalf};
pub use frame::{FRAME_MAX, Packed, RESPONSE_HEADERS_MAX, pack, request, room};
pub use queue::{Outflow, Queue, queue};
pub use tokens::{ReceivedTokens, TOKEN_SLOTS};

pub use p2p_types::lock;

use std::sync::Arc;

/// One end of a stream, which carries calls.
pub trait Carrier: Send + Sync + 'static {
    /// The calls that this end makes.
    fn asking(&self) -> &OutboundHalf;
    /// Called when a call was sent.
    fn sent(&self);
    /// Called when the stream, or the peer, did not accept a call.
    fn excess(&self, why: Excess);
    /// Called when a call has ended, which may complete the end of the stream.
    fn ended(&self);
}

/// An open stream. Clones share it.
#[derive(Debug)]
pub struct PeerStream<C>(pub Arc<C>);

impl<C> Clone for PeerStream<C> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}
