//! The attempts of a call that have no outcome yet. There are several only if the call is hedged.

use super::{
    endpoints::EndpointIndex,
    outcome::{AttemptError, Outcome},
    transport::SendState,
};
use futures_util::FutureExt as _;
use http::Response;
use smallvec::SmallVec;
use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Poll, ready},
    time::Duration,
};
use tokio::time::sleep;
use tonic::body::Body;

/// How often a waiting call that could move checks whether it should.
pub(super) const HEDGE_INTERVAL: Duration = Duration::from_millis(200);

/// Until when a call with a running attempt may move to another endpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Movable {
    /// Only while no connection has taken its request.
    UntilSent,
    /// Until a provider has accepted the call. This is for TCP connections, whose data is not read before that.
    UntilAccepted,
    /// At any time, since several attempts may send its request at once.
    Always,
}

/// An attempt in progress.
pub(super) struct RunningAttempt<F> {
    /// Its index among the attempts of the call.
    pub(super) number: usize,
    pub(super) endpoint: EndpointIndex,
    pub(super) send_state: Arc<SendState>,
    outcome: Pin<Box<F>>,
}

/// A response, and the endpoint that gave it.
pub(super) struct EndpointResponse {
    pub(super) response: Response<Body>,
    pub(super) endpoint: EndpointIndex,
}

/// An attempt that has ended without a final response.
pub(super) struct FailedAttempt {
    pub(super) number: usize,
    pub(super) endpoint: EndpointIndex,
    pub(super) error: Box<AttemptError>,
}

/// What ends a wait for the running attempts.
pub(super) enum AttemptEvent {
    Responded(EndpointResponse),
    Failed(FailedAttempt),
    /// No attempt has ended within [`HEDGE_INTERVAL`], and the call could move to another endpoint.
    Slow,
}

/// The attempts in progress, the oldest first.
pub(super) struct RunningAttempts<F>(SmallVec<RunningAttempt<F>, 1>);

impl<F: Future<Output = Outcome>> RunningAttempts<F> {
    pub(super) fn new() -> Self {
        Self(SmallVec::new())
    }

    /// Starts `attempt`, which reports through its argument when the request is sent.
    pub(super) fn start(
        &mut self,
        number: usize,
        endpoint: EndpointIndex,
        attempt: impl FnOnce(Arc<SendState>) -> F,
    ) {
        let send_state = Arc::<SendState>::default();
        self.0.push(RunningAttempt {
            number,
            endpoint,
            outcome: Box::pin(attempt(send_state.clone())),
            send_state,
        });
    }

    pub(super) fn all(&self) -> &[RunningAttempt<F>] {
        &self.0
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the latest attempt still waits for a connection.
    fn is_connecting(&self) -> bool {
        self.0.last().is_some_and(|attempt| !attempt.send_state.is_sent())
    }

    /// Cancels all attempts, and returns their numbers.
    pub(super) fn cancel(&mut self) -> impl Iterator<Item = usize> {
        self.0.drain(..).map(|attempt| attempt.number)
    }

    /// Waits for the next event.
    pub(super) fn next(&mut self, movable: Movable) -> impl Future<Output = AttemptEvent> {
        let mut timer = None;
        poll_fn(move |context| {
            for index in 0..self.0.len() {
                if let Poll::Ready(outcome) = self.0[index].outcome.as_mut().poll(context) {
                    let RunningAttempt { number, endpoint, .. } = self.0.remove(index);
                    return Poll::Ready(match outcome {
                        Ok(response) => AttemptEvent::Responded(EndpointResponse { response, endpoint }),
                        Err(error) => AttemptEvent::Failed(FailedAttempt { number, endpoint, error }),
                    });
                }
            }
            // Checked after polling the attempts: most are sent by then, and need no timer.
            if movable == Movable::UntilSent && !self.is_connecting() {
                return Poll::Pending;
            }
            ready!(timer.get_or_insert_with(|| Box::pin(sleep(HEDGE_INTERVAL))).poll_unpin(context));
            Poll::Ready(AttemptEvent::Slow)
        })
    }

    /// Waits for the first response, and passes each failed attempt to `on_failure`. Never resolves if all attempts fail.
    pub(super) async fn first_response(
        &mut self,
        mut on_failure: impl FnMut(FailedAttempt),
    ) -> EndpointResponse {
        loop {
            match self.next(Movable::UntilSent).await {
                AttemptEvent::Responded(response) => return response,
                AttemptEvent::Failed(attempt) => on_failure(attempt),
                AttemptEvent::Slow => {}
            }
        }
    }
}
