//! HTTP/2 flow control, of clients and servers alike.
//!
//! All streams of a connection have the same window, which follows the link and the [`Budget`]. The connection's own window is
//! the data that its stalled streams have buffered, plus capacity for the other streams. So a stalled stream never blocks
//! another.
//!
//! HTTP/2 pings serve three purposes, and h2 allows one ping at a time:
//!
//! - A *sample* measures the link, by the time and the data between a ping and its pong. Every ping starts a sample.
//! - A *keep-alive* ping is due at `next_ping`. It sets `ping_deadline`, unless a deadline is set already.
//! - A ping that a [`Pinger`] requests is sent at once, and may bring `ping_deadline` closer.
//!
//! Any byte that arrives clears `ping_deadline`. If the deadline passes instead, the other side has *vanished*, and the
//! connection ends.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | what a connection's task does after each poll of h2: count, ping, resize |
//! | `meter` `resets` | what has arrived; streams that the other side has reset |
//! | `early_ack` | larger windows apply before they are acknowledged |
//! | `queue` | between nodes, windows shrink to fit a slow link |
//! | `budget` | the memory that waiting data may take |
//! | `backpressure` | an HTTP/1 body waits while its socket is full |
//! | `receive` `send` | the two halves of a stream |

mod backpressure;
mod budget;
mod early_ack;
mod meter;
mod queue;
mod receive;
mod resets;
mod send;
#[cfg(test)]
mod tests;

pub use backpressure::{Backpressure, Paced};
pub use budget::{Budget, Charge, Loan, PART_MIN, cost};
pub(crate) use meter::Metered;
pub use meter::fuzz_meter;
pub use queue::connections_on_slow_links;
pub use receive::{MERGED_BELOW, RecvBody};
pub use send::BodySender;

use crate::{
    head::HEADER_LIST_MAX,
    settings,
    settings::{Inbound, KeepAlive, Outbound},
    tap::Tap,
    window::{WINDOW_BASE, WindowEstimator, connection_window},
};
use bytes::Bytes;
use early_ack::EarlyAck;
use h2::{Ping, PingPong, RecvStream, client, server};
use meter::{Arrivals, Meter, Reader};
use p2p_types::{MonotonicTime, lock};
use queue::QueueSampler;
use receive::Inbox;
use resets::RecentResets;
use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, Sleep, sleep},
};

/// The length of a client's preface (RFC 9113 § 3.4).
const PREFACE_LEN: usize = 24;
/// The window of a stream before any settings (RFC 9113 § 6.9.2).
const WINDOW_DEFAULT: u32 = 65_535;
/// The largest window of HTTP/2 (RFC 9113 § 6.9.1).
const HTTP2_WINDOW_MAX: usize = (1 << 31) - 1;
/// The value of `Shared::ping_timeout_ms` while no ping is requested.
const NO_PING: u32 = u32::MAX;

/// What a connection's task, its socket and its streams share.
#[derive(Debug)]
pub(crate) struct Shared {
    budget: &'static Budget,
    reader: Mutex<Reader>,
    inboxes: Mutex<BTreeMap<u32, Arc<Mutex<Inbox>>>>,
    /// The bytes that wait in the connection's streams for their readers.
    buffered: AtomicUsize,
    /// The bytes that h2 has written since the connection's task last took this count.
    written: AtomicUsize,
    /// The size of headers that the other side accepts. Until it announces a limit, the limit of nodes is assumed.
    pub(crate) header_limit: AtomicUsize,
    pub(crate) resets: Mutex<RecentResets>,
    /// When the other side sent GOAWAY.
    pub(crate) going_away: OnceLock<Instant>,
    /// Whether the connection has failed or was closed.
    pub(crate) ended: AtomicBool,
    /// The timeout of the ping that a [`Pinger`] has requested, in milliseconds, or [`NO_PING`]. The pinger wakes the `task`.
    ping_timeout_ms: AtomicU32,
    /// Set by [`Pinger::tolerate_outages`]. The task then switches to `KeepAlive::OUTAGE_TOLERANT`.
    tolerates_outages: AtomicBool,
    task: OnceLock<Waker>,
}

