//! One attempt at one endpoint, over whichever transport reaches it.

use super::{
    GRPC_TIMEOUT, ViaRelay,
    attempt::Attempt,
    buffer::hold,
    deadline::header_of,
    endpoints::Rank,
    forwarded::request_cut_off,
    outcome::{AttemptError, Outcome, classify},
    queue::QUEUED,
    resend,
    retry::{Call, timed},
    steer::{ANY_SUBSET, SUBSET},
};
use crate::{
    endpoint::{Endpoint, Transport},
    insight::INSTANCE,
    upstream::Upstream,
};
use http::{HeaderMap, HeaderValue, Response, header};
use p2p_auth::auth::SERVED_BY;
use p2p_core::{NodeId, Protocol, balancer::RetryReason, method::StreamingKind};
use p2p_peer::{StreamUnanswered, Way};
use p2p_runtime::{
    error::{Fault, Reason},
    telemetry::trace::Span,
};
use p2p_transport::{
    connection::OutboundRequest,
    error_chain, http_call,
    liveness::{Liveness, Waiting},
    replay::is_refusal,
    replay::is_reset_here,
    stream::Packed,
};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::time::Instant;
use tonic::body::Body;

/// The connection that has taken an attempt's request. While there is none, the attempt can be cancelled without a trace.
#[derive(Debug, Default)]
pub(super) struct SentOver(Mutex<Option<Waiting>>);

impl SentOver {
    pub(super) fn get(&self) -> Option<Arc<Liveness>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).as_ref().map(|waiting| waiting.on().clone())
    }

    fn set(&self, connection: Option<&Arc<Liveness>>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = connection.map(Liveness::wait);
    }
}

