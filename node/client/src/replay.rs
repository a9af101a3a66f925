//! Requests that are sent again after a peer has refused them unprocessed.

pub use p2p_transport::replay::{Replay, is_reset_here};
use p2p_transport::replay::{h2_cause, is_refusal};

/// Whether the peer guarantees that it has not processed the failed request (RFC 9113 § 8.7).
#[deprecated(note = "use `Channel`, which resends such requests")]
pub fn is_unprocessed(error: &hyper::Error) -> bool {
    h2_cause(error).is_some_and(is_refusal)
}
