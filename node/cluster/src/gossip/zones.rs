//! Metrics of the members by their zone: how many live there, and how far away they are.

use super::skew::median;
use p2p_config::is_zone;
use p2p_gossip::engine::View;
use p2p_proto::v1::MemberState;
use p2p_types::MonotonicTime;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric as _},
    metrics::{MetricType, gauge::ConstGauge},
    registry::Unit,
};
use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::watch;

/// The maximum number of zones that get a label of their own; the largest zones are chosen. Members may publish any text as their
/// zone.
const ZONES_MAX: usize = 32;
/// The label of all other zones.
const OTHER: &str = "other";
/// The maximum age of round-trip times. A node probes each of its neighbours several times a minute, and other members not at
/// all, so older times say nothing about the current state.
const RTT_AGE_MAX: Duration = Duration::from_mins(1);

/// The collector. It computes the metrics when they are read, because round-trip times change without a new view.
#[derive(Debug)]
pub(super) struct Zones {
    pub(super) view: watch::Receiver<Arc<View>>,
    /// The start of the engine's clock.
    pub(super) start: Instant,
}

/// The members in one zone.
#[derive(Debug, Default)]
struct Zone {
    known: usize,
    alive: usize,
    /// The recent round-trip times to live members, in seconds.
    round_trips: Vec<f64>,
}

impl Zone {
    fn merge(&mut self, other: Self) {
        self.known += other.known;
        self.alive += other.alive;
        self.round_trips.extend(other.round_trips);
    }
}

/// The largest zones by name, and all others as [`OTHER`].
fn by_name(view: &View, now: MonotonicTime) -> BTreeMap<&str, Zone> {
    let mut zones = BTreeMap::<&str, Zone>::new();
    for member in view.members.values() {
        let declared = member.records.node.zone.as_str();
        let name = if is_zone(declared) { declared } else { OTHER };
        let zone = zones.entry(name).or_default();
        zone.known += 1;
        if member.state == MemberState::Alive {
            zone.alive += 1;
            zone.round_trips.extend(member.rtt.within(now, RTT_AGE_MAX).map(|rtt| rtt.as_secs_f64()));
        }
    }
    let mut largest: Vec<_> = zones.iter().map(|(name, zone)| (Reverse(zone.known), *name)).collect();
    largest.sort_unstable();
    for (_, name) in largest.into_iter().skip(ZONES_MAX) {
        let small = zones.remove(name).unwrap_or_default();
        zones.entry(OTHER).or_default().merge(small);
    }
    zones
}

impl Collector for Zones {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let view = self.view.borrow().clone();
        let zones = by_name(&view, MonotonicTime::at(self.start.elapsed()));
        encode_members(&zones, &mut encoder)?;
        encode_round_trips(zones, &mut encoder)
    }
}

fn encode_members(
    zones: &BTreeMap<&str, Zone>,
    encoder: &mut DescriptorEncoder<'_>,
) -> Result<(), fmt::Error> {
    let help = "Living members by their zone; all but the 32 largest zones count as \"other\".";
    let mut family = encoder.encode_descriptor("zone_members", help, None, MetricType::Gauge)?;
    for (name, zone) in zones {
        let labels = [("member_zone", *name)];
        let alive = i64::try_from(zone.alive).unwrap_or(i64::MAX);
        ConstGauge::<i64>::new(alive).encode(family.encode_family(&labels)?)?;
    }
    Ok(())
}

