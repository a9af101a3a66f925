//! The body of the response to a forwarded call.

use super::attempt::Attempt;
use crate::registry::Endpoint;
use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use p2p_transport::{
    error::{Fault, Reason, trailers_of},
    replay::is_local_reset,
};
use p2p_types::error_chain;
use std::{
    error::Error,
    pin::Pin,
    task::{Context, Poll, ready},
};

pin_project_lite::pin_project! {
    /// Passes on a provider's body as it arrives. If the provider is lost, the caller gets trailers that say so: a reset stream
    /// would look like a defect of this node (INTERNAL).
    pub(super) struct ForwardedBody<B> {
        #[pin]
        body: B,
        attempt: Attempt,
        broken: bool,
    }
}

impl<B> ForwardedBody<B> {
    pub(super) fn new(body: B, attempt: Attempt) -> Self {
        Self { body, attempt, broken: false }
    }
}

impl<B: Body<Data = Bytes, Error: Error + 'static>> Body for ForwardedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.project();
        if *this.broken {
            return Poll::Ready(None);
        }
        let frame = match ready!(this.body.poll_frame(context)) {
            Some(Err(error)) => {
                *this.broken = true;
                this.attempt.record_broken(&error);
                Some(Ok(Frame::trailers(trailers_after_break(this.attempt.provider(), &error))))
            }
            mut polled => {
                if let Some(Ok(frame)) = &mut polled {
                    match frame.trailers_mut() {
                        Some(trailers) => this.attempt.record_trailers(trailers),
                        None => this.attempt.record_data(frame.data_ref().unwrap_or(&Bytes::new())),
                    }
                }
                polled
            }
        };
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.broken || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The status of a call that this node has reset, because its caller is gone or has lost its access.
pub(crate) fn request_cut_off() -> tonic::Status {
    tonic::Status::cancelled("the request was cut off")
}

/// The trailers that end a response which has broken off with `error`.
fn trailers_after_break(provider: &Endpoint, error: &(dyn Error + 'static)) -> HeaderMap {
    if is_local_reset(error) {
        return trailers_of(request_cut_off());
    }
    let cause = error_chain(error);
    let message = format!("the answer of node {} was cut off: {cause}", provider.node);
    Fault::new(Reason::ProviderLost, message).to_trailers()
}
