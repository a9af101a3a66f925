//! The state of one stream: its calls, its queue, and its end.
//!
//! A stream closes in three steps, each with a flag that is never cleared:
//!
//! 1. `closing`: this side has sent its closing frame. It makes no more calls, and refuses the peer's.
//! 2. `peer_closed`: the peer's closing frame has arrived. If the peer closes first, step 1 follows at once, and this side's
//!    closing frame is the acknowledgement.
//! 3. `has_ended`: both flags are set and no call is in flight, so this side has ended its half of the stream.
//!
//! A stream that fails sets `closing` and `has_ended` at once, without waiting for the peer or for calls.

use super::{
    IsUnary, Service, StreamMetrics,
    calls::{CALLS_MAX, Served, Violation},
    frame::request,
    outbound::OutboundHalf,
    serve::{self, CallHandle},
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
pub(crate) struct SharedStream {
    /// The calls that this side makes, and the queue to the peer.
    pub(super) outbound: OutboundHalf,
    /// The calls that the peer makes.
    pub(super) served: Mutex<Served<CallHandle>>,
    /// The access tokens that the peer has sent for its calls.
    tokens: Mutex<ReceivedTokens>,
    /// Limits the refusals that wait to be sent to the number of calls of an honest peer.
    refusals: Arc<Semaphore>,
    /// Whether this side has stopped making and accepting calls.
    closing: AtomicBool,
    /// Whether the peer has announced that it makes no more calls.
    peer_closed: AtomicBool,
    /// Whether this side has ended its half of the stream.
    has_ended: AtomicBool,
    /// Serves the peer's calls, as if they had arrived over `connection`.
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

impl fmt::Debug for SharedStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerStream").field("peer", &self.outbound.peer()).finish_non_exhaustive()
    }
}

impl SharedStream {
    /// `dialled_liveness` is the liveness of the connection if this side dialled it, and `None` for an accepted stream.
    pub(super) fn new(
        outbound: OutboundHalf,
        server: &super::ServerContext,
        connection: Arc<Connection>,
        dialled_liveness: Option<Arc<Liveness>>,
        metrics: Arc<StreamMetrics>,
    ) -> Arc<Self> {
        metrics.open.inc();
        Arc::new(Self {
            outbound,
            served: Mutex::new(Served::new(CALLS_MAX as usize)),
            tokens: Mutex::default(),
            refusals: Arc::new(Semaphore::new(CALLS_MAX as usize)),
            closing: AtomicBool::new(false),
            peer_closed: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
            service: server.service.clone(),
            is_unary: server.is_unary.clone(),
            connection,
            opened_by_peer: dialled_liveness.is_none(),
            lane: Lane::current(),
            liveness: dialled_liveness.unwrap_or_default(),
            metrics,
        })
    }

    pub(super) fn liveness(&self) -> &Arc<Liveness> {
        &self.liveness
    }

    /// Handles a received frame. Never waits.
    pub(super) fn received(self: &Arc<Self>, frame: PeerFrame) -> Result<(), Violation> {
        self.liveness.record_sign_of_life();
        let call = frame.call;
        match frame.kind {
            Some(Kind::Request(request)) => self.handle_call(call, request),
            Some(Kind::Answer(response)) => {
                self.outbound.handle_response(call, response)?;
                self.end_if_idle();
                Ok(())
            }
            Some(Kind::Credit(bytes)) => match lock(&self.served).get(call)? {
                Some(call_handle) => call_handle.credit.grant(bytes),
                None => Ok(()),
            },
            Some(Kind::Cancel(_)) => {
                if let Some(call_handle) = lock(&self.served).cancelled(call)? {
                    call_handle.task.abort();
                }
                self.end_if_idle();
                Ok(())
            }
            Some(Kind::Refusal(refusal)) => {
                self.outbound.handle_refusal(call, refusal.reason())?;
                self.end_if_idle();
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

    /// Starts to serve the peer's call `number`, or queues its refusal.
    fn handle_call(self: &Arc<Self>, number: u64, call: PeerCall) -> Result<(), Violation> {
        if self.peer_closed.load(Ordering::Acquire) {
            return Err(Violation::AfterClosing);
        }
        let request = request(call, &mut lock(&self.tokens))?;
        let mut served = lock(&self.served);
        let has_capacity = served.admit(number)?;
        let refusal = if self.is_closing() {
            PeerRefusalReason::Stopping
        } else if !has_capacity {
            PeerRefusalReason::Busy
        } else {
            served.begin(number, serve::spawn(self, number, request));
            return Ok(());
        };
        drop(served);
        let permit = self.refusals.clone().try_acquire_owned().map_err(|_| Violation::Flood)?;
        self.metrics.refused(refusal);
        self.outbound.queue().send(
            number,
            Kind::Refusal(PeerRefusal { reason: refusal.into() }),
            Some(permit),
        );
        Ok(())
    }

    /// Stops making and accepting calls. The stream ends with the last call in flight in either direction.
    pub(super) fn close(&self) {
        self.outbound.close();
        self.closing.store(true, Ordering::Release);
        self.end_if_idle();
    }

    pub(super) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }

    /// Whether the peer has yet to acknowledge the closing, which it should do at once.
    pub(super) fn awaits_closing_ack(&self) -> bool {
        self.is_closing() && !self.peer_closed.load(Ordering::Acquire)
    }

    /// Whether this side has ended its half of the stream.
    pub(super) fn has_ended_here(&self) -> bool {
        self.has_ended.load(Ordering::Acquire)
    }

    /// Ends this side if both sides are closing and no call is in flight, so that nothing more will be sent.
    pub(super) fn end_if_idle(&self) {
        if !self.is_closing() || !self.peer_closed.load(Ordering::Acquire) {
            return;
        }
        let idle = self.outbound.is_idle() && lock(&self.served).is_empty();
        if idle && !self.has_ended.swap(true, Ordering::AcqRel) {
            self.outbound.queue().end(None);
        }
    }

    /// Fails every pending call with `reason` and stops serving, because the stream has ended.
    pub(super) fn fail(&self, reason: &str, status: Option<Status>) {
        self.closing.store(true, Ordering::Release);
        // An accepted stream has its own liveness, whose monitor ends here. A dialled stream shares the liveness of its
        // connection, which must stay open for other calls.
        if self.opened_by_peer {
            self.liveness.closed.cancel();
        }
        self.outbound.fail(reason);
        for call_handle in lock(&self.served).drain() {
            call_handle.task.abort();
        }
        if !self.has_ended.swap(true, Ordering::AcqRel) {
            self.outbound.queue().end(status);
        }
    }
}

impl Drop for SharedStream {
    fn drop(&mut self) {
        self.metrics.open.dec();
    }
}
