//! Notifications to the service manager (sd_notify(3)), if there is one.

use super::Node;
use sd_notify::NotifyState;
use std::time::Duration;
use tokio::time::Interval;

/// Reports that the node is serving.
pub(super) fn ready(node: &Node) {
    let status = format!("listening on {}", node.listening());
    tell(&[NotifyState::Ready, NotifyState::Status(&status)]);
}

/// Reports the start of a reload; [`ready`] reports its end, for which `Type=notify-reload` of systemd 253 and later waits.
pub(super) fn reloading() {
    match NotifyState::monotonic_usec_now() {
        Ok(now) => tell(&[NotifyState::Reloading, now]),
        Err(error) => {
            tracing::debug!(%error, "no monotonic clock; the service manager is not notified of the reload")
        }
    }
}

/// Reports that the node is shutting down.
pub(super) fn stopping() {
    tell(&[NotifyState::Stopping, NotifyState::Status("finishing the calls in flight")]);
}

/// Asks not to be killed for the time that a `stop` may take, and a margin.
pub(super) fn extend_timeout(stop: Duration) {
    const MARGIN: Duration = Duration::from_secs(5);
    let microseconds = stop.saturating_add(MARGIN).as_micros().try_into().unwrap_or(u32::MAX);
    tell(&[NotifyState::ExtendTimeoutUsec(microseconds)]);
}

fn tell(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "could not notify the service manager of this node's state");
    }
}

/// Keep-alive notifications for `WatchdogSec=`: if they stop, systemd restarts the process.
pub(super) struct Watchdog {
    /// The timer of the notifications, and how long the node may take to answer before each; `None` without a watchdog.
    beat: Option<(Interval, Duration)>,
}

impl Watchdog {
    /// Reads the interval from the environment of the process. Must be called within a runtime.
    pub(super) fn from_environment() -> Self {
        let limit = sd_notify::watchdog_enabled().filter(|limit| *limit >= Duration::from_millis(10));
        Self { beat: limit.map(|limit| (tokio::time::interval(limit / 2), limit / 4)) }
    }

    /// Waits until the next notification is due, and returns how long the node may take to answer before it. Without a
    /// watchdog it waits for ever.
    pub(super) async fn due(&mut self) -> Duration {
        match &mut self.beat {
            None => std::future::pending().await,
            Some((beat, patience)) => {
                beat.tick().await;
                *patience
            }
        }
    }

    /// Sends the notification if gossip answers within `patience`.
    pub(super) async fn check(&self, node: &Node, patience: Duration) {
        if node.answers(patience).await {
            tell(&[NotifyState::Watchdog]);
        } else {
            tracing::error!(
                "gossip does not answer; no watchdog notification is sent to the service manager"
            );
        }
    }
}
