//! Properties of the peer stream alone.

use super::{Pair, Way, sent};
use crate::support::{Client, TIMEOUT, eventually, greeter::HelloRequest, sample};
use http::{HeaderName, HeaderValue};
use p2p_auth::revocation::LiveConnections;
use p2p_peer::{dial, stream::pack};
use p2p_proto::v1::{
    GetInfoRequest, PeerAnswer, PeerCall, PeerCancel, PeerFrame, PeerHello, PeerRefusalReason,
    peer_frame::Kind, peer_service_client::PeerServiceClient, revoke_token_request::What,
};
use prost::Message as _;
use std::assert_matches;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming};

/// A hand-made peer at the other end of a stream, with a certificate of the cluster.
struct Peer {
    to: mpsc::Sender<PeerFrame>,
    from: Streaming<PeerFrame>,
}

impl Peer {
    /// Opens a stream to `p1` as `name`, and sends the hello frame.
    async fn open(pair: &Pair, name: &str) -> Result<Self, Status> {
        let hello =
            PeerHello { address: String::new(), calls_max: 16, features: vec!["unheard-of".to_owned()] };
        let mut peer = Self::open_with(pair, name, Kind::Hello(hello)).await?;
        let first = peer.from.message().await?.and_then(|frame| frame.kind);
        assert_matches!(first, Some(Kind::Hello(hello)) if hello.calls_max == 1024);
        Ok(peer)
    }

    async fn open_with(pair: &Pair, name: &str, first: Kind) -> Result<Self, Status> {
        let tls = pair.certificates.tls_client(Some(name), &[b"h2"]);
        let connection = dial(pair.p1.address, tls, &LiveConnections::default()).await.expect("connected");
        let origin = format!("https://{}", pair.p1.address).parse().expect("a URI");
        let (to, frames) = mpsc::channel(4096);
        to.send(PeerFrame { call: 0, kind: Some(first) }).await.expect("room");
        let mut client = PeerServiceClient::with_origin(connection.channel(), origin);
        let from = client.calls(ReceiverStream::new(frames)).await?.into_inner();
        Ok(Self { to, from })
    }

    async fn send(&self, call: u64, kind: Kind) {
        self.to.send(PeerFrame { call, kind: Some(kind) }).await.expect("sent");
    }

    async fn hello(&self, call: u64, name: &str) {
        self.send(call, request(name.to_owned())).await;
    }

    async fn next(&mut self) -> Result<PeerFrame, Status> {
        let frame = tokio::time::timeout(TIMEOUT, self.from.message()).await.expect("in time")?;
        frame.ok_or_else(|| Status::ok("the end"))
    }

    async fn respond(&mut self) -> (u64, PeerAnswer) {
        match self.next().await.expect("a frame") {
            PeerFrame { call, kind: Some(Kind::Answer(response)) } => (call, response),
            other => panic!("no answer: {other:?}"),
        }
    }

    /// The status with which the stream ends.
    async fn end(mut self) -> Status {
        loop {
            if let Err(status) = self.next().await {
                return status;
            }
        }
    }
}

fn request(name: String) -> Kind {
    let message = HelloRequest { name }.encode_to_vec();
    let length = u32::try_from(message.len()).expect("small").to_be_bytes();
    let body = [&[0], length.as_slice(), message.as_slice()].concat().into();
    let headers = [
        ("content-type", "application/grpc"),
        ("te", "trailers"),
        ("p2p-hop", "1"),
        ("p2p-principal", "spiffe://test/worker/p2"),
    ];
    let headers =
        headers.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
    let headers = pack(&headers.into_iter().collect(), usize::MAX).expect("small");
    Kind::Request(PeerCall { path: "/demo.v1.Greeter/SayHello".into(), headers, body, ..PeerCall::default() })
}

/// Whether a response has status OK, as a field line.
fn is_ok(response: &PeerAnswer) -> bool {
    let line = b"\x0bgrpc-status\x010";
    [&response.headers, &response.trailers]
        .iter()
        .any(|lines| lines.windows(line.len()).any(|part| part == line))
}

