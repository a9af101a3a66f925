//! Delays refusals to clients that are refused again and again.
//!
//! Refusing a call costs a node as much as serving a small call. So a client that retries at once whenever it is refused takes
//! the processor from all other clients, whatever its limit is. Beyond [`PROMPT_PER_SECOND`] refusals a second, each refusal is
//! delayed by about half a second ([`DELAY`]): a client has a limited number of calls in flight, so it cannot send faster than it
//! gets responses. The delays are random, since a thousand refusals sent at once would be retried at once. If the client still
//! causes more than [`DELAYED_PER_SECOND`] refusals, its connections are read more slowly ([`p2p_auth::pace`]).
//!
//! Delayed refusals take memory, so only [`WAITING_MAX`] can wait. A client with many connections could use up that limit, and
//! further refusals would be sent at once. So a client that is refused thousands of times a second loses its connections.

use super::{
    Client,
    budget::{Budget, Ledger, Pacer},
    retry_in,
};
use governor::clock::Clock;
use p2p_auth::Connection;
use p2p_telemetry::Metrics;
use p2p_transport::error::Fault;
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use std::{ops::Range, pin::Pin, time::Duration};
use tokio::time::Sleep;

/// Refusals per second, and burst, that a client receives without delay.
const PROMPT_PER_SECOND: u32 = 100;
/// The delay of further refusals.
const DELAY: Range<Duration> = Duration::from_millis(250)..Duration::from_millis(750);
/// Maximum number of delayed refusals per second for which the connections of one client are read.
pub const DELAYED_PER_SECOND: u32 = 1024;
/// The longest time for which a connection is not read.
const READ_DELAY_MAX: Duration = Duration::from_secs(1);
/// Maximum number of delayed refusals; more are sent at once.
const WAITING_MAX: i64 = 16_384;
/// Delayed refusals per second, and burst, beyond which a client's connection is closed. With delays of up to 750 ms, one client
/// takes at most half of [`WAITING_MAX`].
const FLOOD_PER_SECOND: u32 = 8192;
const FLOOD_BURST: u32 = 2048;

/// Decides which refusals are delayed.
pub struct RefusalDelays<C: Clock> {
    /// The budget of refusals that are sent without delay.
    prompt_budget: Option<Budget<C>>,
    /// The budget of delayed refusals.
    delayed_budget: Option<Budget<C>>,
    /// Keeps to [`DELAYED_PER_SECOND`].
    pacer: Pacer,
    waiting: Gauge,
    closed: Counter,
}

impl<C: Clock + Clone> RefusalDelays<C> {
    pub(super) fn register(metrics: &Metrics, ledger: &Ledger<C>) -> Self {
        let waiting = metrics.create(
            "rate_limit_refusals_waiting",
            "Refusals that are being delayed because their clients are refused again and again",
        );
        metrics.constant(
            "rate_limit_refusals_waiting_limit",
            "Maximum number of delayed refusals; more are sent at once",
            WAITING_MAX,
        );
        let closed = metrics.create(
            "rate_limit_connections_closed",
            "Connections closed because their clients were refused thousands of times a second",
        );
        // A budget takes its rate per minute. It is `None` only for a rate of 0, so both exist.
        let prompt_budget = Budget::new(PROMPT_PER_SECOND * 60, PROMPT_PER_SECOND, ledger);
        let delayed_budget = Budget::new(FLOOD_PER_SECOND * 60, FLOOD_BURST, ledger);
        let pacer = Pacer::new(DELAYED_PER_SECOND, READ_DELAY_MAX, ledger);
        Self { prompt_budget, delayed_budget, pacer, waiting, closed }
    }

    /// Counts a refusal of `client`, and delays it if the client is refused too often. If far too often, `connection` is closed
    /// instead.
    pub(super) fn record(
        &self,
        client: &Client,
        connection: Option<&Connection>,
        mut fault: Fault,
        ledger: &Ledger<C>,
    ) -> Fault {
        // Each call of this closure takes a token from the budget.
        let is_over = |budget: &Option<Budget<C>>| {
            budget.as_ref().is_some_and(|budget| budget.take(client, ledger).is_err())
        };
        // 1. An occasional refusal is sent at once.
        if !is_over(&self.prompt_budget) {
            return fault;
        }
        // 2. A flood of refusals closes the connection.
        if is_over(&self.delayed_budget) {
            if connection.is_some_and(Connection::close) {
                self.closed.inc();
            }
            return fault;
        }
        // 3. Any other refusal is delayed, unless too many are waiting already.
        if self.waiting.get() < WAITING_MAX {
            if let Some(pace) = connection.and_then(Connection::pace) {
                pace.pause_reading(self.pacer.record(client, ledger));
            }
            add_delay(&mut fault, rand::random_range(DELAY));
        }
        fault
    }

