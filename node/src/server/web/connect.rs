//! gRPC responses as Connect responses, which have no HTTP trailers.

use super::{dialect::Dialect, is_safe_for_browsers, retain};
use crate::server::ResponseBody;
use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full};
use p2p_auth::SERVED_BY;
use p2p_proxy::router::messages::{COMPRESSED, PREFIX, envelope};
use p2p_transport::{
    error::{BUSY_RETRY_AFTER, Reason},
    status,
};
use prost::Message as _;
use serde_json::{Value, json};
use tonic::{Code, Status, body::Body};
use tonic_types::StatusExt as _;

/// The flag of the envelope that ends a stream.
const END: u8 = 2;

/// A unary response, read to its end.
struct UnaryResponse {
    /// The message with its prefix.
    message: Option<Bytes>,
    trailers: HeaderMap,
    status: Status,
}

impl UnaryResponse {
    /// Reads `body`, whose frames are whole messages. Without trailers, the status is in the `headers`.
    async fn read(headers: &HeaderMap, body: &mut ResponseBody) -> Self {
        let mut message = None;
        let mut trailers = HeaderMap::new();
        let status = loop {
            let frame = match body.frame().await {
                Some(Ok(frame)) => frame,
                Some(Err(status)) => break status,
                None if trailers.is_empty() => break status_in(headers),
                None => break status_in(&trailers),
            };
            match frame.into_data() {
                Ok(data) if message.is_none() => message = Some(data),
                Ok(_second) => break Status::unimplemented("the method responds with a stream"),
                Err(frame) => trailers = frame.into_trailers().unwrap_or_default(),
            }
        };
        Self { message, trailers, status }
    }
}

