//! `POST /rpc`: JSON-RPC 2.0 over any unary method. `method` is `package.Service/Method`, `params` its request as proto3
//! JSON. Batches and notifications are supported.

use super::respond;
use crate::rpc::{
    CALL,
    generic::{GenericCalls, GenericRequest, Message, OuterRequest},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::future::join_all;
use http::{HeaderMap, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use p2p_auth::{Caller, TARGET_NODE};
use p2p_proxy::{
    limit::{CallClass, RateClass, Slot},
    registry::Method,
    router::{InheritedContext, ResponseLimit, with_deadline},
};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{MethodPath, NodeId};
use prost::Message as _;
use serde::Deserialize;
use serde_json::{Value, json, value::RawValue};
use std::sync::Arc;
use tokio::time::Instant;
use tonic::body::Body;

/// Maximum number of calls in a batch.
const BATCH_LIMIT: usize = 50;

/// The id in the response to a call whose own id is unknown.
const NO_ID: &str = "null";

const PARSE_ERROR: i64 = -32700;
const INVALID_REQUEST: i64 = -32600;
const METHOD_NOT_FOUND: i64 = -32601;
const INVALID_PARAMS: i64 = -32602;
const INTERNAL_ERROR: i64 = -32603;
/// Start of the range that the specification reserves for servers; the gRPC code is subtracted from it.
const SERVER_ERROR: i64 = -32000;

/// The names that JSON-RPC over HTTP has for JSON.
pub(super) const MEDIA_TYPES: [&str; 3] = [super::JSON, "application/json-rpc", "application/jsonrequest"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with jsonrpc, method, params and id")]
struct Call<'a> {
    jsonrpc: String,
    method: String,
    #[serde(borrow)]
    params: Option<&'a RawValue>,
    /// Absent in notifications. Null is an id. It is returned as it was written, since a parsed number may lose digits.
    #[serde(borrow, default, deserialize_with = "present")]
    id: Option<&'a RawValue>,
}

/// Deserializes a field that is there as `Some`, even if it is null.
fn present<'de, D: serde::Deserializer<'de>>(value: D) -> Result<Option<&'de RawValue>, D::Error> {
    Deserialize::deserialize(value).map(Some)
}

/// The state that all calls of a request share.
struct Batch<'a> {
    generic: &'a GenericCalls,
    caller: &'a Arc<Caller>,
    headers: &'a HeaderMap,
    limit: ResponseLimit,
}

/// Responds to an HTTP request that carries a call or a batch.
pub(super) async fn respond_to_request(
    generic: &GenericCalls,
    max_message_bytes: usize,
    caller: &Arc<Caller>,
    request: &mut Request<Body>,
) -> Result<Response<Body>, Fault> {
    check_content_headers(request.headers())?;
    let headers = request.headers().clone();
    let timeout = generic.router.own_timeout();
    let deadline = Instant::from(caller.arrived).checked_add(timeout);
    let body = with_deadline(deadline, read_body(request.body_mut(), max_message_bytes)).await;
    let text = body.map_err(|_late| {
        let message = format!(
            "the request body did not arrive within {} s (rpc_default_timeout)",
            timeout.as_secs_f64()
        );
        Fault::new(Reason::RequestLate, message)
    })??;
    let mut batch = Batch { generic, caller, headers: &headers, limit: generic.router.response_limit() };
    let results = match parse_calls(&text) {
        Err(response) => Some(response),
        Ok(Calls::One(call)) => batch.run(call, Ok(None)).await,
        Ok(Calls::Many(calls)) => {
            batch.limit.bytes /= calls.len();
            batch.limit.name = "rpc_max_message_bytes, shared by the calls of a batch";
            batch.run_all(calls).await
        }
    };
    Ok(match results {
        Some(results) => respond(StatusCode::OK, super::JSON, results),
        None => {
            // All calls were notifications.
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::NO_CONTENT;
            response
        }
    })
}

