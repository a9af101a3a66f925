//! The cached keys of one issuer: when they are fetched, and for how long they are used.
//!
//! Anybody can send a token that names the issuer, so no token may cause more requests than these intervals allow. A token
//! whose key is cached never waits for the issuer: a task keeps the keys fresh while tokens use them.

use super::key_set::KeySet;
use p2p_types::lock;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// How often the keys are fetched again, so that a key that the issuer has withdrawn stops working.
const REFRESH_INTERVAL: Duration = Duration::from_hours(1);
/// How long keys are used while the issuer cannot be reached, and how long they are kept without a token.
const MAX_AGE: Duration = Duration::from_hours(24);
/// The shortest interval between fetches for an unknown key id.
const LOOKUP_INTERVAL: Duration = Duration::from_mins(1);
/// The delay after a failed fetch, while there are no keys.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Where the keys come from.
pub(super) trait Issuer: Clone + Send + Sync + 'static {
    fn fetch_keys(&self) -> impl Future<Output = Result<KeySet, String>> + Send;
}

/// A handle to the cache.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyCache {
    state: Arc<Mutex<CacheState>>,
    /// Held during a fetch. Tokens whose key is not cached wait for it.
    fetching: Arc<tokio::sync::Mutex<()>>,
}

/// The cached keys, and the times that limit fetches.
#[derive(Debug, Default)]
struct CacheState {
    fetched: Option<FetchedKeys>,
    /// The latest fetch, if it has failed.
    failure: Option<FetchFailure>,
    /// When cached keys were last fetched again for an unknown key id.
    looked_up_at: Option<Instant>,
    /// When a token last needed the keys. Set while the task that refreshes them runs.
    used_at: Option<Instant>,
}

#[derive(Debug)]
struct FetchedKeys {
    keys: Arc<KeySet>,
    at: Instant,
}

#[derive(Debug)]
struct FetchFailure {
    cause: String,
    at: Instant,
}

impl KeyCache {
    /// The keys with which to verify a token that has `key_id`.
    pub(super) async fn keys_for(
        self,
        key_id: Option<&str>,
        issuer: impl Issuer,
    ) -> Result<Arc<KeySet>, String> {
        let is_first_use = lock(&self.state).used_at.replace(Instant::now()).is_none();
        if is_first_use {
            tokio::spawn(self.clone().refresh(issuer.clone()));
        }
        if let Some(keys) = lock(&self.state).keys_with(key_id) {
            return Ok(keys);
        }
        let fetching = self.fetching.clone().lock_owned().await;
        if lock(&self.state).try_start_fetch(key_id) {
            let state = self.state.clone();
            // A task of its own, or callers that hang up could start one fetch after the other.
            let task = tokio::spawn(async move {
                let result = issuer.fetch_keys().await;
                lock(&state).record(result);
                drop(fetching);
            });
            task.await.map_err(|error| error.to_string())?;
        }
        lock(&self.state).keys_for(key_id)
    }

    /// Fetches the keys in every interval, and forgets them once no token has come for [`MAX_AGE`].
    async fn refresh(self, issuer: impl Issuer) {
        loop {
            sleep(REFRESH_INTERVAL).await;
            let _fetching = self.fetching.lock().await;
            if lock(&self.state).forget_if_unused() {
                return;
            }
            let result = issuer.fetch_keys().await;
            lock(&self.state).record(result);
        }
    }
}

impl CacheState {
    /// The keys, unless they are older than [`MAX_AGE`].
    fn keys(&self) -> Option<&Arc<KeySet>> {
        let fetched = self.fetched.as_ref()?;
        if fetched.at.elapsed() < MAX_AGE { Some(&fetched.keys) } else { None }
    }

    /// The keys, if they are not too old and include `key_id`.
    fn keys_with(&self, key_id: Option<&str>) -> Option<Arc<KeySet>> {
        self.keys().filter(|keys| keys.has(key_id)).cloned()
    }

    /// Returns whether a token with `key_id` may cause a fetch now, and counts that fetch.
    fn try_start_fetch(&mut self, key_id: Option<&str>) -> bool {
        let Some(keys) = self.keys() else {
            return self.failure.as_ref().is_none_or(|failure| failure.at.elapsed() >= RETRY_INTERVAL);
        };
        if keys.has(key_id) || self.looked_up_at.is_some_and(|at| at.elapsed() < LOOKUP_INTERVAL) {
            return false;
        }
        self.looked_up_at = Some(Instant::now());
        true
    }

    fn record(&mut self, result: Result<KeySet, String>) {
        let now = Instant::now();
        match result {
            Ok(keys) => {
                self.fetched = Some(FetchedKeys { keys: Arc::new(keys), at: now });
                self.failure = None;
            }
            Err(cause) => self.failure = Some(FetchFailure { cause, at: now }),
        }
    }

    /// Clears the cache if no token has needed it for [`MAX_AGE`]. Returns whether it was cleared.
    fn forget_if_unused(&mut self) -> bool {
        let is_unused = self.used_at.is_none_or(|at| at.elapsed() >= MAX_AGE);
        if is_unused {
            *self = Self::default();
        }
        is_unused
    }

    /// The keys that are not too old. While the issuer fails, a key id that they lack may well be a new key, so the
    /// failure is reported instead of an invalid token.
    fn keys_for(&self, key_id: Option<&str>) -> Result<Arc<KeySet>, String> {
        match (self.keys(), &self.failure) {
            (Some(keys), None) => Ok(keys.clone()),
            (Some(keys), Some(_)) if keys.has(key_id) => Ok(keys.clone()),
            (_, Some(failure)) => Err(failure.cause.clone()),
            (None, None) => Err("no keys were fetched".to_owned()),
        }
    }
}
