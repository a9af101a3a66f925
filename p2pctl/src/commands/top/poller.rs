//! Polls the cluster and sends updates. Every call has the deadline of `--timeout`, except the stream of events.

use super::model::{Query, Update};
use crate::{error::Failure, session::Session};
use p2p_client::{CallError, Connection, Events};
use p2p_proto::v1::{
    BroadcastRequest, BroadcastResponse, GetMetricsResponse, broadcast_request, broadcast_response,
    events_response::Event,
};
use prost_reflect::prost::Message as _;
use std::time::{Duration, Instant};
use tokio::{
    sync::mpsc,
    time::{MissedTickBehavior, interval, sleep},
};

/// Polls the connected node, and turns its responses into updates.
pub(super) struct Poller {
    connection: Connection,
}

impl Poller {
    /// Connects and makes the first calls, so that a lack of permissions is reported at once.
    pub(super) async fn open(session: &Session<'_>) -> Result<(Self, Vec<Update>), Failure> {
        let (connection, nodes) = session.connect_to_any().await?;
        let requests = async { tokio::try_join!(connection.cluster_status(), connection.list_services()) };
        let (status, services) = session.response(requests).await?;
        let poller = Self { connection };
        let stats = poller.stats().await;
        Ok((poller, vec![Update::Status(status), Update::Members(nodes), Update::Services(services), stats]))
    }

    /// The statistics of calls, or why they are missing.
    pub(super) async fn stats(&self) -> Update {
        match self.connection.stats("").await {
            Ok(stats) => Update::Stats(stats),
            Err(error) => Update::QueryError(Query::Stats, Some(format!("no statistics of calls: {error}"))),
        }
    }

    /// Like the other `follow_*` methods, returns only when the receiver of `updates` is dropped, and then returns `None`.
    async fn follow_stats(&self, period: Duration, updates: &mpsc::Sender<Update>) -> Option<!> {
        loop {
            // Half the usual rate is enough: the statistics cover a minute, and all requests of a client share a rate limit.
            sleep(2 * period).await;
            updates.send(self.stats().await).await.ok()?;
        }
    }

    /// Polls until the receiver of `updates` is dropped.
    pub(super) async fn follow(&self, period: Duration, updates: &mpsc::Sender<Update>) {
        tokio::select! {
            _closed = self.follow_cluster(period, updates) => {}
            _closed = self.follow_stats(period, updates) => {}
            _closed = self.follow_nodes(period, updates) => {}
            _closed = self.follow_events(period, updates) => {}
        }
    }

    async fn follow_cluster(&self, period: Duration, updates: &mpsc::Sender<Update>) -> Option<!> {
        let mut ticks = ticks(period);
        let mut wants_status = false;
        loop {
            ticks.tick().await;
            // Status and services take turns, because they change little and all calls of a client share a rate limit.
            wants_status = !wants_status;
            let query_error = match self.cluster(wants_status).await {
                Ok(responses) => {
                    for response in responses {
                        updates.send(response).await.ok()?;
                    }
                    None
                }
                Err(error) => Some(error.to_string()),
            };
            updates.send(Update::QueryError(Query::Cluster, query_error)).await.ok()?;
        }
    }

    async fn follow_nodes(&self, period: Duration, updates: &mpsc::Sender<Update>) -> Option<!> {
        let mut ticks = ticks(period);
        loop {
            ticks.tick().await;
            let query_error = self.nodes(updates).await.err().map(|error| error.to_string());
            updates.send(Update::QueryError(Query::Nodes, query_error)).await.ok()?;
        }
    }

    async fn follow_events(&self, retry_delay: Duration, updates: &mpsc::Sender<Update>) -> Option<!> {
        let follow = true;
        loop {
            let reason = match self.connection.events(follow).await {
                Ok(events) => follow_stream(events, updates).await?,
                Err(error) => error.to_string(),
            };
            updates.send(Update::QueryError(Query::Events, Some(reason))).await.ok()?;
            sleep(retry_delay).await;
        }
    }

