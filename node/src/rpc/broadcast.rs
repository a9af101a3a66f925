//! `RpcService.Broadcast`: calls one method on many nodes at once, and streams their results as they arrive.

use super::{
    BROADCAST,
    call::error,
    caller,
    generic::{GenericCalls, OuterRequest},
};
use crate::server::stack::unlisted;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use p2p_auth::{Caller, audit::AuditNote};
use p2p_cluster::gossip::Gossip;
use p2p_gossip::engine::MemberView;
use p2p_proto::v1::{
    BroadcastRequest, BroadcastResponse, MemberState, broadcast_request::Payload,
    broadcast_response::Result as NodeResult,
};
use p2p_proxy::{
    registry::{Endpoint, Method},
    router::{InheritedContext, JsonMethod, ResponseLimit, Router, Target, UnaryCall, with_deadline},
};
use p2p_telemetry::code_label;
use p2p_transport::error::{Fault, Reason};
use p2p_types::{NodeId, Role};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{sync::mpsc, time::Instant};
use tonic::{Code, Request, Status};

/// Maximum number of nodes called at a time.
const FAN_OUT: usize = 64;
/// Maximum number of results that wait for a slow reader.
const RESULTS_QUEUE: usize = 16;
/// Maximum size of a node's response: many responses are in memory at once.
const RESPONSE_LIMIT: ResponseLimit =
    ResponseLimit { bytes: 256 * 1024, name: "the limit per node in a broadcast" };
/// The part (1/n) of the time, and its maximum, that is reserved for reporting nodes that have not responded.
const RESERVED_SHARE: u32 = 10;
const RESERVED_MAX: Duration = Duration::from_secs(1);

/// The response of `Broadcast`.
pub(super) type Results = BoxStream<'static, Result<BroadcastResponse, Status>>;

/// Selects the nodes to call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Filter {
    role: Option<Role>,
    labels: BTreeMap<String, String>,
}

impl Filter {
    fn new(role: &str, labels: BTreeMap<String, String>) -> Result<Self, Fault> {
        if role.is_empty() {
            return Ok(Self { role: None, labels });
        }
        match role.parse::<Role>() {
            Ok(role) if role.is_node() => Ok(Self { role: Some(role), labels }),
            Ok(_) | Err(_) => Err(Fault::new(
                Reason::InvalidArgument,
                format!("{role:?} is not a node role; write coordinator or worker, or leave it out"),
            )),
        }
    }

    fn selects(&self, member: &MemberView) -> bool {
        let member_labels = &member.records.node.labels;
        self.role.is_none_or(|role| role == member.role())
            && self.labels.iter().all(|(name, value)| member_labels.get(name) == Some(value))
    }

    /// For example ` with role worker and label disk=ssd`.
    fn description(&self) -> String {
        let role = self.role.iter().map(|role| format!("role {role}"));
        let labels = self.labels.iter().map(|(name, value)| format!("label {name}={value}"));
        let all: Vec<String> = role.chain(labels).collect();
        if all.is_empty() { String::new() } else { format!(" with {}", all.join(" and ")) }
    }
}

/// The request, as it is sent.
struct EncodedRequest {
    message: Bytes,
    /// The method that decodes the response, if the caller has sent JSON.
    json: Option<JsonMethod>,
}

/// A broadcast in progress.
struct Broadcast {
    router: Arc<Router>,
    method: Arc<Method>,
    caller: Arc<Caller>,
    payload: Payload,
    encoded: EncodedRequest,
    started: Instant,
    /// When the nodes must have responded.
    deadline: Instant,
    nodes: u32,
    inherited: InheritedContext,
    audit_note: Option<AuditNote>,
}

