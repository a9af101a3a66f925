//! Notifications to the service manager (sd_notify(3)), if there is one.

use super::Node;
use sd_notify::NotifyState;
use std::time::Duration;
use tokio::time::Interval;

/// Reports that the node is serving.
pub(super) fn ready(node: &Node) {
    let status = format!("listening on {}", node.listening());
    notify(&[NotifyState::Ready, NotifyState::Status(&status)]);
}

/// Reports the start of a reload; [`ready`] reports its end, for which `Type=notify-reload` of systemd 253 and later waits.
pub(super) fn reloading() {
    match NotifyState::monotonic_usec_now() {
        Ok(now) => notify(&[NotifyState::Reloading, now]),
        Err(error) => {
            tracing::debug!(%error, "no monotonic clock; the service manager is not notified of the reload")
        }
    }
}

/// Reports that the node is shutting down.
pub(super) fn stopping() {
    notify(&[NotifyState::Stopping, NotifyState::Status("finishing the calls in flight")]);
}

/// Asks not to be killed for the time that a `stop` may take, and a margin.
pub(super) fn extend_timeout(stop: Duration) {
    const MARGIN: Duration = Duration::from_secs(5);
    let microseconds = stop.saturating_add(MARGIN).as_micros().try_into().unwrap_or(u32::MAX);
    notify(&[NotifyState::ExtendTimeoutUsec(microseconds)]);
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "could not notify the service manager of this node's state");
    }
}

/// Keep-alive notifications for `WatchdogSec=`: if they stop, systemd restarts the process.
pub(super) struct Watchdog {
    /// `None` if the unit has no watchdog.
    schedule: Option<WatchdogSchedule>,
}

struct WatchdogSchedule {
    /// Ticks when a notification is due.
    timer: Interval,
    /// How long the node may take to respond before each notification.
    response_timeout: Duration,
}

impl Watchdog {
    /// Reads the interval from the environment of the process. Must be called within a runtime.
    pub(super) fn from_environment() -> Self {
        let limit = sd_notify::watchdog_enabled().filter(|limit| *limit >= Duration::from_millis(10));
        // Half of the limit passes between notifications and a quarter in the check, which leaves a quarter as a margin.
        let schedule = limit.map(|limit| WatchdogSchedule {
            timer: tokio::time::interval(limit / 2),
            response_timeout: limit / 4,
        });
        Self { schedule }
    }

    /// Waits until the next notification is due, and returns how long the node may take to respond before it. Without a
    /// watchdog it waits for ever.
    pub(super) async fn due(&mut self) -> Duration {
        let Some(schedule) = &mut self.schedule else { return std::future::pending().await };
        schedule.timer.tick().await;
        schedule.response_timeout
    }

    /// Sends the notification if gossip responds within `timeout`.
    pub(super) async fn check(&self, node: &Node, timeout: Duration) {
        if node.is_responsive(timeout).await {
            notify(&[NotifyState::Watchdog]);
        } else {
            tracing::error!(
                "gossip does not answer; no watchdog notification is sent to the service manager"
            );
        }
    }
}
