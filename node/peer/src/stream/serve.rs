//! The provider's half of a peer stream: runs each call in a task, and sends its response as frames.
//!
//! Many calls share the stream, so each has its own flow control: the caller grants credit, in bytes, as it reads the response.
//! One `PeerAnswer` frame may hold the headers, a part of the body and the trailers, so a small response takes a single frame.

use super::{
    calls::{CHUNK_MAX, Violation, Window},
    frame::{RESPONSE_HEADERS_MAX, pack as pack_within, queued_size},
    metrics::NO_CREDIT,
    shared::SharedStream,
};
use bytes::Bytes;
use futures_util::future::poll_immediate;
use http::{HeaderMap, Request, Response, StatusCode, uri::PathAndQuery};
use http_body_util::BodyExt as _;
use p2p_proto::v1::{PeerAnswer, peer_frame::Kind};
use p2p_transport::error::{Fault, Reason};
use p2p_types::lock;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{sync::Notify, task::AbortHandle};
use tonic::{Status, body::Body};

/// Longest wait for a caller that does not read the response of a unary method; the call is then abandoned.
const CREDIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The handle of a running call, with which the stream grants it credit or cancels it.
#[derive(Debug)]
pub(super) struct CallHandle {
    pub(super) task: AbortHandle,
    pub(super) credit: Arc<Credit>,
}

/// How much of a response may be sent, with a notification when that grows.
#[derive(Debug, Default)]
pub(super) struct Credit {
    window: Mutex<Window>,
    granted: Notify,
}

impl Credit {
    pub(super) fn grant(&self, bytes: u32) -> Result<(), Violation> {
        lock(&self.window).grant(bytes)?;
        self.granted.notify_one();
        Ok(())
    }

    /// Takes up to `wanted` bytes of credit as soon as there is any; `None` if the caller grants nothing for too long.
    async fn take(&self, wanted: usize) -> Option<usize> {
        loop {
            let taken = lock(&self.window).take(wanted);
            if taken > 0 {
                return Some(taken);
            }
            // Boxed, since few responses ever wait.
            Box::pin(tokio::time::timeout(CREDIT_TIMEOUT, self.granted.notified())).await.ok()?;
        }
    }
}

/// Starts the task of the call `number`. Hold the lock on `shared.served` until the returned handle is in that table, because the
/// task removes it from there when it ends.
pub(super) fn spawn(shared: &Arc<SharedStream>, number: u64, request: Box<Request<Body>>) -> CallHandle {
    let credit = Arc::new(Credit::default());
    let path = request.uri().path_and_query().cloned();
    let mut responder = Responder {
        shared: shared.clone(),
        number,
        path,
        credit: credit.clone(),
        has_sent_head: false,
        has_sent_end: false,
    };
    let responding = async move {
        let stack = &responder.shared.service;
        let (mut first, body) = first_frame(stack(responder.shared.connection.clone(), request).await);
        responder.send(&mut first, body).await;
    };
    let task = tokio::spawn(responding).abort_handle();
    CallHandle { task, credit }
}

/// Sends the response of one call.
struct Responder {
    shared: Arc<SharedStream>,
    number: u64,
    path: Option<PathAndQuery>,
    credit: Arc<Credit>,
    /// Whether the first frame was queued.
    has_sent_head: bool,
    /// Whether the last frame was queued.
    has_sent_end: bool,
}

impl Responder {
    /// Sends the whole response. `frame` starts with the headers, and gathers whatever else is ready before it is sent.
    ///
    /// The steps borrow `frame`: the future would hold a copy for each async function that took it by value.
    async fn send(&mut self, frame: &mut PeerAnswer, mut body: Body) {
        while !frame.end {
            let mut data = match poll_immediate(read_into(&mut body, frame)).await {
                Some(data) => data,
                None => {
                    // The body has nothing more for now, so the gathered frame is sent before the wait.
                    if frame.head || !frame.body.is_empty() {
                        self.flush(frame).await;
                    }
                    read_into(&mut body, frame).await
                }
            };
            self.send_data(frame, &mut data).await;
        }
        self.flush(frame).await;
    }

    /// Sends `data` in chunks, as credit allows. The last chunk stays in `frame`, which the trailers may then share.
    async fn send_data(&mut self, frame: &mut PeerAnswer, data: &mut Bytes) {
        while !data.is_empty() {
            if !frame.body.is_empty() {
                self.flush(frame).await;
            }
            let Some(taken) = self.credit.take(data.len().min(CHUNK_MAX)).await else {
                // Only a unary call times out: a streaming call waits for its reader without limit.
                let is_streaming =
                    self.path.as_ref().is_some_and(|path| !(self.shared.is_unary)(path.path()));
                if is_streaming {
                    continue;
                }
                self.shared.metrics.fault(NO_CREDIT);
                let fault = Fault::new(
                    Reason::DeadlineExceeded,
                    format!("the caller read nothing of the answer for {} s", CREDIT_TIMEOUT.as_secs()),
                );
                return set_trailers(frame, &trailers_of(&fault.to_status()));
            };
            frame.body = data.split_to(taken);
        }
    }

