//! The connector of a channel: which of its nodes gets the calls. An *entry* is one of the entry nodes in the options.
//!
//! All new calls use one connection. An entry that has failed is *suspect*, and is tried last. *Failback* is the return to an
//! entry that stands earlier in the options. With `monitors_nodes`, a connection is probed when responses are late, and is
//! *silent* while that probe is overdue, too.

use crate::{
    connection::ConnectOptions,
    dial::Dialler,
    endpoint::Endpoint,
    error::{ConnectError, combined},
    tls::client_config,
};
use http::header::AUTHORIZATION;
use p2p_proto::health::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};
use p2p_transport::{
    connect::first_of,
    connection::Connection,
    pool::{Connector, Pool},
};
use p2p_types::lock;
use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};
use tokio::{task::JoinSet, time::Instant};
use tonic::Request;

/// How long a node has to respond before the next is tried in parallel.
const HEAD_START: Duration = Duration::from_secs(2);
/// Delay between searches for a node to replace a silent node.
const SEARCH_DELAY: Duration = Duration::from_secs(1);
/// Minimum interval between checks whether a preferred node serves again.
pub(super) const FAILBACK_INTERVAL: Duration = Duration::from_secs(30);
/// Time without a call after which a connection closed by its node is taken as closed for being idle. A node that shuts down
/// closes connections in the same way; when it is back soon after, it may not know yet which nodes provide which services.
pub(super) const IDLE_AFTER: Duration = Duration::from_secs(30);

/// A connection to one of the entries.
#[derive(Clone, Debug)]
pub(super) struct EntryConnection {
    pub(super) connection: Connection,
    /// The index of its node among the entries.
    pub(super) entry: usize,
}

impl AsRef<Connection> for EntryConnection {
    fn as_ref(&self) -> &Connection {
        &self.connection
    }
}

/// The connection for new calls, also after it has ended.
#[derive(Debug)]
struct CurrentConnection {
    open: EntryConnection,
    last_call: Instant,
}

impl CurrentConnection {
    /// Whether its node has closed it for being idle, which is no reason to suspect the node.
    fn was_closed_as_idle(&self) -> bool {
        self.open.connection.going_away().is_some_and(|at| at - self.last_call >= IDLE_AFTER)
    }
}

#[derive(Debug, Default)]
struct EntriesState {
    current: Option<CurrentConnection>,
    /// The entries that have failed, the most recent at the end. Shared with separate channels, so that they do not all wait for
    /// the same silent node.
    suspects: Arc<Mutex<Vec<usize>>>,
    /// When the preferred entries were last checked, or an entry last became suspect.
    last_failback_check: Option<Instant>,
    /// The task that checks the preferred entries; it ends with the channel.
    failback_task: JoinSet<()>,
}

impl EntriesState {
    /// The order in which `count` entries are tried: as given, except that suspect entries come last.
    fn order(&self, count: usize) -> Vec<usize> {
        let mut order: Vec<_> = (0..count).collect();
        let suspects = lock(&self.suspects);
        // `None` sorts first, and the sort is stable.
        order.sort_by_key(|entry| suspects.iter().position(|suspect| suspect == entry));
        order
    }

    /// Moves `entry` to the end of the order, and postpones the next check of the preferred entries.
    fn mark_suspect(&mut self, entry: usize) {
        let mut suspects = lock(&self.suspects);
        suspects.retain(|suspect| *suspect != entry);
        suspects.push(entry);
        self.last_failback_check = Some(Instant::now());
    }

    fn entry(&self) -> Option<usize> {
        self.current.as_ref().map(|current| current.open.entry)
    }
}

/// The nodes of a channel, in order of preference.
#[derive(Debug)]
pub(super) struct Entries {
    pub(super) options: Arc<ConnectOptions>,
    diallers: Vec<Arc<Dialler>>,
    state: Mutex<EntriesState>,
}

impl Entries {
    pub(super) fn new(options: Arc<ConnectOptions>) -> Result<Self, ConnectError> {
        Self::inheriting(options, &[])
    }

