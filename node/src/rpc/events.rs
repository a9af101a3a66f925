//! What this node has observed: the evidence for and against one member, or the events of all members and active instances.

use super::{active_log::ActiveLog, cluster::timestamp_ms};
use crate::local_node::LocalNode;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use p2p_gossip::engine;
use p2p_proto::{
    Timestamp,
    v1::{
        ActiveInstanceChange, EventsResponse, Evidence, MemberState, NodeInfo, WhyResponse,
        events_response::Event,
    },
};
use p2p_proxy::registry::Registry;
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

/// Where a node's events come from: gossip has those of members, and the log those of active instances.
#[derive(Debug)]
pub(crate) struct EventSources {
    pub local: LocalNode,
    pub registry: Arc<Registry>,
    pub active_log: Arc<ActiveLog>,
}

/// The events to come.
struct Upcoming {
    evidence: Receiver<Arc<engine::Evidence>>,
    changes: Receiver<ActiveInstanceChange>,
}

impl EventSources {
    /// The events that this node retains, oldest first.
    ///
    /// # Errors
    ///
    /// If the node is shutting down.
    pub(crate) async fn retained(&self) -> Result<Vec<Event>, Fault> {
        let (past, _upcoming) = self.watch().await?;
        Ok(past)
    }

    /// The events that this node retains and, with `follow`, new events until the caller disconnects or the node stops.
    pub(super) async fn stream(&self, shutdown: &ShutdownWatch, follow: bool) -> Result<Events, Fault> {
        let (past, upcoming) = self.watch().await?;
        let past = stream::iter(past).map(response_of);
        if !follow {
            return Ok(past.map(Ok).boxed());
        }
        let stopped = stream::once(async { Err(shutdown_fault().to_status()) });
        Ok(past.chain(follow_events(upcoming, shutdown.clone())).map(Ok).chain(stopped).boxed())
    }

    async fn watch(&self) -> Result<(Vec<Event>, Upcoming), Fault> {
        let (past_evidence, evidence) = self.local.gossip.watch().await.ok_or_else(shutdown_fault)?;
        let (past_changes, changes) = self.active_log.watch(&self.registry, &self.local.view());
        Ok((merge(&past_evidence, past_changes), Upcoming { evidence, changes }))
    }
}

/// Merges two lists by time. Each keeps its own order, even if the clock has stepped back.
fn merge(evidence: &[Arc<engine::Evidence>], changes: Vec<ActiveInstanceChange>) -> Vec<Event> {
    let sort_key = |at: Option<Timestamp>| at.map(|at| (at.seconds, at.nanos));
    let mut changes = changes.into_iter().peekable();
    let mut events = Vec::new();
    for entry in evidence {
        let message = to_message(entry);
        while let Some(change) = changes.next_if(|change| sort_key(change.at) < sort_key(message.at)) {
            events.push(Event::ActiveInstance(change));
        }
        events.push(Event::Evidence(message));
    }
    events.extend(changes.map(Event::ActiveInstance));
    events
}

fn shutdown_fault() -> Fault {
    Fault::new(Reason::ShuttingDown, "this node is shutting down")
}

/// The events to come, until gossip ends or the node drains.
fn follow_events(upcoming: Upcoming, shutdown: ShutdownWatch) -> impl stream::Stream<Item = EventsResponse> {
    stream::unfold((upcoming, shutdown), |(mut upcoming, mut shutdown)| async move {
        let event = tokio::select! {
            // A member's failure comes before the change that it causes.
            biased;
            () = shutdown.reached(Phase::Draining) => return None,
            next = next(&mut upcoming.evidence, |evidence| event_of(&evidence)) => next?,
            next = next(&mut upcoming.changes, Event::ActiveInstance) => next?,
        };
        Some((response_of(event), (upcoming, shutdown)))
    })
}

/// The next event or, after a gap, how many were missed. `None` once its source has ended.
async fn next<T: Clone>(upcoming: &mut Receiver<T>, to_event: fn(T) -> Event) -> Option<Event> {
    match upcoming.recv().await {
        Ok(received) => Some(to_event(received)),
        Err(RecvError::Lagged(missed)) => Some(Event::Missed(missed)),
        Err(RecvError::Closed) => None,
    }
}

fn response_of(event: Event) -> EventsResponse {
    EventsResponse { event: Some(event) }
}

fn event_of(evidence: &engine::Evidence) -> Event {
    Event::Evidence(to_message(evidence))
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

    fn change(unix_ms: u64) -> ActiveInstanceChange {
        ActiveInstanceChange { at: Some(timestamp_ms(unix_ms)), ..ActiveInstanceChange::default() }
    }

    #[test]
    fn a_change_follows_the_evidence_of_its_time() {
        let merged = merge(&[evidence(2), evidence(4)], vec![change(1), change(2), change(5)]);
        let member = |at| event_of(&evidence(at));
        let active = |at| Event::ActiveInstance(change(at));
        assert_eq!(merged, [active(1), member(2), active(2), member(4), active(5)]);
    }

    #[tokio::test]
    async fn a_slow_reader_gets_the_number_of_missed_events() {
        let sender = broadcast::Sender::new(4);
        let mut upcoming = sender.subscribe();
        for at in 0..10 {
            sender.send(change(at)).expect("one reads");
        }
        let to_event = Event::ActiveInstance;
        assert_eq!(next(&mut upcoming, to_event).await, Some(Event::Missed(6)));
        drop(sender);
        for at in 6..10 {
            assert_eq!(next(&mut upcoming, to_event).await, Some(to_event(change(at))));
        }
        assert_eq!(next(&mut upcoming, to_event).await, None);
    }

    #[tokio::test]
    async fn the_stream_of_events_ends_when_the_node_stops() {
        let members = broadcast::Sender::new(4);
        let changes = broadcast::Sender::new(4);
        let upcoming = Upcoming { evidence: members.subscribe(), changes: changes.subscribe() };
        let (shutdown, watch) = p2p_transport::shutdown::Shutdown::new();
        let mut following = std::pin::pin!(follow_events(upcoming, watch));
        members.send(evidence(1)).expect("one reads");
        changes.send(change(2)).expect("one reads");
        assert_eq!(following.next().await, Some(response_of(event_of(&evidence(1)))));
        assert_eq!(following.next().await, Some(response_of(Event::ActiveInstance(change(2)))));
        shutdown.advance(Phase::Draining);
        assert_eq!(following.next().await, None);
    }
}
