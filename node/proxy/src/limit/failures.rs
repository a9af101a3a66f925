//! Limits on failed authentications per address.
//!
//! Many clients may share an address, so credentials are still verified beyond its budget, and valid credentials cost it nothing.
//! Only failures are kept to a rate. An address that exceeds even that rate is refused without verification.
//!
//! The *budget* is `authentication_failures_max` per minute. An address beyond it is *blocked*, and its further failures are
//! measured against the fixed rates below. Its *backlog* is the time by which they are ahead of such a rate.

use super::{
    budget::{Budget, Ledger, Pacer},
    client_address,
    keys::Keys,
};
use arc_swap::ArcSwapOption;
use governor::clock::{Clock, Reference};
use p2p_telemetry::Metrics;
use p2p_transport::error::Fault;
use p2p_types::lock;
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU32, AtomicUsize, Ordering},
    },
    time::Duration,
};

/// Maximum number of addresses tracked at a time.
const ADDRESSES_MAX: usize = 65_536;
/// Failed handshakes per second of an address that is over its budget.
const HANDSHAKES_PER_SECOND: u32 = 100;
/// Invalid tokens per second of such an address. This is above the rate to which delayed refusals slow down a client.
const TOKENS_PER_SECOND: u32 = 2 * super::DELAYED_PER_SECOND;
/// How far failures may be ahead of these rates before nothing is verified.
const BACKLOG_TOLERATED: Duration = Duration::from_secs(2);
/// How far ahead failures are counted, which bounds the recovery from a flood.
const BACKLOG_MAX: Duration = Duration::from_secs(10);

/// Addresses with too many failed authentications, and until when they are blocked.
pub struct AuthenticationFailures<C: Clock> {
    per_minute: AtomicU32,
    budget: ArcSwapOption<Budget<C>>,
    ledger: Ledger<C>,
    handshakes: Pacer,
    tokens: Pacer,
    blocked: Mutex<HashMap<IpAddr, C::Instant>>,
    /// The number of blocked addresses, so that the common case takes no lock.
    blocked_count: AtomicUsize,
    refused: Counter,
    blocked_gauge: Gauge,
    limit_gauge: Gauge,
}

impl<C: Clock> std::fmt::Debug for AuthenticationFailures<C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Failures")
    }
}

impl<C: Clock + Clone> AuthenticationFailures<C> {
    /// Has no limit until [`Self::limit_to`] sets one.
    pub(super) fn new(metrics: &Metrics, clock: C) -> Self {
        let ledger = Ledger::new(Keys::with_capacity(ADDRESSES_MAX), clock);
        Self {
            per_minute: AtomicU32::new(0),
            budget: ArcSwapOption::empty(),
            handshakes: Pacer::new(HANDSHAKES_PER_SECOND, BACKLOG_MAX, &ledger),
            tokens: Pacer::new(TOKENS_PER_SECOND, BACKLOG_MAX, &ledger),
            ledger,
            blocked: Mutex::default(),
            blocked_count: AtomicUsize::new(0),
            refused: metrics.create(
                "authentication_blocked",
                "Requests and connections refused after too many failed authentications from their address",
            ),
            blocked_gauge: metrics.create(
                "authentication_blocked_addresses",
                "Addresses that exceed authentication_failures_max",
            ),
            limit_gauge: metrics.create(
                "authentication_failures_limit",
                "Failed authentications allowed per minute and address (authentication_failures_max)",
            ),
        }
    }

    /// Allows `per_minute` failures per address from now on. Blocked addresses stay blocked until their time is over.
    pub(super) fn limit_to(&self, per_minute: u32) {
        if self.per_minute.swap(per_minute, Ordering::Relaxed) != per_minute {
            self.budget.store(Budget::new(per_minute, per_minute, &self.ledger).map(Arc::new));
            self.limit_gauge.set(per_minute.into());
        }
    }

    /// Whether any address is blocked: the cheap check before [`Self::check_budget`].
    pub fn is_any_blocked(&self) -> bool {
        self.blocked_count.load(Ordering::Relaxed) > 0
    }

    /// Records an invalid token from `address`.
    pub fn record_token(&self, address: IpAddr) {
        self.record(address, &self.tokens);
    }

    /// Records an invalid certificate from `address`.
    pub fn record_handshake(&self, address: IpAddr) {
        self.record(address, &self.handshakes);
    }

    /// Charges a failure to the budget of `address`. Beyond that budget, the failure adds to the backlog in `pacer`, and the
    /// address is blocked until the budget allows another.
    fn record(&self, address: IpAddr, pacer: &Pacer) {
        let Some(budget) = &*self.budget.load() else { return };
        let address = client_address(address);
        let Err(retry_after) = budget.take(address, &self.ledger) else { return };
        pacer.record(address, &self.ledger);
        let until = self.ledger.clock().now() + retry_after.into();
        let mut blocked = self.locked();
        if blocked.len() < ADDRESSES_MAX {
            blocked.insert(address, until);
            self.update_count(&blocked);
        }
    }

