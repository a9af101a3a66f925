//! The connector of a channel: which of its nodes gets the calls.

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

/// How long a node has to answer before the next is tried in parallel.
const HEAD_START: Duration = Duration::from_secs(2);
/// Pause between searches for a node to replace a silent one.
const SEARCH_DELAY: Duration = Duration::from_secs(1);
/// Minimum interval at which preferred nodes are asked whether they serve again.
pub(super) const LOOK_BACK: Duration = Duration::from_secs(30);
/// Time without a call after which a connection closed by its node counts as closed for being idle. A node that shuts down
/// closes connections in the same way; when it is back soon after, it may not know yet which nodes provide which services.
pub(super) const IDLE: Duration = Duration::from_secs(30);

/// A connection to one of the entries.
#[derive(Clone, Debug)]
pub(super) struct Open {
    pub(super) connection: Connection,
    /// The index of its node among the entries.
    pub(super) entry: usize,
}

impl AsRef<Connection> for Open {
    fn as_ref(&self) -> &Connection {
        &self.connection
    }
}

/// The connection for new calls, also after it has ended.
#[derive(Debug)]
struct Current {
    open: Open,
    last_call: Instant,
}

impl Current {
    /// Whether its node has closed it for being idle, which is no reason for doubt.
    fn was_closed_as_idle(&self) -> bool {
        self.open.connection.going_away().is_some_and(|at| at - self.last_call >= IDLE)
    }
}

#[derive(Debug, Default)]
struct State {
    current: Option<Current>,
    /// Entries in doubt, the most recent at the end. Shared with separate channels, so that not each waits for a silent node.
    doubted: Arc<Mutex<Vec<usize>>>,
    /// When an entry last came into doubt, or preferred entries were last asked.
    looked: Option<Instant>,
    /// The task that asks them; it ends with the channel.
    looking: JoinSet<()>,
}

impl State {
    /// The order in which `count` entries are tried: as given, except that those in doubt come last.
    fn order(&self, count: usize) -> Vec<usize> {
        let mut order: Vec<_> = (0..count).collect();
        let doubted = lock(&self.doubted);
        order.sort_by_key(|entry| doubted.iter().position(|doubted| doubted == entry));
        order
    }

    /// Moves `entry` to the end of the order, and postpones the next look at the preferred entries.
    fn doubt(&mut self, entry: usize) {
        let mut doubted = lock(&self.doubted);
        doubted.retain(|doubted| *doubted != entry);
        doubted.push(entry);
        self.looked = Some(Instant::now());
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
    state: Mutex<State>,
}

impl Entries {
    pub(super) fn new(options: Arc<ConnectOptions>) -> Result<Self, ConnectError> {
        Self::inheriting(options, &[])
    }

    /// Entries for other `options`, which still know the addresses of their nodes, and which of them are in doubt.
    pub(super) fn renewed(&self, options: ConnectOptions) -> Result<Self, ConnectError> {
        let renewed = Self::inheriting(Arc::new(options), &self.diallers)?;
        if renewed.endpoints() == self.endpoints() {
            lock(&renewed.state).doubted.clone_from(&lock(&self.state).doubted);
        }
        Ok(renewed)
    }

