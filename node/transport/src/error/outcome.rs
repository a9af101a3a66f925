//! Reads a [`CallOutcome`] from headers or trailers: from their status, and the marks that only nodes set.

use super::{IDLE, LOST, REJECTED, UNPROCESSED};
use crate::{http_call, status};
use http::{HeaderMap, HeaderName};
use p2p_types::outcome::CallOutcome;
use tonic::{Code, Status};

/// The headers that override the outcome of a status other than OK.
static MARKS: [(HeaderName, CallOutcome); 3] =
    [(LOST, CallOutcome::Reset), (IDLE, CallOutcome::Planned), (REJECTED, CallOutcome::Denied)];

/// The outcome of a call that ends with `headers`; `None` if they have no status.
pub fn call_outcome(headers: &HeaderMap) -> Option<CallOutcome> {
    let code = Code::from_bytes(status::code(headers)?.as_bytes());
    if code == Code::Ok {
        // The trailers of a complete HTTP response repeat an HTTP error status. Most trailers have only `grpc-status`, and need
        // no lookup.
        let http = if headers.len() > 1 { http_call::status(headers) } else { None };
        return Some(http.map_or(CallOutcome::Success, |status| CallOutcome::of_http(status.as_u16())));
    }
    if let Some((_, outcome)) = MARKS.iter().find(|(mark, _)| headers.contains_key(mark)) {
        return Some(*outcome);
    }
    let message = headers.get(Status::GRPC_MESSAGE).and_then(|message| message.to_str().ok());
    Some(CallOutcome::of_status(code).with_message(message.unwrap_or_default()))
}

/// [`call_outcome`] for one attempt, which a node may have refused so that another node takes the call.
pub fn attempt_outcome(headers: &HeaderMap) -> Option<CallOutcome> {
    let outcome = call_outcome(headers)?;
    let is_refused = outcome != CallOutcome::Success && headers.contains_key(UNPROCESSED);
    Some(if is_refused { CallOutcome::Refused } else { outcome })
}

/// Removes the marks that only nodes may set.
pub fn remove_marks(headers: &mut HeaderMap) {
    headers.remove(UNPROCESSED);
    for (mark, _) in &MARKS {
        headers.remove(mark);
    }
}
