//! Whether a connection, to a node or to a process, still responds. Drives [`SilenceDetector`].
//!
//! A host that vanishes or a process that hangs closes no connection, so calls would wait until their deadlines. A *monitor* task
//! therefore watches the connection while responses are expected. If they are late, it sends a *probe*. The flags that follow
//! from that are for different users:
//!
//! - `silent`: the probe is late, too. The owner dials a replacement, but any sign of life clears the flag.
//! - `replaced`: another connection works while this one is still silent, so its calls may be repeated.
//! - `closed`: the connection has ended, with all its calls.

pub use crate::count::CountGuard as OutageGuard;
use crate::{count::GuardCount, tap::ReadHook};
use bytes::Bytes;
use http::{HeaderValue, Method, Request, Uri, header};
use p2p_balancer::{ConnectionState, SilenceDetector, TICK};
use std::{
    future::pending,
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
};
use tokio::{
    io::{AsyncRead, ReadBuf},
    sync::Notify,
};
use tokio_util::sync::CancellationToken;

/// Shared by a connection's reader, its calls and its monitor. Calls only set flags; an idle connection has no timer.
#[derive(Debug, Default)]
pub struct Liveness {
    /// Whether there was a sign of life since the last tick.
    has_received: AtomicBool,
    /// Whether a request was sent after the last sign of life.
    is_response_expected: AtomicBool,
    /// The number of calls that wait for their responses.
    waiting_calls: AtomicUsize,
    outage_guards: GuardCount,
    silent: AtomicBool,
    monitored: AtomicBool,
    /// Wakes the monitor of an idle connection.
    wake: Notify,
    /// Cancelled when another connection has taken over from this silent connection.
    pub replaced: CancellationToken,
    /// Cancelled when the connection has ended. Cancelling it ends the connection.
    pub closed: CancellationToken,
}

/// A call that waits for its response, until this is dropped.
#[derive(Debug)]
pub struct WaitingCall(Arc<Liveness>);

impl WaitingCall {
    /// The connection on which the call waits.
    pub fn liveness(&self) -> &Arc<Liveness> {
        &self.0
    }
}

impl Drop for WaitingCall {
    fn drop(&mut self) {
        self.0.waiting_calls.fetch_sub(1, Relaxed);
    }
}

impl Liveness {
    /// Keeps the connection open although its node is declared down, for a stream that could not be repeated elsewhere.
    pub fn guard(&self) -> OutageGuard {
        self.outage_guards.guard()
    }

    /// Whether an [`OutageGuard`] exists.
    pub fn is_guarded(&self) -> bool {
        self.outage_guards.get() > 0
    }

    /// Records a sign of life.
    pub fn record_sign_of_life(&self) {
        self.has_received.store(true, Relaxed);
        self.is_response_expected.store(false, Relaxed);
        self.silent.store(false, Relaxed);
    }

    /// Makes the monitor expect one sign of life.
    pub fn expect_response(&self) {
        // A load is much cheaper than a swap, and a busy connection mostly expects a sign already.
        if !self.is_response_expected.load(Relaxed) && !self.is_response_expected.swap(true, Relaxed) {
            self.wake.notify_one();
        }
    }

    /// Makes the monitor expect signs of life until the result is dropped.
    pub fn wait(self: &Arc<Self>) -> WaitingCall {
        self.waiting_calls.fetch_add(1, Relaxed);
        self.expect_response();
        WaitingCall(self.clone())
    }

    /// Whether a probe is overdue.
    pub fn is_silent(&self) -> bool {
        self.silent.load(Relaxed)
    }

    /// Waits until the connection is no longer silent.
    pub async fn recovered(&self) {
        while self.is_silent() {
            tokio::time::sleep(TICK).await;
        }
    }

    /// Waits until the connection is silent.
    pub async fn fell_silent(&self) {
        while !self.is_silent() {
            tokio::time::sleep(TICK).await;
        }
    }

    /// Whether [`Self::monitor`] was called.
    pub fn is_monitored(&self) -> bool {
        self.monitored.load(Relaxed)
    }

    /// Monitors the connection until it is closed. `probe` runs when responses are late, and `recover` when the probe is, too;
    /// both are cancelled by a sign of life. Only the first call has an effect.
    pub fn monitor<P, R>(
        self: &Arc<Self>,
        probe: impl Fn() -> P + Send + Sync + 'static,
        recover: impl Fn() -> R + Send + Sync + 'static,
    ) where
        P: Future<Output = ()> + Send,
        R: Future<Output = ()> + Send,
    {
        if self.monitored.swap(true, Relaxed) {
            return;
        }
        let liveness = self.clone();
        tokio::spawn(self.closed.clone().run_until_cancelled_owned(async move {
            let mut detector = SilenceDetector::default();
            loop {
                liveness.tick_while(ConnectionState::Live, &mut detector).await;
                let await_sign_of_life = async {
                    if liveness.tick_while(ConnectionState::Probing, &mut detector).await
                        == ConnectionState::Silent
                    {
                        liveness.silent.store(true, Relaxed);
                        with_background(
                            recover(),
                            liveness.tick_while(ConnectionState::Silent, &mut detector),
                        )
                        .await;
                        liveness.silent.store(false, Relaxed);
                    }
                };
                // Boxed, so that healthy connections do not keep the memory.
                Box::pin(with_background(probe(), await_sign_of_life)).await;
            }
        }));
    }

    /// Ticks until the connection is no longer in `state`, and returns its new state.
    async fn tick_while(&self, state: ConnectionState, detector: &mut SilenceDetector) -> ConnectionState {
        let is_expected = || self.is_response_expected.load(Relaxed) || self.waiting_calls.load(Relaxed) > 0;
        loop {
            if detector.is_idle() && !is_expected() {
                self.wake.notified().await;
            }
            tokio::time::sleep(TICK).await;
            let next = detector.tick(self.has_received.swap(false, Relaxed), is_expected());
            if next != state {
                return next;
            }
        }
    }
}

/// Runs both futures, and returns the output of `main`. Only `main` ends the wait; `background` is then dropped if it is still
/// running.
pub async fn with_background<T>(background: impl Future<Output = ()>, main: impl Future<Output = T>) -> T {
    let background = async {
        background.await;
        pending().await
    };
    tokio::select! {
        biased;
        output = main => output,
        never = background => never,
    }
}

/// The probe: a health check, to which any response will do. Unlike a PING, it is not punished by gRPC servers, gets no response
/// from the transport of a process that hangs, and fits into a peer stream.
pub fn probe_request() -> Request<Bytes> {
    // The body is one empty gRPC message.
    let mut request = Request::new(Bytes::from_static(&[0; 5]));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static("/grpc.health.v1.Health/Check");
    request.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    request.headers_mut().insert(header::TE, HeaderValue::from_static("trailers"));
    request
}

/// Records every byte of a socket as a sign of life: on a saturated link, the probe's response queues behind other data.
#[derive(Debug)]
pub struct Monitored(pub Arc<Liveness>);

impl ReadHook for Monitored {
    fn poll_read<S: AsyncRead>(
        &mut self,
        stream: Pin<&mut S>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        stream.poll_read(context, buffer).map_ok(|()| self.0.record_sign_of_life())
    }
}
