//! Runs a [`Pump`] between a socket and a call that carries a TCP connection. The pump has the rules of one end of that call,
//! without I/O: what it sends, what it writes to its socket, and how it ends.
//!
//! The body that this end sends is polled only while the call has flow-control window, so that body only reads the socket. A
//! *driver* beside it takes the other end's body, and writes it to the socket.
//!
//! To survive a node's restart, both ends can *detach*: each stops reading its socket and sends a *marker*. What an end has
//! received but not yet written is its *tail*, which stays in memory with the *parked* socket until a later call resumes it.

use super::{
    ConnectionError, early_end,
    messages::{Decoder, PREFIX, Piece, poll_read_message},
    parked::{ParkId, Parked},
    reset,
};
use crate::{
    flow::{Budget, Charge},
    pump::{Ending, Outbound, Pump, Side, Signal, SocketFailure, Write},
    status,
};
use bytes::Bytes;
use http::HeaderMap;
use http_body::Body as HttpBody;
use p2p_types::lock;
use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, Sleep, sleep, sleep_until},
};
use tonic::{Code, Status};

/// How long the status waits for the request to end, once both directions have ended. Sent earlier, it costs a stream reset.
const REQUEST_END_TIMEOUT: Duration = Duration::from_secs(1);
/// Whenever writes have waited this long in total, the other end's marker may be stuck behind them.
const STALL_TIMEOUT: Duration = Duration::from_millis(250);

/// Stores a provider's socket, and returns its id; `None` if it cannot be stored.
pub(super) type Park = Box<dyn FnOnce(Parked) -> Option<ParkId> + Send>;

/// The state of one end of a call. `R` reads the end's socket.
pub(super) struct EndState<R> {
    pub(super) pump: Pump,
    /// `None` until the call is accepted.
    pub(super) reader: Option<R>,
    /// Charges the tail of a detaching or resumed end to the budget.
    pub(super) charge: Charge,
    /// Whether a node that carries the call is about to detach it.
    pub(super) is_hop_leaving: Option<Box<dyn Fn() -> bool + Send>>,
    pub(super) park: Option<Park>,
    /// Called if the budget has no capacity for the tail, which resets the connection.
    pub(super) on_overflow: Option<fn()>,
    /// Wakes the body that this end sends.
    body_waker: Waker,
    driver_waker: Waker,
}

/// What the body and the driver of one end share. The lock is never held while the other end is polled, which may be local.
pub(crate) struct Link<R>(pub(super) Arc<Mutex<EndState<R>>>);

impl<R> Clone for Link<R> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<R> std::fmt::Debug for Link<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Link")
    }
}

impl<R> Link<R> {
    pub(super) fn new(pump: Pump, reader: Option<R>) -> Self {
        Self(Arc::new(Mutex::new(EndState {
            pump,
            reader,
            charge: Budget::global().charge(0),
            is_hop_leaving: None,
            park: None,
            on_overflow: None,
            body_waker: Waker::noop().clone(),
            driver_waker: Waker::noop().clone(),
        })))
    }

    /// Changes the state from outside the body and the driver, and wakes both.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut EndState<R>) -> T) -> T {
        let mut state = lock(&self.0);
        state.body_waker.wake_by_ref();
        state.driver_waker.wake_by_ref();
        change(&mut state)
    }

    /// Changes the state as the driver. It wakes the body only if the body has something new to do.
    fn change_as_driver<T>(&self, change: impl FnOnce(&mut EndState<R>) -> T) -> T {
        let mut state = lock(&self.0);
        let before = state.pump.outbound();
        let result = change(&mut state);
        if state.pump.outbound() != before {
            state.body_waker.wake_by_ref();
        }
        result
    }
}

impl<R: AsyncRead + Unpin> Link<R> {
    /// The next message to send, or how this half of the call closes.
    pub(super) fn poll_message(&self, context: &mut Context<'_>) -> Poll<Result<Bytes, Ending>> {
        let state = &mut *lock(&self.0);
        state.body_waker.clone_from(context.waker());
        let signal = loop {
            match (state.pump.outbound(), &mut state.reader) {
                (Outbound::Send(signal), _) => break signal,
                (Outbound::Wait, _) | (Outbound::Read, None) => return Poll::Pending,
                (Outbound::Read, Some(reader)) => match ready!(poll_read_message(reader, context)) {
                    Ok(message) if message.len() == PREFIX => break Signal::End,
                    Ok(message) => {
                        state.pump.sent_data(message.len() - PREFIX);
                        return Poll::Ready(Ok(message));
                    }
                    Err(_) => state.pump.fail(SocketFailure::Read),
                },
            }
        };
        state.pump.sent(signal);
        state.driver_waker.wake_by_ref();
        Poll::Ready(super::messages::encode(signal))
    }
}