/// The value of a metric of `p1`.
async fn counted(pair: &Pair, name: &str) -> f64 {
    let text = pair.p1.node().metrics().encode(p2p_telemetry::Format::Prometheus).expect("text");
    sample(&text, name).unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn either_side_sends_its_calls_over_the_stream() {
    let pair = Pair::start(Way::Stream).await;
    let (ca, admin) = (pair.certificates.read("ca_cert.pem"), pair.certificates.pair("admin"));
    let at_provider = Client::connect(pair.p1.address, &ca, Some(admin)).await;
    eventually("a call to c1 over the stream", async || {
        let mut request = Request::new(GetInfoRequest {});
        request.metadata_mut().insert("p2p-target-node", "c1".parse().expect("a value"));
        let info = at_provider.system().get_info(request).await.map_err(|status| status.to_string())?;
        assert_eq!(info.into_inner().node_id, "c1");
        if sent(&at_provider, Way::Stream).await >= 1.0 { Ok(()) } else { Err("passed through".to_owned()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_token_of_a_slot_is_checked_for_every_call() {
    let pair = Pair::start(Way::Stream).await;
    let token = pair.client.issue("alice", &["demo.v1.Greeter/*"]).await.unwrap();
    let mut peer = Peer::open(&pair, "p2").await.unwrap();
    let Kind::Request(call) = request("you".to_owned()) else { unreachable!("it is a request") };
    let mut number = 0;
    let mut response_with = async |token: String| {
        number += 1;
        peer.send(number, Kind::Request(PeerCall { token_slot: 1, token: token.into(), ..call.clone() }))
            .await;
        let mut response = peer.respond().await.1;
        while !response.end {
            response = peer.respond().await.1;
        }
        response
    };
    assert!(is_ok(&response_with(format!("Bearer {token}")).await));
    assert!(is_ok(&response_with(String::new()).await));

    pair.client.revoke(What::Token(token)).await.unwrap();
    let revoked = async { while is_ok(&response_with(String::new()).await) {} };
    tokio::time::timeout(TIMEOUT, revoked).await.expect("the revocation arrives");
    // The revocation may have cut that call in its trailers. The next call is refused before it starts.
    let refusal = response_with(String::new()).await;
    assert!(String::from_utf8_lossy(&refusal.headers).contains("revoked"), "{refusal:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_streams_is_called_as_before() {
    let pair = Pair::start(Way::Passthrough).await;
    let p2 = super::Provider::start(&pair.certificates, "p2", &pair.c1, Way::Stream).await;
    pair.client.awaits_provider("demo.v1.Greeter/SayHello", "p2").await;
    let (ca, admin) = (pair.certificates.read("ca_cert.pem"), pair.certificates.pair("admin"));
    let at_p2 = Client::connect(p2.address, &ca, Some(admin)).await;
    let unimplemented = "p2p_peer_stream_faults_total{reason=\"unimplemented\"}";
    eventually("a stream to be refused", async || {
        let mut request = Request::new(HelloRequest { name: "you".to_owned() });
        request.metadata_mut().insert("p2p-target-node", "p1".parse().expect("a value"));
        at_p2.greeter().say_hello(request).await.map_err(|status| status.to_string())?;
        match sample(&at_p2.metrics().await, unimplemented) {
            Some(1.0) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    assert_eq!(sent(&at_p2, Way::Stream).await, 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn who_grants_nothing_gets_its_credit_and_holds_up_nobody() {
    let pair = Pair::start(Way::Stream).await;
    let mut peer = Peer::open(&pair, "p2").await.expect("open");
    peer.hello(1, "size:200000").await;
    let mut read = 0;
    while read < 65_536 {
        let (call, response) = peer.respond().await;
        assert!(call == 1 && !response.end && response.body.len() <= 16_384, "{call}");
        read += response.body.len();
    }
    assert_eq!(read, 65_536);
    peer.hello(2, "you").await;
    let (call, response) = peer.respond().await;
    assert!(call == 2 && response.head && response.end, "one frame for a small answer: {response:?}");
    assert!(is_ok(&response), "{response:?}");
    // Frames about a finished call may cross with its end, and are ignored.
    peer.send(2, Kind::Cancel(PeerCancel {})).await;
    peer.send(2, Kind::Credit(1)).await;
    while read < 200_000 {
        peer.send(1, Kind::Credit(16_384)).await;
        let (call, response) = peer.respond().await;
        assert_eq!(call, 1);
        read += response.body.len();
        if response.end {
            assert!(is_ok(&response), "{response:?}");
            break;
        }
    }
    assert!(read > 200_000);
    // A caller that cancels.
    peer.hello(3, "wait").await;
    pair.p1.service.awaits_waiting(1).await;
    peer.send(3, Kind::Cancel(PeerCancel {})).await;
    pair.p1.service.awaits_given_up(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_over_the_cap_are_refused_and_nothing_of_them_is_processed() {
    let pair = Pair::start(Way::Stream).await;
    let mut peer = Peer::open(&pair, "p2").await.expect("open");
    for call in 1..=1_100 {
        peer.hello(call, "wait").await;
    }
    for call in 1_025..=1_100 {
        let frame = peer.next().await.expect("a frame");
        let Some(Kind::Refusal(refusal)) = frame.kind else { panic!("no refusal: {frame:?}") };
        assert_eq!((frame.call, refusal.reason()), (call, PeerRefusalReason::Busy));
    }
    pair.p1.service.awaits_waiting(1_024).await;
    assert_eq!(counted(&pair, "p2p_peer_stream_refusals_total{reason=\"busy\"}").await, 76.0);
    // The end of the stream ends its calls.
    drop(peer);
    pair.p1.service.awaits_given_up(1_024).await;
    pair.client.hello("you").await.expect("others go on");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_breaks_a_rule_loses_its_stream() {
    let pair = Pair::start(Way::Stream).await;
    let hello = || Kind::Hello(PeerHello::default());
    let response =
        |body: usize| Kind::Answer(PeerAnswer { body: vec![0; body].into(), ..PeerAnswer::default() });
    let line = || "\x01x\x01y".into();
    let headers = PeerAnswer { headers: line(), body: "z".into(), ..PeerAnswer::default() };
    let trailers = PeerAnswer { head: true, trailers: line(), ..PeerAnswer::default() };
    let rules: [(&str, u64, Kind); 10] = [
        ("never made", 9, Kind::Credit(1)),
        ("never made", 9, Kind::Cancel(PeerCancel {})),
        ("never made", 9, response(1)),
        ("credit beyond", 1, Kind::Credit(p2p_transport::window::WINDOW_MAX)),
        ("not higher", 1, request("you".to_owned())),
        ("a request of more", 2, request("n".repeat(66_000))),
        ("malformed", 2, Kind::Request(PeerCall { path: "no path".into(), ..PeerCall::default() })),
        ("headers after", 9, Kind::Answer(headers)),
        ("trailers before", 9, Kind::Answer(trailers)),
        ("repeated hello", 0, hello()),
    ];
    let violations = "p2p_peer_stream_faults_total{reason=\"violation\"}";
    for (number, (expected, call, kind)) in rules.into_iter().enumerate() {
        let peer = Peer::open(&pair, "p2").await.expect("open");
        peer.hello(1, "wait").await;
        pair.p1.service.awaits_waiting(1).await;
        peer.send(call, kind).await;
        let status = peer.end().await;
        assert_eq!(status.code(), Code::InvalidArgument, "{expected}: {status}");
        assert!(status.message().contains(expected), "{expected}: {status}");
        pair.p1.service.awaits_given_up(number + 1).await;
        assert_eq!(counted(&pair, violations).await, (number + 1) as f64);
    }
    let mute = Peer::open_with(&pair, "p2", Kind::Credit(1)).await.expect("open");
    assert!(mute.end().await.message().contains("missing or repeated hello"), "it comes first");
    pair.client.hello("you").await.expect("others go on");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_nodes_open_streams_and_only_some() {
    let pair = Pair::start(Way::Stream).await;
    let refused = Peer::open(&pair, "admin").await.err().expect("refused");
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    let mut open = Vec::new();
    for _ in 0..48 {
        open.push(Peer::open(&pair, "p2").await.expect("open"));
    }
    let excess = Peer::open(&pair, "p2").await.expect("open").end().await;
    assert_eq!(excess.code(), Code::ResourceExhausted, "{excess}");
    drop(open);
    eventually("room for another", async || {
        let mut peer = Peer::open(&pair, "p2").await.map_err(|status| status.to_string())?;
        peer.hello(1, "you").await;
        peer.next().await.map(drop).map_err(|status| status.to_string())
    })
    .await;
}

/// If a node could have another one open a stream on its behalf, it would speak in that node's name.
#[tokio::test(flavor = "multi_thread")]
async fn no_node_speaks_for_another_by_having_its_stream_forwarded() {
    let pair = Pair::start(Way::Stream).await;
    let tls = pair.certificates.tls_client(Some("p2"), &[b"h2"]);
    let connection = dial(pair.c1.address, tls, &LiveConnections::default()).await.expect("connected");
    let origin: http::Uri = format!("https://{}", pair.c1.address).parse().expect("a URI");
    let mut request = Request::new(tokio_stream::iter([PeerFrame {
        call: 0,
        kind: Some(Kind::Hello(PeerHello::default())),
    }]));
    request.metadata_mut().insert("p2p-target-node", "p1".parse().expect("a value"));
    let refused = PeerServiceClient::with_origin(connection.channel(), origin.clone()).calls(request).await;
    assert_eq!(refused.expect_err("refused").code(), Code::PermissionDenied);
    // The same for gossip.
    let mut request = Request::new(tokio_stream::empty());
    request.metadata_mut().insert("p2p-target-node", "p1".parse().expect("a value"));
    let mut gossip =
        p2p_proto::v1::gossip_service_client::GossipServiceClient::with_origin(connection.channel(), origin);
    assert_eq!(gossip.exchange(request).await.expect_err("refused").code(), Code::PermissionDenied);
}
