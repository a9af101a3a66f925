//! The connections to one destination, dialled on demand and one at a time.
//!
//! Calls share one connection ([`Pool::get`]). Servers that limit their streams, such as ASP.NET Core to 100, get more
//! ([`Pool::reserve`]). A silent connection is replaced only once a new one responds ([`Pool::restore`]), since a server that
//! has merely stalled serves the waiting calls when it resumes.

use crate::{connection::Connection, lane::Lane};
use p2p_types::lock;
use std::{
    collections::HashSet,
    fmt::Debug,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::Duration,
};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

/// The maximum number of connections for new calls. When all are full, calls are refused and may go to another provider.
const CONNECTIONS_MAX: usize = 64;
/// How long the probe of a replacement is waited for, before another is dialled.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between dials that replace a silent connection.
const REDIAL_DELAY: Duration = Duration::from_millis(500);

/// Opens the connections of a pool. It decides how to reach the destination, and whom to trust.
pub trait Connector: Debug + Sized + Send + Sync + 'static {
    /// A connection, with what its dial has learned.
    type Connection: AsRef<Connection> + Clone + Debug + Send + Sync + 'static;
    /// Why a dial failed.
    type Error: Debug + Send + Sync + 'static;
    /// What the caller that starts a dial may choose.
    type Options: Copy + Default + Send + Sync + 'static;

    /// Opens a connection, within a timeout of its own.
    fn connect(
        &self,
        options: Self::Options,
    ) -> impl Future<Output = Result<Self::Connection, Self::Error>> + Send;

    /// Whether new calls may take an open connection. An unusable connection is dropped when the next connection is added.
    fn is_usable(&self, _connection: &Self::Connection) -> bool {
        true
    }

    /// How long later callers share `error`, instead of dialling themselves.
    fn backoff(_error: &Self::Error) -> Duration {
        Duration::ZERO
    }

    /// Called with each new connection, before the callers that waited for it go on.
    fn added(_pool: &Arc<Pool<Self>>, _connection: &Self::Connection) {}

    /// Called after a failed dial and its backoff.
    fn failed(_pool: &Arc<Pool<Self>>) {}
}

type DialResult<C> = Result<<C as Connector>::Connection, Arc<<C as Connector>::Error>>;
/// A dial in progress, or a failed dial in its backoff.
type Dial<C> = watch::Receiver<Option<DialResult<C>>>;

/// Who has opened a connection that is added to a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DialledBy {
    /// The pool's own dial, which is complete once its connection is added.
    Pool,
    /// The caller of [`Pool::insert`]. A dial of the pool may still be in progress.
    Caller,
}

/// An open connection, with the calls that it is meant for.
#[derive(Debug)]
struct Pooled<C: Connector> {
    connection: C::Connection,
    /// Whether the connection was dialled for uploads, which are kept apart from small requests.
    for_uploads: bool,
    lane: Lane,
}

impl<C: Connector> Pooled<C> {
    fn http2(&self) -> &Connection {
        self.connection.as_ref()
    }
}

#[derive(Debug)]
struct PoolState<C: Connector> {
    /// Oldest first.
    open: Vec<Pooled<C>>,
    /// When the oldest connection was opened. Retained after all connections have closed.
    oldest: Option<Instant>,
    dial: Option<Dial<C>>,
    /// Whether the last dial failed. The server may take no more connections, so calls do not wait for a better connection.
    dial_failed: bool,
}

/// The pool of connections to one destination.
#[derive(Debug)]
pub struct Pool<C: Connector> {
    connector: C,
    state: Mutex<PoolState<C>>,
    /// Notified of each stream that becomes free.
    freed: Arc<Notify>,
    /// Held while connections are replaced, so that a server that hangs gets one more connection, not one for each.
    restoring: Arc<tokio::sync::Mutex<()>>,
}

/// A call's reservation of a stream, released on drop.
#[derive(Debug)]
pub struct StreamPermit {
    connection: Connection,
    freed: Arc<Notify>,
}

impl StreamPermit {
    /// The connection that has the stream.
    pub fn connection(&self) -> &Connection {
        &self.connection
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.connection.release();
        self.freed.notify_one();
    }
}

impl<C: Connector> Pool<C> {
    /// A pool without any connection yet.
    pub fn new(connector: C) -> Arc<Self> {
        let state = PoolState { open: Vec::new(), oldest: None, dial: None, dial_failed: false };
        Arc::new(Self {
            connector,
            state: Mutex::new(state),
            freed: Arc::default(),
            restoring: Arc::default(),
        })
    }

    /// The pool's connector.
    pub fn connector(&self) -> &C {
        &self.connector
    }

