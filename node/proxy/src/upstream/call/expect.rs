//! `Expect: 100-continue` toward the server. One that refuses an upload closes its socket, and unread bytes would turn that into a
//! reset which can overtake its response.

use futures_util::TryFutureExt as _;
use http::{Request, StatusCode, header};
use http_body::Body as _;
use http_body_util::{BodyStream, StreamBody};
use std::time::Duration;
use tokio::sync::watch;
use tonic::{Status, body::Body};

/// How long a body waits for `100 Continue` before it is sent anyway, since some servers ignore the header. curl waits as long.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Waiting,
    Accepted,
    /// The body stays held until the exchange ends. Sent now, it might be read as another request. Failing it now would cut the
    /// response.
    Refused,
    /// The [`Expectation`] was dropped, so a body that is still held fails.
    Ended,
}

/// Holds the body of a request until the server asks for it. Keep it until both bodies have ended.
pub(super) struct Expectation(watch::Sender<State>);

impl Expectation {
    /// Holds back the body of `request`. Returns `None` if it has no body, or no `Expect: 100-continue`.
    pub(super) fn of(request: &mut Request<Body>) -> Option<Self> {
        let expected = request.headers().get(header::EXPECT)?.as_bytes();
        if !expected.eq_ignore_ascii_case(b"100-continue") || request.body().is_end_stream() {
            return None;
        }
        let (sender, mut state) = watch::channel(State::Waiting);
        let this = Self(sender.clone());
        let on_continue = sender.clone();
        hyper::ext::on_informational(request, move |response| {
            if response.status() == StatusCode::CONTINUE {
                decide(&on_continue, State::Accepted);
            }
        });
        let body = std::mem::take(request.body_mut());
        let released = async move {
            if tokio::time::timeout(CONTINUE_TIMEOUT, state.changed()).await.is_err() {
                decide(&sender, State::Accepted);
            }
            let decided = state.wait_for(|state| *state != State::Refused).await;
            if decided.is_ok_and(|state| *state == State::Accepted) {
                Ok(BodyStream::new(body))
            } else {
                Err(Status::cancelled("the server has refused the body"))
            }
        };
        *request.body_mut() = Body::new(StreamBody::new(released.try_flatten_stream()));
        Some(this)
    }

    /// Notes the final status. After a success, the server may be reading while it responds. Returns whether it gets the body.
    pub(super) fn respond(&self, status: StatusCode) -> bool {
        decide(&self.0, if status.is_success() { State::Accepted } else { State::Refused });
        *self.0.borrow() == State::Accepted
    }
}

/// Sets `state` to `decision`, unless an earlier one was made.
fn decide(state: &watch::Sender<State>, decision: State) {
    state.send_modify(|state| {
        if *state == State::Waiting {
            *state = decision;
        }
    });
}

impl Drop for Expectation {
    fn drop(&mut self) {
        self.0.send_replace(State::Ended);
    }
}
