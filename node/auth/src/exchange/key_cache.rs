//! The cached keys of one issuer: when they are fetched, and for how long they serve.
//!
//! Anybody can send a token that names the issuer, so no token may cause more requests than these intervals allow.

use super::key_set::KeySet;
use std::{sync::Arc, time::Duration};
use tokio::{sync::Mutex, time::Instant};

/// Older keys are fetched again at their next use, so that a key that the issuer has withdrawn stops working.
const REFRESH_AFTER: Duration = Duration::from_hours(1);
/// How long keys serve while the issuer cannot be reached.
const MAX_AGE: Duration = Duration::from_hours(24);
/// The shortest interval between fetches for an unknown key id.
const LOOKUP_INTERVAL: Duration = Duration::from_mins(1);
/// The pause after a failed fetch.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// A handle to the cache. One fetch runs at a time, and other tokens wait for its result.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyCache(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    fetched: Option<Fetched>,
    /// The latest fetch, if it has failed.
    failure: Option<Failure>,
    /// When fresh keys were last fetched again for an unknown key id.
    looked_up_at: Option<Instant>,
}

#[derive(Debug)]
struct Fetched {
    keys: Arc<KeySet>,
    at: Instant,
}

#[derive(Debug)]
struct Failure {
    cause: String,
    at: Instant,
}

impl KeyCache {
    /// The keys with which to verify a token that has `key_id`. Awaits `fetch` only if a fetch is due.
    pub(super) async fn keys_for(
        self,
        key_id: Option<&str>,
        fetch: impl Future<Output = Result<KeySet, String>> + Send + 'static,
    ) -> Result<Arc<KeySet>, String> {
        let mut state = self.0.lock_owned().await;
        if state.is_fetch_due(key_id) {
            // A task of its own, or callers that hang up could begin one fetch after the other.
            let task = tokio::spawn(async move {
                let result = fetch.await;
                state.record(result);
                state
            });
            state = task.await.map_err(|error| error.to_string())?;
        }
        state.keys_for(key_id)
    }
}

impl State {
    fn keys_younger_than(&self, age: Duration) -> Option<&Arc<KeySet>> {
        let fetched = self.fetched.as_ref()?;
        if fetched.at.elapsed() < age { Some(&fetched.keys) } else { None }
    }

    fn is_fetch_due(&self, key_id: Option<&str>) -> bool {
        let Some(fresh) = self.keys_younger_than(REFRESH_AFTER) else {
            return self.failure.as_ref().is_none_or(|failure| failure.at.elapsed() >= RETRY_INTERVAL);
        };
        !fresh.has(key_id) && self.looked_up_at.is_none_or(|at| at.elapsed() >= LOOKUP_INTERVAL)
    }

    fn record(&mut self, result: Result<KeySet, String>) {
        let now = Instant::now();
        if self.keys_younger_than(REFRESH_AFTER).is_some() {
            self.looked_up_at = Some(now);
        }
        match result {
            Ok(keys) => {
                self.fetched = Some(Fetched { keys: Arc::new(keys), at: now });
                self.failure = None;
            }
            Err(cause) => self.failure = Some(Failure { cause, at: now }),
        }
    }

    /// The keys that still serve. While the issuer fails, a key id that they lack may well be a new key, so the
    /// failure is reported instead of an invalid token.
    fn keys_for(&self, key_id: Option<&str>) -> Result<Arc<KeySet>, String> {
        match (self.keys_younger_than(MAX_AGE), &self.failure) {
            (Some(keys), None) => Ok(keys.clone()),
            (Some(keys), Some(_)) if keys.has(key_id) => Ok(keys.clone()),
            (_, Some(failure)) => Err(failure.cause.clone()),
            (None, None) => Err("no keys were fetched".to_owned()),
        }
    }
}