/// Starts a broadcast. The stream yields the results, and ends after the last.
pub(super) async fn broadcast(
    generic: &GenericCalls,
    gossip: &Gossip,
    request: Request<BroadcastRequest>,
) -> Result<Results, Fault> {
    let caller = caller(request.extensions())?;
    let headers = request.metadata().clone().into_headers();
    let BroadcastRequest { method, payload, role, labels } = request.into_inner();
    let filter = Filter::new(&role, labels)?;
    let router = &generic.router;
    let outer = OuterRequest { method: BROADCAST, caller: &caller, headers: &headers };
    let method = generic.resolve(outer, &outer.path_of(&method)?).await?;
    router.check_generic(&method, &caller)?;
    let mut audit_event = generic.begin_audit(&method, &caller);
    let started = Instant::now();
    let mut end = router.deadline(&method, &headers).unwrap_or_else(|| started + router.own_timeout());
    // A wait in `resolve` may have used up part of the caller's time.
    if let Some(deadline) = unlisted::deadline_of_caller(&headers, &caller) {
        end = end.min(deadline);
    }
    let permit = router.begin_broadcast()?;
    let payload = payload.unwrap_or_else(|| Payload::Json("{}".to_owned()));
    let encoded = encode(router, method.described(), &payload).await?;
    let targets = targets(gossip, generic.registry.node(), &method, &filter);
    if targets.is_empty() {
        let path = &method.info.path;
        let text = format!(
            "no live node{} provides {path}; `p2pctl cluster nodes -o wide` shows them",
            filter.description()
        );
        return Err(Fault::new(Reason::NotFound, text));
    }
    let reserved = (end.saturating_duration_since(started) / RESERVED_SHARE).min(RESERVED_MAX);
    let nodes = u32::try_from(targets.len()).unwrap_or(u32::MAX);
    let broadcast = Broadcast {
        router: router.clone(),
        method,
        caller,
        payload,
        encoded,
        started,
        deadline: end.checked_sub(reserved).unwrap_or(end),
        nodes,
        inherited: InheritedContext::of(&headers),
        audit_note: audit_event.as_ref().map(|audit_event| audit_event.note().clone()),
    };
    let (sender, receiver) = mpsc::channel(RESULTS_QUEUE);
    tokio::spawn(async move {
        let _permit = permit;
        let all = broadcast.run(targets, &sender);
        // The broadcast ends early if its reader is gone or too slow.
        tokio::select! {
            () = sender.closed() => {}
            ended = with_deadline(Some(end), all) => {
                if ended.is_err() {
                    tracing::debug!(method = %broadcast.method.info.path, "the reader of a broadcast was too slow");
                }
                if let Some(audit_event) = &mut audit_event {
                    audit_event.set_result(code_label(ended.unwrap_or(Code::DeadlineExceeded)));
                }
            }
        }
    });
    Ok(result_stream(receiver, nodes).boxed())
}

async fn encode(router: &Router, method: &Method, payload: &Payload) -> Result<EncodedRequest, Fault> {
    match payload {
        Payload::Binary(message) => Ok(EncodedRequest { message: message.clone(), json: None }),
        Payload::Json(text) => {
            let json = router.json_method(method).await?;
            let message = json.encode(text)?;
            Ok(EncodedRequest { message, json: Some(json) })
        }
    }
}

/// Streams the results of `nodes` nodes. If results were lost because nobody read them in time, the stream ends with an error.
fn result_stream(
    receiver: mpsc::Receiver<BroadcastResponse>,
    nodes: u32,
) -> impl stream::Stream<Item = Result<BroadcastResponse, Status>> {
    stream::unfold((receiver, nodes), |(mut receiver, remaining)| async move {
        match receiver.recv().await {
            Some(result) => Some((Ok(result), (receiver, remaining.saturating_sub(1)))),
            None if remaining == 0 => None,
            None => {
                let text = format!("the results of {remaining} nodes were not read in time");
                let status = Fault::new(Reason::DeadlineExceeded, text).to_status();
                Some((Err(status), (receiver, 0)))
            }
        }
    })
}

/// Alive and suspect members that provide the method and match the filter. The suspect members come last, because
/// they may take all the time.
fn targets(gossip: &Gossip, own: &NodeId, method: &Method, filter: &Filter) -> Vec<Arc<Endpoint>> {
    let view = gossip.view().borrow().clone();
    let providers: BTreeMap<_, _> =
        method.providers.iter().map(|provider| (&provider.node, provider)).collect();
    let mut targets = Vec::new();
    for state in [MemberState::Alive, MemberState::Suspect] {
        for (node, member) in &view.members {
            if !member.current || member.state != state || !filter.selects(member) {
                continue;
            }
            if node == own {
                if method.local_at_entry().is_some()
                    && let Some(address) = member.address
                {
                    targets.push(Arc::new(Endpoint::new(node.clone(), address)));
                }
            } else if let Some(provider) = providers.get(node) {
                targets.push(Arc::clone(provider));
            }
        }
    }
    targets
}