    /// The delay before `fault` is sent, if it has one.
    pub fn wait(&self, fault: &Fault) -> Option<RefusalDelay> {
        fault.response_delay.map(|delay| {
            self.waiting.inc();
            RefusalDelay { sleep: Box::pin(tokio::time::sleep(delay)), waiting: self.waiting.clone() }
        })
    }
}

/// Delays `fault`. Its `retry_after` is shortened by the delay, also in its message.
fn add_delay(fault: &mut Fault, delay: Duration) {
    fault.response_delay = Some(delay);
    if let Some(retry_after) = fault.retry_after {
        let remaining = retry_after.saturating_sub(delay);
        fault.retry_after = Some(remaining);
        if let Some(problem) = fault.message.strip_suffix(&retry_in(retry_after)) {
            fault.message = format!("{problem}{}", retry_in(remaining));
        }
    }
}

/// The delay of one refusal.
#[derive(Debug)]
pub struct RefusalDelay {
    sleep: Pin<Box<Sleep>>,
    waiting: Gauge,
}

impl Future for RefusalDelay {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut std::task::Context<'_>) -> std::task::Poll<()> {
        self.sleep.as_mut().poll(context)
    }
}

impl Drop for RefusalDelay {
    fn drop(&mut self) {
        self.waiting.dec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limit::{keys::Keys, rate_limit_fault};
    use governor::clock::FakeRelativeClock;
    use p2p_auth::revocation::LiveConnections;
    use p2p_transport::error::Reason;
    use p2p_types::Principal;

    #[tokio::test(start_paused = true)]
    async fn only_a_client_that_is_refused_often_gets_delayed_refusals() {
        let clock = FakeRelativeClock::default();
        let ledger = Ledger::new(Keys::with_capacity(1024), clock.clone());
        let refusals = RefusalDelays::register(&Metrics::default(), &ledger);
        let refuse = |address: [u8; 4]| {
            let fault = rate_limit_fault("too many", "key", Duration::from_secs(7));
            refusals.record(&Client::at(address.into()), None, fault, &ledger)
        };
        let flooder = [192, 0, 2, 1];
        for _ in 0..PROMPT_PER_SECOND {
            assert!(refusals.wait(&refuse(flooder)).is_none());
        }
        let fault = refuse(flooder);
        let delay = fault.response_delay.expect("late");
        assert!(DELAY.contains(&delay), "{delay:?}");
        let remaining = Duration::from_secs(7) - delay;
        assert_eq!(fault.retry_after, Some(remaining), "from when it is told");
        assert_eq!(fault.message, format!("too many (key); retry in {:.1} s", remaining.as_secs_f64()));
        assert_ne!(refuse(flooder).response_delay, fault.response_delay, "each has a time of its own");
        assert!(refusals.wait(&refuse([192, 0, 2, 2])).is_none(), "somebody else");
        let (since, wait) = (tokio::time::Instant::now(), refusals.wait(&fault).expect("late"));
        assert_eq!(refusals.waiting.get(), 1);
        wait.await;
        assert!((delay..delay + Duration::from_millis(2)).contains(&since.elapsed()));
        assert_eq!(refusals.waiting.get(), 0);
        clock.advance(Duration::from_secs(1));
        assert!(refusals.wait(&refuse(flooder)).is_none(), "it has slowed down");
    }

    #[test]
    fn a_client_that_is_refused_thousands_of_times_a_second_loses_its_connection() {
        let ledger = Ledger::new(Keys::with_capacity(1024), FakeRelativeClock::default());
        let refusals = RefusalDelays::register(&Metrics::default(), &ledger);
        let address = [192, 0, 2, 1].into();
        let live = LiveConnections::default().register(Principal::Anonymous, Vec::new());
        let connection = Connection::new(address, Principal::Anonymous).with_live_connection(live.clone());
        let refuse = |connection| {
            let fault = Fault::new(Reason::RateLimited, "too many");
            refusals.record(&Client::at(address), connection, fault, &ledger)
        };
        for _ in 0..PROMPT_PER_SECOND + FLOOD_BURST {
            refuse(Some(&connection));
        }
        assert!(refuse(None).response_delay.is_none(), "it has no more places");
        assert!(!live.is_closed(), "others use the connection, too");
        refuse(Some(&connection));
        refuse(Some(&connection));
        assert!(live.is_closed());
        assert_eq!(refusals.closed.get(), 1);
    }
}
