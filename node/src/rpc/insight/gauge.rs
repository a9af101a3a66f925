//! `p2p_findings`: the findings as a metric, so that alerts agree with them. A *finding* is a present or future problem of the
//! cluster, which a node derives from the statistics of all members.

use super::Statistics;
use crate::{diagnose::cluster::FindingKind, local_node::LocalNode};
use p2p_proto::v1::Finding;
use p2p_telemetry::Metrics;
use p2p_transport::shutdown::{Phase, ShutdownWatch};
use p2p_types::{Role, ServiceName};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric as _},
    metrics::{MetricType, gauge::ConstGauge},
};
use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, watch},
    time::sleep,
};

const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Each refresh sends a request to every member. So a large cluster refreshes less often, and spreads the requests over the
/// interval.
const INTERVAL_PER_MEMBER: Duration = Duration::from_millis(20);

#[derive(Debug)]
struct FindingsGauge {
    findings: watch::Receiver<Vec<Finding>>,
    scraped: Arc<Notify>,
}

impl Collector for FindingsGauge {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        // The first scrape starts the refreshes, so a node that nobody scrapes sends no requests.
        self.scraped.notify_one();
        let findings = self.findings.borrow();
        // Every kind has a series, even while it has no finding.
        let mut counts: BTreeMap<_, i64> =
            FindingKind::ALL.iter().map(|kind| ((kind.name(), ""), 0)).collect();
        for Finding { check, service, .. } in findings.iter() {
            // A member's statistics may name anything, and the encoder escapes nothing.
            let service = if ServiceName::or_pattern(service).is_ok() { service.as_str() } else { "" };
            *counts.entry((check.as_str(), service)).or_default() += 1;
        }
        let help =
            "Findings about the whole cluster. Coordinators report them, or one worker if none is alive.";
        let mut family = encoder.encode_descriptor("findings", help, None, MetricType::Gauge)?;
        for ((kind, service), count) in counts {
            ConstGauge::new(count).encode(family.encode_family(&[("kind", kind), ("service", service)])?)?;
        }
        Ok(())
    }
}

/// Whether this node reports the findings. Every coordinator does. While none is alive, the first live worker does, preferably
/// a worker that is not outbound-only. If all nodes reported, each would ask every other.
fn is_reporter(local: &LocalNode) -> bool {
    if local.is_coordinator() {
        return true;
    }
    let view = local.view();
    let live = view.members.iter().filter(|(_, member)| member.may_serve());
    if live.clone().any(|(_, member)| member.role() == Role::Coordinator) {
        return false;
    }
    let first = live.min_by_key(|(_, member)| member.records.node.outbound_only);
    first.is_some_and(|(node, _)| *node == local.id)
}

/// One round: sends the findings to the gauge, and lasts at least [`REFRESH_INTERVAL`]. In a large cluster, the requests to the
/// members are spaced out.
async fn refresh_once(statistics: &Statistics, sender: &watch::Sender<Vec<Finding>>) {
    let members = u32::try_from(statistics.local.view().members.len()).unwrap_or(u32::MAX);
    let interval = INTERVAL_PER_MEMBER * members;
    // Members that have left or are down make a round shorter than its interval.
    let end_of_round = sleep(interval);
    let spacing = if interval > REFRESH_INTERVAL {
        Some(INTERVAL_PER_MEMBER)
    } else {
        sleep(REFRESH_INTERVAL).await;
        None
    };
    let findings =
        if is_reporter(&statistics.local) { statistics.gather(spacing).await.findings } else { Vec::new() };
    sender.send_replace(findings);
    end_of_round.await;
}

/// Registers the gauge. The returned future refreshes it from the first scrape until the node stops, so no scrape waits for a
/// member.
pub(crate) fn export_findings(
    statistics: Statistics,
    mut shutdown: ShutdownWatch,
    metrics: &Metrics,
) -> impl Future<Output = ()> + use<> {
    let (sender, findings) = watch::channel(Vec::new());
    let scraped = Arc::new(Notify::new());
    let gauge = FindingsGauge { findings, scraped: scraped.clone() };
    metrics.register_collector(gauge);
    async move {
        let refresh = async {
            scraped.notified().await;
            loop {
                refresh_once(&statistics, &sender).await;
            }
        };
        tokio::select! {
            () = shutdown.reached(Phase::Leaving) => {}
            () = refresh => {}
        }
    }
}
