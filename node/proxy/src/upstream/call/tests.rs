use super::{
    response::{GRPC_STATUS, grpc_mismatch, strip_node_headers},
    *,
};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, Request, header};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use p2p_telemetry::{Format, Metrics};
use tokio::{net::TcpListener, sync::oneshot};
use tonic::body::Body;

fn headers(content_type: Option<&'static str>) -> HeaderMap {
    let value = content_type.map(|text| (header::CONTENT_TYPE, HeaderValue::from_static(text)));
    value.into_iter().collect()
}

#[test]
fn only_http_200_with_a_grpc_media_type_is_a_grpc_response() {
    for fine in ["application/grpc", "application/grpc+proto", "application/grpc;charset=utf-8"] {
        assert_eq!(grpc_mismatch(StatusCode::OK, &headers(Some(fine))), None, "{fine}");
    }
    for bad in [Some("text/html"), Some("application/grpc-web"), Some("application/grpcx"), None] {
        assert!(grpc_mismatch(StatusCode::OK, &headers(bad)).is_some(), "{bad:?}");
    }
    let mismatch = grpc_mismatch(StatusCode::NOT_FOUND, &headers(Some("application/grpc")));
    assert!(mismatch.is_some_and(|mismatch| mismatch.contains("404")));
}

#[test]
fn node_headers_are_stripped_from_a_response() {
    let mut response = headers(Some("application/grpc"));
    for name in ["p2p-principal", "p2p-unprocessed", "x-own"] {
        response.insert(HeaderName::from_static(name), HeaderValue::from_static("1"));
    }
    strip_node_headers(&mut response);
    assert_eq!(response.len(), 2);
    assert!(response.contains_key("x-own"));
}

/// A process that starts a response to the method `Started`, and never responds to other calls.
async fn process() -> Settings {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        let (tcp, _) = listener.accept().await.expect("a connection");
        let service = service_fn(|request: Request<Incoming>| async move {
            if !request.uri().path().ends_with("/Started") {
                std::future::pending::<()>().await;
            }
            let endless = futures_util::stream::pending::<Result<Frame<Bytes>, !>>();
            let mut response = Response::new(StreamBody::new(endless));
            *response.headers_mut() = headers(Some("application/grpc"));
            Ok::<_, !>(response)
        });
        let builder = http2::Builder::new(TokioExecutor::new());
        // How the connection ends does not matter here.
        builder.serve_connection(TokioIo::new(tcp), service).await.ok();
    });
    let mut settings = crate::upstream::change::commands::tests::stock();
    settings.upstream = format!("http://{address}").parse().expect("a URL");
    settings
}

/// A call with an empty request, which is cut off when the sender is dropped.
fn request(method: &str) -> (oneshot::Sender<()>, Box<Request<Body>>) {
    let (keep_open, ended) = oneshot::channel::<()>();
    let end = futures_util::stream::once(async move {
        drop(ended.await);
        Err::<Frame<Bytes>, _>(Status::unauthenticated("the access token is revoked"))
    });
    let mut request = Box::new(Request::new(Body::new(StreamBody::new(end))));
    *request.method_mut() = http::Method::POST;
    *request.uri_mut() = format!("/shop.Stock/{method}").parse().expect("a path");
    (keep_open, request)
}

async fn send(upstream: &Arc<Upstream>, request: Box<Request<Body>>) -> Response<Body> {
    let slot = upstream.take_slot(None).expect("a slot");
    let is_upload = true;
    let permit = upstream.connect(slot, is_upload).await.expect("a stream");
    permit.send(OutboundRequest::Streaming(request)).await.expect("a response").map(Body::new)
}

#[tokio::test]
async fn a_request_that_breaks_off_is_not_blamed_on_the_process() {
    let (settings, metrics) = (process().await, Metrics::default());
    let channel =
        crate::upstream::connection::channel::open(&settings, &Arc::default()).expect("without TLS");
    let upstreams = UpstreamMetrics::register(&metrics);
    let upstream = Upstream::new(
        UpstreamId::parse("shop.Stock").expect("a name"),
        settings,
        channel,
        Arc::default(),
        &upstreams,
    );

    let (keep_open, started) = request("Started");
    let response = send(&upstream, started).await;
    drop(keep_open);
    let response = response.into_body().collect().await.expect("its end");
    assert_eq!(response.trailers().expect("a status")[GRPC_STATUS], "1");

    let (keep_open, silent) = request("Silent");
    drop(keep_open);
    let response = send(&upstream, silent).await;
    assert_eq!(response.headers()[GRPC_STATUS], "1");

    let text = metrics.encode(Format::Prometheus).expect("text");
    let lost = "p2p_upstream_call_failures_total{service=\"shop.Stock\",reason=\"lost\"} 0";
    assert!(text.lines().any(|line| line == lost), "{text}");
}

