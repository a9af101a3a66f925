//! The layer that ends requests: at their deadline, or when they are cancelled from outside.

use super::{
    Stack,
    kind::{asks_on, is_stream},
    steps::{Authorized, Route},
};
use crate::{
    auth::{Access, Caller, Withdrawn as Cancellation},
    error::Fault,
    limit::Client,
    registry::Method,
    router::{DeadlineSource, RouteSettings},
    server::{
        body::{
            answer::{AnswerBody, Cutoff},
            ask::AskBody,
            idle::{Activity, first},
        },
        http_service::after_sending,
        resume::Resumable,
        stop::{
            drain,
            in_flight::{Entry, Registration},
        },
    },
    shutdown::ShutdownWatch,
    upstream::StreamEnd,
};
use futures_util::FutureExt as _;
use http::{HeaderMap, Response, StatusCode};
use http_body::Body as _;
use p2p_core::{method::Idempotency, stop::Direction};
use p2p_proxy::insight::Tracked;
use p2p_transport::http_call;
use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::body::Body;
use tower::Service;

/// Enforces the limits until the headers of the response; its body enforces them from there.
pub(super) struct Deadline<S>(pub(super) S);

impl<'a, 's, S> Service<Authorized<'a, 's>> for Deadline<S>
where
    S: Service<Authorized<'a, 's>, Response = Response<Body>, Error = Fault>,
{
    type Response = Response<AnswerBody>;
    type Error = Fault;
    type Future = ResponseFuture<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Fault>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut authorized: Authorized<'a, 's>) -> Self::Future {
        let Authorized { exchange, caller, route, deadline } = &mut authorized;
        let (stack, request) = (exchange.stack, &mut exchange.request);
        let mut ends = Ends::default();
        match route {
            Route::Method(method) => {
                let source;
                (*deadline, source) =
                    deadline_of(stack, method, &exchange.route, caller, request.headers(), exchange.now);
                let is_long_poll = exchange.route.is_long_poll;
                if let Some(call) = &mut exchange.call {
                    call.set_deadline(*deadline);
                    if is_long_poll {
                        call.note_stream();
                    }
                }
                // A tunnel has a signal of its own.
                let shutdown = request.extensions().get().unwrap_or(&stack.shutdown);
                ends = Ends::of_call(
                    stack,
                    (method, is_long_poll),
                    caller,
                    *deadline,
                    shutdown,
                    exchange.resumable.as_ref(),
                );
                ends.cutoff.source = source;
                ends.tracked =
                    exchange.tracked.as_ref().filter(|_| method.protocol().rules().carries_http).cloned();
                ends.registration = register(stack, method, &exchange.route, caller, ends.activity.as_ref());
                if asks_on(method.info.streaming) && !request.body().is_end_stream() {
                    ends.cover(request.body_mut());
                }
            }
            Route::Gateway(endpoint) if !endpoint.keeps_time() => {
                (*deadline, ends.cutoff.source) = (default_deadline(stack), DeadlineSource::Node)
            }
            Route::Gateway(_) => ends.registration = Some(stack.in_flight.register(unary_call(caller))),
            Route::Options => {}
        }
        ResponseFuture { timer: deadline.map(sleep_until), ends, inner: self.0.call(authorized) }
    }
}

fn unary_call(caller: &Caller) -> Entry {
    Entry {
        arrived: caller.arrived,
        direction: Direction::Outbound,
        is_repeatable: false,
        is_relayed: caller.connection.address == p2p_core::relay::OUTBOUND_ONLY.ip(),
        activity: None,
        may_be_unary: false,
    }
}

