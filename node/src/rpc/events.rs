//! Evidence for and against members, as this node has observed it: for one member, or as a stream.

use super::cluster::timestamp_ms;
use crate::local_node::LocalNode;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use p2p_cluster::gossip::Gossip;
use p2p_gossip::engine;
use p2p_proto::v1::{EventsResponse, Evidence, MemberState, NodeInfo, WhyResponse, events_response::Event};
use p2p_transport::{
    error::{Fault, Reason},
    shutdown::{Phase, ShutdownWatch},
};
use p2p_types::{NodeId, suggest};
use std::sync::Arc;
use tokio::sync::broadcast::{Receiver, error::RecvError};
use tonic::Status;

/// The response of `Events`.
pub(super) type Events = BoxStream<'static, Result<EventsResponse, Status>>;

/// Why this node considers a member to be in its current state.
pub(super) async fn why(local: &LocalNode, name: &str) -> Result<WhyResponse, Fault> {
    let node: NodeId = name.parse().map_err(|error| {
        Fault::new(Reason::InvalidArgument, format!("{name:?} is not a node id: {error}"))
    })?;
    if let Some(missing) =
        super::cluster::missing(&local.gossip).into_iter().find(|member| member.node_id == name)
    {
        return Ok(why_missing(&local.id, missing));
    }
    let evidence = local.gossip.evidence(node.clone()).await;
    let view = local.view();
    let member = view.members.get(&node);
    let (state, since) = if let Some(member) = member {
        (member.state, member.since_unix_ms)
    } else if let Some(newest) = evidence.last() {
        // Failure detection may know a node whose records have not arrived.
        (newest.to, newest.unix_ms)
    } else {
        let known = view.members.keys().map(NodeId::as_str);
        let fault = Fault::new(Reason::NotFound, format!("{} knows no node {name}", local.id));
        return Err(fault.suggesting(suggest::nearest(name, known)));
    };
    Ok(WhyResponse {
        node_id: node.to_string(),
        state: state.into(),
        since: Some(timestamp_ms(since)),
        evicted: member.is_some_and(|member| member.evicted),
        outbound_only: member.is_some_and(|member| member.records.node.outbound_only),
        via: member.map(|member| super::cluster::via(&local.gossip, &node, member)).unwrap_or_default(),
        local_address: member
            .map(|member| super::cluster::local_address(&local.gossip, &node, member))
            .unwrap_or_default(),
        seen_by: local.id.to_string(),
        evidence: evidence.iter().map(|evidence| to_message(evidence)).collect(),
    })
}

/// The response for an expected member of which this node has no records.
fn why_missing(
    here: &NodeId,
    NodeInfo { node_id, state, last_change, outbound_only, .. }: NodeInfo,
) -> WhyResponse {
    let reason = if state == i32::from(MemberState::Left) {
        "it has stopped in order, and has not been heard of since"
    } else {
        "it was a member before this node's start, or is down for over a day, and has not been heard of since"
    };
    let evidence = vec![Evidence {
        at: last_change,
        node_id: node_id.clone(),
        to: state,
        kind: "absent".to_owned(),
        reason: reason.to_owned(),
        ..Evidence::default()
    }];
    let seen_by = here.to_string();
    WhyResponse {
        node_id,
        state,
        since: last_change,
        outbound_only,
        seen_by,
        evidence,
        ..WhyResponse::default()
    }
}

/// The events of members that this node retains, oldest first.
///
/// # Errors
///
/// If the node is shutting down.
pub(crate) async fn retained(gossip: &Gossip) -> Result<Vec<Evidence>, Fault> {
    let (past, _upcoming) = gossip.watch().await.ok_or_else(shutdown_fault)?;
    Ok(past.iter().map(|evidence| to_message(evidence)).collect())
}

fn shutdown_fault() -> Fault {
    Fault::new(Reason::ShuttingDown, "this node is shutting down")
}