/// An instance with `max_concurrent: 1`, and the call that takes its slot.
async fn busy_instance() -> (Arc<Upstream>, CallSlot) {
    let mut settings = process().await;
    settings.max_concurrent = NonZeroU32::new(1);
    let channel =
        crate::upstream::connection::channel::open(&settings, &Arc::default()).expect("without TLS");
    let metrics = UpstreamMetrics::register(&Metrics::default());
    let id = UpstreamId::parse("shop.Stock").expect("a name");
    let upstream = Upstream::new(id, settings, channel, Arc::default(), &metrics);
    let slot = upstream.take_slot(None).expect("a free slot");
    (upstream, slot)
}

fn ticket(instances: &[&Arc<Upstream>], age_seconds: u64) -> QueueTicket {
    let arrived = tokio::time::Instant::now() - std::time::Duration::from_secs(age_seconds);
    QueueTicket::present(
        instances.iter().copied().cloned().collect(),
        TicketPriority { has_closed: false, arrived },
    )
}

fn slot_of(ticket: &mut QueueTicket) -> Option<CallSlot> {
    ticket.slot().now_or_never().flatten()
}

#[tokio::test]
async fn a_free_slot_goes_to_the_oldest_ticket_and_to_no_newcomer() {
    let (instance, mut slot) = busy_instance().await;
    let [mut middle, mut youngest, given_up, mut oldest] =
        [20, 10, 40, 30].map(|age| ticket(&[&instance], age));
    drop(given_up);
    for next in [&mut oldest, &mut middle, &mut youngest] {
        assert!(slot_of(next).is_none());
        drop(slot);
        assert!(instance.take_slot(None).expect_err("reserved").is_busy());
        slot = slot_of(next).expect("its turn");
    }
    drop(slot);
    assert!(instance.take_slot(None).is_ok());
}

#[tokio::test]
async fn the_ticket_of_a_closed_client_comes_after_younger_ones() {
    let (instance, slot) = busy_instance().await;
    let priority = TicketPriority { has_closed: true, arrived: tokio::time::Instant::now() };
    let mut closed = QueueTicket::present(vec![instance.clone()], priority);
    let mut younger = ticket(&[&instance], 0);
    drop(slot);
    assert!(slot_of(&mut closed).is_none());
    drop(slot_of(&mut younger).expect("its turn"));
    assert!(slot_of(&mut closed).is_some());
}

#[tokio::test]
async fn a_ticket_gets_one_slot_of_its_own_instances_and_passes_it_on_unused() {
    let ((blue, at_blue), (green, at_green)) = (busy_instance().await, busy_instance().await);
    let mut only_blue = ticket(&[&blue], 30);
    let any = ticket(&[&blue, &green], 20);
    let mut last = ticket(&[&blue, &green], 10);
    drop(at_green);
    assert!(slot_of(&mut only_blue).is_none() && slot_of(&mut last).is_none());
    drop(any);
    assert!(slot_of(&mut last).expect("passed on").is_at(&green));
    drop(at_blue);
    assert!(slot_of(&mut only_blue).expect("its instance").is_at(&blue));
    assert_eq!((blue.in_flight(), green.in_flight(), last.leave()), (0, 0, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn no_slot_is_lost_or_given_twice_among_threads() {
    let ((one, _), (other, _)) = (busy_instance().await, busy_instance().await);
    let mut callers = tokio::task::JoinSet::new();
    for _ in 0..8 {
        let (one, other) = (one.clone(), other.clone());
        callers.spawn(async move {
            for round in 0..2000 {
                let mut ticket = ticket(&[&one, &other], 0);
                // Each third caller gives up at once.
                if round % 3 > 0 {
                    let slot = ticket.slot().await.expect("a slot");
                    assert_eq!(slot.upstream.in_flight(), 1);
                }
            }
        });
    }
    callers.join_all().await;
    assert_eq!((one.in_flight(), other.in_flight()), (0, 0));
}