fn encode_round_trips(
    zones: BTreeMap<&str, Zone>,
    encoder: &mut DescriptorEncoder<'_>,
) -> Result<(), fmt::Error> {
    let help = "Median round-trip time to living members by their zone, over the last minute; 0 if none answered a probe.";
    let seconds = Some(&Unit::Seconds);
    let mut family = encoder.encode_descriptor("zone_round_trip", help, seconds, MetricType::Gauge)?;
    for (name, zone) in zones {
        let labels = [("member_zone", name)];
        ConstGauge::<f64>::new(median(zone.round_trips)).encode(family.encode_family(&labels)?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_gossip::{
        engine::MemberView,
        membership::Rtt,
        record::{RecordView, Signer},
    };
    use p2p_proto::v1::NodeRecord;
    use p2p_telemetry::{Format, Metrics};
    use p2p_types::{Epoch, NodeId};

    fn member(name: &str, zone: &str, state: MemberState, rtt: Rtt) -> (NodeId, MemberView) {
        let id = format!("spiffe://prod/worker/{name}").parse().expect("a SPIFFE id");
        let records = RecordView {
            node: NodeRecord { zone: zone.to_owned(), ..NodeRecord::default() },
            services: BTreeMap::new(),
            not_granted: Vec::new(),
            signer: Signer { id, grant: None, expires_at: i64::MAX },
        };
        let member = MemberView {
            state,
            since_unix_ms: 0,
            epoch: Epoch(1),
            current: true,
            address: None,
            rtt,
            records: Arc::new(records),
            evicted: false,
        };
        (name.parse().expect("a node id"), member)
    }

    #[test]
    fn a_zone_shows_who_lives_there_and_how_far_away_they_are_now() {
        use MemberState::{Alive, Down};
        let at = |secs| MonotonicTime::at(Duration::from_secs(secs));
        let rtt = |secs, ms| Rtt::new(at(secs), Duration::from_millis(ms));
        let view = View::from_iter([
            member("own", "east", Alive, Rtt::default()),
            member("e1", "east", Alive, rtt(950, 1)),
            member("e2", "east", Alive, rtt(990, 3)),
            member("e3", "east", Alive, rtt(1_000, 2)),
            member("no-longer-probed", "east", Alive, rtt(939, 500)),
            member("no-longer-probed-2", "east", Alive, rtt(10, 500)),
            member("gone", "east", Down, rtt(999, 500)),
            member("gone-too", "west", Down, Rtt::default()),
            member("homeless", "", Alive, rtt(999, 40)),
        ]);
        let zones = by_name(&view, at(1_000)).into_iter();
        let found: Vec<_> = zones.map(|(name, zone)| (name, zone.alive, median(zone.round_trips))).collect();
        assert_eq!(found, [("", 1, 0.04), ("east", 6, 0.002), ("west", 0, 0.0)]);
    }

    /// The zones and values of a metric.
    fn series<'a>(text: &'a str, metric: &str) -> Vec<(&'a str, f64)> {
        let lines =
            text.lines().filter_map(|line| line.strip_prefix(metric)?.strip_prefix("{member_zone=\""));
        let values = lines.map(|line| line.split_once("\"} ").expect("a value"));
        values.map(|(zone, value)| (zone, value.parse().expect("a number"))).collect()
    }

    #[test]
    fn whatever_zones_a_thousand_members_publish_there_are_few_series_and_each_once() {
        let odd = ["big", "big", OTHER, "a\nb"].map(str::to_owned).into_iter().chain(["x".repeat(64)]);
        let zones = odd.chain((0..1_000).map(|number| format!("zone-{number:03}")));
        let rtt = Rtt::new(MonotonicTime::default(), Duration::from_millis(5));
        let members = zones
            .enumerate()
            .map(|(number, zone)| member(&format!("n{number}"), &zone, MemberState::Alive, rtt.clone()));
        let view = watch::channel(Arc::new(members.collect::<View>())).1;
        let metrics = Metrics::default();
        metrics.register_collector(Zones { view, start: Instant::now() });
        let text = metrics.encode(Format::Prometheus).expect("text");
        let members = series(&text, "p2p_zone_members");
        assert_eq!(members.len(), ZONES_MAX, "{members:?}");
        // Those in zones without a series, and the three that are there or in no valid zone.
        assert_eq!(members[..3], [("big", 2.0), (OTHER, 973.0), ("zone-000", 1.0)]);
        assert_eq!(members[ZONES_MAX - 1], ("zone-029", 1.0));
        let round_trips = series(&text, "p2p_zone_round_trip_seconds");
        assert!(round_trips.iter().map(|(zone, _)| zone).eq(members.iter().map(|(zone, _)| zone)));
        assert!(round_trips.iter().all(|(_, seconds)| *seconds == 0.005), "{round_trips:?}");
    }
}