/// Turns `response` into a unary Connect response. Reads it to its end first, because the HTTP status depends on gRPC's.
pub(super) async fn unary(dialect: &Dialect, response: Response<ResponseBody>) -> Response<Body> {
    let (mut head, mut body) = response.into_parts();
    let UnaryResponse { message, trailers, mut status } = UnaryResponse::read(&head.headers, &mut body).await;
    let headers = &mut head.headers;
    // Connect has 404 for an unknown method, but 501 for a provider's own UNIMPLEMENTED. Only a provider's response has
    // `SERVED_BY`.
    let is_refused_by_node = headers.contains_key(Status::GRPC_STATUS) && !headers.contains_key(SERVED_BY);
    let is_unknown_method = is_refused_by_node && status.code() == Code::Unimplemented;
    let trailers = take_trailers(headers).unwrap_or(trailers);
    retain(headers, is_safe_for_browsers);
    append_trailers(headers, &trailers);

    if status.code() == Code::Ok {
        if let Some(message) = message {
            if message.first() == Some(&COMPRESSED) {
                headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            }
            return Response::from_parts(head, Body::new(Full::new(message.slice(PREFIX..))));
        }
        status = Status::unimplemented("the method has responded without a message");
    }

    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if let Some(seconds) = retry_after(&status) {
        headers.append(header::RETRY_AFTER, seconds.into());
    }
    head.status = match dialect.validation_error.get().map(|fault| fault.reason) {
        Some(Reason::UnsupportedMediaType) => StatusCode::UNSUPPORTED_MEDIA_TYPE,
        Some(Reason::MethodNotAllowed) => {
            headers.insert(header::ALLOW, HeaderValue::from_static("POST"));
            StatusCode::METHOD_NOT_ALLOWED
        }
        None if is_unknown_method => StatusCode::NOT_FOUND,
        _ => {
            let (_name, http_status) = name_and_http_status(status.code());
            StatusCode::from_u16(http_status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
        }
    };
    Response::from_parts(head, Body::new(Full::new(Bytes::from(error(&status).to_string()))))
}

/// A unary response carries its trailers as headers with the prefix `trailer-`.
fn append_trailers(headers: &mut HeaderMap, trailers: &HeaderMap) {
    for (name, value) in trailers {
        if is_safe_for_browsers(name, value)
            && let Ok(name) = HeaderName::try_from(format!("trailer-{name}"))
        {
            headers.try_append(name, value.clone()).ok();
        }
    }
}

/// The delay that `status` requests before a retry, in whole seconds and at least one.
fn retry_after(status: &Status) -> Option<u64> {
    let reason = status.get_details_error_info().map(|info| info.reason);
    if reason.as_deref() == Some(Reason::ProviderBusy.row().label) {
        return Some(BUSY_RETRY_AFTER.as_secs());
    }
    let pushback = status.metadata().get("grpc-retry-pushback-ms")?;
    let millis: u64 = pushback.to_str().ok()?.parse().ok()?;
    Some(millis.div_ceil(1000).max(1))
}

/// Turns `response` into a Connect stream, whose last envelope holds the status and the trailers.
pub(super) fn stream(response: Response<ResponseBody>) -> Response<Body> {
    let (mut head, body) = response.into_parts();
    let body = match take_trailers(&mut head.headers) {
        Some(trailers) => Body::new(Full::new(end_of_stream(&trailers))),
        None => Body::new(body.map_frame(|frame| match frame.into_trailers() {
            Ok(trailers) => Frame::data(end_of_stream(&trailers)),
            Err(data) => data,
        })),
    };
    retain(&mut head.headers, is_safe_for_browsers);
    Response::from_parts(head, body)
}

/// Splits the trailers off the `headers` of a trailers-only response; `None` for any other response. The headers that nodes have
/// added stay in `headers`. gRPC sends such a response, with its status in the headers, for a call without messages.
fn take_trailers(headers: &mut HeaderMap) -> Option<HeaderMap> {
    if !headers.contains_key(Status::GRPC_STATUS) {
        return None;
    }
    let mut trailers = headers.clone();
    let is_served = headers.contains_key(SERVED_BY);
    let is_of_node = |name: &HeaderName| {
        name.as_str().starts_with("p2p-") || (name == header::WWW_AUTHENTICATE && !is_served)
    };
    retain(headers, |name, _| is_of_node(name));
    retain(&mut trailers, |name, _| !is_of_node(name));
    Some(trailers)
}

fn status_in(trailers: &HeaderMap) -> Status {
    status::read(trailers).unwrap_or_else(|| Status::internal("the provider sent no status"))
}

/// The envelope that ends a stream: its error, if any, and its trailers as JSON.
fn end_of_stream(trailers: &HeaderMap) -> Bytes {
    let status = status_in(trailers);
    let mut end = json!({});
    if status.code() != Code::Ok {
        end["error"] = error(&status);
    }
    for name in trailers.keys() {
        let values = trailers.get_all(name).iter().filter(|value| is_safe_for_browsers(name, value));
        let values: Vec<_> = values.filter_map(|value| value.to_str().ok()).collect();
        if !values.is_empty() {
            end["metadata"][name.as_str()] = json!(values);
        }
    }
    envelope(END, end.to_string().as_bytes())
}

/// `status` as Connect's error object.
fn error(status: &Status) -> Value {
    let (name, _http_status) = name_and_http_status(status.code());
    let mut error = json!({"code": name, "message": status.message()});
    let details = tonic_types::Status::decode(status.details()).unwrap_or_default().details;
    if !details.is_empty() {
        let detail = |any: &prost_types::Any| json!({"type": any.type_url.rsplit('/').next(), "value": STANDARD_NO_PAD.encode(&any.value)});
        error["details"] = details.iter().map(detail).collect();
    }
    error
}

/// Connect's name and HTTP status for `code`, from the table "Error Codes" of the protocol.
fn name_and_http_status(code: Code) -> (&'static str, u16) {
    match code {
        Code::Cancelled => ("canceled", 499),
        Code::Ok | Code::Unknown => ("unknown", 500),
        Code::InvalidArgument => ("invalid_argument", 400),
        Code::DeadlineExceeded => ("deadline_exceeded", 504),
        Code::NotFound => ("not_found", 404),
        Code::AlreadyExists => ("already_exists", 409),
        Code::PermissionDenied => ("permission_denied", 403),
        Code::ResourceExhausted => ("resource_exhausted", 429),
        Code::FailedPrecondition => ("failed_precondition", 400),
        Code::Aborted => ("aborted", 409),
        Code::OutOfRange => ("out_of_range", 400),
        Code::Unimplemented => ("unimplemented", 501),
        Code::Internal => ("internal", 500),
        Code::Unavailable => ("unavailable", 503),
        Code::DataLoss => ("data_loss", 500),
        Code::Unauthenticated => ("unauthenticated", 401),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_metadata_of_an_immediate_error_comes_once_as_trailers() {
        let response = || {
            let mut response = Status::not_found("no").into_http::<Body>();
            for (name, value) in [("x-wait", "5"), ("p2p-served-by", "w1")] {
                response.headers_mut().insert(name, HeaderValue::from_static(value));
            }
            response.map(ResponseBody::new)
        };
        let names = |headers: &HeaderMap| {
            std::collections::BTreeSet::from_iter(headers.keys().map(ToString::to_string))
        };
        let (head, body) = stream(response()).into_parts();
        let end: Value = serde_json::from_slice(&body.collect().await.unwrap().to_bytes()[PREFIX..]).unwrap();
        assert_eq!(
            (Vec::from_iter(names(&head.headers)), &end["metadata"]),
            (vec!["p2p-served-by".to_owned()], &json!({"x-wait": ["5"]}))
        );
        let request =
            http::Request::post("/a.B/C").header("content-type", "application/json").body(()).unwrap();
        let sent = names(unary(&Dialect::of(&request).unwrap(), response()).await.headers());
        assert_eq!(Vec::from_iter(sent), ["content-type", "p2p-served-by", "trailer-x-wait"]);
    }
}
