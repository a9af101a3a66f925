//! The names of this host's Unix users. They may come from a directory service, which can be slow or down. The kernel reports
//! only a client's uid, but the policy and `metrics_users` may name its user.

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use nix::unistd::User;
use p2p_auth::Connection;
use p2p_types::lock;
use std::{collections::BTreeMap, sync::Mutex, time::Duration};
use tokio::time::{Instant, timeout};

/// How long a new connection waits for its user's name, which it may not need.
const CONNECTION_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a request waits for the name, if its workload may depend on it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How long new connections reuse the result of a lookup, which takes a second thread and often a file.
const REUSE: Duration = Duration::from_secs(1);

type Lookup = Shared<BoxFuture<'static, Option<String>>>;

/// The running lookups by uid. A lookup cannot be cancelled, so a directory service that hangs must not cost a thread for each
/// connection.
static LOOKUPS: Mutex<BTreeMap<u32, Lookup>> = Mutex::new(BTreeMap::new());

/// The latest result for each uid.
static RECENT: Mutex<BTreeMap<u32, CachedName>> = Mutex::new(BTreeMap::new());

struct CachedName {
    /// `None` if the lookup has found no user.
    name: Option<String>,
    expires: Instant,
}

/// Joins the running lookup of `uid`, or starts one on a blocking thread.
fn look_up(uid: u32) -> Lookup {
    let find = move || {
        let name = User::from_uid(uid.into()).ok().flatten().map(|user| user.name);
        remember(uid, name.clone());
        lock(&LOOKUPS).remove(&uid);
        name
    };
    let start = || tokio::task::spawn_blocking(find).map(|name| name.ok().flatten()).boxed().shared();
    lock(&LOOKUPS).entry(uid).or_insert_with(start).clone()
}

fn remember(uid: u32, name: Option<String>) {
    let now = Instant::now();
    let mut recent = lock(&RECENT);
    recent.retain(|_, cached| now < cached.expires);
    recent.insert(uid, CachedName { name, expires: now + REUSE });
}

/// The name of the user of a new connection.
pub(in crate::server) async fn name_of(uid: u32) -> Option<String> {
    if let Some(cached) = lock(&RECENT).get(&uid)
        && Instant::now() < cached.expires
    {
        return cached.name.clone();
    }
    timeout(CONNECTION_TIMEOUT, look_up(uid)).await.ok().flatten()
}

/// Looks again for a name that `connection` lacks. An outage can look like an unknown user.
pub(in crate::server) async fn retry_name(connection: &Connection) {
    if let Some(uid) = connection.unnamed_user()
        && let Ok(Some(name)) = timeout(REQUEST_TIMEOUT, look_up(uid)).await
    {
        connection.set_user_name(name);
    }
}

/// The id of a user of this host, given as its name or id.
pub(crate) async fn uid_of(user: String) -> Option<u32> {
    if let Ok(uid) = user.parse() {
        return Some(uid);
    }
    let lookup = tokio::task::spawn_blocking(move || User::from_name(&user)).await;
    let Ok(Ok(Some(account))) = lookup else { return None };
    Some(account.uid.as_raw())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_name_is_reused_only_for_a_moment() {
        const UNKNOWN: u32 = 3_999_999_999;
        tokio::time::pause();
        remember(UNKNOWN, Some("removed".to_owned()));
        assert_eq!(name_of(UNKNOWN).await.as_deref(), Some("removed"));
        tokio::time::advance(REUSE).await;
        assert_eq!(name_of(UNKNOWN).await, None);
    }
}
