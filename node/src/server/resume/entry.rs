//! A client's socket at a listener, from one call to the next.
//!
//! A TCP connection is two sockets joined by a call, and outlasts the restart of a node by changing its call. The first call
//! *offers* to make it resumable. At a restart the call *detaches*: it ends, but both sockets stay open, and are *parked*. This
//! node then *claims* the server's socket with a new call, by the id that the provider has given it.

use super::{
    DETACH_TIMEOUT, PARK_TIMEOUT, Parking, RestartStage, Resumable,
    handover::{self, ParkedEnd},
    resets,
};
use crate::server::{ResponseBody, Stack, stop::fdstore};
use http::Response;
use p2p_auth::{Connection, SERVED_BY};
use p2p_config::Listener;
use p2p_proxy::router::ViaRelay;
use p2p_transport::{
    shutdown::Phase,
    tcp,
    tcp::{CallerEnd, ClientWatch, ConnectionError, Parked, Resume, Socket},
};
use p2p_types::{MethodPath, NodeId, lock};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::task_tracker::TaskTrackerToken;
use tonic::{Code, Status};

/// The delay before a call for a parked socket is repeated. It doubles from the first value to the second.
const FIRST_DELAY: Duration = Duration::from_millis(50);
const LONGEST_DELAY: Duration = Duration::from_millis(800);

/// A connection at a listener for a TCP service.
pub(in crate::server) struct Client<'a> {
    stack: &'a Stack,
    connection: Arc<Connection>,
    path: MethodPath,
    /// Makes a restart wait for this connection. Cleared if its provider cannot resume it.
    open: Option<TaskTrackerToken>,
}

/// A call that its provider has accepted.
struct AcceptedCall {
    call: Arc<Resumable>,
    end: CallerEnd,
    response: Response<ResponseBody>,
}

impl AcceptedCall {
    /// The provider, if it has agreed to keep the connection for a later call.
    fn resuming_provider(&self) -> Option<NodeId> {
        let headers = self.response.headers();
        if !self.call.resume.is_granted(headers) {
            return None;
        }
        headers.get(SERVED_BY)?.to_str().ok()?.parse().ok()
    }

    /// Lets the call detach when this node or `provider` restarts, or the tunnel between them ends.
    fn allow_detaching(&mut self, stack: &Stack, provider: NodeId) {
        let relay = self.response.extensions_mut().remove().map(|ViaRelay(relay)| relay);
        let parking = stack.parking.clone();
        let pool = stack.gateway().pool().clone();
        self.end.detachable().allow(move || {
            parking.is_detaching_with(&provider)
                || relay.as_ref().is_some_and(|relay| pool.is_tunnel_ending(relay, &provider))
        });
        self.end.detachable().on_overflow(resets::report_overflow);
    }
}

type ParkedClient = ParkedEnd<handover::Client>;

impl<'a> Client<'a> {
    pub(in crate::server) fn new(stack: &'a Stack, connection: Arc<Connection>, path: MethodPath) -> Self {
        Self { stack, connection, path, open: Some(stack.parking.open.token()) }
    }

    /// Carries a new connection until it ends, or the next process takes it over.
    pub(in crate::server) async fn serve(mut self, socket: Socket) -> Result<(), ConnectionError> {
        let offer = Resumable::new(Resume::Offer, None, None);
        // Boxed here and below, so that an open connection does not keep the memory that only its start needs.
        let accepted = match Box::pin(self.call(offer, Some(socket.watch_client()))).await {
            // A node that is about to restart refuses new calls. The next process makes the call instead.
            Err(ConnectionError::Call(status))
                if status.code() == Code::Unavailable && self.stack.parking.is_leaving_to_restart() =>
            {
                return self.hand_over(&socket);
            }
            accepted => accepted?,
        };
        accepted.end.attach(&socket);
        match self.carry(accepted, socket).await? {
            Some(parked) => Box::pin(self.serve_parked(*parked)).await,
            None => Ok(()),
        }
    }

    /// Leaves a socket that was never attached to the next process.
    fn hand_over(&self, socket: &Socket) -> Result<(), ConnectionError> {
        let socket = Parked::unattached(socket).inspect_err(|error| resets::report(1, &error.to_string()))?;
        let end = handover::Client::of(&self.connection, self.stack.registry.node().clone());
        lock(&self.stack.parking.clients).push(ParkedEnd {
            id: None,
            socket,
            expires: Instant::now() + PARK_TIMEOUT,
            logged_call: None,
            end,
        });
        Ok(())
    }

