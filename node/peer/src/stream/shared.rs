//! The state of one stream: its calls, its queue, and its end.

use super::{
    IsUnary, Service, StreamMetrics,
    asking::OutboundHalf,
    calls::{CALLS_MAX, Served, Violation},
    frame::request,
    serve::{self, Serving},
    tokens::ReceivedTokens,
};
use p2p_auth::Connection;
use p2p_proto::v1::{PeerCall, PeerFrame, PeerRefusal, PeerRefusalReason, peer_frame::Kind};
use p2p_transport::{lane::Lane, liveness::Liveness};
use p2p_types::lock;
use std::{
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};
use tokio::sync::Semaphore;
use tonic::Status;

/// One end of a stream, shared by its tasks.
pub(crate) struct Shared {
    /// The calls that this side makes, and the queue to the peer.
    pub(super) asking: OutboundHalf,
    pub(super) served: Mutex<Served<Serving>>,
    /// The access tokens that the peer has sent for its calls.
    tokens: Mutex<ReceivedTokens>,
    /// Limits the refusals that wait to be sent to the number of calls of an honest peer.
    refusals: Arc<Semaphore>,
    /// Whether this side has stopped making and accepting calls.
    closing: AtomicBool,
    /// Whether the peer has announced that it makes no more calls.
    peer_closed: AtomicBool,
    /// Whether this side has ended its half of the stream.
    over: AtomicBool,
    /// Answers calls, as calls that arrive over `connection`.
    pub(super) service: Service,
    pub(super) is_unary: IsUnary,
    pub(super) connection: Arc<Connection>,
    /// The liveness of the connection if this side dialled it, otherwise the stream's own.
    liveness: Arc<Liveness>,
    /// Whether the peer opened the stream.
    pub(crate) opened_by_peer: bool,
    /// The lane in which the stream's reader runs.
    pub(crate) lane: Lane,
    pub(super) metrics: Arc<StreamMetrics>,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerStream").field("peer", &self.asking.peer()).finish_non_exhaustive()
    }
}

impl Shared {
    /// `dialled` is the liveness of the connection if this side dialled it, and `None` for an accepted stream.
    pub(super) fn new(
        asking: OutboundHalf,
        this_node: &super::Serving,
        connection: Arc<Connection>,
        dialled: Option<Arc<Liveness>>,
        metrics: Arc<StreamMetrics>,
    ) -> Arc<Self> {
        metrics.open.inc();
        Arc::new(Self {
            asking,
            served: Mutex::new(Served::new(CALLS_MAX as usize)),
            tokens: Mutex::default(),
            refusals: Arc::new(Semaphore::new(CALLS_MAX as usize)),
            closing: AtomicBool::new(false),
            peer_closed: AtomicBool::new(false),
            over: AtomicBool::new(false),
            service: this_node.service.clone(),
            is_unary: this_node.is_unary.clone(),
            connection,
            opened_by_peer: dialled.is_none(),
            lane: Lane::current(),
            liveness: dialled.unwrap_or_default(),
            metrics,
        })
    }

    pub(super) fn liveness(&self) -> &Arc<Liveness> {
        &self.liveness
    }

    /// Handles a received frame. Never waits.
    pub(super) fn received(self: &Arc<Self>, frame: PeerFrame) -> Result<(), Violation> {
        self.liveness.received();
        let call = frame.call;
        match frame.kind {
            Some(Kind::Request(request)) => self.called(call, request),
            Some(Kind::Answer(response)) => {
                self.asking.answered(call, response)?;
                self.end_if_over();
                Ok(())
            }
            Some(Kind::Credit(bytes)) => match lock(&self.served).get(call)? {
                Some(serving) => serving.credit.grant(bytes),
                None => Ok(()),
            },
            Some(Kind::Cancel(_)) => {
                if let Some(serving) = lock(&self.served).cancelled(call)? {
                    serving.task.abort();
                }
                self.end_if_over();
                Ok(())
            }
            Some(Kind::Refusal(refusal)) => {
                self.asking.refused(call, refusal.reason())?;
                self.end_if_over();
                Ok(())
            }
            Some(Kind::Closing(_)) => {
                self.peer_closed.store(true, Ordering::Release);
                self.close();
                Ok(())
            }
            Some(Kind::Hello(_)) => Err(Violation::Hello),
            None => Ok(()),
        }
    }

    /// Starts to answer the peer's call `number`, or queues its refusal.
    fn called(self: &Arc<Self>, number: u64, call: PeerCall) -> Result<(), Violation> {
        if self.peer_closed.load(Ordering::Acquire) {
            return Err(Violation::AfterClosing);
        }
        let request = request(call, &mut lock(&self.tokens))?;
        let mut served = lock(&self.served);
        let has_room = served.admit(number)?;
        let refusal = if self.is_closing() {
            PeerRefusalReason::Stopping
        } else if !has_room {
            PeerRefusalReason::Busy
        } else {
            served.begin(number, serve::spawn(self, number, request));
            return Ok(());
        };
        drop(served);
        let permit = self.refusals.clone().try_acquire_owned().map_err(|_| Violation::Flood)?;
        self.metrics.refused(refusal);
        self.asking.queue().send(number, Kind::Refusal(PeerRefusal { reason: refusal.into() }), Some(permit));
        Ok(())
    }

    /// Stops making and accepting calls. The stream ends with the last call in flight in either direction.
    pub(super) fn close(&self) {
        self.asking.close();
        self.closing.store(true, Ordering::Release);
        self.end_if_over();
    }

    pub(super) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }

    /// Whether the peer has yet to acknowledge the closing, which it should do at once.
    pub(super) fn is_unanswered(&self) -> bool {
        self.is_closing() && !self.peer_closed.load(Ordering::Acquire)
    }

    /// Whether this side has ended its half of the stream.
    pub(super) fn has_ended_here(&self) -> bool {
        self.over.load(Ordering::Acquire)
    }

    /// Ends this side if both sides are closing and no call is in flight, so that nothing more will be sent.
    pub(super) fn end_if_over(&self) {
        if !self.is_closing() || !self.peer_closed.load(Ordering::Acquire) {
            return;
        }
        let idle = self.asking.is_idle() && lock(&self.served).is_empty();
        if idle && !self.over.swap(true, Ordering::AcqRel) {
            self.asking.queue().end(None);
        }
    }

    /// Fails every pending call with `why` and stops answering, because the stream has ended.
    pub(super) fn fail(&self, why: &str, status: Option<Status>) {
        self.closing.store(true, Ordering::Release);
        if self.opened_by_peer {
            self.liveness.closed.cancel();
        }
        self.asking.fail(why);
        for serving in lock(&self.served).drain() {
            serving.task.abort();
        }
        if !self.over.swap(true, Ordering::AcqRel) {
            self.asking.queue().end(status);
        }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.metrics.open.dec();
    }
}
