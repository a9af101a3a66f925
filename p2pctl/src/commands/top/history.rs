//! The recent metrics of a node, and the rates derived from them.

use p2p_proto::v1::{DurationCount, GetMetricsResponse};
use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

/// The most samples retained per node. Rates are computed between the first and the last of them.
const SAMPLES_MAX: usize = 6;
/// The most call rates retained for the curve.
const CURVE_POINTS_MAX: usize = 40;

#[derive(Clone, Debug)]
struct Sample {
    at: Instant,
    metrics: GetMetricsResponse,
}

/// The latest samples of one node.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    samples: VecDeque<Sample>,
    rates: Rates,
    curve: VecDeque<f64>,
}

/// The rates over the retained samples. A rate is `None` before the second sample, and if the node's release does not report it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Rates {
    /// Completed calls per second.
    pub(super) calls: Option<f64>,
    /// Calls per second that ended with a status other than OK.
    pub(super) errors: Option<f64>,
    /// Percentiles of the duration of unary calls; `None` without calls.
    pub(super) p50: Option<Duration>,
    pub(super) p99: Option<Duration>,
    /// Gossip traffic, in bytes per second.
    pub(super) sent: Option<f64>,
    pub(super) received: Option<f64>,
    /// The CPU usage of the process, as a share of one core.
    pub(super) cpu: Option<f64>,
    /// The period that the rates cover.
    pub(super) period: Option<Duration>,
}

impl Rates {
    /// Gossip traffic in both directions, in bytes per second.
    pub(super) fn gossip(&self) -> Option<f64> {
        Some(self.sent? + self.received?)
    }
}

impl History {
    /// Adds a sample. If the node has restarted, the earlier samples are dropped.
    pub(super) fn push(&mut self, at: Instant, metrics: GetMetricsResponse) {
        if self.latest().is_some_and(|latest| metrics.uptime_seconds < latest.uptime_seconds) {
            *self = Self::default();
        }
        let sample = Sample { at, metrics };
        if let Some(calls) = self.samples.back().and_then(|last| rates(last, &sample).calls) {
            self.curve.push_back(calls);
        }
        self.samples.push_back(sample);
        if self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
        if self.curve.len() > CURVE_POINTS_MAX {
            self.curve.pop_front();
        }
        if let (Some(first), Some(last)) = (self.samples.front(), self.samples.back()) {
            self.rates = rates(first, last);
        }
    }

    /// The latest sample.
    pub(super) fn latest(&self) -> Option<&GetMetricsResponse> {
        self.samples.back().map(|sample| &sample.metrics)
    }

    pub(super) fn rates(&self) -> Rates {
        self.rates
    }

    /// Calls per second between successive samples, oldest first.
    pub(super) fn curve(&self) -> impl Iterator<Item = f64> {
        self.curve.iter().copied()
    }
}

fn rates(first: &Sample, last: &Sample) -> Rates {
    let period = last.at.saturating_duration_since(first.at);
    if period.is_zero() {
        return Rates::default();
    }
    let seconds = period.as_secs_f64();
    let cpu = (last.metrics.process_cpu_seconds - first.metrics.process_cpu_seconds).max(0.0) / seconds;
    let without_traffic = Rates { cpu: Some(cpu), period: Some(period), ..Rates::default() };
    let (Some(before), Some(after)) = (&first.metrics.traffic, &last.metrics.traffic) else {
        return without_traffic;
    };
    // The counters of a sample are not read at the same moment, so one counter may be a call behind another.
    let rate = |before: u64, after: u64| Some(after.saturating_sub(before) as f64 / seconds);
    let durations = durations_between(&before.unary_durations, &after.unary_durations);
    Rates {
        calls: rate(before.calls, after.calls),
        errors: rate(before.calls_failed, after.calls_failed),
        p50: quantile(&durations, 0.5),
        p99: quantile(&durations, 0.99),
        sent: rate(before.gossip_sent_bytes, after.gossip_sent_bytes),
        received: rate(before.gossip_received_bytes, after.gossip_received_bytes),
        ..without_traffic
    }
}

/// The calls that ended between two samples, counted by duration: the key is the upper bound of the bucket, in microseconds.
fn durations_between(before: &[DurationCount], after: &[DurationCount]) -> BTreeMap<u64, u64> {
    let mut calls: BTreeMap<u64, u64> =
        after.iter().map(|count| (count.below_microseconds, count.calls)).collect();
    for count in before {
        if let Some(calls) = calls.get_mut(&count.below_microseconds) {
            *calls = calls.saturating_sub(count.calls);
        }
    }
    calls
}

