//! The names of this host's Unix users. They may come from a directory service, which can be slow or down.

use crate::auth::{Auth, Connection};
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use nix::unistd::User;
use p2p_transport::lock;
use std::{collections::BTreeMap, sync::Mutex, time::Duration};
use tokio::time::timeout;

/// How long a new connection waits for its user's name, which it may not need.
const CONNECTION_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a request waits whose workload may depend on the name.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

type Lookup = Shared<BoxFuture<'static, Option<String>>>;

/// The running lookups by uid. None can be cancelled, so a silent directory must not get a thread for each connection.
static LOOKUPS: Mutex<BTreeMap<u32, Lookup>> = Mutex::new(BTreeMap::new());

fn look_up(uid: u32) -> Lookup {
    let find = move || {
        let user = User::from_uid(uid.into());
        lock(&LOOKUPS).remove(&uid);
        Some(user.ok()??.name)
    };
    let start = || tokio::task::spawn_blocking(find).map(|name| name.ok().flatten()).boxed().shared();
    lock(&LOOKUPS).entry(uid).or_insert_with(start).clone()
}

/// The name of the user of a new connection.
pub(super) async fn name_of(uid: u32) -> Option<String> {
    timeout(CONNECTION_TIMEOUT, look_up(uid)).await.ok().flatten()
}

/// Looks again for a name that `connection` lacks, if the policy needs it. An outage can look like an unknown user.
pub(super) async fn retry_name(auth: &Auth, connection: &Connection) {
    if let Some(uid) = connection.unnamed_user().filter(|uid| auth.cluster_policy().needs_name_of(*uid))
        && let Ok(Some(name)) = timeout(REQUEST_TIMEOUT, look_up(uid)).await
    {
        connection.name_user(name);
    }
}

/// The id of a user of this host, given as its name or id.
pub(crate) async fn uid_of(user: String) -> Option<u32> {
    if let Ok(uid) = user.parse() {
        return Some(uid);
    }
    let found = tokio::task::spawn_blocking(move || User::from_name(&user)).await;
    Some(found.ok()?.ok()??.uid.as_raw())
}
