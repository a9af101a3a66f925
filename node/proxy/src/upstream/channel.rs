//! The connections to an upstream. Calls share one; more are opened only while calls occupy all streams that the process allows
//! on the others, such as 100 per connection with ASP.NET Core.
//!
//! Connections are dialled on demand, one at a time, and replaced when they break. A call that waits for a dial takes any stream
//! that becomes free first, since a process may refuse further connections but still serve the existing ones. No pings are sent,
//! because servers built on gRPC's core close connections that ping while idle. The health check detects a process that hangs and
//! a connection that has died silently, by using the connection that the next call would take; calls in flight there end by their
//! deadlines. The connection is then replaced, but only once the new one is open: a process that has merely stalled accepts none,
//! and answers the waiting calls when it resumes.

use super::{
    connection::{Connection, Place},
    dial::{DialError, Dialler},
    problem::Problem,
    spec::Spec,
};
use p2p_config::UpstreamUrl;
use std::{
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Instant,
};
use tokio::sync::{Notify, watch};

/// The maximum number of connections for calls. When all are full, calls are refused and may go to another provider.
const CONNECTIONS_MAX: usize = 32;

/// A dial in progress. It yields an error if the dial fails, and closes when it ends.
type Dial = watch::Receiver<Option<Arc<DialError>>>;

#[derive(Debug, Default)]
struct State {
    /// The connections for calls, oldest first. Calls take the first with room.
    open: Vec<Connection>,
    /// When the oldest connection was opened. Kept after all have closed.
    oldest: Option<Instant>,
    /// The last dial, shared by all callers that wait for one.
    dial: Option<Dial>,
}

/// The pool of connections to an upstream.
#[derive(Debug)]
pub(super) struct Channel(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    dialler: Dialler,
    state: Mutex<State>,
    /// Notified of each stream that becomes free.
    freed: Arc<Notify>,
}

impl Channel {
    /// The channel to the process of `spec`, without any connection yet.
    pub(super) fn new(spec: &Spec) -> Result<Self, Problem> {
        let dialler = Dialler::new(spec)?;
        Ok(Self(Arc::new(Shared { dialler, state: Mutex::default(), freed: Arc::default() })))
    }

    /// The URL of the process.
    pub(super) fn url(&self) -> &UpstreamUrl {
        &self.0.dialler.url
    }

    /// When the oldest connection was opened. If that changes, the process may have been replaced; an additional connection does
    /// not change it.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.0.state().oldest
    }

    /// The connection that the next call would take, for requests of the node itself. If calls occupy all their streams, it is a
    /// full connection, on which one stream is reserved for this.
    pub(super) async fn get(&self) -> Result<Connection, Arc<DialError>> {
        let open = {
            let state = self.0.state();
            let free = state.open.iter().find(|open| open.has_room());
            free.or(state.open.last()).cloned()
        };
        match open {
            Some(open) => Ok(open),
            None => self.take().await.map(|(connection, _place)| connection),
        }
    }

    /// A connection for a call, dialled if none has room, and the call's stream on it; `None` instead of the stream if all
    /// connections are full.
    pub(super) async fn take(&self) -> Result<(Connection, Option<Place>), Arc<DialError>> {
        match self.0.free() {
            Some((connection, place)) => Ok((connection, Some(place))),
            // Boxed, so that the future stays small for calls that get a stream at once.
            None => Box::pin(self.0.wait()).await,
        }
    }

    /// Removes a connection that takes no more calls.
    pub(super) fn forget(&self, connection: &Connection) {
        self.0.state().open.retain(|open| !open.is(connection));
    }

    /// Replaces all open connections by a new one, because one of them does not respond. Calls keep using them until the new one
    /// is open: if the process has merely stalled, it will answer them.
    pub(super) async fn replace(&self) {
        let (silent, dial) = {
            let mut state = self.0.state();
            if state.open.is_empty() {
                return;
            }
            let silent = state.open.clone();
            (silent, self.0.dialling(&mut state))
        };
        if failure_of(dial).await.is_none() {
            self.0.state().open.retain(|open| !silent.iter().any(|silent| silent.is(open)));
        }
    }

    /// Closes all unused connections except one.
    pub(super) fn close_idle(&self) {
        let mut kept = false;
        let mut state = self.0.state();
        state.open.retain(|open| open.is_in_use() || !std::mem::replace(&mut kept, true));
    }

    /// Tests whether the process accepts connections, by opening and closing one.
    pub(super) async fn knock(&self) -> Result<(), Arc<DialError>> {
        self.0.dialler.knock().await.map_err(Arc::new)
    }
}

impl Shared {
    /// Locks the state and removes closed connections.
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.open.retain(|open| !open.is_closed());
        let oldest = state.open.first().map(|open| open.opened);
        state.oldest = oldest.or(state.oldest);
        state
    }

    /// A free stream of an open connection.
    fn free(&self) -> Option<(Connection, Place)> {
        self.state().open.iter().find_map(|open| open.place().map(|place| (open.clone(), place)))
    }

    /// Waits for a free stream on an existing or an additional connection.
    async fn wait(self: &Arc<Self>) -> Result<(Connection, Option<Place>), Arc<DialError>> {
        loop {
            let mut freed = pin!(self.freed.notified());
            // From here on, no notification is missed.
            freed.as_mut().enable();
            if let Some((connection, place)) = self.free() {
                return Ok((connection, Some(place)));
            }
            let dial = match self.another() {
                Ok(dial) => dial,
                Err(full) => return Ok((full, None)),
            };
            tokio::select! {
                biased;
                () = freed => {}
                failure = failure_of(dial) => {
                    if let Some(error) = failure {
                        let full = self.state().open.last().cloned();
                        return full.map(|full| (full, None)).ok_or(error);
                    }
                }
            }
        }
    }

    /// Dials an additional connection, or returns a full one if the limit is reached.
    fn another(self: &Arc<Self>) -> Result<Dial, Connection> {
        let mut state = self.state();
        if state.open.len() >= CONNECTIONS_MAX
            && let Some(full) = state.open.last()
        {
            return Err(full.clone());
        }
        Ok(self.dialling(&mut state))
    }

    /// The dial in progress, started if there is none.
    fn dialling(self: &Arc<Self>, state: &mut State) -> Dial {
        // The channel is closed once the dial has ended.
        if let Some(dial) = state.dial.as_ref().filter(|dial| dial.has_changed().is_ok()) {
            return dial.clone();
        }
        let (failed, dial) = watch::channel(None);
        state.dial = Some(dial.clone());
        tokio::spawn(self.clone().dial(failed));
        dial
    }

    /// Opens an additional connection, even if all callers that waited for it have found a stream by then.
    async fn dial(self: Arc<Self>, failed: watch::Sender<Option<Arc<DialError>>>) {
        match self.dialler.dial(&self.freed).await {
            Ok(dialled) => self.state().open.push(dialled),
            Err(error) => drop(failed.send_replace(Some(Arc::new(error)))),
        }
    }
}

/// Waits for the end of a dial. Returns its error, if it failed.
async fn failure_of(mut dial: Dial) -> Option<Arc<DialError>> {
    dial.changed().await.ok()?;
    dial.borrow().clone()
}