    /// The same entries, for another pool.
    pub(super) fn separate(&self) -> Self {
        let state = State { doubted: lock(&self.state).doubted.clone(), ..State::default() };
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

    pub(super) fn endpoint(&self, open: &Open) -> &Endpoint {
        &self.diallers[open.entry].endpoint
    }

    /// The node that calls go to at present, or that is tried first.
    pub(super) fn current(&self) -> &Endpoint {
        let state = lock(&self.state);
        &self.diallers[state.entry().unwrap_or_else(|| state.order(self.len())[0])].endpoint
    }

    fn dial(&self, entry: usize) -> impl Future<Output = Result<Open, ConnectError>> + Send + use<> {
        let dialler = self.diallers[entry].clone();
        let options = self.options.clone();
        async move { Ok(Open { connection: dialler.dial(&options).await?, entry }) }
    }

    /// Opens a new connection to an entry, if the entry reports that it serves `service`.
    fn ask(&self, entry: usize, service: &str) -> impl Future<Output = Result<Open, ()>> + Send + use<> {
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

    /// Records a call to `path`. At most once per [`LOOK_BACK`], asks the entries preferred to the present one whether they
    /// serve its service, and moves new calls to the first that does.
    pub(super) fn record_call(pool: &Arc<Pool<Self>>, path: &str) {
        let this = pool.connector();
        let now = Instant::now();
        let mut state = lock(&this.state);
        let Some(current) = &mut state.current else { return };
        current.last_call = now;
        let earlier = 0..current.open.entry;
        if earlier.is_empty() || state.looked.is_some_and(|at| now - at < LOOK_BACK) {
            return;
        }
        state.looked = Some(now);
        let service = path.split('/').nth(1).unwrap_or_default();
        let tries: Vec<_> = earlier.map(|entry| this.ask(entry, service)).collect();
        let pool = Arc::downgrade(pool);
        // Replacing the set cancels the previous look.
        state.looking = JoinSet::new();
        state.looking.spawn(async move {
            let Ok(open) = first_of(tries, HEAD_START).await else { return };
            let Some(pool) = pool.upgrade() else { return };
            let present = lock(&pool.connector().state).entry();
            if present.is_none_or(|present| open.entry < present) {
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

    /// Moves new calls from a silent entry to the first other one that answers. Calls in flight stay, since a node that has only
    /// stalled still serves them.
    async fn leave_silent(pool: Weak<Pool<Self>>) {
        while let Some(pool) = pool.upgrade() {
            let this = pool.connector();
            let Some(silent) = this.silent_entry() else { return };
            let mut order = lock(&this.state).order(this.len());
            order.retain(|entry| *entry != silent);
            let tries: Vec<_> = order.into_iter().map(|entry| this.dial(entry)).collect();
            if let Ok(open) = first_of(tries, HEAD_START).await {
                if this.silent_entry() == Some(silent) {
                    lock(&this.state).doubt(silent);
                    pool.insert(open);
                }
                return;
            }
            tokio::time::sleep(SEARCH_DELAY).await;
        }
    }

    /// Abandons the connection `gone`, and doubts its node unless the connection was replaced already.
    pub(super) fn leave(pool: &Pool<Self>, gone: &Open) {
        let mut state = lock(&pool.connector().state);
        if state.current.take_if(|current| current.open.connection.is(&gone.connection)).is_some() {
            state.doubt(gone.entry);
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
    type Connection = Open;
    type Error = ConnectError;
    type Options = ();

    async fn connect(&self, (): ()) -> Result<Open, ConnectError> {
        let order = {
            let mut state = lock(&self.state);
            if let Some(ended) = state.current.take()
                && !ended.was_closed_as_idle()
            {
                state.doubt(ended.open.entry);
            }
            state.order(self.len())
        };
        let tries = order.iter().map(|entry| self.dial(*entry)).collect();
        let open = first_of(tries, HEAD_START).await;
        // There is always an entry, and so an error: the default is never used.
        let open = open.map_err(|errors| {
            let error =
                if self.options.monitors_nodes { combined(errors) } else { errors.into_iter().next() };
            error.unwrap_or(ConnectError::NoCa)
        })?;
        // The entries before the one that answered have had their chance.
        let mut state = lock(&self.state);
        for passed in order.into_iter().take_while(|entry| *entry != open.entry) {
            state.doubt(passed);
        }
        Ok(open)
    }

    /// Makes `open` the only connection for new calls, and clears the doubt about its node.
    fn added(pool: &Arc<Pool<Self>>, open: &Open) {
        let this = pool.connector();
        if this.options.monitors_nodes && this.len() > 1 {
            let pool = Arc::downgrade(pool);
            open.connection.monitor(move || Self::leave_silent(pool.clone()));
        }
        let mut state = lock(&this.state);
        lock(&state.doubted).retain(|doubted| *doubted != open.entry);
        state.current = Some(Current { open: open.clone(), last_call: Instant::now() });
        pool.retain(|other| other.connection.is(&open.connection));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_in_doubt_are_tried_last_and_the_latest_of_them_at_the_end() {
        let mut state = State::default();
        for entry in [0, 2, 0] {
            state.doubt(entry);
        }
        assert_eq!(state.order(4), [1, 3, 2, 0]);
    }
}
