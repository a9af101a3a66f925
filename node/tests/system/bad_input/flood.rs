//! Nodes with a valid certificate that send too much, read nothing, or send nothing.

use super::{
    gossip::{Liar, framed, refused, states},
    raw::Raw,
};
use crate::support::{Binary, Certificates, Client, TIMEOUT, TestNode, endpoint, eventually, sample, within};
use p2p_identity::UnixTime;
use p2p_proto::v1::{
    Digest, GetInfoRequest, GossipFrame, MemberState, OwnerState, OwnerStates, RevocationSegment,
    RevocationSegments, StatesRequest, gossip_message::Kind, gossip_service_client::GossipServiceClient,
};
use p2p_types::Epoch;
use tokio::{net::TcpListener, sync::mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

/// How much a node's memory may grow, whatever it is sent: the buffers for messages, and what the allocator retains.
const GROWTH: u64 = 160 * 1024 * 1024;

struct Cluster {
    certificates: Certificates,
    c1: TestNode,
    w1: TestNode,
    observer: Client,
    liar: Liar,
}

/// Starts two honest nodes that see each other, and one liar.
async fn start() -> Cluster {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker", "w2:worker", "w9:worker"]);
    let c1 = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let worker = certificates.config("w1").seeds(&[&c1.address.to_string()]);
    let w1 = TestNode::start(Binary::Node, worker).await;
    let observer = certificates.observer(&c1).await;
    observer.awaits_state("w1", MemberState::Alive).await;
    let liar = Liar::new(&certificates, "w9");
    Cluster { certificates, c1, w1, observer, liar }
}

impl Cluster {
    /// Asserts that news spreads, calls get responses, and no member was declared down.
    async fn is_undisturbed(&self) {
        let seed = self.c1.address.to_string();
        let newcomer = self.certificates.config("w2").seeds(&[&seed]);
        let _newcomer = TestNode::start(Binary::Node, newcomer).await;
        for node in [&self.c1, &self.w1] {
            let client = self.certificates.observer(node).await;
            for member in ["c1", "w1", "w2"] {
                client.awaits_state(member, MemberState::Alive).await;
            }
            client.system().get_info(GetInfoRequest {}).await.expect("answered");
            assert!(!node.log().contains("to=\"down\""), "{}", node.log());
        }
    }
}

/// Sends `frame` repeatedly until the stream ends or the task is aborted.
fn flood(sender: mpsc::Sender<GossipFrame>, frame: GossipFrame) -> tokio::task::JoinHandle<()> {
    tokio::spawn(async move { while sender.send(frame.clone()).await.is_ok() {} })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_floods_is_read_more_slowly_and_the_others_do_not_notice() {
    let cluster = start().await;
    let before = cluster.c1.resident_bytes();
    // Several streams get no more throughput than one, and large frames that all need decompression take no more memory.
    let mut responses = Vec::new();
    let mut floods = Vec::new();
    let filler = OwnerState { signature: vec![0; 3 * 1024 * 1024].into(), ..OwnerState::default() };
    let message = p2p_proto::v1::GossipMessage { kind: Some(states(filler)) };
    let large = p2p_gossip::wire::seal(prost::Message::encode_to_vec(&message).into(), Some(0));
    let small = framed(Kind::Digest(Digest::default()));
    for frame in [&small, &small, &large] {
        let first = vec![cluster.liar.hello()];
        let (sender, stream) = cluster.liar.gossip(&cluster.c1, first).await.expect("a stream");
        responses.push(stream);
        floods.push(flood(sender, frame.clone()));
    }
    cluster.observer.awaits_sample("p2p_gossip_slowed_frames_total", 20.0).await;
    cluster.is_undisturbed().await;
    let grown = cluster.c1.resident_bytes().saturating_sub(before);
    assert!(grown < GROWTH, "{} MiB more", grown / 1024 / 1024);
    for flood in floods {
        flood.abort();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_calls_take_no_more_memory_than_the_bytes_sent() {
    const CALLS: usize = 200;
    let cluster = start().await;
    let before = cluster.c1.resident_bytes();
    // A few kilobytes that decompress to 3 MiB.
    let filler = RevocationSegment { body: vec![0; 3 * 1024 * 1024].into(), ..RevocationSegment::default() };
    let message = Kind::Revocations(RevocationSegments { segments: vec![filler] });
    let frame = p2p_gossip::wire::seal(framed(message).payload, Some(0));
    let client = cluster.liar.client(&cluster.c1).await;
    let call = |_| {
        let (mut client, frame) = (client.clone(), frame.clone());
        tokio::spawn(async move { client.enforce(frame).await })
    };
    let calls: Vec<_> = (0..CALLS).map(call).collect();
    cluster.observer.awaits_sample("p2p_gossip_slowed_frames_total", (CALLS - 20) as f64).await;
    cluster.is_undisturbed().await;
    let grown = cluster.c1.resident_bytes().saturating_sub(before);
    assert!(grown < GROWTH, "{} MiB more", grown / 1024 / 1024);
    calls.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_records_without_end_are_looked_at_for_a_while_only() {
    let cluster = start().await;
    // Later than any epoch that c1 has signed.
    let now = UnixTime::now().as_secs() * 1_000 + 60_000;
    let (sender, _responses) =
        cluster.liar.gossip(&cluster.c1, vec![cluster.liar.hello()]).await.expect("a stream");
    for batch in 0..30 {
        let forged = (0..32).map(|number| cluster.liar.state_at("c1", Epoch(now + batch * 32 + number)));
        let forged = Kind::States(OwnerStates { states: forged.collect(), ..OwnerStates::default() });
        sender.send(framed(forged)).await.expect("sent");
    }
    cluster.observer.awaits_sample(&refused("flood"), 1.0).await;
    // The admitted calls may still wait for their check.
    let looked_at = async || sample(&cluster.observer.metrics().await, &refused("owner")).expect("a count");
    eventually("the checks", async || match looked_at().await {
        500.0.. => Ok(()),
        fewer => Err(format!("{fewer} of 960")),
    })
    .await;
    cluster.is_undisturbed().await;
    assert!(looked_at().await < 900.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_never_reads_is_cut_off() {
    let mut cluster = start().await;
    let before = cluster.c1.resident_bytes();
    // With a window that does not grow.
    let (ca, liar) = (cluster.certificates.read("ca_cert.pem"), cluster.certificates.pair("w9"));
    let channel =
        endpoint(cluster.c1.address, &ca, Some(&liar)).initial_stream_window_size(65_535).connect_lazy();
    let (sender, frames) = mpsc::channel(16);
    sender.send(framed(cluster.liar.hello())).await.expect("room");
    let responses =
        GossipServiceClient::new(channel).exchange(ReceiverStream::new(frames)).await.expect("a stream");
    let question = Kind::StatesRequest(StatesRequest { owners: vec!["c1".to_owned(), "w1".to_owned()] });
    let flood = flood(sender, framed(question));
    cluster.observer.awaits_sample(&refused("stalled"), 1.0).await;
    cluster.c1.logs("the peer has stopped reading gossip").await;
    flood.await.expect("the connection is closed, so nothing more can be sent");
    let grown = cluster.c1.resident_bytes().saturating_sub(before);
    assert!(grown < GROWTH, "{} MiB more", grown / 1024 / 1024);
    cluster.is_undisturbed().await;
    drop(responses);
}

#[tokio::test(flavor = "multi_thread")]
async fn endless_health_checks_are_ended_and_do_not_block_gossip() {
    const CALLS: usize = 20_000;
    const BUFFERED_CALLS: usize = 1_024;
    let cluster = start().await;
    // The request message never arrives, and the timeout is practically infinite: a field whose name is not in HPACK's
    // table.
    let timeout = [&[0_u8, 12][..], b"grpc-timeout", &[9], b"99999999H"].concat();
    let (path, address) = ("/grpc.health.v1.Health/Check", cluster.c1.address);
    let mut raw = Raw::connect_as(Some("w9"), &cluster.certificates, address, path, &timeout).await;
    let over = "p2p_calls_refused_total{limit=\"vital\"}";
    for sent in (500..=CALLS).step_by(500) {
        let frames: Vec<u8> = (0..500).flat_map(|_| raw.begin().1).collect();
        raw.send(&frames).await.expect("the connection goes on");
        // At the node's pace: on a busy machine, a backlog of thousands of calls outlasts a suspicion.
        cluster.observer.awaits_sample(over, sent.saturating_sub(BUFFERED_CALLS) as f64).await;
    }
    cluster.liar.gossip(&cluster.c1, vec![cluster.liar.hello()]).await.expect("the same node's gossip");
    cluster.is_undisturbed().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_peers_time_out_soon() {
    let cluster = start().await;
    // A peer that opens a stream and does not identify itself.
    let status = cluster.liar.gossip(&cluster.c1, Vec::new()).await.expect_err("no hello");
    assert_eq!((status.code(), status.message()), (Code::DeadlineExceeded, "w9 sent no hello within 5s"));
    cluster.observer.awaits_sample(&refused("hello"), 1.0).await;
    // A peer that accepts connections and never responds, listed as the first seed, before a working seed.
    let silent = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = silent.local_addr().expect("an address").to_string();
    let config = cluster.certificates.config("w2").seeds(&[&address, &cluster.c1.address.to_string()]);
    let mut node = TestNode::start(Binary::Node, config).await;
    let line = node.logs("coordinator address not reached").await;
    assert!(line.contains("did not answer within 5s"), "{line}");
    let client = cluster.certificates.observer(&node).await;
    client.awaits_state("w1", MemberState::Alive).await;
    // TCP has connected, so the handshake has outlived its round.
    within(p2p_peer::CONNECTED_TIMEOUT + TIMEOUT, "the dial to be counted", async || {
        let counted = sample(&client.metrics().await, "p2p_peer_dials_total{result=\"timeout\"}");
        counted.filter(|count| *count >= 1.0).map(drop).ok_or_else(|| format!("it is {counted:?}"))
    })
    .await;
}
