//! Peers that break no rule but do not cooperate.

use super::{calls::CREDIT, *};
use bytes::{BufMut as _, Bytes, BytesMut};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use p2p_gossip::{
    engine::MemberView,
    membership::Rtt,
    record::{RecordView, Signer},
};
use p2p_proto::v1::{MemberState, NodeRecord, PeerCall, PeerHello, peer_frame::Kind};
use p2p_transport::shutdown::{Phase, Shutdown};
use p2p_types::{Epoch, Principal, Role, SpiffeId};
use prost::Message as _;
use std::{assert_matches, net::Ipv4Addr};
use tokio::time::Instant;
use tokio_stream::StreamExt as _;
use tonic::Code;
use tonic_prost::ProstDecoder;

/// A node with one stream. Its service's responses exceed the initial credit.
struct Opened {
    streams: Arc<Streams>,
    /// The frames sent to the peer.
    flow: Outflow,
    /// The node runs until this is dropped.
    shutdown: Shutdown,
}

/// Lets a peer open a stream and send `frames`, and nothing after them.
fn open(metrics: &Metrics, frames: Vec<Kind>) -> Opened {
    let frames = frames.into_iter().enumerate();
    open_with(metrics, frames.map(|(call, kind)| PeerFrame { call: call as u64, kind: Some(kind) }))
}

/// Like [`open`] with complete frames, which arrive in one piece.
fn open_with(metrics: &Metrics, frames: impl Iterator<Item = PeerFrame>) -> Opened {
    let streams = Streams::new(metrics);
    let service: Service = Arc::new(|_, _| {
        let response = vec![0; CREDIT as usize + 1].into();
        Box::pin(async { Response::new(Body::new(Full::<Bytes>::new(response))) })
    });
    let (shutdown, watch) = Shutdown::new();
    let address = (Ipv4Addr::LOCALHOST, 1).into();
    streams.switch_on(service, Arc::new(|_| true), address, watch);
    let mut encoded = BytesMut::new();
    for message in frames.map(|frame| frame.encode_to_vec()) {
        encoded.put_u8(0);
        encoded.put_u32(u32::try_from(message.len()).unwrap());
        encoded.put_slice(&message);
    }
    let encoded = tokio_stream::once(Ok::<_, !>(Frame::data(encoded.freeze())));
    let body = StreamBody::new(encoded.chain(tokio_stream::pending()));
    let frames = Streaming::new_request(ProstDecoder::default(), body, None, None);
    let peer = Arc::new(Connection::new(Ipv4Addr::LOCALHOST.into(), Principal::Anonymous));
    let flow = streams.accept("w1".parse().unwrap(), peer, frames).unwrap();
    Opened { streams, flow, shutdown }
}

fn hello() -> Kind {
    Kind::Hello(PeerHello::default())
}