    /// [`Self::serve`] for a connection that is `parked`.
    pub(in crate::server) async fn serve_parked(
        mut self,
        parked: ParkedClient,
    ) -> Result<(), ConnectionError> {
        let mut next = Some(Box::new(parked));
        while let Some(parked) = next {
            let Some(accepted) =
                Box::pin(self.await_call(&parked)).await.inspect_err(|_| resets::count(1))?
            else {
                lock(&self.stack.parking.clients).push(*parked);
                break;
            };
            // A socket without an id has never had a call.
            let socket = match parked.id {
                Some(_) => accepted.end.resume(parked.socket)?,
                None => {
                    let socket = parked.socket.into_unattached()?;
                    accepted.end.attach(&socket);
                    socket
                }
            };
            next = self.carry(accepted, socket).await?;
        }
        Ok(())
    }

    /// Opens a call that offers or claims the connection, and waits until a provider accepts it. In a restart, that must happen
    /// while there is time to detach the call. A claim gets more of that time, since a claim that is cut off may use up its id.
    async fn call(
        &self,
        call: Arc<Resumable>,
        client: Option<ClientWatch>,
    ) -> Result<Box<AcceptedCall>, ConnectionError> {
        let (end, mut request) = CallerEnd::open(&self.path);
        request.extensions_mut().insert(call.clone());
        if let Some(client) = client {
            request.extensions_mut().insert(client);
        }
        let too_late = async {
            self.stack.parking.reached(RestartStage::Detaching).await;
            let quarters = if call.is_claim() { 3 } else { 1 };
            sleep(DETACH_TIMEOUT / 4 * quarters).await;
        };
        let response = tokio::select! {
            biased;
            response = self.stack.respond_native(self.connection.clone(), Box::new(request)) => response,
            () = too_late => return Err(Status::unavailable("this node restarts").into()),
        };
        tcp::check_accepted(response.headers())?;
        if call.is_claim() && !call.resume.is_granted(response.headers()) {
            return Err(cannot_resume("its provider runs a release that cannot resume it"));
        }
        Ok(Box::new(AcceptedCall { call, end, response }))
    }

    /// Runs one call. Returns the socket if the call was detached.
    async fn carry(
        &mut self,
        mut accepted: Box<AcceptedCall>,
        socket: Socket,
    ) -> Result<Option<Box<ParkedClient>>, ConnectionError> {
        let provider = accepted.resuming_provider();
        if let Some(provider) = &provider {
            accepted.allow_detaching(self.stack, provider.clone());
            // `Parking::drain` waits for `end`, to learn whether it can detach the call or must end it.
            accepted.call.end.set(Some(accepted.end.detachable())).ok();
        } else {
            // A restart need not wait for a connection that cannot be resumed.
            self.open = None;
            accepted.call.end.set(None).ok();
        }
        let AcceptedCall { end, response, .. } = &mut *accepted;
        // The headers are no longer needed, and an idle connection should use little memory.
        *response.headers_mut() = http::HeaderMap::new();
        *response.extensions_mut() = http::Extensions::new();
        let detached = match end.carry(&socket, response.body_mut(), ResponseBody::poll_overdue).await {
            // The restart has ended this call, and has reported that already.
            Err(_) if *self.stack.parking.restart.borrow() == RestartStage::Over => None,
            carried => carried?,
        };
        let Some((id, socket)) = detached else { return Ok(None) };
        let Some(provider) = provider else { return Ok(None) };
        let end = handover::Client::of(&self.connection, provider);
        let logged_call = accepted.call.logged_call.get().cloned();
        let expires = Instant::now() + PARK_TIMEOUT;
        Ok(Some(Box::new(ParkedEnd { id: Some(id), socket, expires, logged_call, end })))
    }

