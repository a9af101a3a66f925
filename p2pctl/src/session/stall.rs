//! Tells a TLS handshake that stalls from a host that is down. Both end in a timeout.

use crate::error::Failure;
use p2p_client::{ConnectError, ConnectOptions};
use p2p_transport::tls::{STALL_ADVICE, STALLED};

/// Connects again after a timeout, and returns a more precise error if the handshake stalls.
pub(crate) async fn detect(options: &ConnectOptions) -> Option<ConnectError> {
    if !p2p_client::refusal::stalls(options).await {
        return None;
    }
    Some(ConnectError::Unreachable { endpoint: options.endpoint.clone(), reason: STALLED.to_owned() })
}

/// Whether `error` comes from [`detect`].
pub(crate) fn is_stall(error: &ConnectError) -> bool {
    matches!(error, ConnectError::Unreachable { reason, .. } if reason == STALLED)
}

/// The failure for an `error` of [`detect`]. Its exit code is that of any other timeout.
pub(crate) fn failure(error: &ConnectError) -> Failure {
    Failure::timed_out(error.to_string()).hint(STALL_ADVICE)
}