/// The body must be declared as JSON, and not be compressed.
fn check_content_headers(headers: &HeaderMap) -> Result<(), Fault> {
    let media_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    // Strict, because a web page can make a browser post simpler media types without a CORS preflight.
    let media_type = media_type.and_then(|value| value.split(';').next()).unwrap_or_default().trim();
    if !MEDIA_TYPES.iter().any(|known| media_type.eq_ignore_ascii_case(known)) {
        return Err(Fault::new(Reason::UnsupportedMediaType, "/rpc requires Content-Type: application/json"));
    }
    let mut codings = headers.get_all(header::CONTENT_ENCODING).iter();
    if !codings.all(|coding| coding.as_bytes().eq_ignore_ascii_case(b"identity")) {
        return Err(Fault::new(Reason::UnsupportedMediaType, "/rpc does not support Content-Encoding"));
    }
    Ok(())
}

enum Calls<'a> {
    One(&'a RawValue),
    Many(Vec<&'a RawValue>),
}

/// The calls of a body. The error is the response to a malformed body.
fn parse_calls(text: &[u8]) -> Result<Calls<'_>, String> {
    let refused = |code, message: &str| error_response(NO_ID, code, message, None);
    let one: &RawValue =
        serde_json::from_slice(text).map_err(|error| refused(PARSE_ERROR, &format!("not JSON: {error}")))?;
    if !one.get().trim_start().starts_with('[') {
        return Ok(Calls::One(one));
    }
    let many: Vec<&RawValue> = serde_json::from_str(one.get())
        .map_err(|error| refused(PARSE_ERROR, &format!("not JSON: {error}")))?;
    if many.is_empty() || many.len() > BATCH_LIMIT {
        return Err(refused(INVALID_REQUEST, &format!("a batch must contain 1 to {BATCH_LIMIT} calls")));
    }
    Ok(Calls::Many(many))
}

/// Reads a body of at most `limit` bytes. The body is borrowed, so that the stack can still drain a body that is too large before
/// it responds.
async fn read_body(body: &mut Body, limit: usize) -> Result<bytes::Bytes, Fault> {
    let body = Limited::new(body, limit).collect().await.map_err(|error| {
        if error.downcast_ref::<LengthLimitError>().is_some() {
            Fault::new(
                Reason::TooLarge,
                format!("the body is larger than {limit} bytes (rpc_max_message_bytes)"),
            )
        } else {
            let message = format!("the request body is incomplete or malformed: {}", root_cause(&*error));
            Fault::new(Reason::InvalidArgument, message)
        }
    })?;
    let body = body.to_bytes();
    // `curl --data-binary @FILE` sends a file as it was saved. JSON begins beyond ASCII only if it has a byte order mark.
    Ok(if body.first().is_some_and(|byte| !byte.is_ascii()) {
        p2p_types::text::decode(&body).into()
    } else {
        body
    })
}

