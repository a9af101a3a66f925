//! When calls have failed for want of an instance. A deploy queries its whole duration, which the statistics do not cover.

use p2p_proto::v1::CountUnservedResponse;
use p2p_types::{MonotonicTime, ServiceName};
use std::{collections::BTreeMap, time::Duration};

/// Calls of one service share an entry if they fail within the same tick.
const TICK: Duration = Duration::from_millis(100);
/// The limit of entries, which bounds their memory. Beyond it the oldest are forgotten, since deploys query the recent past.
const ENTRIES_MAX: usize = 8192;

#[derive(Debug, Default)]
pub(super) struct Unserved {
    /// The calls by their tick and service.
    calls: BTreeMap<(u128, String), u64>,
    /// The tick of the newest entry that was forgotten. A count that reaches back to this tick is reported as incomplete.
    forgotten: Option<u128>,
}

/// The tick that was `ago` before `now`.
fn tick(now: MonotonicTime, ago: Duration) -> u128 {
    now.since(MonotonicTime::default()).saturating_sub(ago).as_millis() / TICK.as_millis()
}

impl Unserved {
    pub(super) fn add(&mut self, now: MonotonicTime, service: &str) {
        *self.calls.entry((tick(now, Duration::ZERO), service.to_owned())).or_default() += 1;
        if self.calls.len() > ENTRIES_MAX
            && let Some(((oldest, _), _)) = self.calls.pop_first()
        {
            self.forgotten = self.forgotten.max(Some(oldest));
        }
    }

    /// The calls of the service or pattern `name` that have failed `within` this time before `now`.
    pub(super) fn count(
        &self,
        now: MonotonicTime,
        name: &ServiceName,
        within: Duration,
    ) -> CountUnservedResponse {
        let first = tick(now, within);
        let mut calls = 0;
        for ((_, service), count) in self.calls.range((first, String::new())..) {
            if name.includes(service) {
                calls += count;
            }
        }
        CountUnservedResponse { calls, incomplete: self.forgotten >= Some(first) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::insight::Insight;
    use p2p_telemetry::Metrics;
    use p2p_transport::error::{Fault, Reason};
    use p2p_types::method::StreamingKind;
    use std::{sync::Arc, time::Instant};

    fn at(seconds: u64) -> MonotonicTime {
        MonotonicTime::at(Duration::from_secs(seconds))
    }

    fn name(text: &str) -> ServiceName {
        ServiceName::or_pattern(text).unwrap()
    }

    #[test]
    fn only_the_calls_of_that_time_and_name_count() {
        let mut unserved = Unserved::default();
        for (second, service) in
            [(5, "shop.Orders"), (20, "shop.Orders"), (20, "shop.Orders"), (900, "shop.Stock")]
        {
            unserved.add(at(second), service);
        }
        let count = |text, within| unserved.count(at(1000), &name(text), Duration::from_secs(within)).calls;
        assert_eq!([count("shop.Orders", 990), count("shop.*", 990), count("billing", 990)], [2, 3, 0]);
        assert_eq!(count("shop.Orders", u64::MAX), 3);
    }

    #[test]
    fn a_count_that_reaches_forgotten_calls_is_incomplete() {
        let mut unserved = Unserved::default();
        let last = ENTRIES_MAX as u64;
        for second in 0..=last {
            unserved.add(at(second), "api");
        }
        let count = |within| unserved.count(at(last), &name("api"), Duration::from_secs(within));
        assert_eq!(count(last), CountUnservedResponse { calls: last, incomplete: true });
        assert_eq!(count(last - 1), CountUnservedResponse { calls: last, incomplete: false });
    }

    #[test]
    fn a_call_that_an_instance_has_taken_is_not_unserved() {
        let insight = Arc::new(Insight::new("w1".parse().unwrap(), &Metrics::default()));
        for (is_sent, reason, total) in [
            (false, Reason::NoProvider, 1),
            (true, Reason::ProviderUnreachable, 2),
            (true, Reason::ProviderLost, 2),
            (false, Reason::Denied, 2),
        ] {
            let path = "shop.Orders/Get".parse().unwrap();
            let call = insight.track(&path, StreamingKind::Unary, None, Instant::now()).unwrap();
            if is_sent {
                call.tracked_call.record_attempt(&insight.node, None);
            }
            call.fail(&Fault::new(reason, "it has failed"));
            drop(call);
            assert_eq!(
                insight.count_unserved(&name("shop.Orders"), Duration::MAX).calls,
                total,
                "{reason:?}"
            );
        }
    }
}
