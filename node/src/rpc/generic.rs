//! Generic calls: calls of a unary method that the request names, by `RpcService` or `POST /rpc`.
//!
//! The stack sees only the request that carries such a call. So [`GenericCalls::resolve`] and [`GenericCalls::call`] apply the
//! stack's rules to the named method.

use crate::server::stack::{namespace, unlisted};
use bytes::Bytes;
use http::{HeaderMap, Request};
use p2p_auth::{
    Auth, Caller,
    audit::{Audit, AuditEvent},
    audit_entry, is_audited, rights,
};
use p2p_proxy::{
    limit::Limits,
    registry::{Method, Registry},
    router::{InheritedContext, ResponseLimit, RouteSettings, Router, Target, UnaryCall},
};
use p2p_telemetry::code_label;
use p2p_transport::error::{Fault, Reason};
use p2p_types::{MethodPath, NodeId, method::StreamingKind};
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{Code, Status};

/// Makes generic calls.
#[derive(Clone, Debug)]
pub(crate) struct GenericCalls {
    pub registry: Arc<Registry>,
    pub auth: Arc<Auth>,
    pub limits: Arc<Limits>,
    pub audit: Arc<Audit>,
    pub router: Arc<Router>,
}

/// The request that carries a generic call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OuterRequest<'a> {
    /// The method of the outer request: [`CALL`](super::CALL) or [`BROADCAST`](super::BROADCAST).
    pub method: &'static str,
    pub caller: &'a Arc<Caller>,
    pub headers: &'a HeaderMap,
}

/// A request or response message, in the form that the caller has chosen.
#[derive(Debug)]
pub(crate) enum Message {
    Binary(Bytes),
    Json(String),
}

/// What [`GenericCalls::call`] sends, and to whom.
#[derive(Debug)]
pub(crate) struct GenericRequest {
    pub message: Message,
    /// The only node that may serve the call; `None` for any provider.
    pub node: Option<NodeId>,
    pub inherited: InheritedContext,
    pub limit: ResponseLimit,
}

/// A provider's response to a generic call.
#[derive(Debug)]
pub(crate) struct GenericResponse {
    pub node: NodeId,
    /// The message, or the method's own error.
    pub result: Result<Message, Status>,
}

impl OuterRequest<'_> {
    /// The full path of the method that the request names as `text`.
    pub(crate) fn path_of(&self, text: &str) -> Result<MethodPath, Fault> {
        namespace::method(self.headers, text)
            .map_err(|error| Fault::new(Reason::InvalidArgument, format!("{text:?}: {error}")))
    }
}

impl GenericCalls {
    /// Finds the method at `path`, and charges the caller for it. The router authorizes the call when it is made.
    pub(crate) async fn resolve(
        &self,
        outer: OuterRequest<'_>,
        path: &MethodPath,
    ) -> Result<Arc<Method>, Fault> {
        namespace::check_membership(&self.registry, namespace::of(outer.headers).as_ref(), path.service())?;
        rights::check_generic(outer.caller, outer.method, path.as_str())?;
        let method = match self.registry.find(path.as_wire()) {
            Some(method) => method,
            None => Box::pin(self.await_unlisted(outer, path)).await?,
        };
        self.limits.charge_target(path.as_str(), outer.method, outer.caller)?;
        Ok(method)
    }

    /// Refuses a call of a method that no provider lists, as after the reboot of its only host. An authorized call of a known
    /// service may wait for the method instead.
    async fn await_unlisted(&self, outer: OuterRequest<'_>, path: &MethodPath) -> Result<Arc<Method>, Fault> {
        let fault = unlisted::refusal(&self.registry, &self.auth, outer.caller, path.as_wire());
        if !unlisted::may_wait(&fault) || !self.registry.knows_service(path) {
            return Err(fault);
        }
        let deadline = unlisted::deadline_of_caller(outer.headers, outer.caller);
        // The call does not exist yet, so an empty request holds its permit in the queue.
        let mut placeholder = Request::default();
        let listed =
            unlisted::await_listing(&self.router, &self.auth, path, outer.caller, &mut placeholder, deadline)
                .await?;
        listed.ok_or(fault)
    }

    /// Calls `method`, and records the call in the audit log and the method's metrics.
    pub(crate) async fn call(
        &self,
        outer: OuterRequest<'_>,
        method: &Method,
        request: GenericRequest,
    ) -> Result<GenericResponse, Fault> {
        let started = Instant::now();
        let route = RouteSettings::of(&self.router, method);
        let (timeout, timeout_source) =
            self.router.deadline_as(StreamingKind::Unary, method, &route, outer.headers, started);
        // A wait in `resolve` may have used up part of the caller's time.
        let deadline =
            [timeout, unlisted::deadline_of_caller(outer.headers, outer.caller)].into_iter().flatten().min();
        let mut audit_event = self.begin_audit(method, outer.caller);
        let call = UnaryCall {
            method,
            caller: outer.caller,
            target: request.node.as_ref().map_or(Target::Any, Target::Node),
            deadline,
            limit: request.limit,
            inherited: &request.inherited,
            audit_note: audit_event.as_ref().map(AuditEvent::note),
        };
        let response = self.send(call, &request.message).await;

        let code = match &response {
            Ok(GenericResponse { result: Ok(_), .. }) => Code::Ok,
            Ok(GenericResponse { result: Err(status), .. }) => status.code(),
            Err(fault) => fault.reason.row().code,
        };
        if let Some(audit_event) = &mut audit_event {
            audit_event.set_result(code_label(code));
        }
        method.metrics.count_traffic(code, started.elapsed());
        response.map_err(|fault| timeout_source.explain(fault))
    }

    async fn send(&self, call: UnaryCall<'_>, message: &Message) -> Result<GenericResponse, Fault> {
        match message {
            Message::Binary(bytes) => {
                let response = self.router.call(call, bytes).await?;
                Ok(GenericResponse { node: response.node, result: response.result.map(Message::Binary) })
            }
            Message::Json(json) => {
                let (node, result) = self.router.call_json(call, json).await?;
                Ok(GenericResponse { node, result: result.map(Message::Json) })
            }
        }
    }

    /// Begins an entry of the audit log if `method` is audited. Begin it before the call, because the caller may not wait for the
    /// end.
    pub(super) fn begin_audit(&self, method: &Method, caller: &Caller) -> Option<AuditEvent> {
        let path = method.info.path.as_str();
        if !self.audit.is_on() || !is_audited(path) {
            return None;
        }
        let entry = audit_entry(path, &caller.connection, caller.address, Some(caller));
        Some(AuditEvent::start(&self.audit, entry))
    }
}
