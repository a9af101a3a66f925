//! The guards that a call holds until its response has ended.

use super::CallRecorder;
use crate::server::{
    body::idle::Activity, connection::admission::CallGuard, stack::kind::is_stream,
    stop::in_flight::Registration,
};
use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body as _, Frame};
use p2p_proxy::limit::Slot;
use p2p_transport::error::trailers_of;
use tonic::{Status, body::Body};

/// The guards of one call. Each belongs to one layer of the stack, which sets it; dropping a guard tells that layer that the
/// call is over. A request that was refused early has only some of them.
#[derive(Debug, Default)]
pub(super) struct Accounting {
    /// Writes the call to the metrics, the statistics, the audit log and its span.
    pub(super) recorder: Option<CallRecorder>,
    /// The call's share of the node's limit on calls in flight.
    pub(super) slot: Option<Slot>,
    /// Counts the call on its connection, which limits cancellations and slow readers.
    pub(super) call_guard: Option<CallGuard>,
    /// Restarts the idle timeout of a user service's stream with each message.
    pub(super) activity: Option<Activity>,
    /// Makes a stopping node wait. It lasts until the body is dropped, so that the last frame is sent, too.
    pub(super) _registration: Option<Registration>,
}

impl Accounting {
    /// Whether the response may have several messages. That includes any method without a schema.
    pub(super) fn may_stream(&self) -> bool {
        self.recorder.as_ref().is_some_and(|recorder| is_stream(recorder.method.info.streaming))
    }

    /// Records that the call has a response, so that its end is not taken for a cancellation by the client.
    pub(super) fn mark_responded(&mut self) {
        if let Some(call_guard) = &mut self.call_guard {
            call_guard.mark_responded();
        }
    }

    /// Returns `frame` with a limit on the time in which an anonymous client must read it. Streams are exempt: their flow
    /// control lets clients wait as long as they like.
    pub(super) fn limit_read_time(&self, frame: Frame<Bytes>) -> Frame<Bytes> {
        let Some(call_guard) = &self.call_guard else { return frame };
        if self.may_stream() {
            return frame;
        }
        frame.map_data(|part| call_guard.limit_read_time(part))
    }

    /// Records what the body has just yielded as activity, and ends the call if nothing follows. `rest` is the remaining body.
    pub(super) fn record_frame(&mut self, yielded: Option<&Result<Frame<Bytes>, Status>>, rest: &Body) {
        if let Some(activity) = &self.activity {
            activity.record_response_message();
        }
        let frame = match yielded {
            None => return self.end(None),
            Some(Err(status)) => return self.end(Some(&trailers_of(status.clone()))),
            Some(Ok(frame)) => frame,
        };
        if let Some(trailers) = frame.trailers_ref()
            && self.recorder.is_some()
        {
            self.end(Some(trailers));
        } else if rest.is_end_stream() {
            // The body may not be polled again before the client has taken this frame.
            self.end(None);
        }
    }

    /// Ends the call with the status in `trailers`: the call is recorded, and its share of all limits is released.
    pub(super) fn end(&mut self, trailers: Option<&HeaderMap>) {
        if let (Some(recorder), Some(trailers)) = (&mut self.recorder, trailers) {
            recorder.read_headers(trailers);
        }
        self.recorder = None;
        self.slot = None;
        self.call_guard = None;
    }
}
