//! The servers' sockets that wait for their entry node's claim.
//!
//! A TCP connection outlasts the restart of a node by changing its call. The old call *detaches*: it ends, but the server's
//! socket stays open, and is *parked* here under a random id. The entry node then *claims* the socket with a new call that names
//! the id.

use super::{
    PARK_TIMEOUT, Parking, Resumable,
    handover::{ParkedEnd, Server},
    resets,
};
use http::{Request, Response};
use p2p_auth::Caller;
use p2p_proxy::{
    insight::LoggedCall,
    limit::Slot,
    registry::Method,
    upstream::{ConnectionGuard, TcpInstance},
};
use p2p_transport::{
    error::{Fault, Reason},
    pump::Progress,
    shutdown::Phase,
    tcp::{Detachable, ParkId, Parked},
};
use p2p_types::{NodeId, lock, log::Throttle};
use std::{
    collections::{HashMap, hash_map::Entry},
    sync::{Arc, Mutex},
};
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;

/// A parked socket, which still counts as a connection.
#[derive(Debug)]
struct ParkedSocket {
    parked_end: ParkedEnd<Server>,
    /// Counts the connection at its instance.
    connection_guard: ConnectionGuard,
    /// Counts the connection in this node's limits; `None` if its client's socket is at this node, too, and counts for both.
    _slot: Option<Slot>,
    /// The task that drops the socket if nobody claims it.
    _expiry: AbortOnDropHandle<()>,
}

/// The servers' parked sockets, by the id that claims them.
#[derive(Debug, Default)]
pub(super) struct Servers(Mutex<HashMap<ParkId, ParkedSocket>>);

impl Servers {
    pub(super) fn take_all(&self) -> Vec<ParkedEnd<Server>> {
        lock(&self.0).drain().map(|(_, parked)| parked.parked_end).collect()
    }
}

/// The refusal of a claim. A wrong caller gets the same refusal as a late caller, and so learns nothing about the connection.
pub(in crate::server) fn unknown_claim() -> Fault {
    let message =
        "the provider no longer has the connection: it was parked for too long, or its instance has gone";
    Fault::new(Reason::NotFound, message)
}

fn warn_of_reset(Server { entry, instance, .. }: &Server, reason: &str) {
    static WARNINGS: Throttle = Throttle::new();
    resets::count(1);
    if let Some(count) = WARNINGS.admit((entry, reason)) {
        tracing::warn!(peer.id = %entry, service = instance.service, count, why = reason, "a parked TCP connection is reset");
    }
}

impl Parking {
    /// The node at which the call of `caller` has entered the cluster.
    fn entry_of<'a>(&'a self, caller: &'a Caller) -> &'a NodeId {
        caller.forwarded_by.as_ref().unwrap_or(self.registry.node())
    }

    /// Agrees to make the connection of `call` resumable, and says so in the headers of `response`. That is possible only if a
    /// server of this node has accepted the call, and has thereby left its end and its instance in the extensions of `response`.
    pub(super) fn grant(self: &Arc<Self>, call: &Resumable, caller: &Caller, response: &mut Response<Body>) {
        let end = response.extensions_mut().remove::<Detachable>();
        let instance = response.extensions_mut().remove::<TcpInstance>();
        let detachable_end = if let (Some(end), Some(instance)) = (end, instance) {
            // A connection within this host is logged once, with its client's socket.
            let logged_call = if caller.forwarded_by.is_some() { call.logged_call.get() } else { None };
            self.let_detach(&end, instance, caller, logged_call.cloned());
            call.resume.grant(response.headers_mut());
            Some(end)
        } else {
            None
        };
        // `None` records that the call cannot detach. If this node is the entry node, too, `carry` in the module `entry` sets the
        // client's end instead.
        if caller.forwarded_by.is_some() {
            call.end.set(detachable_end).ok();
        }
    }

    /// Lets a server's `end` detach when this node or the entry node restarts, and parks its socket then. A restart waits for
    /// that.
    fn let_detach(
        self: &Arc<Self>,
        end: &Detachable,
        instance: TcpInstance,
        caller: &Caller,
        logged_call: Option<Arc<LoggedCall>>,
    ) {
        end.on_overflow(resets::report_overflow);
        let entry = self.entry_of(caller).clone();
        let server = Server { entry: entry.clone(), caller: caller.name(), instance };
        let parking = self.clone();
        end.allow(move || parking.is_detaching_with(&entry));
        let parking = self.clone();
        let delays_restart = self.open.token();
        end.park_with(move |socket| {
            // Held until the socket is parked.
            let _delays_restart = delays_restart;
            parking.park(server, socket, logged_call)
        });
    }