    /// Entries for other `options`, which still know the addresses of their nodes, and which nodes are suspect.
    pub(super) fn renewed(&self, options: ConnectOptions) -> Result<Self, ConnectError> {
        let renewed = Self::inheriting(Arc::new(options), &self.diallers)?;
        if renewed.endpoints() == self.endpoints() {
            lock(&renewed.state).suspects.clone_from(&lock(&self.state).suspects);
        }
        Ok(renewed)
    }

    /// The same entries, for another pool.
    pub(super) fn separate(&self) -> Self {
        let state = EntriesState { suspects: lock(&self.state).suspects.clone(), ..EntriesState::default() };
        Self { options: self.options.clone(), diallers: self.diallers.clone(), state: Mutex::new(state) }
    }

    /// Entries for `options`, which keep the addresses that the `earlier` diallers know for the same endpoints.
    fn inheriting(options: Arc<ConnectOptions>, earlier: &[Arc<Dialler>]) -> Result<Self, ConnectError> {
        let endpoints = std::iter::once(&options.endpoint).chain(&options.others);
        let all_plain = endpoints.clone().all(Endpoint::is_plain);
        let tls = if all_plain { None } else { Some(client_config(&options)?) };
        let diallers = endpoints
            .map(|endpoint| Arc::new(Dialler::new(endpoint.clone(), tls.clone()).inherit(earlier)))
            .collect();
        Ok(Self { options, diallers, state: Mutex::default() })
    }

    pub(super) fn len(&self) -> usize {
        self.diallers.len()
    }

    pub(super) fn endpoints(&self) -> Vec<&Endpoint> {
        self.diallers.iter().map(|dialler| &dialler.endpoint).collect()
    }

    pub(super) fn endpoint(&self, open: &EntryConnection) -> &Endpoint {
        &self.diallers[open.entry].endpoint
    }

    /// The node that calls currently go to, or that is tried first.
    pub(super) fn current(&self) -> &Endpoint {
        let state = lock(&self.state);
        let entry = state.entry().unwrap_or_else(|| state.order(self.len())[0]);
        &self.diallers[entry].endpoint
    }

    fn dial(
        &self,
        entry: usize,
    ) -> impl Future<Output = Result<EntryConnection, ConnectError>> + Send + use<> {
        let dialler = self.diallers[entry].clone();
        let options = self.options.clone();
        async move { Ok(EntryConnection { connection: dialler.dial(&options).await?, entry }) }
    }

    /// Opens a new connection to an entry, if the entry reports that it serves `service`. That keeps calls from returning to a
    /// node that is stopping, or knows no providers yet.
    fn dial_if_serving(
        &self,
        entry: usize,
        service: &str,
    ) -> impl Future<Output = Result<EntryConnection, ()>> + Send + use<> {
        let dialled = self.dial(entry);
        let service = service.to_owned();
        let options = self.options.clone();
        async move {
            let open = dialled.await.map_err(drop)?;
            let check = is_serving(open.connection.clone(), &options, service);
            let serves = tokio::time::timeout(options.timeout, check).await.unwrap_or(false);
            if serves { Ok(open) } else { Err(()) }
        }
    }

    /// Records a call to `path`. At most once per [`FAILBACK_INTERVAL`], checks whether the entries that are preferred to the
    /// current entry serve its service, and moves new calls to the first that does.
    pub(super) fn record_call(pool: &Arc<Pool<Self>>, path: &str) {
        let entries = pool.connector();
        let now = Instant::now();
        let mut state = lock(&entries.state);
        let Some(current) = &mut state.current else { return };
        current.last_call = now;
        let preferred = 0..current.open.entry;
        if preferred.is_empty() || state.last_failback_check.is_some_and(|at| now - at < FAILBACK_INTERVAL) {
            return;
        }
        state.last_failback_check = Some(now);
        let service = path.split('/').nth(1).unwrap_or_default();
        let attempts: Vec<_> = preferred.map(|entry| entries.dial_if_serving(entry, service)).collect();
        let pool = Arc::downgrade(pool);
        // Replacing the set cancels the previous check.
        state.failback_task = JoinSet::new();
        state.failback_task.spawn(async move {
            let Ok(open) = first_of(attempts, HEAD_START).await else { return };
            let Some(pool) = pool.upgrade() else { return };
            let current_entry = lock(&pool.connector().state).entry();
            if current_entry.is_none_or(|current_entry| open.entry < current_entry) {
                pool.insert(open);
            }
        });
    }

