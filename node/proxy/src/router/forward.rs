//! Forwarding: a call goes to a provider, and on failure to another one if that is safe ([`Why`]).

use super::{
    GRPC_TIMEOUT, Router, Unanswered,
    held::hold,
    no_provider,
    overhead::Overhead,
    retry::{Candidates, PREVIOUS_ATTEMPTS, Tries, Why, previous_attempts},
    timeout_header,
};
use crate::registry::Method;
use http::{HeaderValue, Request, Response, header};
use p2p_auth::auth::{Caller, SERVED_BY};
use p2p_client::outgoing::{Ahead, Outgoing};
use p2p_core::{NodeId, method::StreamingKind};
use p2p_runtime::error::{Fault, Reason};
use std::sync::Arc;
use tokio::time::Instant;
use tonic::body::Body;

impl Router {
    /// Forwards a call. `refused` tells why this node does not serve the call although it provides the method, and whether it
    /// may have been processed. That is the error if no other provider serves it, either.
    pub(super) async fn forward(
        &self,
        method: &Method,
        caller: &Caller,
        deadline: Option<Instant>,
        candidates: Candidates<'_>,
        mut request: Box<Request<Body>>,
        refused: Option<(Fault, bool)>,
    ) -> Result<(Response<Body>, NodeId), Fault> {
        let headers = request.headers_mut();
        caller.pass_on(headers, &self.entry_node);
        for name in [header::HOST, header::CONNECTION, header::TRANSFER_ENCODING, header::UPGRADE] {
            headers.remove(name);
        }
        // Not measured for calls that this node makes on a caller's behalf: they also wait for descriptors and for their turn.
        let direct = request.extensions().get::<Arc<Caller>>().is_some();
        let mut overhead = Overhead::since(caller.arrived);
        request.extensions_mut().clear();
        let (repeatable, unary) = (method.is_repeatable(), method.info.streaming == StreamingKind::Unary);
        let mut attempts = previous_attempts(request.headers());
        // The first attempt that may have been processed. The caller must learn of it, whatever happened to the others.
        let tried = refused.as_ref().is_some_and(|(_, tried)| *tried);
        let mut last = refused.map(|(fault, _)| fault);
        let mut lost = last.clone().filter(|fault| fault.reason == Reason::ProviderLost);
        let mut tries = Tries::new(candidates, usize::from(tried));
        // Otherwise the call was already counted when a process behind this node received it.
        if !tried {
            self.called();
        }
        overhead.stop();
        let mut call = Outgoing::of(request, if unary { Ahead::ToItsEnd } else { Ahead::Not }).await;
        overhead.go_on();
        while let Some(provider) = tries.next() {
            if let Some(deadline) = deadline {
                call.headers_mut().insert(GRPC_TIMEOUT, timeout_header(deadline));
            }
            if attempts > 0 {
                call.headers_mut().insert(PREVIOUS_ATTEMPTS, attempts.into());
            }
            overhead.stop();
            let (why, fault, whole, answer) = match self.traced_attempt(method, provider, &mut call).await {
                Ok(mut response) => {
                    name_server(&mut response, &provider.node);
                    let response = if repeatable && unary { hold(response).await } else { response };
                    match Why::of_answer(response.headers()) {
                        Some(why) => (why, refusal(&provider.node, why, &response), false, Some(response)),
                        None => {
                            self.metrics.forwarded(direct.then_some(&overhead));
                            return Ok((response, provider.node.clone()));
                        }
                    }
                }
                Err(Unanswered::Unreached(fault)) => (Why::Unreached, fault, true, None),
                Err(Unanswered::Closed(fault, whole)) => (Why::Closed, fault, whole, None),
                Err(Unanswered::Lost(fault)) => (Why::Lost, fault, false, None),
            };
            match why {
                Why::Unreached | Why::Refused => {}
                Why::Closed | Why::Lost | Why::Pushback(_) => tries.allow_again(),
            }
            let allowed = tries.more() && (!why.is_doubtful() || repeatable);
            let again = allowed && (whole || call.again()) && self.may_retry(why, deadline).await;
            if !again {
                let Some(response) = answer.filter(|_| lost.is_none()) else {
                    return Err(lost.unwrap_or(fault));
                };
                self.metrics.forwarded(None);
                return Ok((response, provider.node.clone()));
            }
            overhead.go_on();
            p2p_runtime::debug!(peer.id = %provider.node, method = %method.info.path, why = why.word(), %fault, "retrying call");
            self.metrics.retried(why);
            attempts = attempts.saturating_add(u32::from(why.is_doubtful()));
            if why == Why::Lost {
                lost.get_or_insert_with(|| fault.clone());
            }
            last = Some(fault);
        }
        Err(lost.or(last).unwrap_or_else(|| no_provider(&method.info.path)))
    }

    /// Whether the budget and the deadline allow a retry. Waits for the provider's pushback first.
    pub(super) async fn may_retry(&self, why: Why, deadline: Option<Instant>) -> bool {
        if let Why::Pushback(pause) = why {
            let until = Instant::now() + pause;
            if deadline.is_some_and(|deadline| until >= deadline) || !self.take_retry() {
                return false;
            }
            tokio::time::sleep_until(until).await;
            return true;
        }
        !why.is_doubtful() || self.take_retry()
    }

    fn take_retry(&self) -> bool {
        let taken = self.budget().take(self.now());
        if !taken {
            self.metrics.denied.inc();
        }
        taken
    }

    /// Counts a call towards the retry budget.
    pub(super) fn called(&self) {
        self.budget().called(self.now());
    }
}

/// Corrects the node named in an answer: this node knows which provider answered, whatever the header claims.
fn name_server<B>(response: &mut Response<B>, node: &NodeId) {
    if let Some(named) = response.headers_mut().get_mut(SERVED_BY)
        && *named != *node.as_str()
        && let Ok(node) = HeaderValue::from_str(node.as_str())
    {
        *named = node;
    }
}

/// The fault for a call that its provider did not serve, in case no other provider does.
pub(super) fn refusal(node: &NodeId, why: Why, response: &Response<Body>) -> Fault {
    let status = tonic::Status::from_header_map(response.headers());
    let busy = status.as_ref().is_some_and(|status| status.code() == tonic::Code::ResourceExhausted);
    let reason = match why {
        Why::Lost => Reason::ProviderLost,
        Why::Unreached | Why::Closed | Why::Refused | Why::Pushback(_) if busy => Reason::ProviderBusy,
        Why::Unreached | Why::Closed | Why::Refused | Why::Pushback(_) => Reason::ProviderUnreachable,
    };
    let text = status.as_ref().map(tonic::Status::message).unwrap_or_default();
    Fault::new(reason, format!("node {node}: {text}"))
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
            name_server(&mut response, &"w1".parse().expect("a node id"));
            response.headers().get(SERVED_BY).cloned()
        };
        assert_eq!(served_by(Some("c1")), Some(HeaderValue::from_static("w1")));
        assert_eq!(served_by(Some("w1")), Some(HeaderValue::from_static("w1")));
        assert_eq!(served_by(None), None);
    }
}