/// The side of a [`Link`] that writes to the socket. Dropped before the end, it breaks the connection off.
#[derive(Debug)]
pub(crate) struct Driver<R> {
    pub(super) link: Link<R>,
}

impl<R> Drop for Driver<R> {
    fn drop(&mut self) {
        self.link.change_as_driver(|state| {
            state.pump.break_off();
            // The body may outlive this, and must not keep the socket open.
            state.reader = None;
        });
    }
}

impl<R> Driver<R> {
    /// Writes the messages of `body` to `writer` until the call ends. While a write waits, `body` is not polled, and so cannot
    /// end at its deadline; `overdue` is polled instead, and returns the trailers with which the call must end. Returns the id
    /// under which the provider has parked its socket, if it has.
    pub(super) async fn run<B: HttpBody<Data = Bytes, Error = Status> + Unpin>(
        &self,
        side: Side,
        body: &mut B,
        writer: impl AsyncWrite + Unpin,
        mut overdue: impl FnMut(&mut B, &mut Context<'_>) -> Poll<HeaderMap>,
    ) -> Result<Option<ParkId>, ConnectionError> {
        let mut input = Input { side, data: Bytes::new(), decoder: Decoder::default(), close: None };
        let mut output = Output { writer, needs_flush: false, error: None, stall: StallTimer::default() };
        let mut close_timer: Option<Pin<Box<Sleep>>> = None;
        let ending = poll_fn(|context| {
            let mut piece: Option<Piece> = None;
            loop {
                let next =
                    self.link.change_as_driver(|state| state.advance(piece.take(), &mut output, context));
                piece = Some(match next {
                    DriverAction::End(ending) => return Poll::Ready(ending),
                    DriverAction::Receive => ready!(input.poll_piece(body, context)),
                    DriverAction::ReceiveClose => match input.poll_piece(body, context) {
                        Poll::Ready(piece) => piece,
                        Poll::Pending => {
                            let timer =
                                close_timer.get_or_insert_with(|| Box::pin(sleep(REQUEST_END_TIMEOUT)));
                            ready!(timer.as_mut().poll(context));
                            Piece::Signal(Signal::Close(Ending::Clean))
                        }
                    },
                    DriverAction::Wait => {
                        let trailers = ready!(overdue(body, context));
                        input.close_with(Err(early_end(Some(&trailers))))
                    }
                });
            }
        })
        .await;
        match (ending, output.error, input.close) {
            (Ending::Clean | Ending::Detached, _, Some(Ok(park_id))) => Ok(park_id),
            (Ending::Clean | Ending::Detached, _, Some(Err(_)) | None) => Ok(None),
            (Ending::Reset, Some(write_error), _) => Err(ConnectionError::Write(write_error)),
            (Ending::Reset, None, Some(Err(call_error))) => Err(call_error),
            (Ending::Reset, None, Some(Ok(_)) | None) => Err(reset().into()),
        }
    }
}

/// What the driver does once it has written what it can.
enum DriverAction {
    /// Takes the next piece of the other end's body.
    Receive,
    /// Waits for the other end's body to close, for at most [`REQUEST_END_TIMEOUT`].
    ReceiveClose,
    /// Takes nothing until the socket or the state changes.
    Wait,
    End(Ending),
}

impl<R> EndState<R> {
    /// One step of the driver: gives the `received` piece to the pump, writes what the socket takes, and returns what to do next.
    fn advance(
        &mut self,
        received: Option<Piece>,
        output: &mut Output<impl AsyncWrite + Unpin>,
        context: &mut Context<'_>,
    ) -> DriverAction {
        let Self { pump, charge, is_hop_leaving, on_overflow, driver_waker, .. } = self;
        driver_waker.clone_from(context.waker());
        match received {
            Some(Piece::Data(data)) => pump.receive_data(data),
            Some(Piece::Signal(signal)) => pump.receive(signal),
            None => {}
        }
        // Stalled writes may hide the other end's marker, so this end detaches by itself if a node that carries the call is about
        // to detach it.
        if output.poll_write(pump, context).is_ready() {
            output.stall.pause();
        } else if let Some(is_hop_leaving) = is_hop_leaving
            && output.stall.poll(context).is_ready()
            && is_hop_leaving()
        {
            pump.detach();
        }
        // The tail of a detaching or resumed end must fit into the budget.
        if (pump.is_detaching() || charge.bytes() > 0) && !charge.try_set(pump.tail_length()) {
            if let Some(report) = on_overflow.take() {
                report();
            }
            pump.break_off();
        }
        match pump.ending() {
            Some(ending) => DriverAction::End(ending),
            None if pump.awaits_only_close() => DriverAction::ReceiveClose,
            // Taking nothing until the socket is flushed slows the other end down. A detaching end reads on, to reach the other
            // end's marker.
            None if pump.is_receiving() && (pump.is_detaching() || !output.needs_flush) => {
                DriverAction::Receive
            }
            None => DriverAction::Wait,
        }
    }
}

/// Decodes the other end's body.
struct Input {
    side: Side,
    data: Bytes,
    decoder: Decoder,
    /// How the body has closed: with the id of a parked socket, cleanly, or with an error.
    close: Option<Result<Option<ParkId>, ConnectionError>>,
}

impl Input {
    /// The next piece of `body`. Its end or failure is a piece, too: the signal to close.
    fn poll_piece(
        &mut self,
        body: &mut (impl HttpBody<Data = Bytes, Error = Status> + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<Piece> {
        let close = loop {
            match self.decoder.next_piece(&mut self.data) {
                Ok(Some(piece)) => return Poll::Ready(piece),
                Ok(None) => {}
                Err(status) => break Err(status.into()),
            }
            let frame = match ready!(Pin::new(&mut *body).poll_frame(context)).transpose() {
                Ok(frame) => frame,
                Err(status) => break Err(status.into()),
            };
            match frame.map(|frame| frame.into_data()) {
                Some(Ok(data)) => self.data = data,
                // A provider reads a request, whose end has no status.
                Some(Err(_)) | None if self.side == Side::Provider => break Ok(None),
                Some(Err(trailers)) => break read_trailers(trailers.trailers_ref()),
                None => break Err(early_end(None)),
            }
        };
        Poll::Ready(self.close_with(close))
    }

    /// Records how the body has closed, and returns the matching signal for the pump.
    fn close_with(&mut self, close: Result<Option<ParkId>, ConnectionError>) -> Piece {
        Piece::Signal(Signal::Close(match self.close.insert(close) {
            Ok(None) => Ending::Clean,
            Ok(Some(_)) => Ending::Detached,
            Err(_) => Ending::Reset,
        }))
    }
}

/// Checks the status of a response, and finds the id of a parked socket beside it.
pub(super) fn read_trailers(trailers: Option<&HeaderMap>) -> Result<Option<ParkId>, ConnectionError> {
    match trailers.and_then(status::read) {
        Some(status) if status.code() == Code::Ok => Ok(trailers.and_then(ParkId::of_trailers)),
        Some(_) | None => Err(early_end(trailers)),
    }
}

/// Writes the pump's data to the socket.
struct Output<W> {
    writer: W,
    needs_flush: bool,
    error: Option<io::Error>,
    stall: StallTimer,
}

impl<W: AsyncWrite + Unpin> Output<W> {
    /// Writes what `pump` has. Ready when nothing is left, or when a write has failed, which is recorded in the pump.
    fn poll_write(&mut self, pump: &mut Pump, context: &mut Context<'_>) -> Poll<()> {
        if let Err(error) = ready!(self.poll_try_write(pump, context)) {
            pump.fail(SocketFailure::Write);
            self.needs_flush = false;
            self.error = Some(error);
        }
        Poll::Ready(())
    }

    fn poll_try_write(&mut self, pump: &mut Pump, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            let writer = Pin::new(&mut self.writer);
            match pump.write() {
                Write::Data(data) => match ready!(writer.poll_write(context, data))? {
                    0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                    length => {
                        pump.wrote(length);
                        self.needs_flush = true;
                    }
                },
                Write::End | Write::Wait if self.needs_flush => {
                    ready!(writer.poll_flush(context))?;
                    self.needs_flush = false;
                }
                Write::End => {
                    ready!(writer.poll_shutdown(context))?;
                    pump.wrote_end();
                }
                Write::Wait => return Poll::Ready(Ok(())),
            }
        }
    }
}

/// Adds up the time that writes wait.
#[derive(Default)]
struct StallTimer {
    waited: Duration,
    since: Option<Instant>,
    /// Boxed, because most connections never wait.
    timer: Option<Pin<Box<Sleep>>>,
}

impl StallTimer {
    /// Records that a write is waiting. Ready whenever the total reaches [`STALL_TIMEOUT`].
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let due = *self.since.get_or_insert_with(Instant::now) + STALL_TIMEOUT.saturating_sub(self.waited);
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(due)));
        if timer.deadline() != due {
            timer.as_mut().reset(due);
        }
        ready!(timer.as_mut().poll(context));
        self.waited = Duration::ZERO;
        self.since = None;
        // The next poll sets the timer again.
        context.waker().wake_by_ref();
        Poll::Ready(())
    }

    /// Records that no write is waiting. The total so far remains.
    fn pause(&mut self) {
        if let Some(since) = self.since.take() {
            self.waited += since.elapsed();
        }
    }
}
