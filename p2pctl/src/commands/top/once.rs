//! A single snapshot, as text or structured output.

use super::{
    draw::{self, FrameContext},
    model::{EventKind, Model, Query, Update},
    poller::Poller,
    rows,
    view::View,
};
use crate::{
    commands::cluster::event::ClusterEvent,
    error::{Exit, Outcome},
    output::{Output, progress::with_progress},
    session::Session,
};
use p2p_proto::v1::{NodeInfo, ServiceInfo, Stats};
use ratatui::{buffer::Buffer, layout::Rect};
use serde::Serialize;
use std::time::Duration;
use tokio::sync::mpsc;

/// The time between the two samples that rates need.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The most events that are printed.
const EVENTS_MAX: usize = 10;

/// The structured output.
#[derive(Serialize)]
struct Snapshot<'a> {
    cluster_id: &'a str,
    seen_by: &'a str,
    problems: Vec<String>,
    /// Why some data is missing.
    trouble: Option<&'a str>,
    nodes: Vec<NodeFigures<'a>>,
    services: Vec<&'a ServiceInfo>,
    stats: Option<&'a Stats>,
    events: Vec<&'a ClusterEvent>,
}

/// A node and its metrics. Metrics that the node did not report are null.
#[derive(Serialize)]
struct NodeFigures<'a> {
    #[serde(flatten)]
    node: &'a NodeInfo,
    calls_per_second: Option<f64>,
    errors_per_second: Option<f64>,
    p50_seconds: Option<f64>,
    p99_seconds: Option<f64>,
    gossip_interval_seconds: Option<f64>,
    gossip_sent_bytes_per_second: Option<f64>,
    gossip_received_bytes_per_second: Option<f64>,
    process_cpu_ratio: Option<f64>,
    process_resident_memory_bytes: Option<u64>,
    /// Why the node did not respond.
    no_answer: Option<&'a str>,
}

/// Queries all nodes twice and prints the result.
pub(super) async fn run(
    poller: &Poller,
    initial_updates: Vec<Update>,
    mut view: View,
    context: &FrameContext,
    width: u16,
    session: &Session<'_>,
    output: &Output,
) -> Outcome {
    let mut model = Model::default();
    for update in initial_updates {
        model.update(update);
    }
    let collect = async {
        poll_nodes(poller, &mut model).await;
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        poll_nodes(poller, &mut model).await;
        // A silent node has made this take seconds, in which the members may have changed.
        if model.stats.as_ref().is_some_and(|stats| !stats.missing.is_empty()) {
            model.update(poller.stats().await);
            // `cluster` returns either the services or the status, and both are needed.
            for wants_status in [false, true] {
                for update in poller.cluster(wants_status).await? {
                    model.update(update);
                }
            }
        }
        poller.past_events().await
    };
    let past_events = with_progress("asking every node twice", collect).await;
    let past_events = past_events.map_err(|error| session.call_failure(&error))?;
    let omitted_count = past_events.len().saturating_sub(EVENTS_MAX);
    for event in past_events.into_iter().skip(omitted_count) {
        model.update(event);
    }

    let context = &FrameContext { now: super::unix_now(), ..context.clone() };
    let snapshot = snapshot(&model, &view);
    output.object("Top", &snapshot, |_| text(&model, &mut view, context, width))?;
    Ok(Exit::Success)
}

/// Queries the metrics of all nodes once, and adds them to `model` as they arrive.
async fn poll_nodes(poller: &Poller, model: &mut Model) {
    let (sender, mut updates) = mpsc::channel(1);
    let send_updates = async {
        let result = poller.nodes(&sender).await;
        // Ends the loop below.
        drop(sender);
        result
    };
    let apply_updates = async {
        while let Some(update) = updates.recv().await {
            model.update(update);
        }
    };
    let (result, ()) = tokio::join!(send_updates, apply_updates);
    model.update(Update::QueryError(Query::Nodes, result.err().map(|error| error.to_string())));
}

fn text(model: &Model, view: &mut View, context: &FrameContext, width: u16) -> String {
    let area = Rect::new(0, 0, width, draw::lines(model, view).max(draw::MIN_AREA.height));
    let mut buffer = Buffer::empty(area);
    draw::draw(&mut buffer, area, model, view, context);
    let line = |y| {
        let cells = (0..area.width).map(|x| buffer[(x, y)].symbol());
        cells.collect::<String>().trim_end().to_owned()
    };
    let lines: Vec<String> = (0..area.height).map(line).collect();
    lines.join("\n").trim_end().to_owned() + "\n"
}

fn snapshot<'a>(model: &'a Model, view: &View) -> Snapshot<'a> {
    let nodes = rows::nodes(model, view.sort, view.reversed, &view.filter);
    let events = rows::events(model, &view.filter).into_iter().filter_map(|event| match &event.kind {
        EventKind::Observed(event) => Some(event),
        EventKind::Missed(_) => None,
    });
    Snapshot {
        cluster_id: &model.status.cluster_id,
        seen_by: &model.status.node_id,
        problems: model.problems(),
        trouble: model.query_error(),
        nodes: nodes.into_iter().map(|node| figures(model, node)).collect(),
        services: rows::services(model, &view.filter),
        stats: model.stats.as_ref(),
        events: events.collect(),
    }
}

fn figures<'a>(model: &'a Model, node: &'a NodeInfo) -> NodeFigures<'a> {
    let rates = model.rates(&node.node_id);
    let report = model.self_report(&node.node_id);
    let latest = report.and_then(|report| report.history.latest());
    let seconds = |duration: Option<Duration>| duration.map(|duration| duration.as_secs_f64());
    NodeFigures {
        node,
        calls_per_second: rates.calls,
        errors_per_second: rates.errors,
        p50_seconds: seconds(rates.p50),
        p99_seconds: seconds(rates.p99),
        gossip_interval_seconds: latest
            .and_then(|latest| Some(latest.traffic.as_ref()?.gossip_interval_seconds)),
        gossip_sent_bytes_per_second: rates.sent,
        gossip_received_bytes_per_second: rates.received,
        process_cpu_ratio: rates.cpu,
        process_resident_memory_bytes: latest.map(|latest| latest.process_resident_memory_bytes),
        no_answer: report.and_then(|report| report.error.as_deref()),
    }
}