    /// Parks a detached `socket`, and returns the id by which the entry node can claim it.
    fn park(
        self: &Arc<Self>,
        server: Server,
        socket: Parked,
        logged_call: Option<Arc<LoggedCall>>,
    ) -> Option<ParkId> {
        let id = ParkId(rand::random());
        let parked_end = ParkedEnd {
            id: Some(id),
            socket,
            expires: Instant::now() + PARK_TIMEOUT,
            logged_call,
            end: server,
        };
        self.store_server(parked_end).then_some(id)
    }

    /// Stores a server's socket until it is claimed or expires. Returns false, and drops the socket, if it has no id, or if its
    /// instance was removed or has another address.
    pub(in crate::server) fn store_server(self: &Arc<Self>, parked_end: ParkedEnd<Server>) -> bool {
        let ParkedEnd { id: Some(id), expires, end: Server { entry, instance, .. }, .. } = &parked_end else {
            return false;
        };
        let Some(connection_guard) = self.router.connection_guard(instance) else {
            warn_of_reset(&parked_end.end, "its instance was removed, or has another address");
            return false;
        };
        // A connection within this host counts once, with its client's socket.
        let is_remote = entry != self.registry.node();
        let slot = is_remote.then(|| self.limits.enter_parked_connection(Some(entry)));
        let id = *id;
        // Locked before the task is spawned, because the task may end at once, and must then find the socket.
        let mut servers = lock(&self.servers.0);
        let expiry = tokio::spawn(self.clone().expire(id, *expires, connection_guard.ended()));
        servers.insert(
            id,
            ParkedSocket {
                parked_end,
                connection_guard,
                _slot: slot,
                _expiry: AbortOnDropHandle::new(expiry),
            },
        );
        true
    }

    /// Drops the socket `id` when it `expires`, with a warning, or earlier when its instance has `ended`.
    async fn expire(self: Arc<Self>, id: ParkId, expires: Instant, ended: impl Future) {
        let has_expired = timeout_at(expires, ended).await.is_err();
        let parked = lock(&self.servers.0).remove(&id);
        if has_expired && let Some(parked) = parked {
            warn_of_reset(&parked.parked_end.end, "it was not resumed in time");
        }
    }

    /// Joins `request` to the socket that is parked under `id`, if the caller's end has made the same `progress`.
    pub(super) fn claim(
        &self,
        call: &Resumable,
        id: ParkId,
        progress: Progress,
        method: &Method,
        caller: &Caller,
        request: Box<Request<Body>>,
    ) -> Result<Response<Body>, Fault> {
        let retry_later = |message: &str| Fault::new(Reason::ShuttingDown, message);
        let belongs_to_caller = |Server { entry, caller: name, instance }: &Server| {
            entry == self.entry_of(caller)
                && *name == caller.name()
                && instance.service == method.info.path.service()
        };
        // Checked first, because a node that has handed its sockets over no longer knows them.
        if self.shutdown.phase() >= Phase::Leaving {
            return Err(retry_later("the provider is restarting"));
        }
        let ParkedSocket { parked_end, connection_guard, .. } = match lock(&self.servers.0).entry(id) {
            Entry::Occupied(parked) if belongs_to_caller(&parked.get().parked_end.end) => {
                if parked.get().connection_guard.refuses_calls() {
                    return Err(retry_later(
                        "the instance of this connection has not passed its health check",
                    ));
                }
                parked.remove()
            }
            Entry::Occupied(_) | Entry::Vacant(_) => return Err(unknown_claim()),
        };
        if !parked_end.socket.progress().matches(progress) {
            return Err(Fault::new(
                Reason::Precondition,
                "the two nodes have counted different bytes of the connection",
            ));
        }
        let response = self.router.resume_here(
            method,
            caller,
            &parked_end.end.instance,
            (parked_end.socket, connection_guard),
            request,
        )?;
        call.resume_in_log(parked_end.logged_call.as_deref(), &response);
        Ok(response)
    }
}
