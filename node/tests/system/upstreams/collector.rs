//! A trace collector that tests can query. It decodes what nodes send with the OpenTelemetry project's own types, over
//! gRPC and over HTTP.

use crate::support::eventually;
use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    body::{Frame, Incoming},
    service::service_fn,
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTracePartialSuccess, ExportTraceServiceRequest, ExportTraceServiceResponse,
    },
    common::v1::{KeyValue, any_value::Value},
    trace::v1::{Span, span::SpanKind},
};
use prost::Message as _;
use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
};
use tokio::net::TcpListener;

/// A span, and the node that sent it.
#[derive(Clone, Debug)]
pub(crate) struct ExportedSpan {
    pub(crate) node: String,
    pub(crate) service: String,
    pub(crate) span: Span,
}

impl ExportedSpan {
    pub(crate) fn is(&self, node: &str, kind: SpanKind, name: &str) -> bool {
        self.node == node && self.span.kind() == kind && self.span.name == name
    }

    /// The value of an attribute, as text.
    pub(crate) fn attribute(&self, key: &str) -> Option<String> {
        text(&self.span.attributes, key)
    }
}

fn text(attributes: &[KeyValue], key: &str) -> Option<String> {
    let matching = attributes.iter().find(|attribute| attribute.key == key)?;
    // Nodes send text and numbers only.
    match matching.value.clone()?.value? {
        Value::StringValue(text) => Some(text),
        Value::IntValue(number) => Some(number.to_string()),
        Value::BoolValue(_)
        | Value::DoubleValue(_)
        | Value::ArrayValue(_)
        | Value::KvlistValue(_)
        | Value::BytesValue(_)
        | Value::StringValueStrindex(_) => None,
    }
}

/// How the collector behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Manner {
    Takes,
    /// Accepts connections and requests, and never responds.
    Hangs,
    Refuses,
    /// Rejects one span of each batch.
    RejectsOne,
}

pub(crate) struct Collector {
    pub(crate) address: SocketAddr,
    exported: Arc<Mutex<Vec<ExportedSpan>>>,
    heads: Arc<Mutex<Vec<(String, HeaderMap)>>>,
}

impl Collector {
    pub(crate) async fn start(manner: Manner) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let (exported, heads) = (Arc::<Mutex<Vec<ExportedSpan>>>::default(), Arc::<Mutex<Vec<_>>>::default());
        let (keep, keep_heads) = (exported.clone(), heads.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (keep, keep_heads) = (keep.clone(), keep_heads.clone());
                let service = service_fn(move |request: Request<Incoming>| {
                    let (keep, keep_heads) = (keep.clone(), keep_heads.clone());
                    async move {
                        if manner == Manner::Hangs {
                            std::future::pending::<()>().await;
                        }
                        let path = request.uri().path().to_owned();
                        keep_heads.lock().expect("not poisoned").push((path, request.headers().clone()));
                        Ok::<_, !>(take(request, &keep, manner).await)
                    }
                });
                tokio::spawn(async move {
                    let builder = auto::Builder::new(TokioExecutor::new());
                    builder.serve_connection(TokioIo::new(stream), service).await.ok();
                });
            }
        });
        Self { address, exported, heads }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// The spans of a trace that have arrived so far.
    pub(crate) fn trace(&self, id: &str) -> Vec<ExportedSpan> {
        let exported = self.exported.lock().expect("not poisoned");
        exported.iter().filter(|exported| hex(&exported.span.trace_id) == id).cloned().collect()
    }

    pub(crate) fn all(&self) -> Vec<ExportedSpan> {
        self.exported.lock().expect("not poisoned").clone()
    }

    /// The path and headers of each request.
    pub(crate) fn heads(&self) -> Vec<(String, HeaderMap)> {
        self.heads.lock().expect("not poisoned").clone()
    }

    /// Waits until a trace has `spans` spans.
    pub(crate) async fn awaits(&self, id: &str, spans: usize) -> Vec<ExportedSpan> {
        eventually(&format!("{spans} spans"), async || {
            let names: Vec<_> =
                self.trace(id).into_iter().map(|exported| (exported.node, exported.span.name)).collect();
            if names.len() >= spans { Ok(()) } else { Err(format!("{names:?}")) }
        })
        .await;
        self.trace(id)
    }
}

/// The notation of trace and span ids.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

async fn take(
    request: Request<Incoming>,
    keep: &Mutex<Vec<ExportedSpan>>,
    manner: Manner,
) -> Response<UnsyncBoxBody<Bytes, !>> {
    let grpc = request.headers()["content-type"] == "application/grpc";
    let body = request.into_body().collect().await.expect("a whole request").to_bytes();
    if manner == Manner::Refuses {
        return Response::builder().status(403).body(Full::default().boxed_unsync()).expect("a response");
    }
    let mut message = if grpc { body.slice(5..) } else { body };
    if message.starts_with(b"\x1f\x8b") {
        let mut plain = Vec::new();
        std::io::copy(&mut flate2::read::GzDecoder::new(&message[..]), &mut plain).expect("gzip");
        message = plain.into();
    }
    let export = ExportTraceServiceRequest::decode(message).expect("an export");
    let mut exported = keep.lock().expect("not poisoned");
    for of_process in export.resource_spans {
        let resource = of_process.resource.expect("whose they are").attributes;
        let known = |key| text(&resource, key).unwrap_or_default();
        let spans = of_process.scope_spans.into_iter().flat_map(|scope| scope.spans);
        exported.extend(spans.map(|span| ExportedSpan {
            node: known("service.instance.id"),
            service: known("service.name"),
            span,
        }));
    }
    let rejected = ExportTracePartialSuccess { rejected_spans: 1, error_message: "too old".to_owned() };
    let partial_success = (manner == Manner::RejectsOne).then_some(rejected);
    let reply = ExportTraceServiceResponse { partial_success }.encode_to_vec();
    if !grpc {
        return Response::new(Full::new(Bytes::from(reply)).boxed_unsync());
    }
    let framed = [&[0, 0, 0, 0, reply.len() as u8], &reply[..]].concat();
    let status =
        HeaderMap::from_iter([("grpc-status".parse().expect("a name"), "0".parse().expect("a value"))]);
    let frames = [Frame::data(Bytes::from(framed)), Frame::trailers(status)].map(Ok);
    let mut response = Response::new(StreamBody::new(tokio_stream::iter(frames)).boxed_unsync());
    response.headers_mut().insert("content-type", "application/grpc".parse().expect("a value"));
    response
}