    /// Repeats the call that resumes or opens `parked` while its provider is unavailable, until the socket expires. `None` if
    /// this node drains, so that the next process must make the call.
    async fn await_call(&self, parked: &ParkedClient) -> Result<Option<Box<AcceptedCall>>, ConnectionError> {
        let parking = &self.stack.parking;
        let provider = &parked.end.provider;
        // The latest reason for the delay, which the error quotes if the socket expires.
        let mut reason = format!(
            "{} has not come back, or is out of reach",
            if parked.id.is_some() { provider.as_str() } else { "its provider" }
        );
        let mut shutdown = parking.shutdown.clone();
        let claim = async {
            let mut delay = Duration::ZERO;
            loop {
                // A claim names its provider, so the registry does not keep it away from an excluded one.
                if parked.id.is_some()
                    && let Err(excluded) = self.stack.auth.check_provider(&self.path, provider)
                {
                    return Err(cannot_resume(&excluded.message));
                }
                // The socket counts as an open connection while it waits.
                let slot = parking.limits.enter_parked_connection(None);
                let provider_is_back = async {
                    sleep(delay).await;
                    if parked.id.is_none()
                        && let Some(listener) = self.connection.listener()
                    {
                        parking.await_service_of(listener).await;
                    }
                    parking.await_provider(provider).await
                };
                tokio::select! {
                    biased;
                    // A new call would have to detach again, and would leave more unread data to be parked.
                    () = shutdown.reached(Phase::Draining) => return Ok(None),
                    result = provider_is_back => result?,
                }
                // The call has a slot of its own.
                drop(slot);
                let (resume, target) = match parked.id {
                    Some(id) => (Resume::Claim(id, parked.socket.progress()), Some(provider.clone())),
                    None => (Resume::Offer, None),
                };
                let call = Resumable::new(resume, target, parked.logged_call.clone());
                // A claim that was cut off may have used up the id, and is then refused.
                match self.call(call, None).await {
                    Err(ConnectionError::Call(status)) if status.code() == Code::Unavailable => {
                        reason = status.message().to_owned()
                    }
                    called => return called.map(Some),
                }
                delay = (2 * delay).clamp(FIRST_DELAY, LONGEST_DELAY);
            }
        };
        let replaced = self.stack.registry.await_active_elsewhere(self.path.service(), provider);
        let claimed = tokio::select! {
            biased;
            () = replaced, if parked.id.is_some() => return Err(cannot_resume("another instance is active now")),
            claimed = timeout_at(parked.expires, claim) => claimed,
        };
        claimed
            .unwrap_or_else(|_| Err(cannot_resume(&format!("after {} s, {reason}", PARK_TIMEOUT.as_secs()))))
    }
}

fn cannot_resume(reason: &str) -> ConnectionError {
    Status::unavailable(format!("it cannot be resumed: {reason}")).into()
}

impl Parking {
    fn is_leaving_to_restart(&self) -> bool {
        self.is_restarting() && self.shutdown.phase() >= Phase::Leaving
    }

    /// After a restart, waits until a member with the TCP service of `listener` is known, for at most `PARK_TIMEOUT`: the members
    /// that could announce the service may be restarting, too. Returns at once for other listeners.
    pub(in crate::server) async fn await_service_of(&self, listener: &Listener) {
        if !listener.protocol.carries_connections() {
            return;
        }
        let Some(service) = &listener.service else { return };
        let Some(restarted_at) = fdstore::restarted_at() else { return };
        let full_name = match &listener.namespace {
            Some(namespace) => namespace.service(service),
            None => Ok(service.clone()),
        };
        let Ok(service) = full_name else { return };
        let registry = &self.registry;
        let mut updates = registry.updates();
        let known = async {
            while !registry
                .cluster()
                .members
                .values()
                .any(|member| member.records.services.contains_key(&service))
            {
                // Never an error: the registry holds the sender.
                updates.changed().await.ok();
            }
        };
        timeout_at(restarted_at + PARK_TIMEOUT, known).await.ok();
    }

    /// Waits until `provider` takes calls, even if other providers do so already.
    async fn await_provider(&self, provider: &NodeId) -> Result<(), ConnectionError> {
        let registry = &self.registry;
        let mut updates = registry.updates();
        while provider != registry.node() {
            match self.member(provider) {
                Some(member) if member.evicted => {
                    return Err(cannot_resume(&format!("{provider} was evicted")));
                }
                Some(member) if member.may_serve() => break,
                // Never an error: the registry holds the sender.
                Some(_) | None => drop(updates.changed().await),
            }
        }
        Ok(())
    }
}
