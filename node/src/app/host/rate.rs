//! Notices a name that gets so many new connections that its clients may run out of ports.
//!
//! A client that closes first keeps its port for a minute (TIME_WAIT), so Linux's 28,000 ports last for about 470 connections a
//! second to one address and port. By default, Linux reuses such ports only on loopback.

use p2p_types::host_name::HostName;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// The connections per second from which a name is reported.
const RATE_MAX: u64 = 300;
/// The time over which connections are counted. A shorter burst uses up no range of ports.
const WINDOW: Duration = Duration::from_secs(30);
/// How long a name stays reported, so that `doctor` still shows it after the load has ended.
const REPORT_TIME: Duration = Duration::from_mins(15);
const REUSE_SETTING: &str = "/proc/sys/net/ipv4/tcp_tw_reuse";

#[derive(Debug)]
pub(super) struct RateWatch {
    window_start: Instant,
    counts: BTreeMap<HostName, u64>,
    busy: Option<BusyName>,
}

#[derive(Debug)]
struct BusyName {
    name: HostName,
    noticed_at: Instant,
}

impl Default for RateWatch {
    fn default() -> Self {
        Self { window_start: Instant::now(), counts: BTreeMap::new(), busy: None }
    }
}

impl RateWatch {
    /// Adds the `new_connections` of each name. Returns a name that is too busy, unless the host reuses ports.
    pub(super) fn update(&mut self, new_connections: BTreeMap<HostName, u64>) -> Option<HostName> {
        let name = self.busy_name(new_connections)?;
        let reuses_ports = std::fs::read_to_string(REUSE_SETTING).is_ok_and(|value| value.trim() == "1");
        if reuses_ports { None } else { Some(name) }
    }

    fn busy_name(&mut self, new_connections: BTreeMap<HostName, u64>) -> Option<HostName> {
        for (name, count) in new_connections {
            *self.counts.entry(name).or_default() += count;
        }
        let elapsed = self.window_start.elapsed();
        if elapsed >= WINDOW {
            self.window_start = Instant::now();
            for (name, count) in std::mem::take(&mut self.counts) {
                if count > RATE_MAX * elapsed.as_secs() {
                    self.busy = Some(BusyName { name, noticed_at: Instant::now() });
                }
            }
        }
        self.busy.take_if(|busy| busy.noticed_at.elapsed() >= REPORT_TIME);
        self.busy.as_ref().map(|busy| busy.name.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_name_is_reported_for_a_while_after_a_lasting_rate() {
        let name: HostName = "db.p2p.internal".parse().unwrap();
        let mut watch = RateWatch::default();
        let mut after = async |time: Duration, count| {
            tokio::time::advance(time).await;
            watch.busy_name([(name.clone(), count)].into()).is_some()
        };
        assert!(!after(Duration::from_secs(1), 5000).await);
        assert!(!after(WINDOW, 0).await);
        assert!(after(WINDOW, 10_000).await);
        assert!(after(WINDOW, 0).await);
        assert!(!after(REPORT_TIME, 0).await);
    }
}