impl Shared {
    pub(crate) fn body(self: &Arc<Self>, stream: RecvStream) -> RecvBody {
        RecvBody::new(stream, self)
    }
}

/// Tests a connection between nodes from outside its task, without keeping it open.
#[derive(Clone, Debug)]
pub struct Pinger(pub(crate) Weak<Shared>);

impl Pinger {
    /// Whether the connection, or a handle of it, still exists.
    pub fn is_open(&self) -> bool {
        self.0.strong_count() > 0
    }

    /// Keeps the connection through a short outage, for streams that cannot be repeated elsewhere.
    pub fn tolerate_outages(&self) {
        if let Some(shared) = self.0.upgrade() {
            shared.tolerates_outages.store(true, Relaxed);
        }
    }

    /// Sends a ping, and closes the connection unless something arrives within 3 s.
    pub fn ping_or_close(&self) {
        self.ping_within(settings::LAST_PING_TIMEOUT);
    }

    /// Sends a ping, and closes the connection unless something arrives within `timeout`. An earlier ping's deadline still
    /// applies.
    pub fn ping_within(&self, timeout: Duration) {
        let Some(shared) = self.0.upgrade() else { return };
        shared.ping_timeout_ms.fetch_min(u32::try_from(timeout.as_millis()).unwrap_or(NO_PING), Relaxed);
        if let Some(task) = shared.task.get() {
            task.wake_by_ref();
        }
    }
}

/// The windows of an HTTP/2 connection of either side.
pub trait Windows {
    /// Announces the window of all streams. Fails while the previous announcement is not acknowledged.
    fn set_stream_window(&mut self, size: u32) -> Result<(), h2::Error>;
    /// Sets the window of the connection.
    fn set_connection_window(&mut self, size: u32);
}

impl<S: AsyncRead + AsyncWrite + Unpin> Windows for client::Connection<S, Bytes> {
    fn set_stream_window(&mut self, size: u32) -> Result<(), h2::Error> {
        self.set_initial_window_size(size)
    }

    fn set_connection_window(&mut self, size: u32) {
        self.set_target_window_size(size);
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Windows for server::Connection<S, Bytes> {
    fn set_stream_window(&mut self, size: u32) -> Result<(), h2::Error> {
        self.set_initial_window_size(size)
    }

    fn set_connection_window(&mut self, size: u32) {
        self.set_target_window_size(size);
    }
}

/// Whether the other side has acknowledged our latest SETTINGS frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SettingsState {
    /// The settings of the handshake are not acknowledged yet.
    First,
    /// A later change of the window is not acknowledged yet.
    Pending,
    Acknowledged,
}

/// The flow control of one connection. Its task calls [`Self::poll`] whenever h2 has nothing more to do.
#[derive(Debug)]
pub struct FlowControl {
    shared: Arc<Shared>,
    started_at: Instant,
    estimator: WindowEstimator,
    /// The largest estimate so far, if the other side is a client of this node. Such a window does not shrink with the estimate:
    /// .NET keeps sending what a window has once allowed, so h2 would reset its stream.
    peak_window: Option<u32>,
    is_between_nodes: bool,
    /// Yields the *queue's limit*, which lowers the window on a slow link, so that a download does not queue up ahead of all
    /// other streams. Set between nodes, after the first round trip.
    queue: Option<Box<QueueSampler>>,
    stream_window: u32,
    connection_window: u32,
    settings_state: SettingsState,
    /// Whether the first poll has registered the task's waker.
    is_subscribed: bool,
    pings: Option<PingPong>,
    /// The settings, and one timer that serves both `next_ping` and `ping_deadline`.
    keep_alive: Option<(KeepAlive, Pin<Box<Sleep>>)>,
    /// When the next keep-alive ping is due.
    next_ping: Instant,
    /// When the other side is taken to have vanished. Set while nothing has arrived since a keep-alive or requested ping.
    ping_deadline: Option<Instant>,
}

impl FlowControl {
    fn new(budget: &'static Budget, preface: usize, keep_alive: Option<KeepAlive>) -> Self {
        let stream_window = WINDOW_BASE.min(budget.window_limit());
        let mut early_ack = EarlyAck::default();
        if stream_window > WINDOW_DEFAULT {
            early_ack.begin();
        }
        let shared = Shared {
            budget,
            reader: Mutex::new(Reader { meter: Meter::after(preface), early_ack }),
            inboxes: Mutex::default(),
            buffered: AtomicUsize::new(0),
            written: AtomicUsize::new(0),
            header_limit: AtomicUsize::new(HEADER_LIST_MAX as usize),
            resets: Mutex::default(),
            going_away: OnceLock::new(),
            ended: AtomicBool::new(false),
            ping_timeout_ms: AtomicU32::new(NO_PING),
            tolerates_outages: AtomicBool::new(false),
            task: OnceLock::new(),
        };
        Self {
            shared: Arc::new(shared),
            started_at: Instant::now(),
            estimator: WindowEstimator::default(),
            peak_window: None,
            is_between_nodes: false,
            queue: None,
            stream_window,
            connection_window: connection_window(stream_window),
            settings_state: SettingsState::First,
            is_subscribed: false,
            pings: None,
            keep_alive: keep_alive.map(|keep_alive| (keep_alive, Box::pin(sleep(keep_alive.interval)))),
            next_ping: Instant::now(),
            ping_deadline: None,
        }
    }

