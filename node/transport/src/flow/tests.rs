//! Flow control against a stock h2 peer, over links in virtual time.

use super::*;
use crate::connection::{Connection, OutboundRequest};
use futures_util::FutureExt as _;
use h2::{SendStream, client::SendRequest, server::SendResponse};
use http::{Request, Response, uri};
use http_body_util::{BodyExt as _, Full};
use std::{future::poll_fn, time::Duration};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
    sync::mpsc,
    task::JoinHandle,
    time::{sleep_until, timeout},
};
use tonic::body::Body;

const FAR: Duration = Duration::from_millis(100);
/// Long enough for everything to come to rest, and too short for a keep-alive ping.
const SETTLED: Duration = Duration::from_secs(10);

/// The ends of a link with this round trip and no limit of bandwidth.
fn link(round_trip: Duration) -> (DuplexStream, DuplexStream) {
    let ((near, near_inside), (far, far_inside)) = (tokio::io::duplex(1 << 16), tokio::io::duplex(1 << 16));
    let ((near_reader, near_writer), (far_reader, far_writer)) =
        (tokio::io::split(near_inside), tokio::io::split(far_inside));
    for (mut reader, mut writer) in [(near_reader, far_writer), (far_reader, near_writer)] {
        let (send, mut line) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let mut chunk = vec![0; 1 << 16];
            while let Ok(length @ 1..) = reader.read(&mut chunk).await {
                send.send((Instant::now() + round_trip / 2, chunk[..length].to_vec())).ok();
            }
        });
        tokio::spawn(async move {
            while let Some((due, chunk)) = line.recv().await {
                if due > Instant::now() {
                    sleep_until(due).await;
                }
                writer.write_all(&chunk).await.ok();
            }
        });
    }
    (near, far)
}

type Accepted = (RecvBody, SendResponse<Bytes>);

/// Our server, with a budget of its own.
struct Server {
    budget: &'static Budget,
    requests: mpsc::UnboundedReceiver<Accepted>,
    task: JoinHandle<()>,
}

impl Server {
    fn start(stream: DuplexStream, budget_size: usize) -> Self {
        let budget: &Budget = Box::leak(Box::new(Budget::new()));
        budget.resize(budget_size);
        let (accepted, requests) = mpsc::unbounded_channel();
        let task = tokio::spawn(async move {
            let (mut http2, mut flow) =
                FlowControl::accept(stream, Inbound::Client { streams: 1024 }, budget).await.unwrap();
            poll_fn(|context| {
                while let Poll::Ready(request) = http2.poll_accept(context) {
                    let Some(Ok((request, responder))) = request else { return Poll::Ready(()) };
                    accepted.send((flow.body(request.into_body()), responder)).unwrap();
                }
                flow.poll(context, &mut http2)
            })
            .await;
        });
        Self { budget, requests, task }
    }

    async fn accept(&mut self) -> Accepted {
        self.requests.recv().await.unwrap()
    }
}

async fn stock_client(round_trip: Duration, budget_size: usize) -> (SendRequest<Bytes>, Server) {
    let (near, far) = link(round_trip);
    let server = Server::start(far, budget_size);
    let (client, connection) = h2::client::handshake(near).await.unwrap();
    tokio::spawn(connection);
    sleep(3 * round_trip + Duration::from_millis(1)).await;
    (client, server)
}

async fn our_client(stream: DuplexStream) -> Connection {
    let origin = (uri::Scheme::HTTP, uri::Authority::from_static("test"));
    Connection::open(stream, Outbound::Upstream, origin, Arc::default()).await.unwrap()
}

/// Starts an upload. h2 keeps what the window does not allow yet.
fn upload(client: &SendRequest<Bytes>, parts: impl IntoIterator<Item = Bytes>) -> SendStream<Bytes> {
    let (_, mut stream) =
        client.clone().send_request(Request::post("http://test/").body(()).unwrap(), false).unwrap();
    parts.into_iter().for_each(|part| stream.send_data(part, false).unwrap());
    stream.send_data(Bytes::new(), true).unwrap();
    stream
}