    /// How long a TLS handshake from `address` must wait.
    ///
    /// # Errors
    ///
    /// `RATE_LIMITED`: the address floods this node with invalid certificates.
    pub fn admit_handshake(&self, address: IpAddr) -> Result<Duration, Fault> {
        self.backlog(address, &self.handshakes)
    }

    /// Decides whether a new token from `address` is verified.
    ///
    /// # Errors
    ///
    /// `RATE_LIMITED`: the address floods this node with invalid tokens.
    pub fn admit_token(&self, address: IpAddr) -> Result<(), Fault> {
        self.backlog(address, &self.tokens).map(drop)
    }

    /// How far the failures of `address` are ahead of the rate of `pacer`; a refusal if that exceeds [`BACKLOG_TOLERATED`].
    fn backlog(&self, address: IpAddr, pacer: &Pacer) -> Result<Duration, Fault> {
        let backlog = pacer.backlog(client_address(address), &self.ledger);
        if backlog > BACKLOG_TOLERATED { Err(self.refuse(backlog)) } else { Ok(backlog) }
    }

    /// Checks whether `address` is within its budget.
    ///
    /// # Errors
    ///
    /// `RATE_LIMITED`, with the exact time until the block ends.
    pub fn check_budget(&self, address: IpAddr) -> Result<(), Fault> {
        match self.blocked_for(address) {
            Some(retry_after) => Err(self.refuse(retry_after)),
            None => Ok(()),
        }
    }

    fn refuse(&self, retry_after: Duration) -> Fault {
        self.refused.inc();
        let per_minute = self.per_minute.load(Ordering::Relaxed);
        let problem = format!("{per_minute} failed authentications in a minute came from this address");
        super::rate_limit_fault(&problem, "authentication_failures_max", retry_after)
    }

    /// How long `address` is still blocked. A block that is over is removed.
    fn blocked_for(&self, address: IpAddr) -> Option<Duration> {
        if !self.is_any_blocked() {
            return None;
        }
        let (address, now) = (client_address(address), self.ledger.clock().now());
        let mut blocked = self.locked();
        let until = *blocked.get(&address)?;
        if until <= now {
            blocked.remove(&address);
            self.update_count(&blocked);
            return None;
        }
        Some(until.duration_since(now).into())
    }

    /// Forgets addresses that are no longer blocked, and then, in steps, addresses without recent failures. Each item of the
    /// result is one step, which covers some of the addresses.
    pub(super) fn evict_past(&self) -> impl Iterator<Item = ()> {
        let (mut blocked, now) = (self.locked(), self.ledger.clock().now());
        blocked.retain(|_, until| *until > now);
        self.update_count(&blocked);
        drop(blocked);
        self.ledger.evict_full()
    }

    /// Copies the number of `blocked` addresses to `blocked_count` and to the gauge.
    fn update_count(&self, blocked: &HashMap<IpAddr, C::Instant>) {
        self.blocked_count.store(blocked.len(), Ordering::Relaxed);
        self.blocked_gauge.set(i64::try_from(blocked.len()).unwrap_or(i64::MAX));
    }

    fn locked(&self) -> MutexGuard<'_, HashMap<IpAddr, C::Instant>> {
        lock(&self.blocked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use governor::clock::FakeRelativeClock;

    const SHARED: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    fn failures(clock: &FakeRelativeClock) -> AuthenticationFailures<FakeRelativeClock> {
        let failures = AuthenticationFailures::new(&Metrics::default(), clock.clone());
        failures.limit_to(60);
        failures
    }

    #[test]
    fn a_client_that_retries_at_once_is_slowed_down_and_locks_nobody_out() {
        let clock = FakeRelativeClock::default();
        let failures = failures(&clock);
        (0..60).for_each(|_| failures.record_handshake(SHARED));
        assert_eq!(failures.admit_handshake(SHARED).unwrap(), Duration::ZERO);
        let mut waited = Duration::ZERO;
        for _ in 0..1000 {
            failures.record_handshake(SHARED);
            let delay = failures.admit_handshake(SHARED).unwrap();
            assert!(delay <= Duration::from_millis(10));
            clock.advance(delay);
            waited += delay;
        }
        assert_eq!(waited.as_secs(), 9);
    }

    #[test]
    fn a_flood_is_not_verified_until_it_ends() {
        let clock = FakeRelativeClock::default();
        let failures = failures(&clock);
        (0..5000).for_each(|_| failures.record_handshake(SHARED));
        assert!(failures.admit_handshake(SHARED).is_err());
        assert!(failures.admit_handshake([192, 0, 2, 2].into()).is_ok());
        assert!(failures.admit_token(SHARED).is_ok());
        (0..5000).for_each(|_| failures.record_token(SHARED));
        assert!(failures.admit_token(SHARED).is_err());
        clock.advance(BACKLOG_MAX);
        assert!(failures.admit_handshake(SHARED).is_ok() && failures.admit_token(SHARED).is_ok());
    }
}