/// The innermost cause of an error. The outer errors only name the libraries that it has passed through.
fn root_cause(mut error: &(dyn std::error::Error + 'static)) -> String {
    while let Some(cause) = error.source() {
        error = cause;
    }
    error.to_string()
}

impl Batch<'_> {
    /// Runs `calls` at the same time, and returns the list of their responses, unless all are notifications.
    async fn run_all(&self, calls: Vec<&RawValue>) -> Option<String> {
        let mut runs = Vec::with_capacity(calls.len());
        for (index, call) in calls.into_iter().enumerate() {
            // The stack has charged and admitted the request itself, which covers its first call.
            let admission = if index == 0 { Ok(None) } else { self.admit_call().map(Some) };
            runs.push(self.run(call, admission));
        }
        let responses: Vec<String> = join_all(runs).await.into_iter().flatten().collect();
        if responses.is_empty() { None } else { Some(format!("[{}]", responses.join(","))) }
    }

    /// Charges the caller for one more call, and takes a slot for it. A refusal carries the delay before a retry.
    fn admit_call(&self) -> Result<Slot, Fault> {
        self.generic.limits.charge_caller(RateClass::Rpc, CALL, self.caller)?;
        self.generic.limits.enter(CallClass::Client, RateClass::Rpc, self.caller)
    }

    /// Runs a call, and returns its response. `admission` is the call's slot, `None` if the request's slot covers the call, or
    /// the refusal by a limit. A notification, which has no id, gets no response, whatever happens.
    async fn run(&self, call: &RawValue, admission: Result<Option<Slot>, Fault>) -> Option<String> {
        // serde would take an array for the fields in their order.
        if call.get().starts_with('[') {
            return Some(error_response(
                NO_ID,
                INVALID_REQUEST,
                "not a call: expected an object, found an array",
                None,
            ));
        }
        let call: Call<'_> = match serde_json::from_str(call.get()) {
            Ok(call) => call,
            Err(error) => {
                let id = id_of(call.get());
                return Some(error_response(id, INVALID_REQUEST, &format!("not a call: {error}"), None));
            }
        };
        if let Err(message) = check(&call) {
            return Some(error_response(response_id(call.id), INVALID_REQUEST, message, None));
        }
        let result = match admission {
            // The slot counts the call as in flight until `perform` returns.
            Ok(_slot) => self.perform(&call).await,
            Err(fault) => Err(from_fault(&fault)),
        };
        let id = call.id?.get();
        Some(match result {
            Ok(result) => format!(r#"{{"jsonrpc":"2.0","id":{id},"result":{result}}}"#),
            Err(ErrorObject { code, message, data }) => error_response(id, code, &message, Some(data)),
        })
    }

    /// Makes the call, and returns the method's response as JSON.
    async fn perform(&self, call: &Call<'_>) -> Result<String, ErrorObject> {
        let outer = OuterRequest { method: CALL, caller: self.caller, headers: self.headers };
        let path = outer.path_of(&call.method).map_err(|fault| ErrorObject {
            code: METHOD_NOT_FOUND,
            message: fault.message,
            data: json!({"reason": "UNKNOWN_METHOD"}),
        })?;
        let method = self.generic.resolve(outer, &path).await?;
        let request = GenericRequest {
            message: Message::Json(self.request_json(call, &method, &path).await.to_owned()),
            node: self.target_node()?,
            inherited: InheritedContext::of(self.headers).with_metadata(super::metadata::of(self.headers)),
            limit: self.limit,
        };
        match self.generic.call(outer, &method, request).await?.result {
            Ok(Message::Json(json)) => Ok(json),
            Ok(Message::Binary(_)) => Err(Fault::internal("a JSON call got a binary response").into()),
            Err(status) => Err(from_status(&status)),
        }
    }

    /// The request message of `call`. Libraries send an empty list for no arguments, so an empty list stands for an empty
    /// message, unless the method takes a list, such as a `google.protobuf.ListValue`.
    async fn request_json<'c>(&self, call: &Call<'c>, method: &Method, path: &MethodPath) -> &'c str {
        let params = call.params.map_or("{}", RawValue::get);
        let is_empty_list = serde_json::from_str::<[(); 0]>(params).is_ok();
        if !is_empty_list {
            return params;
        }
        let router = &self.generic.router;
        // The router has not authorized the call yet. Access is checked here, so that no schema is loaded for a caller who may
        // not call the method.
        let takes_list = self.generic.auth.allows(self.caller, method.access, path.as_str())
            && router.json_method(method).await.is_ok_and(|codec| codec.encode(params).is_ok());
        if takes_list { params } else { "{}" }
    }

    /// The node that the request names in `p2p-target-node`, if any.
    fn target_node(&self) -> Result<Option<NodeId>, Fault> {
        let Some(value) = self.headers.get(TARGET_NODE) else { return Ok(None) };
        match value.to_str().ok().and_then(|text| text.parse().ok()) {
            Some(node) => Ok(Some(node)),
            None => Err(Fault::new(Reason::InvalidArgument, "p2p-target-node is not a node id")),
        }
    }
}