    /// Queues `part` for the stream's writer, and leaves it empty. Waits while that queue holds too many bytes.
    async fn flush(&mut self, part: &mut PeerAnswer) {
        let size = queued_size(part.headers.len() + part.trailers.len() + part.body.len());
        // Never an error: the semaphore is never closed.
        let permit = self.shared.outbound.queue_capacity().clone().acquire_many_owned(size).await.ok();
        self.has_sent_head = true;
        self.has_sent_end = part.end;
        self.shared.outbound.queue().send(self.number, Kind::Answer(std::mem::take(part)), permit);
    }
}

/// The first frame of `response`, and its body.
fn first_frame(response: Response<Body>) -> (PeerAnswer, Body) {
    let http_status = match response.status() {
        StatusCode::OK => 0,
        status => u32::from(status.as_u16()),
    };
    let first = match pack(response.headers()) {
        Some(headers) => PeerAnswer { head: true, http_status, headers, ..PeerAnswer::default() },
        None => fault_frame(too_large("head")),
    };
    (first, response.into_body())
}

/// Returns the next data of `body`. At its end, returns no data, and puts the trailers into `frame`.
async fn read_into(body: &mut Body, frame: &mut PeerAnswer) -> Bytes {
    match body.frame().await {
        None => frame.end = true,
        Some(Err(status)) => set_trailers(frame, &trailers_of(&status)),
        Some(Ok(read)) => match read.into_data() {
            Ok(data) => return data,
            Err(trailers) => set_trailers(frame, &trailers.into_trailers().unwrap_or_default()),
        },
    }
    Bytes::new()
}

/// Makes `last` the last frame, with `trailers`, or with an error instead if they are too large.
fn set_trailers(last: &mut PeerAnswer, trailers: &HeaderMap) {
    let too_large = || pack(&trailers_of(&too_large("trailers").to_status()));
    last.trailers = pack(trailers).or_else(too_large).unwrap_or_default();
    last.end = true;
}

impl Drop for Responder {
    /// Ends a call that is still in flight with an error, so that its caller does not wait in vain.
    fn drop(&mut self) {
        let in_flight = lock(&self.shared.served).end(self.number);
        if in_flight && !self.has_sent_end {
            let fault = if std::thread::panicking() {
                Fault::internal("a call on a peer stream ended without an answer")
            } else {
                // The task was dropped because its runtime ends.
                Fault::new(Reason::ProviderLost, "the provider has stopped during the call")
            };
            let last = if self.has_sent_head {
                let trailers = pack(&trailers_of(&fault.to_status())).unwrap_or_default();
                PeerAnswer { trailers, end: true, ..PeerAnswer::default() }
            } else {
                fault_frame(fault)
            };
            self.shared.outbound.queue().send(self.number, Kind::Answer(last), None);
        }
        // A closing stream ends with its last call.
        self.shared.end_if_idle();
    }
}

/// Encodes headers or trailers for a frame; `None` if they are too large.
fn pack(headers: &HeaderMap) -> Option<Bytes> {
    pack_within(headers, RESPONSE_HEADERS_MAX)
}

fn too_large(what: &str) -> Fault {
    Fault::new(
        Reason::HeadersTooLarge,
        format!("the {what} of the answer is larger than {RESPONSE_HEADERS_MAX} bytes"),
    )
}

/// A response that consists of a fault only.
fn fault_frame(fault: Fault) -> PeerAnswer {
    let headers = pack(fault.into_grpc().headers()).unwrap_or_default();
    PeerAnswer { head: true, headers, end: true, ..PeerAnswer::default() }
}

fn trailers_of(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    if status.add_header(&mut trailers).is_err() {
        trailers.insert("grpc-status", i32::from(status.code()).into());
    }
    trailers
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stream::calls::CREDIT;

    #[tokio::test(start_paused = true)]
    async fn a_response_continues_with_credit_and_is_abandoned_without() {
        let credit = Arc::new(Credit::default());
        assert_eq!(credit.take(usize::MAX).await, Some(CREDIT as usize));
        let waiting = tokio::spawn({
            let credit = credit.clone();
            async move { credit.take(1_000).await }
        });
        tokio::time::sleep(CREDIT_TIMEOUT / 2).await;
        assert_eq!(credit.grant(300), Ok(()));
        assert_eq!(waiting.await.expect("no panic"), Some(300));
        let since = tokio::time::Instant::now();
        assert_eq!((credit.take(1_000).await, since.elapsed()), (None, CREDIT_TIMEOUT));
    }
}
