//! A budget: one token bucket for each client, by governor.

use super::keys::{Key, KeyMaker, Keys, SharedKeys};
use governor::{
    Quota, RateLimiter,
    clock::{Clock, Reference as _},
    middleware::NoOpMiddleware,
    nanos::Nanos,
    state::StateStore as _,
};
use std::{
    hash::Hash,
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

type Limiter<C> = RateLimiter<Key, SharedKeys, C, NoOpMiddleware<<C as Clock>::Instant>>;

/// State that all budgets share, including budgets created by a reload: the clients' usage, and the origin of time.
pub(super) struct Ledger<C: Clock> {
    keys: Arc<Keys>,
    key_maker: KeyMaker,
    clock: C,
    origin: C::Instant,
    /// The number of the next budget.
    next_number: AtomicU64,
}

impl<C: Clock + Clone> Ledger<C> {
    pub(super) fn new(keys: Keys, clock: C) -> Self {
        let (keys, origin) = (Arc::new(keys), clock.now());
        Self { keys, key_maker: KeyMaker::default(), clock, origin, next_number: AtomicU64::new(0) }
    }

    pub(super) fn clock(&self) -> &C {
        &self.clock
    }

    /// Forgets clients whose bucket is full again, which is the same as never having seen them. Each step covers some of the
    /// clients.
    pub(super) fn evict_full(&self) -> impl Iterator<Item = ()> {
        self.keys.evict_in_steps(self.clock.now().duration_since(self.origin))
    }

    /// The number of stored keys.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }
}

/// How many requests a client may make.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Rate {
    pub(super) per_minute: u32,
    /// How many requests it may make at once.
    pub(super) burst: u32,
}

/// A bucket of `burst` tokens for each client, refilled at `per_minute`.
pub(super) struct Budget<C: Clock> {
    limiter: Limiter<C>,
    rate: Rate,
    /// Part of each key, so that a client has a separate key in each budget.
    number: u64,
}

impl<C: Clock + Clone> Budget<C> {
    /// Returns `None` if `per_minute` is 0, which means no limit.
    pub(super) fn new(per_minute: u32, burst: u32, ledger: &Ledger<C>) -> Option<Self> {
        let period = Duration::from_secs(60).checked_div(per_minute)?;
        let bucket_size = NonZeroU32::new(burst).unwrap_or(NonZeroU32::MIN);
        let quota = Quota::with_period(period)?.allow_burst(bucket_size);
        let since = ledger.clock.now().duration_since(ledger.origin);
        // governor's limiter counts time from its own creation, and the shared keys from the ledger's. `since` converts between
        // the two. A `Pacer` uses the ledger's time itself, and so passes zero.
        let keys = SharedKeys::new(ledger.keys.clone(), since);
        let number = ledger.next_number.fetch_add(1, Ordering::Relaxed);
        let limiter = RateLimiter::new(quota, keys, ledger.clock.clone());
        Some(Self { limiter, rate: Rate { per_minute, burst }, number })
    }

    /// Whether it was created with this rate.
    pub(super) fn has_rate(&self, per_minute: u32, burst: u32) -> bool {
        self.rate == Rate { per_minute, burst }
    }

    /// Takes a token of `client`, or returns how long to wait for one.
    pub(super) fn take(&self, client: impl Hash, ledger: &Ledger<C>) -> Result<(), Duration> {
        let key = ledger.key_maker.key((self.number, client));
        self.limiter.check_key(&key).map_err(|denied| denied.wait_time_from(ledger.clock.now()))
    }
}

/// Keeps the events of each client to a rate. Each event adds to the client's backlog, which is the time that the client must
/// wait.
pub(super) struct Pacer {
    /// The time that each event adds to the backlog of its client.
    interval: Nanos,
    /// The longest backlog.
    backlog_max: Nanos,
    /// Part of each key, as in [`Budget`].
    number: u64,
}

impl Pacer {
    /// For `per_second` events; no backlog is longer than `backlog_max`.
    pub(super) fn new<C: Clock>(per_second: u32, backlog_max: Duration, ledger: &Ledger<C>) -> Self {
        let interval = Duration::from_secs(1) / per_second.max(1);
        let number = ledger.next_number.fetch_add(1, Ordering::Relaxed);
        Self { interval: interval.into(), backlog_max: backlog_max.into(), number }
    }

    /// How long `client` must still wait.
    pub(super) fn backlog<C: Clock>(&self, client: impl Hash, ledger: &Ledger<C>) -> Duration {
        let key = ledger.key_maker.key((self.number, client));
        let keys = SharedKeys::new(ledger.keys.clone(), Nanos::default());
        // The store has no method that only reads. A closure that fails with the stored time returns it, and changes nothing.
        let Err(until) = keys.measure_and_replace(&key, Err::<(!, Nanos), _>);
        until.unwrap_or_default().saturating_sub(ledger.clock.now().duration_since(ledger.origin)).into()
    }

    /// Counts an event of `client`. Returns how long it must wait to keep to the rate.
    pub(super) fn record<C: Clock>(&self, client: impl Hash, ledger: &Ledger<C>) -> Duration {
        let key = ledger.key_maker.key((self.number, client));
        let now = ledger.clock.now().duration_since(ledger.origin);
        let keys = SharedKeys::new(ledger.keys.clone(), Nanos::default());
        let Ok(backlog) = keys.measure_and_replace(&key, |last| {
            let until = last.map_or(now, |last| last.max(now)) + self.interval;
            let until = until.min(now + self.backlog_max);
            Ok::<_, !>((until.saturating_sub(now), until))
        });
        Duration::from_nanos(backlog.as_u64())
    }
}
