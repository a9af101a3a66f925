//! The connections to an upstream, dialled on demand and one at a time.
//!
//! The calls of a thread share one connection; more are opened while calls occupy all streams that the process allows, such as 100 with ASP.NET
//! Core. Uploads have connections of their own: with many servers, one that is not read uses up the window of its whole
//! connection. A silent connection is replaced only once a new one responds, since a process that has merely stalled serves the
//! waiting calls when it resumes.

use super::{
    Settings,
    connection::{Client, Connection, StreamPermit},
    dial::{DialError, Dialler},
    problem::Problem,
};
use p2p_client::stream::lock;
use p2p_config::{HealthCheck, UpstreamAddress};
use p2p_peer::liveness::{Liveness, beside};
use p2p_runtime::lane::Lane;
use std::{
    collections::HashSet,
    future::pending,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::{Duration, Instant},
};
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};

/// The maximum number of connections for new calls. When all are full, calls are refused and may go to another provider.
const CONNECTIONS_MAX: usize = 64;
/// How long a second connection may take to respond before the process is blamed for the silence of the first.
const SECOND_OPINION: Duration = Duration::from_millis(200);
/// How long its probe is waited for, before a third is dialled.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between dials that replace a silent connection.
const REDIAL_PAUSE: Duration = Duration::from_millis(500);

/// A dial in progress. It yields an error if the dial fails, and closes when it ends.
type Dial = watch::Receiver<Option<Arc<DialError>>>;

#[derive(Debug)]
struct Pooled {
    connection: Arc<Connection>,
    for_uploads: bool,
    lane: Lane,
}

#[derive(Debug, Default)]
struct State {
    /// The connections for calls, oldest first.
    open: Vec<Pooled>,
    /// When the oldest connection was opened. Kept after all have closed.
    oldest: Option<Instant>,
    /// The last dial, shared by all callers that wait for one.
    dial: Option<Dial>,
    /// Whether the last dial failed. The process may take no more connections, so calls do not wait for a better one.
    dial_failed: bool,
}

impl State {
    /// A free stream on a connection that suits the call, in `lane` if one is given.
    fn suitable(&self, upload: bool, lane: Option<Lane>) -> Option<StreamPermit> {
        let suits = |open: &&Pooled| {
            open.for_uploads == upload
                && lane.is_none_or(|lane| lane == open.lane)
                && !open.connection.is_congested()
                && !open.connection.is_closed()
        };
        self.open.iter().filter(suits).find_map(|open| open.connection.reserve())
    }

    /// A free stream on any connection; the oldest is spared for small requests.
    fn any(&self) -> Option<StreamPermit> {
        self.open.iter().rev().find_map(|open| open.connection.reserve())
    }
}

/// The pool of connections to an upstream.
#[derive(Debug)]
pub(super) struct Channel(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    dialler: Dialler,
    /// Whether the process may be sent probes.
    probed: bool,
    state: Mutex<State>,
    /// Notified of each stream that becomes free.
    freed: Arc<Notify>,
    /// The number of silent connections for which no replacement responds, either.
    silent: watch::Sender<usize>,
}

impl Channel {
    /// The channel to the process of `settings`, without any connection yet.
    pub(super) fn new(settings: &Settings) -> Result<Self, Problem> {
        let (dialler, probed) = (Dialler::new(settings)?, settings.health != HealthCheck::None);
        let (state, freed, silent) = Default::default();
        Ok(Self(Arc::new(Shared { dialler, probed, state, freed, silent })))
    }

    /// The URL of the process.
    pub(super) fn url(&self) -> &UpstreamAddress {
        &self.0.dialler.url
    }

    /// When the oldest connection was opened. If that changes, the process may have been replaced; an additional connection does
    /// not change it.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.0.state().oldest
    }

    /// Above zero while the process does not respond.
    pub(super) fn silence(&self) -> watch::Receiver<usize> {
        self.0.silent.subscribe()
    }

    /// A connection for requests of the node itself, for which each one reserves a stream.
    pub(super) async fn get(&self) -> Result<Client, Arc<DialError>> {
        let best = |state: &State| {
            state.open.iter().min_by_key(|open| open.for_uploads).map(|open| open.connection.clone())
        };
        loop {
            let dial = {
                let mut state = self.0.state();
                match best(&state) {
                    Some(connection) => return Ok(Client(connection)),
                    None => self.0.dialling(&mut state, false),
                }
            };
            outcome_of(dial).await?;
        }
    }

    /// A stream for a call; `None` if all connections are full.
    pub(super) async fn take(&self, upload: bool) -> Result<Option<StreamPermit>, Arc<DialError>> {
        // Removing closed connections would lock those of all threads.
        let free = lock(&self.0.state).suitable(upload, Some(Lane::current()));
        match free {
            Some(permit) => Ok(Some(permit)),
            // Boxed, so that the future stays small for calls that get a stream at once.
            None => Box::pin(self.0.wait(upload)).await,
        }
    }

    /// Removes a connection that takes no more calls.
    pub(super) fn forget(&self, connection: &Arc<Connection>) {
        self.0.state().open.retain(|open| !Arc::ptr_eq(&open.connection, connection));
    }

    /// Closes all unused connections except one of each kind and lane.
    pub(super) fn close_idle(&self) {
        let mut kept = HashSet::new();
        self.0
            .state()
            .open
            .retain(|open| open.connection.is_in_use() || kept.insert((open.lane, open.for_uploads)));
    }

    /// Tests whether the process accepts connections, by opening and closing one.
    pub(super) async fn knock(&self) -> Result<(), Arc<DialError>> {
        self.0.dialler.knock().await.map_err(Arc::new)
    }
}

