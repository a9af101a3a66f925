//! The reasons for a member's state, queried from a node and followed live.

use crate::support::{Client, Cluster};
use p2p_proto::v1::{
    EventsRequest, Evidence, MemberState, WhyRequest, cluster_service_client::ClusterServiceClient,
    events_response::Event,
};
use rustix::process::Signal;
use std::time::Duration;
use tonic::{Code, Streaming, transport::Channel};

/// Far beyond any failure detection.
const TIMEOUT: Duration = Duration::from_secs(30);

fn service(client: &Client) -> ClusterServiceClient<Channel> {
    ClusterServiceClient::new(client.channel.clone())
}

/// Reads events until an event reports that `member` is in `state`.
async fn until(
    events: &mut Streaming<p2p_proto::v1::EventsResponse>,
    member: &str,
    state: MemberState,
) -> Vec<Evidence> {
    let mut received = Vec::new();
    let reached = tokio::time::timeout(TIMEOUT, async {
        while let Some(event) = events.message().await.expect("no error") {
            if let Some(Event::Evidence(evidence)) = event.event {
                let last = evidence.node_id == member && evidence.to() == state;
                received.push(evidence);
                if last {
                    return;
                }
            }
        }
        panic!("the events ended: {received:?}");
    });
    reached.await.unwrap_or_else(|_| panic!("{member} is not {} in time", state.as_str()));
    received
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_of_a_member_are_streamed_live_and_explained_afterwards() {
    let mut cluster = Cluster::start().await;
    let observer = cluster.certificates.observer(&cluster.c1).await;
    let mut following =
        service(&observer).events(EventsRequest { follow: true }).await.expect("open").into_inner();
    let history = until(&mut following, "g1", MemberState::Alive).await;
    assert!(history.iter().any(|event| event.node_id == "g1" && event.kind == "joined"), "{history:?}");

    cluster.g1.signal(Signal::KILL);
    let received = until(&mut following, "g1", MemberState::Down).await;
    let about_g1: Vec<&Evidence> = received.iter().filter(|event| event.node_id == "g1").collect();
    assert_eq!(
        (about_g1[0].from(), about_g1[0].to()),
        (MemberState::Alive, MemberState::Suspect),
        "{about_g1:?}"
    );

    observer.awaits_state("g1", MemberState::Down).await;
    let request = WhyRequest { node_id: "g1".to_owned() };
    let explanation = service(&observer).why(request).await.expect("an answer").into_inner();
    assert_eq!((explanation.state(), explanation.seen_by.as_str()), (MemberState::Down, "c1"));
    let last = explanation.evidence.last().expect("evidence");
    assert_eq!(last.to(), MemberState::Down, "{explanation:?}");
    assert!(["ran_out", "rumour"].contains(&last.kind.as_str()), "{explanation:?}");
    assert!(
        about_g1.iter().all(|event| explanation.evidence.contains(event)),
        "{explanation:?} lacks what was told: {about_g1:?}"
    );

    let unknown = service(&observer).why(WhyRequest { node_id: "g2".to_owned() }).await.expect_err("unknown");
    assert_eq!(unknown.code(), Code::NotFound, "{unknown}");
    assert_eq!(unknown.message(), "c1 knows no node g2; did you mean g1?");

    // Without `follow`, the stream ends.
    let mut history = service(&observer).events(EventsRequest::default()).await.expect("open").into_inner();
    let mut count = 0;
    while history.message().await.expect("no error").is_some() {
        count += 1;
    }
    assert!(count >= about_g1.len(), "{count}");

    // Followers do not delay a shutdown.
    cluster.c1.signal(Signal::TERM);
    let end = tokio::time::timeout(TIMEOUT, async { while let Ok(Some(_)) = following.message().await {} });
    end.await.expect("the node lets go");
    assert_eq!(cluster.c1.ends().await.code(), Some(0), "{}", cluster.c1.log());
}