impl Broadcast {
    /// Calls all targets. Returns the first code that is not OK, otherwise OK.
    async fn run(&self, targets: Vec<Arc<Endpoint>>, sender: &mpsc::Sender<BroadcastResponse>) -> Code {
        let mut code = Code::Ok;
        let calls = targets.into_iter().map(|provider| async move { self.response_of(&provider).await });
        let mut results = std::pin::pin!(stream::iter(calls).buffer_unordered(FAN_OUT));
        while let Some(result) = results.next().await {
            if let (Code::Ok, Some(NodeResult::Error(error))) = (code, &result.result) {
                code = error.code.into();
            }
            if sender.send(result).await.is_err() {
                return Code::Cancelled;
            }
        }
        code
    }

    async fn response_of(&self, provider: &Arc<Endpoint>) -> BroadcastResponse {
        let result = self.call_provider(provider).await.unwrap_or_else(|fault| Err(fault.to_status()));
        self.router.count_result(result.is_ok());
        let elapsed = self.started.elapsed().as_millis();
        BroadcastResponse {
            node: provider.node.to_string(),
            result: Some(result.unwrap_or_else(|status| NodeResult::Error(error(&status)))),
            elapsed_ms: u32::try_from(elapsed).unwrap_or(u32::MAX),
            nodes: self.nodes,
        }
    }

    /// The request as encoded for `node`; `None` if that node publishes the same descriptors as most providers. Another release
    /// of the service may need other bytes for the same JSON.
    async fn encoded_for(&self, node: &NodeId) -> Result<Option<EncodedRequest>, Fault> {
        let method = self.method.described_by(node);
        if method.descriptor_digest == self.method.described().descriptor_digest {
            return Ok(None);
        }
        with_deadline(Some(self.deadline), encode(&self.router, method, &self.payload)).await?.map(Some)
    }

    /// Calls one provider. The outer error is a fault on the way, and the inner one is the provider's own status.
    async fn call_provider(&self, provider: &Arc<Endpoint>) -> Result<Result<NodeResult, Status>, Fault> {
        if Instant::now() >= self.deadline {
            return Err(Fault::new(
                Reason::DeadlineExceeded,
                "the deadline passed before this node was called",
            ));
        }
        let reencoded = Box::pin(self.encoded_for(&provider.node)).await?;
        let EncodedRequest { message, json } = reencoded.as_ref().unwrap_or(&self.encoded);
        let call = UnaryCall {
            method: &self.method,
            caller: &self.caller,
            target: Target::Provider(provider),
            deadline: Some(self.deadline),
            limit: RESPONSE_LIMIT,
            inherited: &self.inherited,
            audit_note: self.audit_note.as_ref(),
        };
        let response = match self.router.send(call, message).await?.result {
            Ok(response) => response,
            Err(status) => return Ok(Err(status)),
        };
        Ok(Ok(match json {
            Some(json) => NodeResult::Json(json.decode(response, RESPONSE_LIMIT)?),
            None => NodeResult::Binary(response),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lost_results_end_the_stream_with_an_error() {
        let (sender, receiver) = mpsc::channel(2);
        sender.send(BroadcastResponse::default()).await.expect("room");
        drop(sender);
        let all: Vec<_> = result_stream(receiver, 3).collect().await;
        assert_eq!(all.len(), 2);
        let status = all[1].as_ref().expect_err("incomplete");
        assert_eq!(status.message(), "the results of 2 nodes were not read in time");
    }

    #[test]
    fn a_filter_describes_its_role_and_labels() {
        let labels = BTreeMap::from([("disk".to_owned(), "ssd".to_owned())]);
        let filter = Filter::new("worker", labels).expect("a filter");
        assert_eq!(filter.description(), " with role worker and label disk=ssd");
        for bad in ["admin", "king"] {
            let fault = Filter::new(bad, BTreeMap::new()).expect_err(bad);
            assert!(fault.message.contains("write coordinator or worker"), "{}", fault.message);
        }
    }
}
