//! The connections and refusals of each listener.

use super::{Insight, RecentCount};
use crate::stats::CALLS_MIN;
use p2p_proto::v1::{ListenerInfo, ListenerRefusal};
use p2p_transport::{count::GuardCount, last_use::LastUse};
use p2p_types::lock;
use std::{
    collections::VecDeque,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};
use tokio::time::Instant;

/// The length of a stored reason, in characters. It may quote the caller's request.
const REASON_MAX: usize = 800;
/// The period in which a listener must have admitted nothing before the self-diagnosis reports it.
const PERIOD: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
struct ListenerRefusals {
    count: u64,
    /// The times of the last [`CALLS_MIN`] refusals, the oldest first.
    times: VecDeque<Instant>,
    last: Option<ListenerRefusal>,
}

/// What has happened at a listener since it was opened.
#[derive(Debug, Default)]
pub struct ListenerActivity {
    connections: GuardCount,
    refusals: Mutex<ListenerRefusals>,
    /// When it last admitted a request.
    pub admitted: Arc<LastUse>,
    /// The connections whose data was dropped.
    dropped: RecentCount,
}

impl ListenerActivity {
    /// Counts a connection until the result is dropped.
    pub fn count_connection(&self) -> impl Send + use<> {
        self.connections.guard()
    }

    /// Counts a connection or request that was refused.
    pub fn record_refusal(&self, reason: &str) {
        self.record_reason(reason);
        let mut refusals = lock(&self.refusals);
        refusals.count += 1;
        refusals.times.push_back(Instant::now());
        if refusals.times.len() as u64 > CALLS_MIN {
            refusals.times.pop_front();
        }
    }

    /// Records why a client has failed, without counting it. The stack counts its own refusals, but may not know their cause.
    pub fn record_reason(&self, reason: &str) {
        let reason = reason.chars().take(REASON_MAX).collect();
        lock(&self.refusals).last = Some(ListenerRefusal { time: Some(SystemTime::now().into()), reason });
    }

    /// The last reason, if the listener has refused at least [`CALLS_MIN`] requests within `PERIOD`, and admitted no request.
    pub fn reason_for_refusing_all(&self) -> Option<String> {
        let refusals = lock(&self.refusals);
        let recent = refusals.times.iter().filter(|time| time.elapsed() < PERIOD).count() as u64;
        if recent < CALLS_MIN || self.admitted.is_within(PERIOD) {
            return None;
        }
        refusals.last.as_ref().map(|last| last.reason.clone())
    }

    /// Records that the data of a client was dropped: the client had closed before its user was known, and so was refused. It
    /// cannot notice that loss, so the node must report it.
    pub fn record_drop(&self) {
        self.dropped.add();
    }

    /// The number of clients whose data was dropped, if the last drop is recent.
    pub fn recently_dropped(&self) -> Option<u64> {
        self.dropped.get()
    }

    /// The fields that do not come from the configuration or the registry.
    pub fn info(&self) -> ListenerInfo {
        let refusals = lock(&self.refusals);
        ListenerInfo {
            open: true,
            connections: self.connections.get() as u64,
            refusals: refusals.count,
            last_refusal: refusals.last.clone(),
            ..ListenerInfo::default()
        }
    }
}

impl Insight {
    /// The connections that this node has refused at `connections_max`.
    pub fn refused_connections(&self) -> &RecentCount {
        &self.refused_connections
    }

    /// Registers `activity` for the listener at `address`, until the activity is dropped.
    pub fn register_listener(&self, address: SocketAddr, activity: &Arc<ListenerActivity>) {
        let mut listeners = lock(&self.listeners);
        listeners.retain(|_, activity| activity.strong_count() > 0);
        listeners.insert(address, Arc::downgrade(activity));
    }

    /// The activity of the listener at `address`, if it is open.
    pub fn listener(&self, address: SocketAddr) -> Option<Arc<ListenerActivity>> {
        lock(&self.listeners).get(&address)?.upgrade()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_listener_refuses_all_after_three_refusals_in_a_minute_without_an_admission() {
        let activity = ListenerActivity::default();
        let refuse = || activity.record_refusal("no");
        activity.admitted.record(Instant::now());
        tokio::time::advance(Duration::from_secs(30)).await;
        (0..3).for_each(|_| refuse());
        assert_eq!(activity.reason_for_refusing_all(), None);
        tokio::time::advance(Duration::from_secs(30)).await;
        assert_eq!(activity.reason_for_refusing_all().as_deref(), Some("no"));

        tokio::time::advance(Duration::from_secs(30)).await;
        (0..2).for_each(|_| refuse());
        assert_eq!(activity.reason_for_refusing_all(), None, "the first three are too old");
        refuse();
        activity.record_reason("the cause");
        assert_eq!(activity.reason_for_refusing_all().as_deref(), Some("the cause"));
        activity.admitted.record(Instant::now());
        assert_eq!((activity.reason_for_refusing_all(), activity.info().refusals), (None, 6));
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_data_is_reported_for_a_quarter_of_an_hour() {
        let activity = ListenerActivity::default();
        for count in 1..=2 {
            activity.record_drop();
            tokio::time::advance(Duration::from_secs(899)).await;
            assert_eq!(activity.recently_dropped(), Some(count));
        }
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(activity.recently_dropped(), None);
    }
}