/// Lets a stopping node wait for a call, unless it is a stream or the nodes' own business.
fn register(
    stack: &Stack,
    method: &Method,
    route: &RouteSettings,
    caller: &Caller,
    activity: Option<&Activity>,
) -> Option<Registration> {
    let is_of_peer = caller.forwarded_by.is_some();
    let is_built_in = method.info.path.is_reserved();
    if (method.is_described() && is_stream(method.info.streaming)) || method.access == Access::Node {
        return None;
    }
    let direction = match method.is_here() && !is_built_in {
        true if is_of_peer => Direction::Inbound,
        true => Direction::Local,
        false => Direction::Outbound,
    };
    let is_http = method.protocol().rules().carries_http;
    // A PUT may be a long upload.
    let is_repeatable =
        if is_http { method.info.idempotency == Idempotency::NoSideEffects } else { method.is_repeatable() };
    Some(stack.in_flight.register(Entry {
        direction,
        // A route cannot make a call repeatable here, because its client does not know the route.
        is_repeatable: is_repeatable && !route.forbids_repetition(),
        activity: activity.cloned(),
        may_be_unary: !method.is_described() && !is_http,
        ..unary_call(caller)
    }))
}

fn default_deadline(stack: &Stack) -> Option<Instant> {
    Instant::now().checked_add(stack.router.own_timeout())
}

/// For unauthenticated callers of the node's own unary methods, which respond at once, it is at most the default timeout:
/// otherwise they could decide how long the node waits for the rest of the request.
fn deadline_of(
    stack: &Stack,
    method: &Method,
    route: &RouteSettings,
    caller: &Caller,
    headers: &HeaderMap,
    now: Instant,
) -> (Option<Instant>, DeadlineSource) {
    let (own, source) = stack.router.deadline_as(method.info.streaming, method, route, headers, now);
    let brief = method.info.path.is_reserved() && !is_stream(method.info.streaming);
    if brief && Client::of(caller).is_stranger() {
        (own.into_iter().chain(default_deadline(stack)).min(), source)
    } else {
        (own, source)
    }
}

/// What ends a gRPC call before its service does.
#[derive(Default)]
struct Ends {
    cutoff: Cutoff,
    /// Set for streams and long polls of user services.
    activity: Option<Activity>,
    registration: Option<Registration>,
    /// Set for an HTTP request at its entry node.
    tracked: Option<Arc<Tracked>>,
}

impl Ends {
    fn of_call(
        stack: &Stack,
        (method, is_long_poll): (&Method, bool),
        caller: &Arc<Caller>,
        deadline: Option<Instant>,
        shutdown: &ShutdownWatch,
        resumable: Option<&Arc<Resumable>>,
    ) -> Self {
        let (path, stream) = (&method.info.path, is_stream(method.info.streaming));
        // The node's own streams may be quiet for long until something changes.
        let is_lasting = is_long_poll || (stream && !path.is_reserved());
        let limit = is_lasting.then(|| method.idle_timeout(stack.stream_idle_timeout())).flatten();
        let activity = is_lasting.then(|| Activity::new(is_long_poll));
        let is_http = method.protocol().rules().carries_http;
        if let Some(activity) = &activity {
            activity.set_finite(is_http);
        }
        let idle = activity
            .as_ref()
            .zip(limit)
            .map(|(activity, (timeout, setting))| activity.ceases(timeout, setting));
        // Watches have no work to finish, and would use up the grace period.
        let watch = stream
            && path.is_reserved()
            && matches!(path.method(), "Watch" | "Events" | "Tap" | "TapNode" | "ServerReflectionInfo");
        let watch_end = watch.then(|| -> Cancellation {
            Box::pin(drain::watch(shutdown.clone(), caller.connection.listener().is_some()))
        });
        let drain = activity.clone().map(|activity| -> Cancellation {
            match resumable {
                Some(call) => Box::pin(stack.parking.clone().drain(call.clone(), shutdown.clone(), activity)),
                None => {
                    Box::pin(drain::stream(shutdown.clone(), activity, !method.is_described() && !is_http))
                }
            }
        });
        let denied = is_lasting
            .then(|| stack.router.auth().denied_later(caller, path, method.protocol().needs_rule()));
        let timeout = deadline.filter(|_| !stream).map_or(Duration::MAX, |at| at.into_std() - caller.arrived);
        let withdrawn =
            first(first(stack.auth().withdrawn_within(caller, timeout), denied), idle.or(watch_end));
        Self {
            cutoff: Cutoff { deadline, withdrawn, drain, ..Cutoff::default() },
            activity,
            ..Self::default()
        }
    }

