//! Clients that endlessly open calls and reset them ("rapid reset", CVE-2023-44487). The frames are made by hand, because
//! libraries do not send a call that is cancelled at once.

use super::raw::{DATA, END_STREAM, ENHANCE_YOUR_CALM, Raw, WINDOW_UPDATE, field, frame};
use crate::support::{Binary, Certificates, TIMEOUT, TestNode, eventually};
use std::assert_matches;

/// A frame type and an error code (RFC 9113 § 6.4, § 7).
const RST_STREAM: u8 = 3;
const CANCEL: u32 = 8;

/// The frames of a call that is cancelled right after it was opened, with or without a request message.
fn begin_and_take_back(raw: &mut Raw, whole: bool) -> Vec<u8> {
    let (stream, opening) = raw.begin();
    let request = if whole { frame(DATA, END_STREAM, stream, &[0; 5]) } else { Vec::new() };
    [opening, request, frame(RST_STREAM, 0, stream, &CANCEL.to_be_bytes())].concat()
}

/// Starts a node with a greeter, and issues a token for it whose subject is not rate-limited.
async fn start() -> (Certificates, TestNode, String) {
    let certificates = Certificates::new(&["g1:coordinator"]);
    let node =
        TestNode::start(Binary::Greeter, certificates.config("g1").set("coordinator_mode", "true")).await;
    let token = certificates.client(&node, "admin").await.issue("somebody", &["demo.*"]).await;
    (certificates, node, token.expect("issued"))
}

fn bearer(token: &str) -> Vec<u8> {
    field(23, &format!("Bearer {token}"))
}

const HELLO: &str = "/demo.v1.Greeter/SayHello";
const ENDED: &str = "p2p_connections_ended_total{reason=\"resets\"}";

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_are_taken_back_without_end_cost_their_connection_and_nobody_else() {
    let (certificates, node, token) = start().await;
    let (admin, observer) = (certificates.client(&node, "admin").await, certificates.observer(&node).await);
    let mut raw = Raw::connect(&certificates, node.address, HELLO, &bearer(&token)).await;
    let mut started = 0;
    // Below the frame limits of the libraries, but enough that the last calls of a round wait for the node.
    loop {
        let frames: Vec<u8> = (0..100).flat_map(|nth| begin_and_take_back(&mut raw, nth % 2 == 0)).collect();
        if raw.send(&frames).await.is_err() {
            break;
        }
        started += 100;
        assert!(started < 20_000, "it is never cut off");
        if started % 500 == 0 {
            admin.hello("you").await.expect("greeted");
        }
    }
    assert!(started >= 1000, "cut off after {started} calls");
    observer.awaits_sample(ENDED, 1.0).await;
    // The cancelled calls are gone, and the same client may connect again.
    eventually("no call under way", async || {
        let metrics = observer.metrics().await;
        match crate::support::sample(&metrics, "p2p_calls_under_way") {
            // The request for the metrics is not counted: metrics are exempt from the limit.
            Some(0.0) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let mut again = Raw::connect(&certificates, node.address, HELLO, &bearer(&token)).await;
    let frames = begin_and_take_back(&mut again, false);
    assert_eq!(again.send(&frames).await, Ok(()));
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_are_taken_back_before_they_are_looked_at_end_their_connection_at_once() {
    let (certificates, node, token) = start().await;
    let observer = certificates.observer(&node).await;
    let mut raw = Raw::connect(&certificates, node.address, HELLO, &bearer(&token)).await;
    let frames: Vec<u8> = (0..10_000).flat_map(|_| begin_and_take_back(&mut raw, false)).collect();
    let reason = tokio::time::timeout(TIMEOUT, raw.send(&frames)).await.expect("closed");
    // If the connection was reset, the error code may be lost.
    assert_matches!(reason, Err(None | Some(ENHANCE_YOUR_CALM)));
    observer.awaits_sample(ENDED, 1.0).await;
    certificates.client(&node, "admin").await.hello("you").await.expect("greeted");
}

/// What a node reads after a stall of the link, in which every call of the client has timed out.
#[tokio::test(flavor = "multi_thread")]
async fn as_many_calls_as_a_client_may_have_can_time_out_together() {
    let (certificates, node, token) = start().await;
    let mut raw = Raw::connect(&certificates, node.address, HELLO, &bearer(&token)).await;
    for whole in [true, false] {
        let frames: Vec<u8> = (0..1000).flat_map(|_| begin_and_take_back(&mut raw, whole)).collect();
        assert_eq!(raw.send(&frames).await, Ok(()));
        assert_eq!(raw.send(&[]).await, Ok(()));
    }
}

/// A client replaces calls that have timed out, so a longer stall holds more calls than the client may have at once.
#[tokio::test(flavor = "multi_thread")]
async fn three_rounds_of_timed_out_calls_can_arrive_together() {
    let (certificates, node, _token) = start().await;
    // Without a token, the frames are small enough for the node to read them all before it takes the first call.
    let mut raw = Raw::connect(&certificates, node.address, HELLO, b"").await;
    let frames: Vec<u8> = (0..3000).flat_map(|_| begin_and_take_back(&mut raw, false)).collect();
    assert_eq!(raw.send(&frames).await, Ok(()));
    assert_eq!(raw.send(&[]).await, Ok(()));
}

/// The frames of a call that the node itself has to reset: a window beyond 2^31-1 is a stream error (RFC 9113 § 6.9.1).
fn begin_and_break(raw: &mut Raw) -> Vec<u8> {
    let (stream, opening) = raw.begin();
    [opening, frame(WINDOW_UPDATE, 0, stream, &0x7fff_ffff_u32.to_be_bytes())].concat()
}

/// "MadeYouReset" (CVE-2025-8671): the client provokes the node into resetting the calls.
#[tokio::test(flavor = "multi_thread")]
async fn resets_that_a_client_provokes_count_towards_the_same_limit() {
    let (certificates, node, token) = start().await;
    let observer = certificates.observer(&node).await;
    let mut raw = Raw::connect(&certificates, node.address, HELLO, &bearer(&token)).await;
    let mut started = 0;
    loop {
        let frames = begin_and_break(&mut raw);
        if raw.send(&frames).await.is_err() {
            break;
        }
        started += 1;
        assert!(started < 20_000, "it is never cut off");
    }
    assert!(started >= 1000, "cut off after {started} calls");
    observer.awaits_sample(ENDED, 1.0).await;
    certificates.client(&node, "admin").await.hello("you").await.expect("greeted");
}

/// A node cancels calls on behalf of its clients, and everybody's calls share its connection.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_may_take_back_as_many_calls_as_it_likes() {
    let (certificates, node, _token) = start().await;
    let _observer = certificates.observer(&node).await;
    let mut raw = Raw::connect_as(Some("observer"), &certificates, node.address, HELLO, b"").await;
    let taken_back: Vec<u8> = (0..2_000).flat_map(|_| begin_and_take_back(&mut raw, false)).collect();
    assert_eq!(raw.send(&taken_back).await, Ok(()));
    let broken: Vec<u8> = (0..2_000).flat_map(|_| begin_and_break(&mut raw)).collect();
    assert_eq!(raw.send(&broken).await, Ok(()));
}
