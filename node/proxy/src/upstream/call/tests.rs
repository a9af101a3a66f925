use super::*;
use http::Request;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use p2p_runtime::telemetry::{Format, Metrics};
use std::convert::Infallible;
use tokio::{net::TcpListener, sync::oneshot};

fn headers(content_type: Option<&'static str>) -> HeaderMap {
    let value = content_type.map(|text| (header::CONTENT_TYPE, HeaderValue::from_static(text)));
    value.into_iter().collect()
}

#[test]
fn only_http_200_with_a_grpc_media_type_is_an_answer() {
    for fine in ["application/grpc", "application/grpc+proto", "application/grpc;charset=utf-8"] {
        assert_eq!(not_grpc(StatusCode::OK, &headers(Some(fine))), None, "{fine}");
    }
    for bad in [Some("text/html"), Some("application/grpc-web"), Some("application/grpcx"), None] {
        assert!(not_grpc(StatusCode::OK, &headers(bad)).is_some(), "{bad:?}");
    }
    let why = not_grpc(StatusCode::NOT_FOUND, &headers(Some("application/grpc")));
    assert!(why.is_some_and(|why| why.contains("404")));
}

#[test]
fn what_only_nodes_write_is_not_taken_from_an_upstream() {
    let mut answer = headers(Some("application/grpc"));
    for name in ["p2p-principal", "p2p-unprocessed", "x-own"] {
        answer.insert(HeaderName::from_static(name), HeaderValue::from_static("1"));
    }
    strip_node_headers(&mut answer);
    assert_eq!(answer.len(), 2);
    assert!(answer.contains_key("x-own"));
}

/// A process that starts answering `Begun`, and never answers other calls.
async fn process() -> Settings {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        let (tcp, _) = listener.accept().await.expect("a connection");
        let service = service_fn(|request: Request<Incoming>| async move {
            if !request.uri().path().ends_with("/Begun") {
                std::future::pending::<()>().await;
            }
            let endless = futures_util::stream::pending::<Result<Frame<Bytes>, Infallible>>();
            let mut answer = Response::new(StreamBody::new(endless));
            *answer.headers_mut() = headers(Some("application/grpc"));
            Ok::<_, Infallible>(answer)
        });
        let builder = http2::Builder::new(TokioExecutor::new());
        // How the connection ends does not matter here.
        builder.serve_connection(TokioIo::new(tcp), service).await.ok();
    });
    let mut settings = crate::upstream::change::orders::tests::stock();
    settings.upstream = format!("http://{address}").parse().expect("a URL");
    settings
}

/// A call with an empty request, which is cut off when the sender is dropped.
fn request(method: &str) -> (oneshot::Sender<()>, Box<Request<Body>>) {
    let (going_on, ended) = oneshot::channel::<()>();
    let end = futures_util::stream::once(async move {
        drop(ended.await);
        Err::<Frame<Bytes>, _>(Status::unauthenticated("the access token is revoked"))
    });
    let mut request = Box::new(Request::new(Body::new(StreamBody::new(end))));
    *request.method_mut() = http::Method::POST;
    *request.uri_mut() = format!("/shop.Stock/{method}").parse().expect("a path");
    (going_on, request)
}

#[tokio::test]
async fn a_request_that_breaks_off_is_not_laid_to_the_process() {
    let (spec, metrics) = (process().await, Metrics::default());
    let channel = crate::upstream::connection::channel::open(&spec, &Arc::default()).expect("without TLS");
    let upstreams = metrics.register(UpstreamMetrics::register);
    let upstream = Upstream::new(
        UpstreamId::parse("shop.Stock").expect("a name"),
        spec,
        channel,
        Arc::default(),
        &upstreams,
    );

    let (going_on, begun) = request("Begun");
    let answer = upstream.handler()(begun).await.expect("its head");
    drop(going_on);
    let answer = answer.into_body().collect().await.expect("its end");
    assert_eq!(answer.trailers().expect("a status")[GRPC_STATUS], "1");

    let (going_on, silent) = request("Silent");
    drop(going_on);
    let answer = upstream.handler()(silent).await.expect("an answer");
    assert_eq!(answer.headers()[GRPC_STATUS], "1");

    let text = metrics.encode(Format::Prometheus).expect("text");
    let lost = "p2p_upstream_call_failures_total{service=\"shop.Stock\",reason=\"lost\"} 0";
    assert!(text.lines().any(|line| line == lost), "{text}");
}