    /// Lets a withdrawal or a drain end the body of a streaming request, too.
    fn cover(&mut self, body: &mut Body) {
        let share = |signal: &mut Option<Cancellation>| -> Option<Cancellation> {
            let shared = signal.take()?.shared();
            *signal = Some(Box::pin(shared.clone()));
            Some(Box::pin(shared))
        };
        if let Some(either) = first(share(&mut self.cutoff.withdrawn), share(&mut self.cutoff.drain)) {
            let activity = self.activity.clone().unwrap_or_default();
            *body = Body::new(AskBody::new(std::mem::take(body), either, activity));
        }
    }
}

pin_project_lite::pin_project! {
    pub(super) struct ResponseFuture<F> {
        #[pin]
        inner: F,
        #[pin]
        timer: Option<Sleep>,
        ends: Ends,
    }
}

impl<F: Future<Output = Result<Response<Body>, Fault>>> Future for ResponseFuture<F> {
    type Output = Result<Response<AnswerBody>, Fault>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let polled = this.inner.poll(context);
        let is_ok = |response: &Response<Body>| {
            p2p_transport::status::code(response.headers()).is_none_or(|code| code == "0")
        };
        // A call that fails after it was cancelled fails because of that.
        if !matches!(&polled, Poll::Ready(Ok(response)) if is_ok(response))
            && let Some(fault) = this.ends.cutoff.cancelled(context)
        {
            let is_http = this.ends.activity.as_ref().is_some_and(Activity::is_finite);
            let may_be_sent = this.ends.tracked.as_deref().is_none_or(Tracked::is_sent);
            return Poll::Ready(Err(if is_http && may_be_sent { after_sending(fault) } else { fault }));
        }
        if polled.is_pending() && this.timer.as_pin_mut().is_some_and(|timer| timer.poll(context).is_ready())
        {
            return Poll::Ready(Err(this.ends.cutoff.source.exceeded()));
        }
        let source = this.ends.cutoff.source;
        polled.map_err(|fault| source.explain(fault)).map_ok(|mut response| {
            let Ends { mut cutoff, activity, registration, .. } = std::mem::take(this.ends);
            if let Some(activity) = activity.as_ref().filter(|activity| activity.is_finite()) {
                activity.set_finite(!http_call::is_endless(response.headers()));
                // A timeout covers the handshake, but not the upgraded connection.
                cutoff.deadline.take_if(|_| {
                    http_call::status(response.headers()) == Some(StatusCode::SWITCHING_PROTOCOLS)
                });
            }
            let drained =
                response.extensions_mut().remove().map(|StreamEnd(end)| -> Cancellation { Box::pin(end) });
            cutoff.drain = first(cutoff.drain, drained);
            response.map(|body| AnswerBody::of_call(body, cutoff, activity, registration))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Reason;
    use std::future::{pending, ready};
    use tonic::Status;

    #[tokio::test]
    async fn a_call_that_fails_after_its_cancellation_reports_the_cancellation() {
        let reason = async |result, withdrawn| {
            let ends = Ends { cutoff: Cutoff { withdrawn, ..Cutoff::default() }, ..Ends::default() };
            ResponseFuture { inner: ready(result), timer: None, ends }.await.err().map(|fault| fault.reason)
        };
        let lost = || Err(Fault::new(Reason::ProviderLost, "broke off"));
        let cancelled = || Ok(Status::cancelled("broke off").into_http());
        let idle = || -> Option<Cancellation> {
            Some(Box::pin(ready(Fault::new(Reason::DeadlineExceeded, "idle"))))
        };
        assert_eq!(reason(lost(), None).await, Some(Reason::ProviderLost));
        assert_eq!(reason(lost(), Some(Box::pin(pending()))).await, Some(Reason::ProviderLost));
        assert_eq!(reason(lost(), idle()).await, Some(Reason::DeadlineExceeded));
        assert_eq!(reason(cancelled(), idle()).await, Some(Reason::DeadlineExceeded));
        assert_eq!(reason(cancelled(), None).await, None, "a response like any other");
    }
}