/// The events that this node retains and, with `follow`, new events until the caller disconnects or the node stops.
pub(super) async fn events(gossip: &Gossip, shutdown: &ShutdownWatch, follow: bool) -> Result<Events, Fault> {
    let (past, upcoming) = gossip.watch().await.ok_or_else(shutdown_fault)?;
    let past = stream::iter(past).map(|evidence| event_of(&evidence));
    if !follow {
        return Ok(past.map(Ok).boxed());
    }
    let stopped = stream::once(async { Err(shutdown_fault().to_status()) });
    Ok(past.chain(follow_events(upcoming, shutdown.clone())).map(Ok).chain(stopped).boxed())
}

/// The events to come, until gossip ends or the node drains.
fn follow_events(
    upcoming: Receiver<Arc<engine::Evidence>>,
    shutdown: ShutdownWatch,
) -> impl stream::Stream<Item = EventsResponse> {
    stream::unfold((upcoming, shutdown), |(mut upcoming, mut shutdown)| async move {
        let event = tokio::select! {
            next = next(&mut upcoming) => next?,
            () = shutdown.reached(Phase::Draining) => return None,
        };
        Some((event, (upcoming, shutdown)))
    })
}

/// The next event or, after a gap, how many were missed. `None` once gossip has ended.
async fn next(upcoming: &mut Receiver<Arc<engine::Evidence>>) -> Option<EventsResponse> {
    match upcoming.recv().await {
        Ok(evidence) => Some(event_of(&evidence)),
        Err(RecvError::Lagged(missed)) => Some(EventsResponse { event: Some(Event::Missed(missed)) }),
        Err(RecvError::Closed) => None,
    }
}

fn event_of(evidence: &engine::Evidence) -> EventsResponse {
    EventsResponse { event: Some(Event::Evidence(to_message(evidence))) }
}

fn to_message(evidence: &engine::Evidence) -> Evidence {
    let reason = match (evidence.from, evidence.to) {
        (Some(MemberState::Down), MemberState::Left) => {
            "an admin ran `p2pctl cluster forget`, or the news of its shutdown came late".to_owned()
        }
        _ => evidence.reason.to_string(),
    };
    Evidence {
        at: Some(timestamp_ms(evidence.unix_ms)),
        node_id: evidence.node.to_string(),
        from: evidence.from.unwrap_or(MemberState::Unspecified).into(),
        to: evidence.to.into(),
        kind: evidence.reason.as_str().to_owned(),
        reason,
        by: evidence.reason.reporter().map(ToString::to_string).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::broadcast;

    fn evidence(unix_ms: u64) -> Arc<engine::Evidence> {
        Arc::new(engine::Evidence {
            unix_ms,
            node: "w1".parse().expect("a node id"),
            from: Some(MemberState::Alive),
            to: MemberState::Suspect,
            reason: p2p_gossip::membership::Reason::Rumour { reporter: "w2".parse().expect("a node id") },
        })
    }

    #[tokio::test]
    async fn a_slow_reader_gets_the_number_of_missed_events() {
        let sender = broadcast::Sender::new(4);
        let mut upcoming = sender.subscribe();
        for at in 0..10 {
            sender.send(evidence(at)).expect("one reads");
        }
        let missed = next(&mut upcoming).await.expect("an event").event;
        assert_eq!(missed, Some(Event::Missed(6)));
        let first = next(&mut upcoming).await.expect("an event");
        assert_eq!(first, event_of(&evidence(6)));
        drop(sender);
        for _ in 7..10 {
            assert!(next(&mut upcoming).await.is_some());
        }
        assert_eq!(next(&mut upcoming).await, None);
    }

    #[tokio::test]
    async fn the_stream_of_events_ends_when_the_node_stops() {
        let sender = broadcast::Sender::new(4);
        let (shutdown, watch) = p2p_transport::shutdown::Shutdown::new();
        let mut following = std::pin::pin!(follow_events(sender.subscribe(), watch));
        sender.send(evidence(1)).expect("one reads");
        assert_eq!(following.next().await, Some(event_of(&evidence(1))));
        shutdown.advance(Phase::Draining);
        assert_eq!(following.next().await, None);
    }
}