impl Call<'_> {
    /// Sends `request` to the endpoint at `index`, and waits for as much of the response as decides about a retry.
    pub(super) async fn attempt(
        &self,
        index: usize,
        mut request: OutboundRequest,
        sent: Arc<SentOver>,
        mut now: Instant,
    ) -> Outcome {
        let sent = &*sent;
        let (endpoint, unary) =
            (self.endpoints.get(index), self.method.info.streaming == StreamingKind::Unary);
        let span = self.span(endpoint, request.headers_mut());
        let is_repetition = self.idempotent && resend::is_repetition(request.headers_mut());
        let mut attempt = Attempt::start(endpoint, self.method, self.workload(), self.key, now.into_std());
        (attempt.is_repetition, attempt.is_long_poll) = (is_repetition, self.is_long_poll);
        if !self.endpoints.steered.is_empty() && !matches!(endpoint.transport, Transport::Peer) {
            request.headers_mut().remove(SUBSET);
        } else if self.endpoints.rank(index) == Rank::Eligible {
            request.headers_mut().insert(SUBSET, ANY_SUBSET);
        }
        if !matches!(endpoint.transport, Transport::Peer) && request.headers_mut().remove(QUEUED).is_some() {
            attempt.count_as_backlog();
        }
        let outcome = match &endpoint.transport {
            Transport::Peer => self.send_to_peer(endpoint, request, attempt, sent, now).await,
            Transport::Upstream(upstream) if upstream.protocol() == Protocol::Tcp => {
                let response =
                    Box::pin(upstream.connect_tcp(self.method.info.path.method())).await.map(|serve| {
                        self.commit(request.headers_mut(), &Arc::default(), sent, Instant::now());
                        serve(request.into_streaming().into_body())
                    });
                attempt.track(response).map(|response| self.router.served_here(response))
            }
            Transport::Upstream(upstream) if upstream.protocol() == Protocol::Http => {
                self.caller.identify(request.headers_mut(), &self.router.entry_node);
                // The pool dials and sends in one step, so the request may be on its way from here on.
                sent.set(Some(&Arc::default()));
                let response =
                    Box::pin(upstream.send_http(request.into_streaming(), is_repetition, self.is_long_poll))
                        .await;
                attempt.track(response).map(|response| self.router.served_here(response))
            }
            Transport::Upstream(upstream) => {
                self.caller.identify(request.headers_mut(), &self.router.entry_node);
                let response = async {
                    let is_streaming = matches!(request, OutboundRequest::Streaming(_));
                    let permit = timed(&mut now, std::pin::pin!(upstream.connect(is_streaming))).await?;
                    self.commit(request.headers_mut(), permit.liveness(), sent, now);
                    if unary {
                        let sent = upstream.unless_drained(now, std::pin::pin!(permit.send(request))).await;
                        sent.unwrap_or_else(|fault| Ok(fault.to_status().into_http()))
                    } else {
                        Box::pin(permit.send_stream(request)).await
                    }
                };
                attempt.track(response.await).map(|response| self.router.served_here(response))
            }
            Transport::Handler(handler) => {
                let mut request = request.into_streaming();
                self.router.introduce(self.caller, &mut request);
                self.commit(request.headers_mut(), &Arc::default(), sent, Instant::now());
                let response = handler(request).await.map_err(|refused| {
                    AttemptError::new(
                        if refused.tried { RetryReason::Lost } else { RetryReason::Refused },
                        refused.fault,
                    )
                });
                attempt.track(response).map(|response| self.router.served_here(response))
            }
        };
        let mut response = traced(outcome, span)?;
        if let Some(instance) = endpoint.upstream().and_then(Upstream::instance) {
            response.headers_mut().insert(INSTANCE, instance.clone());
        }
        let buffered = unary && self.idempotent && self.is_entry();
        classify(if buffered { Box::pin(hold(response)).await } else { response })
    }

    fn is_upgrade(&self, headers: &HeaderMap) -> bool {
        self.method.protocol().rules().carries_http && http_call::is_upgrade(headers)
    }

    /// The last step before a request is sent over `connection`.
    fn commit(&self, headers: &mut HeaderMap, connection: &Arc<Liveness>, sent: &SentOver, now: Instant) {
        // A provider of 0.3.0 would apply the timeout of an upgrade to the WebSocket, too.
        if let Some(deadline) = self.deadline
            && !self.is_upgrade(headers)
        {
            headers.insert(GRPC_TIMEOUT, header_of(deadline.saturating_duration_since(now)));
        }
        sent.set(Some(connection));
    }

    /// Sends over the peer stream if that takes the request, otherwise as an HTTP/2 stream of its own.
    async fn send_to_peer(
        &self,
        endpoint: &Endpoint,
        mut request: OutboundRequest,
        mut attempt: Attempt,
        sent: &SentOver,
        now: Instant,
    ) -> Outcome {
        let (pool, node) = (&self.router.pool, &endpoint.node);
        let headers = request.headers_mut();
        self.caller.pass_on(headers, &self.router.entry_node);
        // HTTP/2 has no other headers that belong to the connection.
        headers.remove(header::HOST);
        let is_transfer = attempt.is_transfer(headers);
        let stream = match (self.method.info.streaming, &request) {
            _ if is_transfer => None,
            (StreamingKind::Unary, _) => pool.stream_for_call(node, endpoint.address, now),
            // Most such calls are unary, but any may be a watch.
            (StreamingKind::Unspecified, OutboundRequest::Complete(_)) => pool
                .stream_for_call(node, endpoint.address, now)
                .filter(|stream| stream.0.takes_lasting_calls()),
            _ => None,
        };
        let request = match (&stream, request) {
            (Some(stream), OutboundRequest::Complete(mut request)) => {
                self.commit(request.headers_mut(), stream.0.liveness(), sent, now);
                attempt.guard(stream.0.liveness());
                let packed = Packed::of(&request);
                drop(request);
                match stream.call_packed(&packed).await {
                    Ok(response) => return attempt.track(Ok(name_server(response, node))),
                    Err(StreamUnanswered::Lost(why)) => {
                        return attempt.track::<Body>(Err(lost(endpoint, &why)));
                    }
                    Err(StreamUnanswered::NotCarried(_)) => sent.set(None),
                }
                OutboundRequest::Complete(packed.unpack())
            }
            (Some(stream), request) => {
                stream.oversized();
                request
            }
            (None, request) => request,
        };
        // Boxed, so that the futures of calls that the stream takes stay small.
        Box::pin(self.pass_through(endpoint, request, attempt, sent)).await
    }

    async fn pass_through(
        &self,
        endpoint: &Endpoint,
        mut request: OutboundRequest,
        mut attempt: Attempt,
        sent: &SentOver,
    ) -> Outcome {
        let (pool, node) = (&self.router.pool, &endpoint.node);
        let unprocessed =
            |reason, text| AttemptError::new(reason, Fault::new(Reason::ProviderUnreachable, text));
        let is_connection =
            self.method.protocol().carries_connections() || self.is_upgrade(request.headers_mut());
        let connection = match is_connection {
            false if attempt.is_transfer(request.headers_mut()) => {
                pool.connection_for_transfer(node, endpoint.address).await
            }
            false => pool.connection_for_call(node, endpoint.address).await,
            true => pool.connection_for_tcp(node, endpoint.address, self.method.info.path.service()).await,
        };
        let connection = match connection {
            Ok(connection) => connection,
            Err(error) => {
                return attempt
                    .track::<Body>(Err(unprocessed(RetryReason::NotSent, format!("node {node}: {error}"))));
            }
        };
        pool.streams().sent(Way::Passthrough);
        self.commit(request.headers_mut(), connection.liveness(), sent, Instant::now());
        attempt.guard(connection.liveness());
        let closed = |text| Err(unprocessed(RetryReason::Closed, text));
        let response = match connection.as_ref().send(request) {
            Err(_) => {
                // It may have run out of stream ids, which nothing else would notice.
                pool.discard(&connection);
                closed(format!("the connection to node {node} closed before the call was sent"))
            }
            Ok(response) => match response.await {
                Ok(mut response) => {
                    if let Some(relay) =
                        connection.via().filter(|_| self.method.protocol().carries_connections())
                    {
                        response.extensions_mut().insert(ViaRelay(relay.clone()));
                    }
                    Ok(name_server(response, node))
                }
                Err(error) if is_refusal(&error) => {
                    closed(format!("node {node} is stopping and has not processed the call"))
                }
                Err(error) if is_reset_here(&error) => return Ok(request_cut_off().into_http()),
                Err(error) => {
                    attempt.broke(&error);
                    return Err(lost(endpoint, &error));
                }
            },
        };
        attempt.hold(connection);
        attempt.track(response)
    }

    /// The attempt's span, the parent of the endpoint's, if the call is traced.
    fn span(&self, endpoint: &Endpoint, headers: &mut HeaderMap) -> Option<Box<Span>> {
        let span = self.router.tracer.call(headers)?.of_call(
            self.method.protocol(),
            &self.method.info.path,
            headers,
        );
        Some(Box::new(match &endpoint.transport {
            Transport::Handler(_) => span,
            Transport::Upstream(upstream) => upstream.describe(span),
            Transport::Peer => span
                .at(endpoint.address.ip().to_string(), endpoint.address.port())
                .with("p2p.provider", endpoint.node.as_str()),
        }))
    }
}