    /// Locks the state and removes closed connections.
    fn state(&self) -> MutexGuard<'_, PoolState<C>> {
        let mut state = lock(&self.state);
        state.open.retain(|open| !open.http2().is_closed());
        state.oldest = state.open.first().map(|open| open.http2().opened()).or(state.oldest);
        state
    }

    /// The oldest usable connection, preferably one that is not for uploads.
    fn best<'a>(&self, state: &'a PoolState<C>) -> Option<&'a C::Connection> {
        let usable = state.open.iter().filter(|open| self.connector.is_usable(&open.connection));
        usable.min_by_key(|open| open.for_uploads).map(|open| &open.connection)
    }

    /// Inspects the connection that [`Self::get`] would return. Never dials.
    pub fn peek<T>(&self, inspect: impl FnOnce(&C::Connection) -> T) -> Option<T> {
        self.best(&self.state()).map(inspect)
    }

    /// Returns a connection, dialling if there is none. The dial goes on if its caller gives up, because the next caller can use
    /// the connection.
    ///
    /// # Errors
    ///
    /// The error of the dial, which all waiting callers share.
    pub async fn get(self: &Arc<Self>, options: C::Options) -> DialResult<C> {
        loop {
            let dial = {
                let mut state = self.state();
                if let Some(connection) = self.best(&state) {
                    return Ok(connection.clone());
                }
                let for_uploads = false;
                self.dial(&mut state, options, for_uploads)
            };
            if let Some(dialled) = outcome_of::<C>(dial).await {
                // A better connection may have been added during the dial.
                return dialled.map(|new| self.peek(Clone::clone).unwrap_or(new));
            }
        }
    }

    /// Reserves a stream for a call; `None` if all connections are full. Each thread has its own connections, and so have
    /// uploads: with many servers, an upload that is not read uses up the window of its whole connection.
    ///
    /// # Errors
    ///
    /// There is no connection, and the dial has failed.
    pub async fn reserve(self: &Arc<Self>, is_upload: bool) -> Result<Option<StreamPermit>, Arc<C::Error>> {
        let free = self.reserve_suitable(&lock(&self.state), is_upload, Some(Lane::current()));
        match free {
            Some(permit) => Ok(Some(permit)),
            // Boxed, so that the future stays small for calls that get a stream at once.
            None => Box::pin(self.wait_for_stream(is_upload)).await,
        }
    }

    /// Reserves a stream on `open`, if its server allows one more.
    fn permit(&self, open: &Pooled<C>) -> Option<StreamPermit> {
        if !open.http2().reserve() {
            return None;
        }
        Some(StreamPermit { connection: open.http2().clone(), freed: self.freed.clone() })
    }

    /// Reserves a stream on a connection that suits the call, in `lane` if one is given.
    fn reserve_suitable(
        &self,
        state: &PoolState<C>,
        is_upload: bool,
        lane: Option<Lane>,
    ) -> Option<StreamPermit> {
        let suits = |open: &&Pooled<C>| {
            open.for_uploads == is_upload
                && lane.is_none_or(|lane| lane == open.lane)
                && !open.http2().is_congested()
                && !open.http2().is_closed()
        };
        state.open.iter().filter(suits).find_map(|open| self.permit(open))
    }

    /// Reserves a stream on any connection, newest first: the oldest is spared for small requests.
    fn reserve_any(&self, state: &PoolState<C>) -> Option<StreamPermit> {
        state.open.iter().rev().find_map(|open| self.permit(open))
    }

    /// Reserves a stream for a call that found none in its own lane. The numbered choices are tried in order, and again whenever
    /// a stream becomes free or a dial succeeds.
    async fn wait_for_stream(
        self: &Arc<Self>,
        is_upload: bool,
    ) -> Result<Option<StreamPermit>, Arc<C::Error>> {
        loop {
            let mut freed = pin!(self.freed.notified());
            // From here on, no notification is missed.
            freed.as_mut().enable();
            let dial = {
                let mut state = self.state();
                // 1. A suitable connection of this lane.
                if let Some(permit) = self.reserve_suitable(&state, is_upload, Some(Lane::current())) {
                    return Ok(Some(permit));
                }
                // 2. A full pool cannot dial, so the call takes any free stream, or is refused.
                if state.open.len() >= CONNECTIONS_MAX {
                    return Ok(self
                        .reserve_suitable(&state, is_upload, None)
                        .or_else(|| self.reserve_any(&state)));
                }
                let dial = self.dial(&mut state, C::Options::default(), is_upload);
                // 3. A suitable connection of another lane is better than waiting. The dial goes on, for later calls.
                if let Some(permit) = self.reserve_suitable(&state, is_upload, None) {
                    return Ok(Some(permit));
                }
                // 4. After a failed dial, even an unsuitable connection is better than waiting for the next dial.
                if state.dial_failed
                    && let Some(permit) = self.reserve_any(&state)
                {
                    return Ok(Some(permit));
                }
                dial
            };
            // 5. Wait. A failed dial is the call's error only if the pool has no connection at all.
            let dialled = tokio::select! {
                biased;
                () = freed => continue,
                dialled = outcome_of::<C>(dial) => dialled,
            };
            if let Some(Err(error)) = dialled {
                let state = self.state();
                return if state.open.is_empty() { Err(error) } else { Ok(self.reserve_any(&state)) };
            }
        }
    }

    /// The dial in progress, started if there is none.
    fn dial(self: &Arc<Self>, state: &mut PoolState<C>, options: C::Options, for_uploads: bool) -> Dial<C> {
        // The channel of a dial is closed if its task has panicked, or its runtime has stopped.
        if let Some(dial) = state.dial.as_ref().filter(|dial| dial.has_changed().is_ok()) {
            return dial.clone();
        }
        let (outcome, dial) = watch::channel(None);
        let pool = self.clone();
        tokio::spawn(async move {
            match pool.connector.connect(options).await {
                Ok(connection) => {
                    pool.add(connection.clone(), for_uploads, DialledBy::Pool);
                    outcome.send_replace(Some(Ok(connection)));
                }
                Err(error) => {
                    let backoff = C::backoff(&error);
                    lock(&pool.state).dial_failed = true;
                    // Without a backoff, a caller that sees the error must be able to start a new dial at once.
                    if backoff.is_zero() {
                        lock(&pool.state).dial = None;
                    }
                    outcome.send_replace(Some(Err(Arc::new(error))));
                    if !backoff.is_zero() {
                        sleep(backoff).await;
                        lock(&pool.state).dial = None;
                    }
                    C::failed(&pool);
                }
            }
        });
        state.dial.insert(dial).clone()
    }

    /// Adds a connection to the current lane, and drops the unusable connections.
    fn add(self: &Arc<Self>, connection: C::Connection, for_uploads: bool, dialled_by: DialledBy) {
        {
            let mut state = self.state();
            state.open.retain(|open| self.connector.is_usable(&open.connection));
            state.open.push(Pooled { connection: connection.clone(), for_uploads, lane: Lane::current() });
            if dialled_by == DialledBy::Pool {
                state.dial = None;
                state.dial_failed = false;
            }
        }
        C::added(self, &connection);
    }

    /// Adds a connection that was dialled elsewhere.
    pub fn insert(self: &Arc<Self>, connection: C::Connection) {
        let for_uploads = false;
        self.add(connection, for_uploads, DialledBy::Caller);
    }

    /// Dials until a new connection responds to a probe, and drops the silent connections. Returns false if the pool is gone
    /// before.
    pub async fn restore(pool: Weak<Self>) -> bool {
        let since = Instant::now();
        let Some(restoring) = pool.upgrade().map(|pool| pool.restoring.clone()) else { return false };
        let _restore_guard = restoring.lock().await;
        while let Some(pool) = pool.upgrade() {
            let is_new = |connection: &&C::Connection| {
                connection.as_ref().opened() >= since && !connection.as_ref().liveness().is_silent()
            };
            // A responsive connection may have been opened meanwhile. Otherwise a new connection is dialled.
            let mut candidate = pool.all().iter().find(is_new).cloned();
            if candidate.is_none() {
                let for_uploads = false;
                let dial = pool.dial(&mut pool.state(), C::Options::default(), for_uploads);
                candidate = outcome_of::<C>(dial).await.and_then(Result::ok);
            }
            if let Some(candidate) = candidate {
                if timeout(PROBE_TIMEOUT, candidate.as_ref().probe()).await == Ok(true) {
                    pool.retain(|open| {
                        open.as_ref().is(candidate.as_ref()) || !open.as_ref().liveness().is_silent()
                    });
                    return true;
                }
                pool.remove(candidate.as_ref());
            }
            drop(pool);
            sleep(REDIAL_DELAY).await;
        }
        false
    }

    /// The pool's open connections, usable or not.
    pub fn all(&self) -> Vec<C::Connection> {
        self.state().open.iter().map(|open| open.connection.clone()).collect()
    }

    /// Whether any open connection passes `test`.
    pub fn has(&self, test: impl Fn(&C::Connection) -> bool) -> bool {
        self.state().open.iter().any(|open| test(&open.connection))
    }

    /// Drops the connections that fail `keep`. They close when their calls have ended.
    pub fn retain(&self, keep: impl Fn(&C::Connection) -> bool) {
        self.state().open.retain(|open| keep(&open.connection));
    }

    /// Drops a connection that takes no more calls.
    pub fn remove(&self, connection: &Connection) {
        self.retain(|open| !open.as_ref().is(connection));
    }

    /// Drops the connections without reserved streams. Each lane keeps one such connection for uploads, and one for other calls.
    pub fn close_spare(&self) {
        let mut retained_kinds = HashSet::new();
        self.state().open.retain(|open| {
            open.http2().has_reservations() || retained_kinds.insert((open.lane, open.for_uploads))
        });
    }

    /// Whether a dial is in progress, or in its backoff.
    pub fn is_dialling(&self) -> bool {
        lock(&self.state).dial.is_some()
    }

    /// When the oldest connection was opened. If that changes, the server may have been replaced.
    pub fn oldest(&self) -> Option<std::time::Instant> {
        self.state().oldest.map(Instant::into_std)
    }
}

/// Waits for the result of `dial`. Returns `None`, after a delay, if the dial has ended without one.
async fn outcome_of<C: Connector>(mut dial: Dial<C>) -> Option<DialResult<C>> {
    let outcome = dial.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
    if outcome.is_none() {
        sleep(REDIAL_DELAY).await;
    }
    outcome
}