    /// The entry in use, if its connection has fallen silent.
    fn silent_entry(&self) -> Option<usize> {
        let state = lock(&self.state);
        let open = &state.current.as_ref()?.open;
        open.connection.liveness().is_silent().then_some(open.entry)
    }

    /// Moves new calls from a silent entry to the first other entry that responds. Calls in flight stay, since a node that has
    /// only stalled still serves them.
    async fn leave_silent(pool: Weak<Pool<Self>>) {
        while let Some(pool) = pool.upgrade() {
            let entries = pool.connector();
            let Some(silent) = entries.silent_entry() else { return };
            let mut order = lock(&entries.state).order(entries.len());
            order.retain(|entry| *entry != silent);
            let attempts: Vec<_> = order.into_iter().map(|entry| entries.dial(entry)).collect();
            if let Ok(open) = first_of(attempts, HEAD_START).await {
                if entries.silent_entry() == Some(silent) {
                    lock(&entries.state).mark_suspect(silent);
                    pool.insert(open);
                }
                return;
            }
            tokio::time::sleep(SEARCH_DELAY).await;
        }
    }

    /// Abandons the connection `gone`, and marks its node as suspect unless the connection was replaced already.
    pub(super) fn leave(pool: &Pool<Self>, gone: &EntryConnection) {
        let mut state = lock(&pool.connector().state);
        if state.current.take_if(|current| current.open.connection.is(&gone.connection)).is_some() {
            state.mark_suspect(gone.entry);
        }
        pool.remove(&gone.connection);
    }
}

/// Whether the node at the other end of `connection` reports that it serves `service`, itself or through other nodes.
async fn is_serving(connection: Connection, options: &ConnectOptions, service: String) -> bool {
    let mut request = Request::new(HealthCheckRequest { service });
    if let Some(token) = &options.token {
        request.metadata_mut().as_mut().insert(AUTHORIZATION, token.header().clone());
    }
    let response = HealthClient::new(connection).check(request).await;
    response.is_ok_and(|response| response.into_inner().status() == ServingStatus::Serving)
}

impl Connector for Entries {
    type Connection = EntryConnection;
    type Error = ConnectError;
    type Options = ();

    async fn connect(&self, (): ()) -> Result<EntryConnection, ConnectError> {
        let order = {
            let mut state = lock(&self.state);
            if let Some(ended) = state.current.take()
                && !ended.was_closed_as_idle()
            {
                state.mark_suspect(ended.open.entry);
            }
            state.order(self.len())
        };
        let attempts = order.iter().map(|entry| self.dial(*entry)).collect();
        let open = first_of(attempts, HEAD_START).await;
        // There is always an entry, and so an error: the default is never used.
        let open = open.map_err(|errors| {
            let error =
                if self.options.monitors_nodes { combined(errors) } else { errors.into_iter().next() };
            error.unwrap_or(ConnectError::NoCa)
        })?;
        // The entries before the entry that responded have failed or were too slow.
        let mut state = lock(&self.state);
        for skipped in order.into_iter().take_while(|entry| *entry != open.entry) {
            state.mark_suspect(skipped);
        }
        Ok(open)
    }

    /// Makes `open` the only connection for new calls, and removes its node from the suspects.
    fn added(pool: &Arc<Pool<Self>>, open: &EntryConnection) {
        let entries = pool.connector();
        if entries.options.monitors_nodes && entries.len() > 1 {
            let pool = Arc::downgrade(pool);
            open.connection.monitor(move || Self::leave_silent(pool.clone()));
        }
        let mut state = lock(&entries.state);
        lock(&state.suspects).retain(|suspect| *suspect != open.entry);
        state.current = Some(CurrentConnection { open: open.clone(), last_call: Instant::now() });
        pool.retain(|other| other.connection.is(&open.connection));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspect_entries_are_tried_last_and_the_latest_suspect_at_the_end() {
        let mut state = EntriesState::default();
        for entry in [0, 2, 0] {
            state.mark_suspect(entry);
        }
        assert_eq!(state.order(4), [1, 3, 2, 0]);
    }
}
