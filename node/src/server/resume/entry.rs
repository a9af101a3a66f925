//! A client's socket at a listener, from one call to the next.

use super::{
    PARK_TIMEOUT, Parking, Restart, Resumable,
    handover::{self, Waiting},
    lacks_feature,
};
use crate::{
    auth::{Connection, SERVED_BY},
    server::{AnswerBody, Stack},
    shutdown::Phase,
};
use http::Response;
use p2p_core::{MethodPath, NodeId};
use p2p_proto::v1::MemberState;
use p2p_proxy::router::ViaRelay;
use p2p_transport::{
    lock,
    tcp::{self, Broken, CallerEnd, Resume, Socket},
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::task_tracker::TaskTrackerToken;
use tonic::{Code, Status};

/// The pause before a claim is repeated doubles between these.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_millis(800);

/// A connection at a listener for a TCP service.
pub(in crate::server) struct Client<'a> {
    stack: &'a Stack,
    connection: Arc<Connection>,
    path: MethodPath,
    /// Makes a restart wait for it, unless its provider cannot resume it.
    open: Option<TaskTrackerToken>,
}

/// A call that its provider has accepted.
struct Accepted {
    call: Arc<Resumable>,
    end: CallerEnd,
    response: Response<AnswerBody>,
}

type ParkedClient = Waiting<handover::Client>;

impl<'a> Client<'a> {
    pub(in crate::server) fn new(stack: &'a Stack, connection: Arc<Connection>, path: MethodPath) -> Self {
        Self { stack, connection, path, open: Some(stack.parking.open.token()) }
    }

    /// Carries a new connection until it ends, or the next process takes it over.
    pub(in crate::server) async fn serve(mut self, socket: Socket) -> Result<(), Broken> {
        // Boxed here and below, so that an open connection does not keep the memory that only its start needs.
        let accepted = Box::pin(self.call(Resume::Offer, None)).await?;
        accepted.end.attach(&socket, accepted.response.headers());
        match self.carry(accepted, socket).await? {
            Some(parked) => Box::pin(self.serve_parked(*parked)).await,
            None => Ok(()),
        }
    }

    /// The same for a connection that is `parked`.
    pub(in crate::server) async fn serve_parked(mut self, parked: ParkedClient) -> Result<(), Broken> {
        let mut next = Some(Box::new(parked));
        while let Some(parked) = next {
            let Some(accepted) = Box::pin(self.await_claim(&parked)).await? else {
                lock(&self.stack.parking.clients).push(*parked);
                break;
            };
            let socket = accepted.end.resume(parked.socket)?;
            next = self.carry(accepted, socket).await?;
        }
        Ok(())
    }

    async fn call(&self, ask: Resume, provider: Option<NodeId>) -> Result<Box<Accepted>, Broken> {
        let call = Resumable::new(ask, provider);
        let (end, mut request) = CallerEnd::open(&self.path);
        request.extensions_mut().insert(call.clone());
        let response = self.stack.answer_native(self.connection.clone(), Box::new(request)).await;
        tcp::check_accepted(response.headers())?;
        if call.is_claim() && !ask.is_granted(response.headers()) {
            return Err(cannot_resume("its provider runs a release that cannot resume it"));
        }
        Ok(Box::new(Accepted { call, end, response }))
    }

    /// Runs one call. Returns the socket if the call was detached.
    async fn carry(
        &mut self,
        mut accepted: Box<Accepted>,
        socket: Socket,
    ) -> Result<Option<Box<ParkedClient>>, Broken> {
        let Accepted { call, end, response } = &mut *accepted;
        let parking = &self.stack.parking;
        let provider =
            response.headers().get(SERVED_BY).and_then(|name| name.to_str().ok()?.parse::<NodeId>().ok());
        let provider = provider.filter(|_| call.ask.is_granted(response.headers()));
        if let Some(provider) = provider.clone() {
            let relay = response.extensions_mut().remove().map(|ViaRelay(relay)| relay);
            let parking = parking.clone();
            end.detachable().allow(move || {
                parking.is_detaching_with(&provider)
                    || relay.as_ref().is_some_and(|it| parking.is_leaving(it))
            });
            call.end.set(end.detachable()).ok();
        } else {
            self.open = None;
        }
        // An idle connection should cost little.
        *response.headers_mut() = http::HeaderMap::new();
        *response.extensions_mut() = http::Extensions::new();
        let detached = end.carry(&socket, response.body_mut(), AnswerBody::poll_overdue).await?;
        Ok(detached.zip(provider).map(|((id, socket), provider)| {
            let end = handover::Client::of(&self.connection, provider);
            Box::new(Waiting { id, socket, expires: Instant::now() + PARK_TIMEOUT, end })
        }))
    }

    /// The call that resumes `parked`; `None` if the next process must make it.
    async fn await_claim(&self, parked: &ParkedClient) -> Result<Option<Box<Accepted>>, Broken> {
        let parking = &self.stack.parking;
        let provider = &parked.end.provider;
        let mut why = format!("{provider} has not come back, or is out of reach");
        let claim = async {
            let mut pause = Duration::ZERO;
            loop {
                let slot = parking.limits.keep_connection(None);
                tokio::select! {
                    biased;
                    () = parking.reached(Restart::Detaching) => return Ok(None),
                    () = parking.stops_for_good() => return Err(Status::cancelled("this node stops").into()),
                    back = async { sleep(pause).await; parking.await_provider(provider).await } => back?,
                }
                // The call has a slot of its own.
                drop(slot);
                let ask = Resume::Claim(parked.id, parked.socket.progress());
                // A claim that was cut off may have used up the id, and is then refused.
                tokio::select! {
                    claimed = self.call(ask, Some(provider.clone())) => match claimed {
                        Err(Broken::Call(status)) if status.code() == Code::Unavailable => why = status.message().to_owned(),
                        claimed => return claimed.map(Some),
                    },
                    () = parking.reached(Restart::Over) => return Ok(None),
                }
                pause = (2 * pause).clamp(FIRST_PAUSE, LONGEST_PAUSE);
            }
        };
        let claimed = timeout_at(parked.expires, claim).await;
        claimed.unwrap_or_else(|_| Err(cannot_resume(&format!("after {} s, {why}", PARK_TIMEOUT.as_secs()))))
    }
}

fn cannot_resume(why: &str) -> Broken {
    Status::unavailable(format!("it cannot be resumed: {why}")).into()
}

impl Parking {
    fn is_leaving(&self, relay: &NodeId) -> bool {
        relay != self.router.registry().node()
            && self.member(relay).is_some_and(|it| it.state == MemberState::Left)
    }

    async fn stops_for_good(&self) {
        self.shutdown.clone().reached(Phase::Draining).await;
        if self.is_restarting() {
            std::future::pending().await
        }
    }

    /// Waits until `provider` takes calls, even if other providers do so already.
    async fn await_provider(&self, provider: &NodeId) -> Result<(), Broken> {
        let registry = self.router.registry();
        let mut updates = registry.updates();
        while provider != registry.node() {
            match self.member(provider) {
                Some(member) if member.evicted => {
                    return Err(cannot_resume(&format!("{provider} was evicted")));
                }
                Some(member) if lacks_feature(&member) => {
                    return Err(cannot_resume(&format!("{provider} runs an older release now")));
                }
                Some(member) if member.may_serve() => break,
                // Never an error: the registry holds the sender.
                Some(_) | None => drop(updates.changed().await),
            }
        }
        Ok(())
    }
}