fn faults(metrics: &Metrics, reason: &str) -> bool {
    let text = metrics.encode(p2p_telemetry::Format::Prometheus).unwrap();
    text.contains(&format!("p2p_peer_stream_faults_total{{reason=\"{reason}\"}} 1\n"))
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_says_nothing_is_given_up() {
    let (metrics, since) = (Metrics::default(), Instant::now());
    let mut opened = open(&metrics, Vec::new());
    assert_matches!(opened.flow.next().await, Some(Ok(PeerFrame { kind: Some(Kind::Hello(_)), .. })));
    let status = opened.flow.next().await.unwrap().unwrap_err();
    assert_eq!((status.code(), since.elapsed().as_secs()), (Code::DeadlineExceeded, 5), "{status}");
    assert!(faults(&metrics, "no_hello"));
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_reads_no_more_loses_its_stream() {
    let (metrics, since) = (Metrics::default(), Instant::now());
    let mut opened = open(&metrics, vec![hello()]);
    opened.streams.ended().await;
    assert!((10..=20).contains(&since.elapsed().as_secs()), "{:?}", since.elapsed());
    assert!(faults(&metrics, "stalled"));
    assert!(opened.flow.next().await.unwrap().is_ok());
    assert_eq!(opened.flow.next().await.unwrap().unwrap_err().code(), Code::ResourceExhausted);
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_sends_without_pause_hears_all_the_same_that_this_node_stops() {
    let frame = |kind| PeerFrame { call: 0, kind };
    // Frames of a later release, which are ignored here. A second hello breaks a rule.
    let unknown = std::iter::repeat_n(frame(None), 2 * 128);
    let frames = std::iter::once(frame(Some(hello()))).chain(unknown).chain([frame(Some(hello()))]);
    let mut opened = open_with(&Metrics::default(), frames);
    opened.shutdown.advance(Phase::Draining);
    let mut has_announced_closing = false;
    while let Ok(frame) = opened.flow.next().await.unwrap() {
        has_announced_closing |= matches!(frame.kind, Some(Kind::Closing(_)));
    }
    assert!(has_announced_closing, "the stream ended first");
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_grants_nothing_loses_the_call_and_keeps_its_stream() {
    let (metrics, since) = (Metrics::default(), Instant::now());
    let call = PeerCall { path: "/shop.Orders/Get".into(), ..PeerCall::default() };
    let mut opened = open(&metrics, vec![hello(), Kind::Request(call)]);
    let last = loop {
        match opened.flow.next().await.unwrap().unwrap().kind {
            Some(Kind::Answer(response)) if response.end => break response,
            Some(Kind::Answer(_) | Kind::Hello(_)) => {}
            other => panic!("{other:?}"),
        }
    };
    let status = b"\x0bgrpc-status\x014";
    assert!(last.trailers.windows(status.len()).any(|line| line == status), "{last:?}");
    assert_eq!(since.elapsed().as_secs(), 120);
    assert!(faults(&metrics, "no_credit"));
    let more = tokio::time::timeout(Duration::from_secs(60), opened.flow.next()).await;
    assert!(more.is_err(), "the stream goes on: {more:?}");
}

/// The cluster with `node` at the given epoch.
fn started(node: &NodeId, epoch: u64) -> View {
    let id = SpiffeId::new("shop".parse().unwrap(), Role::Worker, node.clone());
    let records = RecordView {
        node: NodeRecord::default(),
        services: Default::default(),
        not_granted: Vec::new(),
        signer: Signer { id, grant: None, expires_at: 0 },
    };
    let member = MemberView {
        state: MemberState::Alive,
        since_unix_ms: 0,
        epoch: Epoch(epoch),
        current: true,
        address: None,
        rtt: Rtt::default(),
        records: Arc::new(records),
        evicted: false,
    };
    View::from_iter([(node.clone(), member)])
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_started_anew_gets_no_calls_over_its_old_stream() {
    let metrics = Metrics::default();
    let (node, address): (NodeId, SocketAddr) = ("w1".parse().unwrap(), (Ipv4Addr::LOCALHOST, 2).into());
    let hello = PeerHello { address: address.to_string(), calls_max: 1, features: Vec::new() };
    let mut opened = open(&metrics, vec![Kind::Hello(hello)]);
    let stream = loop {
        match opened.streams.accepted(&node, address) {
            Some(stream) => break stream,
            None => tokio::task::yield_now().await,
        }
    };
    let call = tokio::spawn(async move { stream.call(&Request::new(Bytes::new())).await.err() });
    while !matches!(opened.flow.next().await.unwrap().unwrap().kind, Some(Kind::Request(_))) {}

    opened.streams.close_restarted(&started(&node, 1), &started(&node, 1));
    assert!(opened.streams.accepted(&node, address).is_some(), "the same start");
    let since = Instant::now();
    opened.streams.close_restarted(&started(&node, 1), &started(&node, 2));
    assert!(opened.streams.accepted(&node, address).is_none());
    // Nothing reveals that the process serving the call is gone.
    while opened.flow.next().await.unwrap().is_ok() {}
    assert!((10..=20).contains(&since.elapsed().as_secs()), "{:?}", since.elapsed());
    assert_matches!(call.await.unwrap(), Some(StreamCallError::Lost(_)));
    assert!(faults(&metrics, "stalled"));
}