    /// The members as the connected node sees them, and either the status of the cluster or its services.
    pub(super) async fn cluster(&self, wants_status: bool) -> Result<[Update; 2], CallError> {
        let connection = &self.connection;
        let other = async {
            if wants_status {
                connection.cluster_status().await.map(Update::Status)
            } else {
                connection.list_services().await.map(Update::Services)
            }
        };
        let (nodes, other) = tokio::try_join!(connection.list_nodes(), other)?;
        Ok([Update::Members(nodes), other])
    }

    /// Queries the metrics of all nodes with one broadcast. The rate limit counts that as one call, and only the connected node
    /// must be reachable.
    pub(super) async fn nodes(&self, updates: &mpsc::Sender<Update>) -> Result<(), CallError> {
        let request = BroadcastRequest {
            method: "p2p.v1.SystemService/GetMetrics".to_owned(),
            payload: Some(broadcast_request::Payload::Binary(Default::default())),
            ..BroadcastRequest::default()
        };
        let mut responses = self.connection.broadcast(request).await?;
        while let Some(response) = responses.next().await? {
            if updates.send(node_update(response)).await.is_err() {
                break;
            }
        }
        Ok(())
    }

    /// The events that the node has retained, oldest first.
    pub(super) async fn past_events(&self) -> Result<Vec<Update>, CallError> {
        let follow = false;
        let mut events = self.connection.events(follow).await?;
        let mut past_events = Vec::new();
        while let Some(event) = events.next().await? {
            past_events.extend(event.event.map(event_update));
        }
        Ok(past_events)
    }
}

/// Forwards events and returns why the stream ended; `None` if the receiver of `updates` was dropped.
async fn follow_stream(mut events: Events, updates: &mpsc::Sender<Update>) -> Option<String> {
    updates.send(Update::EventsRestarted).await.ok()?;
    updates.send(Update::QueryError(Query::Events, None)).await.ok()?;
    loop {
        match events.next().await {
            Ok(Some(event)) => {
                // Skip event types of newer releases.
                let Some(event) = event.event else { continue };
                updates.send(event_update(event)).await.ok()?;
            }
            Ok(None) => return Some("the node has stopped".to_owned()),
            Err(error) => return Some(error.to_string()),
        }
    }
}

fn ticks(period: Duration) -> tokio::time::Interval {
    let mut ticks = interval(period);
    // Do not make up for missed ticks: a slow cluster would get more calls.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

fn event_update(event: Event) -> Update {
    match event {
        Event::Evidence(evidence) => Update::Event(evidence),
        Event::ActiveInstance(change) => Update::Active(change),
        Event::Missed(missed) => Update::Missed(missed),
    }
}

fn node_update(response: BroadcastResponse) -> Update {
    let reply = match response.result {
        Some(broadcast_response::Result::Binary(message)) => {
            GetMetricsResponse::decode(message).map(Box::new).map_err(|error| error.to_string())
        }
        Some(broadcast_response::Result::Error(error)) => Err(error.message),
        Some(broadcast_response::Result::Json(_)) | None => {
            Err("the response has an unexpected format".to_owned())
        }
    };
    Update::Node { node: response.node, at: Instant::now(), response: reply }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::v1::CallError as NodeError;

    #[test]
    fn a_failed_or_invalid_response_becomes_an_error_of_the_node() {
        let update = |result| {
            let response =
                BroadcastResponse { node: "w1".to_owned(), result, ..BroadcastResponse::default() };
            let Update::Node { node, response: reply, .. } = node_update(response) else {
                panic!("of a node")
            };
            (node, reply.map(|metrics| metrics.uptime_seconds))
        };
        let metrics = GetMetricsResponse { uptime_seconds: 7, ..GetMetricsResponse::default() };
        let metrics = broadcast_response::Result::Binary(metrics.encode_to_vec().into());
        assert_eq!(update(Some(metrics)), ("w1".to_owned(), Ok(7)));
        let error = NodeError { message: "it refuses".to_owned(), ..NodeError::default() };
        let refused = update(Some(broadcast_response::Result::Error(error))).1;
        assert_eq!(refused, Err("it refuses".to_owned()));
        let nonsense = broadcast_response::Result::Binary(vec![0xff].into());
        assert!(update(Some(nonsense)).1.is_err() && update(None).1.is_err());
    }
}