fn traced(outcome: Outcome, span: Option<Box<Span>>) -> Outcome {
    let Some(mut span) = span else { return outcome };
    if let Err(error) = &outcome
        && let Err(fault) = &error.result
    {
        span.failed(fault.reason.row().word, &fault.message);
    }
    outcome.map(|response| span.follow(response))
}

fn lost(endpoint: &Endpoint, error: &dyn std::error::Error) -> Box<AttemptError> {
    let node = &endpoint.node;
    let text =
        format!("the call to node {node} was cut off and may have been processed: {}", error_chain(error));
    let fault = Fault::new(Reason::ProviderLost, text);
    AttemptError::new(
        RetryReason::Lost,
        if endpoint.state.is_stopping() { fault.planned("shutdown") } else { fault },
    )
}

/// Corrects the node named in a response: this node knows which one responded, whatever the header claims.
fn name_server<B>(mut response: Response<B>, node: &NodeId) -> Response<B> {
    if let Some(named) = response.headers_mut().get_mut(SERVED_BY)
        && *named != *node.as_str()
        && let Ok(node) = HeaderValue::from_str(node.as_str())
    {
        *named = node;
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_provider_answers_in_the_name_of_another_and_a_refusal_stays_one() {
        let served_by = |named: Option<&'static str>| {
            let mut response = Response::new(());
            let named = named.map(|named| (SERVED_BY, HeaderValue::from_static(named)));
            response.headers_mut().extend(named);
            let response = name_server(response, &"w1".parse().expect("a node id"));
            response.headers().get(SERVED_BY).cloned()
        };
        assert_eq!(served_by(Some("c1")), Some(HeaderValue::from_static("w1")));
        assert_eq!(served_by(Some("w1")), Some(HeaderValue::from_static("w1")));
        assert_eq!(served_by(None), None);
    }
}
