//! Compressed frames, from a node with a valid certificate, that lie about their content.

use super::gossip::{Liar, framed, refused, states};
use crate::support::{Binary, Certificates, TestNode, eventually, sample};
use bytes::Bytes;
use p2p_gossip::wire::{FEATURE_LZ4_HISTORY, History, MAX_FRAME, open, seal};
use p2p_proto::v1::{
    GossipFrame, GossipMessage, MemberState, OwnerState, OwnerStates, StatesRequest, gossip_message::Kind,
};
use prost::Message as _;
use tokio::sync::mpsc::Sender;
use tonic::Streaming;

/// A frame that contains `block` and declares `declared_length` as its uncompressed length.
fn compressed(block: Vec<u8>, declared_length: usize) -> GossipFrame {
    let uncompressed_length = u32::try_from(declared_length).expect("small");
    GossipFrame { payload: Bytes::new(), lz4: block.into(), uncompressed_length }
}

/// An LZ4 block that expands to a little more than 255 bytes for each byte of `length`.
fn bomb(length: usize) -> Vec<u8> {
    // One literal and a very long match at offset 1, then the five literals that must end a block.
    [&b"\x1fa\x01\x00"[..], &vec![255; length], b"\x00\x50bytes"].concat()
}

/// Two million empty states, which compress to 16 KiB.
fn nothings() -> Vec<u8> {
    let states = vec![OwnerState::default(); MAX_FRAME / 2 - 8];
    GossipMessage { kind: Some(Kind::States(OwnerStates { states, ..OwnerStates::default() })) }
        .encode_to_vec()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bomb_or_a_lying_length_ends_the_stream_and_nothing_else() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker", "w9:worker"]);
    let mut node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let worker = certificates.config("w1").seeds(&[&node.address.to_string()]);
    let worker = TestNode::start(Binary::Node, worker).await;
    let observer = certificates.observer(&node).await;
    observer.awaits_state("w1", MemberState::Alive).await;
    let liar = Liar::new(&certificates, "w9");

    let hello = framed(Kind::Digest(p2p_proto::v1::Digest::default()));
    let both = GossipFrame { payload: hello.payload, ..compressed(b"\x50hello".to_vec(), 5) };
    let lies = [
        // 16 MiB in 64 KiB: declared as more than the limit for messages, then as exactly that limit.
        (compressed(bomb(65_793), 16 * 1024 * 1024), "bomb", 1.0),
        (compressed(bomb(65_793), MAX_FRAME), "length", 1.0),
        // Declared as more than so few bytes can expand to; as more than they do expand to; as less.
        (compressed(bomb(100), MAX_FRAME), "bomb", 2.0),
        (compressed(bomb(100), 26_000), "length", 2.0),
        (compressed(bomb(100), 100), "length", 3.0),
        (both, "envelope", 1.0),
        (compressed(b"\x50hell".to_vec(), 5), "lz4", 1.0),
        (compressed(b"\x10a\xff\xff\x00".to_vec(), 5), "lz4", 2.0),
        // Of the maximum size and honestly declared, but not a message.
        (seal(vec![0xff; MAX_FRAME].into(), Some(0)), "malformed", 1.0),
        // Larger than a frame may be; nobody reads it to the end.
        (GossipFrame { payload: vec![0; 2 * MAX_FRAME].into(), ..GossipFrame::default() }, "too_large", 1.0),
        // Honestly declared and a valid message, but the message takes 50 times its length in memory.
        (seal(nothings().into(), Some(0)), "bomb", 3.0),
    ];
    for (frame, reason, count) in lies {
        let (sender, mut responses) = liar.gossip(&node, vec![liar.hello()]).await.expect("a stream");
        sender.send(frame).await.expect("sent");
        observer.awaits_sample(&refused(reason), count).await;
        // The liar keeps its side open, so it is the node that ends the stream.
        while let Ok(Some(_)) = responses.message().await {}
    }
    node.logs("16777216 bytes, at most 4194304 are allowed").await;
    assert_eq!(sample(&observer.metrics().await, &refused("bomb")), Some(3.0));

    // The cluster keeps working, even with the liar once it sends valid data, in a compressed frame that nobody requested.
    let truth = liar.state_of("w9");
    let message = GossipMessage { kind: Some(states(truth.clone())) }.encode_to_vec();
    let frame = seal(message.into(), Some(0));
    assert!(!frame.lz4.is_empty());
    let (sender, _responses) = liar.gossip(&node, vec![liar.hello()]).await.expect("a stream");
    sender.send(frame).await.expect("sent");
    // Look for w9's records rather than its state: w9 responds to no probes, so it may have been declared down.
    let others = certificates.observer(&worker).await;
    for (at, observer) in [(&node, &observer), (&worker, &others)] {
        let (sender, mut responses) = liar.gossip(at, vec![liar.hello()]).await.expect("a stream");
        eventually("the records of w9", async || {
            let question = Kind::StatesRequest(StatesRequest { owners: vec!["w9".to_owned()] });
            sender.send(framed(question)).await.expect("sent");
            let frame = responses.message().await.expect("no error").expect("more");
            let message = open(frame).expect("honest");
            match GossipMessage::decode(&*message).expect("a message").kind {
                Some(Kind::States(received)) if received.states.contains(&truth) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        observer.awaits_state("w1", MemberState::Alive).await;
        observer.awaits_state("c1", MemberState::Alive).await;
    }
}

/// Opens a stream that offers a history. Returns it, and whether the node's hello agrees.
async fn offer_history(peer: &Liar, node: &TestNode) -> (Sender<GossipFrame>, Streaming<GossipFrame>, bool) {
    let Kind::Hello(mut hello) = peer.hello() else { panic!("no hello") };
    hello.features.push(FEATURE_LZ4_HISTORY.to_owned());
    let (sender, mut frames) = peer.gossip(node, vec![Kind::Hello(hello)]).await.expect("a hello");
    let first = open(frames.message().await.expect("a hello").expect("a hello")).expect("a hello");
    let Some(Kind::Hello(theirs)) = GossipMessage::decode(first).expect("a hello").kind else {
        panic!("no hello")
    };
    (sender, frames, theirs.features.iter().any(|feature| feature == FEATURE_LZ4_HISTORY))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_lies_about_its_history_loses_only_that_stream() {
    let certificates = Certificates::new(&["c1:coordinator", "w8:worker", "w9:worker"]);
    let node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let observer = certificates.observer(&node).await;
    let honest = Liar::new(&certificates, "w8");
    let message = framed(states(honest.state_of("w8"))).payload;
    let mut history = History::default();
    let [first, second] = [(); 2].map(|()| history.seal(message.clone(), Some(0)));
    let received = r#"p2p_gossip_frames_total{direction="received",kind="states",encoding="lz4"}"#;
    let (sender, _frames, agrees) = offer_history(&honest, &node).await;
    assert!(agrees);
    sender.send(first).await.unwrap();
    observer.awaits_sample(received, 1.0).await;

    // The frame refers to what only the other stream has carried.
    let (lying, mut frames, agrees) = offer_history(&Liar::new(&certificates, "w9"), &node).await;
    assert!(agrees);
    lying.send(second.clone()).await.unwrap();
    observer.awaits_sample(&refused("lz4"), 1.0).await;
    while let Ok(Some(_)) = frames.message().await {}

    sender.send(second).await.unwrap();
    observer.awaits_sample(received, 2.0).await;
    assert_eq!(sample(&observer.metrics().await, &refused("lz4")), Some(1.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_beyond_the_memory_for_histories_get_none_until_others_end() {
    let streams_max = 48;
    let names: Vec<String> = (0..=streams_max).map(|index| format!("w{index}")).collect();
    let workers: Vec<String> = names.iter().map(|name| format!("{name}:worker")).collect();
    let nodes: Vec<&str> = workers.iter().map(String::as_str).chain(["c1:coordinator"]).collect();
    let certificates = Certificates::new(&nodes);
    let node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let mut streams = Vec::new();
    for (index, name) in names.iter().enumerate() {
        let (sender, frames, agrees) = offer_history(&Liar::new(&certificates, name), &node).await;
        assert_eq!(agrees, index < streams_max, "stream {index}");
        streams.push((sender, frames));
    }
    streams.clear();
    let peer = Liar::new(&certificates, "w0");
    eventually("room for a history", async || {
        offer_history(&peer, &node).await.2.then_some(()).ok_or("none".to_owned())
    })
    .await;
}