fn zeros(length: usize) -> Bytes {
    Bytes::from(vec![0; length])
}

async fn length(mut body: impl http_body::Body<Data = Bytes, Error = h2::Error> + Unpin) -> usize {
    let mut length = 0;
    while let Some(frame) = body.frame().await {
        length += frame.unwrap().into_data().unwrap().len();
    }
    length
}

fn round_trips(since: Instant) -> u128 {
    since.elapsed().as_millis().div_ceil(FAR.as_millis())
}

#[tokio::test(start_paused = true)]
async fn a_large_request_takes_one_round_trip_and_a_long_stream_grows_its_window() {
    let (client, mut server) = stock_client(FAR, 256 << 20).await;
    for (megabytes, most) in [(3, 1), (64, 8)] {
        let (_stream, since) = (upload(&client, [zeros(megabytes << 20)]), Instant::now());
        assert_eq!(length(server.accept().await.0).await, megabytes << 20);
        assert!(round_trips(since) <= most, "{megabytes} MiB took {:?}", since.elapsed());
    }
    assert_eq!(server.budget.buffered(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_client_whose_first_round_trip_was_slow_keeps_its_window() {
    let (near, far) = link(Duration::from_millis(1));
    let mut server = Server::start(far, 256 << 20);
    let (client, connection) = h2::client::handshake(near).await.unwrap();
    sleep(FAR).await;
    tokio::spawn(connection);
    sleep(FAR).await;
    // Enough for a ping, which shows that the link is short.
    let _sample = upload(&client, [zeros(40 << 10)]);
    length(server.accept().await.0).await;
    sleep(FAR).await;
    let request = Request::post("http://test/").body(()).unwrap();
    let (_response, mut stream) = client.clone().send_request(request, false).unwrap();
    stream.reserve_capacity(1 << 20);
    sleep(FAR).await;
    assert!(stream.capacity() > WINDOW_BASE as usize, "{}", stream.capacity());
}

#[tokio::test(start_paused = true)]
async fn a_large_response_takes_one_round_trip() {
    let (near, far) = link(FAR);
    let (mut server, client) = (Server::start(far, 256 << 20), our_client(near).await);
    sleep(SETTLED).await;
    let since = Instant::now();
    let response = client.send(OutboundRequest::Complete(Box::default())).unwrap();
    let (_request, mut responder) = server.accept().await;
    let mut sender = BodySender::new(responder.send_response(Response::new(()), false).unwrap());
    let mut body = Full::new(zeros(3 << 20));
    tokio::spawn(poll_fn(move |context| sender.poll_send(context, &mut body)));
    assert_eq!(length(response.await.unwrap().into_body()).await, 3 << 20);
    assert_eq!(round_trips(since), 1);
}

#[tokio::test(start_paused = true)]
async fn a_thousand_stalled_streams_stay_within_the_budget_and_hold_up_no_other() {
    const BUDGET: usize = 64 << 20;
    let megabyte = zeros(1 << 20);
    for round_trip in [Duration::ZERO, FAR] {
        let (client, mut server) = stock_client(round_trip, BUDGET).await;
        let uploads: Vec<_> = (0..1000).map(|_| upload(&client, [megabyte.clone()])).collect();
        sleep(SETTLED).await;
        let stalled: Vec<_> = std::iter::from_fn(|| server.requests.try_recv().ok()).collect();
        let buffered = server.budget.buffered();
        assert!(stalled.len() == 1000 && (BUDGET / 4..=BUDGET).contains(&buffered), "{buffered}");

        let _other = upload(&client, [zeros(100_000)]);
        assert_eq!(timeout(SETTLED, length(server.accept().await.0)).await, Ok(100_000));
        let mut stalled = stalled.into_iter();
        assert_eq!(length(stalled.next().unwrap().0).await, 1 << 20, "one that resumes has lost nothing");
        drop((stalled, uploads));
        assert_eq!((server.budget.buffered(), server.budget.window_limit()), (0, 8 << 20));
    }
}

#[tokio::test(start_paused = true)]
async fn tiny_frames_for_a_paused_reader_are_merged_and_slow_their_sender() {
    let (client, mut server) = stock_client(Duration::ZERO, 256 << 20).await;
    let sent: Vec<u8> = (0..700_000_u32).map(|at| at as u8).collect();
    let _stream = upload(&client, sent.chunks(7).map(Bytes::copy_from_slice));
    let (mut body, _responder) = server.accept().await;
    sleep(SETTLED).await;
    assert!(server.budget.buffered().abs_diff(WINDOW_BASE as usize) < 10_000, "{}", server.budget.buffered());
    let (mut received, mut frames) = (Vec::new(), 0);
    while received.len() < 200_000 {
        received.extend(body.frame().await.unwrap().unwrap().into_data().unwrap());
        frames += 1;
    }
    assert!(frames < 30, "{frames}");
    received.extend(body.collect().await.unwrap().to_bytes());
    assert!(received == sent);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_dropped_while_its_request_waits_for_window_is_reset() {
    let (near, far) = link(Duration::ZERO);
    let (mut server, client) = (Server::start(far, 256 << 20), our_client(near).await);
    let request = Request::new(Body::new(Full::new(zeros(32 << 20))));
    let response = client.send(OutboundRequest::Streaming(Box::new(request))).unwrap();
    let (_request, mut responder) = server.accept().await;
    let mut stream = responder.send_response(Response::new(()), false).unwrap();
    let response = response.await.unwrap();
    sleep(SETTLED).await;
    assert!(client.is_congested());
    drop(response);
    let reset = timeout(SETTLED, poll_fn(|context| stream.poll_reset(context))).await;
    assert_eq!(reset.unwrap().unwrap(), h2::Reason::CANCEL);
    assert!(!client.is_congested());
}

#[tokio::test(start_paused = true)]
async fn a_client_has_vanished_once_it_ignores_a_ping() {
    let (near, far) = link(Duration::ZERO);
    let (server, since) = (Server::start(far, 256 << 20), Instant::now());
    let KeepAlive { interval, timeout: ping_timeout } = Inbound::Client { streams: 1 }.keep_alive().unwrap();
    let (_sender, mut client) = h2::client::handshake(near).await.unwrap();
    timeout(interval * 7 / 2, &mut client).await.unwrap_err();
    server.task.await.unwrap();
    assert_eq!(since.elapsed().as_secs(), (interval * 4 + ping_timeout).as_secs());
}

#[tokio::test(start_paused = true)]
async fn an_inbound_peer_is_kept_until_it_misses_a_ping() {
    let KeepAlive { interval, timeout: ping_timeout } = Inbound::Peer.keep_alive().unwrap();
    let (near, far) = tokio::io::duplex(4096);
    let (_sender, mut peer) = h2::client::handshake(far).await.unwrap();
    let (mut http2, mut flow) = FlowControl::accept(near, Inbound::Peer, Budget::global()).await.unwrap();
    let start = Instant::now();
    let vanished = tokio::spawn(std::future::poll_fn(move |context| {
        assert!(http2.poll_closed(context).is_pending());
        flow.poll(context, &mut http2)
    }));
    // The peer responds only while it is polled.
    tokio::time::timeout(interval * 7 / 2, &mut peer).await.unwrap_err();
    vanished.await.unwrap();
    assert_eq!(start.elapsed(), interval * 4 + ping_timeout);
}

#[tokio::test(start_paused = true)]
async fn a_peer_is_pinged_one_interval_after_its_last_bytes() {
    let KeepAlive { interval, timeout: ping_timeout } = Inbound::Peer.keep_alive().unwrap();
    let (near, far) = tokio::io::duplex(4096);
    let (mut sender, mut peer) = h2::client::handshake(far).await.unwrap();
    let (mut http2, mut flow) = FlowControl::accept(near, Inbound::Peer, Budget::global()).await.unwrap();
    let vanished = tokio::spawn(std::future::poll_fn(move |context| {
        assert!(http2.poll_closed(context).is_pending());
        flow.poll(context, &mut http2)
    }));
    // The peer sends and responds only while it is polled.
    timeout(interval / 2, &mut peer).await.unwrap_err();
    let last_bytes = Instant::now();
    let _call = sender.send_request(Request::get("http://test/").body(()).unwrap(), true).unwrap();
    timeout(SETTLED, &mut peer).await.unwrap_err();
    vanished.await.unwrap();
    assert_eq!(last_bytes.elapsed(), interval + ping_timeout);
}

#[tokio::test(start_paused = true)]
async fn a_client_with_a_tcp_stream_outlasts_an_outage_but_not_a_vanished_host() {
    // After an outage of 15 s, Linux retransmits at about 26 s.
    let outage = Duration::from_secs(27);
    for phase in 1..30 {
        let (near, mut near_inside) = tokio::io::duplex(1 << 16);
        let (far, mut far_inside) = tokio::io::duplex(1 << 16);
        // The link works only while it is polled.
        let mut link = std::pin::pin!(tokio::io::copy_bidirectional(&mut near_inside, &mut far_inside));
        let server = Server::start(far, 256 << 20);
        let origin = (uri::Scheme::HTTP, uri::Authority::from_static("test"));
        let client = Connection::open(near, Outbound::Entry, origin, Arc::default()).await.unwrap();
        client.pinger().tolerate_outages();
        timeout(Duration::from_secs(phase), &mut link).await.unwrap_err();
        sleep(outage).await;
        timeout(Duration::from_secs(60), &mut link).await.unwrap_err();
        assert!(!client.is_closed() && !server.task.is_finished(), "phase {phase}");
        sleep(Duration::from_secs(40)).await;
        assert!(client.is_closed() && server.task.is_finished(), "phase {phase}");
    }
}

/// Passes frames on, but each ACK of settings only after a round trip: the peer uses a window before it acknowledges it.
fn with_late_acks(inner: DuplexStream, preface: usize) -> DuplexStream {
    let (outer, inside) = tokio::io::duplex(1 << 16);
    let (mut from_peer, mut to_peer) = tokio::io::split(inside);
    let (mut from_us, mut to_us) = tokio::io::split(inner);
    let (send, mut frames) = mpsc::unbounded_channel();
    tokio::spawn(async move { tokio::io::copy(&mut from_us, &mut to_peer).await });
    tokio::spawn(async move {
        let mut frame = vec![0; preface];
        from_peer.read_exact(&mut frame).await.unwrap();
        send.send(frame).unwrap();
        let mut head = [0; 9];
        while from_peer.read_exact(&mut head).await.is_ok() {
            let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
            from_peer.read_exact(&mut payload).await.unwrap();
            let send = send.clone();
            if head == meter::SETTINGS_ACK {
                tokio::spawn(async move { send.send(sleep(FAR).map(|()| head.into()).await).ok() });
            } else {
                send.send([&head[..], &payload].concat()).ok();
            }
        }
    });
    tokio::spawn(async move {
        while let Some(frame) = frames.recv().await {
            to_us.write_all(&frame).await.ok();
        }
    });
    outer
}

#[tokio::test(start_paused = true)]
async fn a_request_may_overtake_the_ack_of_its_window() {
    let (near, far) = link(FAR);
    let mut server = Server::start(far, 256 << 20);
    let (client, connection) = h2::client::handshake(with_late_acks(near, PREFACE_LEN)).await.unwrap();
    tokio::spawn(connection);
    let _stream = upload(&client, [zeros(20 << 20)]);
    assert_eq!(length(server.accept().await.0).await, 20 << 20);
}

#[tokio::test(start_paused = true)]
async fn a_response_may_overtake_the_ack_of_its_window() {
    let (near, far) = link(FAR);
    let mut server = Server::start(with_late_acks(far, 0), 256 << 20);
    let client = our_client(near).await;
    let response = client.send(OutboundRequest::Complete(Box::default())).unwrap();
    let (_request, mut responder) = server.accept().await;
    let mut stream = responder.send_response(Response::new(()), false).unwrap();
    stream.send_data(zeros(20 << 20), true).unwrap();
    assert_eq!(length(response.await.unwrap().into_body()).await, 20 << 20);
}