    /// Starts HTTP/2 as a server.
    ///
    /// # Errors
    ///
    /// The client does not speak HTTP/2, or is gone.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        stream: S,
        inbound: Inbound,
        budget: &'static Budget,
    ) -> Result<(server::Connection<Tap<S, Metered>, Bytes>, Self), h2::Error> {
        let mut flow = Self::new(budget, PREFACE_LEN, inbound.keep_alive());
        flow.peak_window = matches!(inbound, Inbound::Client { .. }).then_some(WINDOW_BASE);
        flow.is_between_nodes = inbound == Inbound::Peer;
        let stream = Tap::through(stream, Metered(flow.shared.clone()));
        let mut http2 = settings::server(inbound, flow.stream_window).handshake(stream).await?;
        flow.pings = http2.ping_pong();
        Ok((http2, flow))
    }

    /// Starts HTTP/2 as a client.
    pub(crate) async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        stream: S,
        outbound: Outbound,
    ) -> Result<(client::SendRequest<Bytes>, client::Connection<Tap<S, Metered>, Bytes>, Self), h2::Error>
    {
        let mut flow = Self::new(Budget::global(), 0, outbound.keep_alive());
        flow.is_between_nodes = outbound == Outbound::Peer;
        let stream = Tap::through(stream, Metered(flow.shared.clone()));
        let (sender, mut http2) = settings::client(outbound, flow.stream_window).handshake(stream).await?;
        flow.pings = http2.ping_pong();
        Ok((sender, http2, flow))
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// A handle that tests this connection.
    pub fn pinger(&self) -> Pinger {
        Pinger(Arc::downgrade(&self.shared))
    }

    /// The size of headers or trailers that the other side accepts, in bytes.
    pub fn header_limit(&self) -> usize {
        self.shared.header_limit.load(Relaxed)
    }

    /// The body that arrives on a stream of this connection.
    pub fn body(&self, stream: RecvStream) -> RecvBody {
        self.shared.body(stream)
    }

    /// Reacts to what has arrived. Ready once the other side has vanished.
    pub fn poll(&mut self, context: &mut Context<'_>, http2: &mut impl Windows) -> Poll<()> {
        self.subscribe_once(context);
        let arrivals = self.take_arrivals();
        if arrivals.acknowledged {
            self.record_acknowledgement();
        }
        let needs_sample = self.record_traffic(arrivals.data);
        if needs_sample {
            self.ping();
        }
        if arrivals.any {
            self.record_sign_of_life();
        }
        if self.poll_vanished(context).is_ready() {
            return Poll::Ready(());
        }
        self.receive_pong(context);
        // A sender that does not acknowledge a smaller window gets no larger connection window, either.
        if self.settings_state == SettingsState::Acknowledged {
            self.resize(context, http2);
        }
        Poll::Pending
    }

    /// Lets the budget and the connection's streams wake its task.
    fn subscribe_once(&mut self, context: &Context<'_>) {
        if self.is_subscribed {
            return;
        }
        self.is_subscribed = true;
        self.shared.budget.subscribe(Arc::as_ptr(&self.shared).addr(), context.waker());
        self.shared.task.get_or_init(|| context.waker().clone());
    }

    /// Takes what has arrived since the last poll, and charges the unread data of the receiving streams to the budget.
    fn take_arrivals(&self) -> Arrivals {
        let (arrivals, streams) = lock(&self.shared.reader).meter.take();
        if !streams.is_empty() {
            let inboxes = lock(&self.shared.inboxes);
            for inbox in streams.iter().filter_map(|id| inboxes.get(id)) {
                lock(inbox).charge_unread(&self.shared);
            }
        }
        arrivals
    }

    /// Records that bytes have arrived. Between nodes, they also stand in for the next keep-alive ping, since gossip's probes
    /// pass on most connections anyway.
    fn record_sign_of_life(&mut self) {
        self.ping_deadline = None;
        if self.is_between_nodes
            && let Some((keep_alive, _)) = &self.keep_alive
        {
            self.next_ping = Instant::now() + keep_alive.interval;
        }
    }

    /// Records that the other side has acknowledged our settings. The first time, that completes the first round trip.
    fn record_acknowledgement(&mut self) {
        if self.settings_state == SettingsState::First {
            self.estimator.established(self.now());
            if self.is_between_nodes {
                self.queue = Some(Box::new(QueueSampler::new(self.now())));
            }
        }
        self.settings_state = SettingsState::Acknowledged;
    }

    /// Records the bytes that were written and `received`. Returns whether a ping is due, as a sample for the window or for the
    /// queue's limit.
    fn record_traffic(&mut self, received: u64) -> bool {
        let started_at = self.started_at;
        let now = || MonotonicTime::at(started_at.elapsed());
        let mut queue_needs_sample = false;
        if let Some(queue) = &mut self.queue {
            queue.sent(self.shared.written.swap(0, Relaxed), now);
            queue_needs_sample = queue.received(received);
        }
        let window_needs_sample = self.estimator.received(received, now);
        window_needs_sample || (queue_needs_sample && self.settled_window().is_some())
    }

    /// Completes the current sample, if the response to its ping has arrived.
    fn receive_pong(&mut self, context: &mut Context<'_>) {
        if !self.estimator.is_sampling() {
            return;
        }
        let Some(pings) = &mut self.pings else { return };
        if pings.poll_pong(context).is_pending() {
            return;
        }
        let now = self.now();
        self.estimator.pong_received(now);
        if let Some(queue) = &mut self.queue {
            queue.pong_received(now, self.estimator.window());
        }
    }

    fn queue_limit(&self) -> u32 {
        self.queue.as_ref().map_or(u32::MAX, |queue| queue.limit())
    }

    /// The stream window, or `None` while data beyond the queue's limit may still be on its way.
    fn settled_window(&self) -> Option<u32> {
        let limit = self.queue_limit();
        let is_settled = limit == u32::MAX
            || (self.settings_state == SettingsState::Acknowledged && self.stream_window <= limit);
        is_settled.then_some(self.stream_window)
    }

    /// Announces a new window for streams if the estimate or a limit has changed, and adjusts the connection's window.
    fn resize(&mut self, context: &mut Context<'_>, http2: &mut impl Windows) {
        self.peak_window = self.peak_window.map(|peak_window| peak_window.max(self.estimator.window()));
        let limit = self.shared.budget.window_limit().min(self.queue_limit());
        let window = self.peak_window.unwrap_or(self.estimator.window()).min(limit);
        if window != self.stream_window && http2.set_stream_window(window).is_ok() {
            // Data under the former window may be on its way, so only a larger window applies before the other side's ACK.
            if window > self.stream_window {
                lock(&self.shared.reader).early_ack.begin();
            }
            self.stream_window = window;
            self.settings_state = SettingsState::Pending;
            // h2 sends the settings when it is polled again.
            context.waker().wake_by_ref();
        }
        // The connection's window grows by the buffered data, so that stalled streams take nothing from the other streams.
        let window = self.shared.buffered.load(Relaxed) + connection_window(self.stream_window) as usize;
        let window = u32::try_from(window.min(HTTP2_WINDOW_MAX)).expect("below 2^31");
        if window != self.connection_window {
            self.connection_window = window;
            http2.set_connection_window(window);
        }
    }

    /// Sends a ping, and starts a sample with it.
    fn ping(&mut self) {
        // Fails while the previous ping awaits its response.
        if self.pings.as_mut().is_some_and(|pings| pings.send_ping(Ping::opaque()).is_ok()) {
            let now = self.now();
            let window = self.settled_window();
            self.estimator.ping_sent(now);
            if let Some(queue) = &mut self.queue {
                queue.ping_sent(now, window);
            }
        }
    }

    /// Sends the ping that a [`Pinger`] has requested, if any, and sets its deadline unless an earlier deadline is set.
    fn send_requested_ping(&mut self) {
        if self.shared.ping_timeout_ms.load(Relaxed) != NO_PING
            && let Some((_, timer)) = &mut self.keep_alive
        {
            let timeout = Duration::from_millis(self.shared.ping_timeout_ms.swap(NO_PING, Relaxed).into());
            let mut deadline = Instant::now() + timeout;
            if let Some(earlier) = self.ping_deadline {
                deadline = deadline.min(earlier);
            }
            timer.as_mut().reset(deadline);
            self.ping_deadline = Some(deadline);
            self.ping();
        }
    }

    /// Sends the pings that are due. Ready once the deadline of a ping has passed. Any byte is accepted as a response, because on
    /// a saturated link a ping queues behind other data.
    fn poll_vanished(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.send_requested_ping();
        while let Some((keep_alive, timer)) = &mut self.keep_alive
            && timer.as_mut().poll(context).is_ready()
        {
            let now = Instant::now();
            // 1. The deadline of an earlier ping.
            if self.ping_deadline.is_some_and(|deadline| deadline <= now) {
                return Poll::Ready(());
            }
            // 2. The next keep-alive ping. It does not postpone the deadline of a ping that is still without a response.
            if self.shared.tolerates_outages.load(Relaxed) {
                *keep_alive = KeepAlive::OUTAGE_TOLERANT;
            }
            let is_due = self.next_ping <= now;
            if is_due {
                self.next_ping = now + keep_alive.interval;
                self.ping_deadline.get_or_insert(now + keep_alive.timeout);
            }
            // 3. The timer is set to the earlier of both times. The loop polls it again, which registers the waker.
            let wake_at = match self.ping_deadline {
                Some(deadline) => deadline.min(self.next_ping),
                None => self.next_ping,
            };
            timer.as_mut().reset(wake_at);
            if is_due {
                self.ping();
            }
        }
        Poll::Pending
    }

    fn now(&self) -> MonotonicTime {
        MonotonicTime::at(self.started_at.elapsed())
    }
}

impl Drop for FlowControl {
    fn drop(&mut self) {
        self.shared.budget.unsubscribe(Arc::as_ptr(&self.shared).addr());
    }
}