/// The upper bound of the bucket within which `share` of the calls have ended; `None` without calls.
fn quantile(durations: &BTreeMap<u64, u64>, share: f64) -> Option<Duration> {
    let calls: u64 = durations.values().sum();
    let rank = (calls as f64 * share).ceil() as u64;
    let mut cumulative = 0;
    for (below, count) in durations {
        cumulative += *count;
        if cumulative > 0 && cumulative >= rank {
            return Some(Duration::from_micros(*below));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::v1::NodeTraffic;

    fn response(uptime: u64, calls: u64, durations: &[(u64, u64)]) -> GetMetricsResponse {
        let unary_durations = durations
            .iter()
            .map(|&(below_microseconds, calls)| DurationCount { below_microseconds, calls })
            .collect();
        let traffic = NodeTraffic {
            calls,
            calls_failed: calls / 10,
            unary_durations,
            gossip_sent_bytes: uptime * 100,
            ..NodeTraffic::default()
        };
        GetMetricsResponse { uptime_seconds: uptime, traffic: Some(traffic), ..GetMetricsResponse::default() }
    }

    fn history(responses: &[(u64, GetMetricsResponse)]) -> History {
        let (start, mut history) = (Instant::now(), History::default());
        for (second, metrics) in responses {
            history.push(start + Duration::from_secs(*second), metrics.clone());
        }
        history
    }

    #[test]
    fn one_sample_gives_no_rate() {
        assert_eq!(history(&[(0, response(1, 50, &[(20, 50)]))]).rates(), Rates::default());
    }

    #[test]
    fn rates_span_the_first_and_the_last_retained_sample() {
        let first = response(10, 100, &[(20, 100)]);
        let rates = history(&[
            (0, first.clone()),
            (1, first),
            (2, response(12, 300, &[(20, 290), (40, 8), (1_280, 2)])),
        ])
        .rates();
        assert_eq!((rates.calls, rates.errors, rates.sent), (Some(100.0), Some(10.0), Some(100.0)));
        assert_eq!(rates.period, Some(Duration::from_secs(2)));
        // 190, 8 and 2 of 200 calls.
        assert_eq!(rates.p50, Some(Duration::from_micros(20)));
        assert_eq!(rates.p99, Some(Duration::from_micros(40)));
    }

    #[test]
    fn the_history_is_bounded_and_ignores_old_samples() {
        let responses: Vec<_> = (0..200).map(|n| (n, response(n, n.min(100), &[]))).collect();
        let history = history(&responses);
        assert_eq!((history.samples.len(), history.curve.len()), (SAMPLES_MAX, CURVE_POINTS_MAX));
        assert_eq!(history.rates().calls, Some(0.0));
    }

    #[test]
    fn a_restart_clears_the_history() {
        let mut responses =
            vec![(0, response(100, 1_000, &[])), (2, response(102, 2_000, &[])), (4, response(1, 3, &[]))];
        assert_eq!(history(&responses).rates().calls, None);
        responses.push((6, response(3, 5, &[])));
        assert_eq!(history(&responses).rates().calls, Some(1.0));
    }

    #[test]
    fn a_release_without_call_counters_has_no_call_rates() {
        let silent = GetMetricsResponse { process_cpu_seconds: 1.0, ..GetMetricsResponse::default() };
        let later = GetMetricsResponse { process_cpu_seconds: 2.0, ..GetMetricsResponse::default() };
        let rates = history(&[(0, silent), (4, later)]).rates();
        assert_eq!((rates.calls, rates.gossip(), rates.cpu), (None, None, Some(0.25)));
    }

    #[test]
    fn quantiles_of_few_calls_are_the_longest_and_of_none_unknown() {
        assert_eq!(quantile(&BTreeMap::new(), 0.99), None);
        assert_eq!(quantile(&[(20, 0)].into(), 0.99), None);
        let two = [(20, 1), (640, 1)].into();
        assert_eq!(quantile(&two, 0.99), Some(Duration::from_micros(640)));
        assert_eq!(quantile(&two, 0.5), Some(Duration::from_micros(20)));
    }
}