/// The id of an invalid call, or null if it has no valid id.
fn id_of(text: &str) -> &str {
    #[derive(Deserialize)]
    struct Identified<'a> {
        #[serde(borrow)]
        id: &'a RawValue,
    }
    response_id(serde_json::from_str(text).ok().map(|Identified { id }| id))
}

/// The id in the response to an invalid call: null, unless it is a string or a number.
fn response_id(id: Option<&RawValue>) -> &str {
    id.map(RawValue::get).filter(|id| is_id(id)).unwrap_or(NO_ID)
}

/// Whether a JSON value is null, a string or a number.
fn is_id(json: &str) -> bool {
    // The first character identifies the other types: true, false, an array or an object.
    !json.starts_with(['t', 'f', '[', '{'])
}

/// Checks the call's version, and the type of its id.
fn check(call: &Call<'_>) -> Result<(), &'static str> {
    if call.jsonrpc != "2.0" {
        return Err("jsonrpc must be \"2.0\"");
    }
    if call.id.is_none_or(|id| is_id(id.get())) { Ok(()) } else { Err("id must be a string or a number") }
}

/// The error object of a call that was valid, but has failed.
struct ErrorObject {
    code: i64,
    message: String,
    data: Value,
}

impl From<Fault> for ErrorObject {
    fn from(fault: Fault) -> Self {
        from_fault(&fault)
    }
}

/// The error object for a call whose provider has responded with an error.
fn from_status(status: &tonic::Status) -> ErrorObject {
    let grpc_code = i32::from(status.code());
    let mut data = json!({"grpc_code": grpc_code});
    let details = tonic_types::Status::decode(status.details()).unwrap_or_default().details;
    if !details.is_empty() {
        let detail =
            |any: prost_types::Any| json!({"type": any.type_url, "value": STANDARD.encode(any.value)});
        data["details"] = details.into_iter().map(detail).collect();
    }
    ErrorObject { code: SERVER_ERROR - i64::from(grpc_code), message: status.message().to_owned(), data }
}

/// The error object for a call that a node has refused, or could not complete.
fn from_fault(fault: &Fault) -> ErrorObject {
    let row = fault.reason.row();
    let code = match fault.reason {
        Reason::Unknown => METHOD_NOT_FOUND,
        Reason::InvalidArgument => INVALID_PARAMS,
        Reason::Internal => INTERNAL_ERROR,
        Reason::NoProvider
        | Reason::NotProvided
        | Reason::ProviderUnreachable
        | Reason::ProviderLost
        | Reason::ProviderBusy
        | Reason::UpstreamInvalid
        | Reason::ProviderGarbled
        | Reason::Unauthenticated
        | Reason::Denied
        | Reason::RateLimited
        | Reason::TooManyCalls
        | Reason::Overloaded
        | Reason::Precondition
        | Reason::NotCoordinator
        | Reason::NotFound
        | Reason::TooLarge
        | Reason::HeadersTooLarge
        | Reason::DeadlineExceeded
        | Reason::RequestLate
        | Reason::MethodNotAllowed
        | Reason::UnsupportedMediaType
        | Reason::NotAcceptable
        | Reason::ShuttingDown => SERVER_ERROR - i64::from(i32::from(row.code)),
    };
    let mut data = json!({"reason": row.label, "grpc_code": i32::from(row.code)});
    if let Some(metadata) = &fault.metadata {
        let (key, value) = &**metadata;
        data[*key] = json!(value);
    }
    if let Some(delay) = fault.retry_after {
        data["retry_after_ms"] = json!(u64::try_from(delay.as_micros().div_ceil(1000)).unwrap_or(u64::MAX));
    }
    ErrorObject { code, message: fault.message.clone(), data }
}

/// The text of an error response. `id` is JSON already.
fn error_response(id: &str, code: i64, message: &str, data: Option<Value>) -> String {
    let mut error = json!({"code": code, "message": message});
    if let Some(data) = data {
        error["data"] = data;
    }
    format!(r#"{{"jsonrpc":"2.0","id":{id},"error":{error}}}"#)
}