impl Shared {
    /// Locks the state and removes closed connections.
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = lock(&self.state);
        state.open.retain(|open| !open.connection.is_closed());
        state.oldest = state.open.first().map(|open| open.connection.opened).or(state.oldest);
        state
    }

    /// Waits for an additional connection, or for a stream that becomes free first.
    async fn wait(self: &Arc<Self>, upload: bool) -> Result<Option<StreamPermit>, Arc<DialError>> {
        loop {
            let mut freed = pin!(self.freed.notified());
            // From here on, no notification is missed.
            freed.as_mut().enable();
            let dial = {
                let mut state = self.state();
                if let Some(permit) = state.suitable(upload, Some(Lane::current())) {
                    return Ok(Some(permit));
                }
                if state.open.len() >= CONNECTIONS_MAX {
                    return Ok(state.suitable(upload, None).or_else(|| state.any()));
                }
                let dial = self.dialling(&mut state, upload);
                // Another thread's connection is better than waiting.
                let other = state.suitable(upload, None);
                if let Some(permit) = other.or_else(|| state.dial_failed.then(|| state.any())?) {
                    return Ok(Some(permit));
                }
                dial
            };
            let dialled = tokio::select! {
                biased;
                () = freed => continue,
                dialled = outcome_of(dial) => dialled,
            };
            if let Err(error) = dialled {
                let state = self.state();
                return if state.open.is_empty() { Err(error) } else { Ok(state.any()) };
            }
        }
    }

    /// The dial in progress, started if there is none. It goes on even if all its callers find a stream before.
    fn dialling(self: &Arc<Self>, state: &mut State, for_uploads: bool) -> Dial {
        // The channel is closed once the dial has ended.
        if let Some(dial) = state.dial.as_ref().filter(|dial| dial.has_changed().is_ok()) {
            return dial.clone();
        }
        let (failed, dial) = watch::channel(None);
        let this = self.clone();
        tokio::spawn(async move {
            let dialled = this.dialler.dial(&this.freed).await;
            let mut state = this.state();
            state.dial_failed = dialled.is_err();
            match dialled {
                Ok(connection) => state.open.push(Pooled {
                    connection: this.monitored(connection),
                    for_uploads,
                    lane: Lane::current(),
                }),
                Err(error) => drop(failed.send_replace(Some(Arc::new(error)))),
            }
        });
        state.dial.insert(dial).clone()
    }

    fn monitored(self: &Arc<Self>, connection: Connection) -> Arc<Connection> {
        let connection = Arc::new(connection);
        if self.probed {
            let (pool, probed, silent) =
                (Arc::downgrade(self), Arc::downgrade(&connection), connection.liveness.clone());
            connection
                .liveness
                .monitor(move || probe(probed.clone()), move || replace(pool.clone(), silent.clone()));
        }
        connection
    }
}

async fn probe(connection: Weak<Connection>) {
    let Some((probe, liveness)) = connection.upgrade().map(|open| (open.probe(), open.liveness.clone()))
    else {
        return;
    };
    // After GOAWAY, a connection cannot be probed, which is no evidence against it.
    probe.await;
    liveness.received();
}

/// Runs while a connection is silent.
async fn replace(pool: Weak<Shared>, silent: Arc<Liveness>) {
    let is_silent = |open: &Pooled| Arc::ptr_eq(&open.connection.liveness, &silent);
    let Some(count) = pool.upgrade().map(|pool| pool.silent.clone()) else { return };
    let blame = async {
        sleep(SECOND_OPINION).await;
        let _blamed = Blamed::new(count);
        pending().await
    };
    let redial = async {
        while let Some(pool) = pool.upgrade().filter(|pool| pool.state().open.iter().any(is_silent)) {
            if let Ok(second) = pool.dialler.dial(&pool.freed).await
                && timeout(PROBE_TIMEOUT, second.probe()).await == Ok(true)
            {
                if let Some(open) = pool.state().open.iter_mut().find(|open| is_silent(open)) {
                    open.connection = pool.monitored(second);
                }
                return silent.replaced.cancel();
            }
            sleep(REDIAL_PAUSE).await;
        }
    };
    beside(blame, redial).await;
}

/// Counts towards [`Channel::silence`] until it is dropped.
struct Blamed(watch::Sender<usize>);

impl Blamed {
    fn new(count: watch::Sender<usize>) -> Self {
        count.send_modify(|count| *count += 1);
        Self(count)
    }
}

impl Drop for Blamed {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

async fn outcome_of(mut dial: Dial) -> Result<(), Arc<DialError>> {
    // An error means that the dial has ended.
    dial.changed().await.ok();
    dial.borrow().clone().map_or(Ok(()), Err)
}
