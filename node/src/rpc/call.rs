//! `p2p.v1.RpcService`: calls to any unary method by name.

use super::{
    CALL, broadcast, caller,
    generic::{GenericCalls, GenericRequest, Message, OuterRequest},
};
use bytes::Bytes;
use p2p_cluster::gossip::Gossip;
use p2p_proto::v1::{
    BroadcastRequest, CallError, CallRequest, CallResponse, call_request::Payload,
    call_response::Result as CallResult, rpc_service_server::RpcService,
};
use p2p_proxy::router::InheritedContext;
use p2p_transport::error::{Fault, Reason};
use p2p_types::NodeId;
use tonic::{Request, Response, Status};

#[derive(Debug)]
pub(crate) struct CallService {
    pub generic: GenericCalls,
    pub gossip: Gossip,
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl RpcService for CallService {
    async fn call(&self, request: Request<CallRequest>) -> Result<Response<CallResponse>, Status> {
        self.call_method(request).await.map(Response::new).map_err(|fault| fault.to_status())
    }

    type BroadcastStream = broadcast::Results;

    async fn broadcast(
        &self,
        request: Request<BroadcastRequest>,
    ) -> Result<Response<broadcast::Results>, Status> {
        let results = broadcast::broadcast(&self.generic, &self.gossip, request).await;
        results.map(Response::new).map_err(|fault| fault.to_status())
    }
}

impl CallService {
    async fn call_method(&self, request: Request<CallRequest>) -> Result<CallResponse, Fault> {
        let caller = caller(request.extensions())?;
        let headers = request.metadata().clone().into_headers();
        let CallRequest { method, node, payload } = request.into_inner();
        let outer = OuterRequest { method: CALL, caller: &caller, headers: &headers };
        let path = outer.path_of(&method)?;
        let message = match payload {
            Some(Payload::Binary(bytes)) => Message::Binary(bytes),
            Some(Payload::Json(json)) => Message::Json(json),
            None => Message::Json("{}".to_owned()),
        };
        let generic = &self.generic;
        let request = GenericRequest {
            message,
            node: chosen_node(&node)?,
            inherited: InheritedContext::of(&headers),
            limit: generic.router.response_limit(),
        };
        let method = generic.resolve(outer, &path).await?;
        let response = generic.call(outer, &method, request).await?;
        let result = match response.result {
            Ok(Message::Binary(bytes)) => CallResult::Binary(bytes),
            Ok(Message::Json(json)) => CallResult::Json(json),
            Err(status) => CallResult::Error(error(&status)),
        };
        Ok(CallResponse { result: Some(result), node: response.node.to_string() })
    }
}

/// Parses the node that a request names; `None` if any provider will do.
fn chosen_node(id: &str) -> Result<Option<NodeId>, Fault> {
    if id.is_empty() {
        return Ok(None);
    }
    let node =
        id.parse().map_err(|error| Fault::new(Reason::InvalidArgument, format!("node {id:?}: {error}")))?;
    Ok(Some(node))
}

pub(super) fn error(status: &Status) -> CallError {
    CallError {
        code: status.code().into(),
        message: status.message().to_owned(),
        details: Bytes::copy_from_slice(status.details()),
    }
}
