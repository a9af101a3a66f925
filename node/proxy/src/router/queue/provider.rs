//! A ticket at its provider: it waits for a slot, which is then reserved for its call.
//!
//! A *ticket* stands in for a call that waits at its entry node, because all instances are at `max_concurrent`. The call itself
//! is not sent to wait here: if this node were lost, nobody could tell whether the call had been processed.

use super::{Queue, reservations::Reservation};
use crate::{
    endpoint::Transport,
    router::{RouteSettings, Router, dispatch::Dispatch},
    upstream::{QueueTicket, TicketPriority},
};
use futures_util::{Stream, StreamExt as _, future, stream};
use http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use p2p_auth::{Caller, Connection, HOP, PRINCIPAL};
use p2p_balancer::backlog::{QueueDepth, TICKET_LIFETIME};
use p2p_proto::v1::{AwaitSlotRequest, AwaitSlotResponse};
use p2p_types::NodeId;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// How a ticket has ended, with the queue depth at its provider, and the reservation `R` if it has got a slot.
pub(super) struct TicketOutcome<R> {
    pub(super) depth: QueueDepth,
    pub(super) reservation: Option<R>,
}

impl<R> TicketOutcome<R> {
    /// The outcome of a ticket that its provider has not accepted.
    pub(super) fn declined() -> Self {
        Self { depth: QueueDepth::Busy, reservation: None }
    }
}

impl Queue {
    /// Lets a ticket of `call` wait at this node's instances.
    pub(super) async fn await_slot(
        &self,
        call: Dispatch<'_>,
        route: &RouteSettings,
        target: Option<&NodeId>,
        priority: TicketPriority,
    ) -> TicketOutcome<Reservation> {
        let mut changes = self.registry.local_changes();
        let mut endpoints = call.candidates(route, target);
        let mut instances = Vec::new();
        endpoints.retain(|endpoint| !endpoint.is_peer());
        for endpoint in &endpoints {
            if let Transport::Upstream(upstream) = &endpoint.transport {
                instances.push(upstream.clone());
            }
        }
        // Instances that are draining still take calls, but no ticket.
        if instances.is_empty() || call.method.local.is_none() || self.closed.initialized() {
            return TicketOutcome::declined();
        }

        let mut ticket = QueueTicket::present(instances, priority);
        let slot = tokio::select! {
            biased;
            // A drain or a failed health check may have changed the instances.
            _ = changes.changed() => None,
            _ = self.closed.wait() => None,
            slot = ticket.slot() => slot,
            () = sleep(TICKET_LIFETIME) => None,
        };
        let depth = QueueDepth::Tickets(ticket.leave());

        // An instance that fails at once frees its slots fastest, and would take all tickets although it is ejected by now.
        let candidates = call.candidates(route, target);
        let slot = slot.filter(|slot| {
            candidates.iter().filter_map(|endpoint| endpoint.upstream()).any(|upstream| slot.is_at(upstream))
        });
        let entry_node = call.caller.forwarded_by.as_ref().unwrap_or(self.registry.node());
        let reservation = slot.map(|slot| self.reservations.reserve(slot, entry_node.clone()));
        TicketOutcome { depth, reservation }
    }

    /// [`Self::await_slot`] for the `ticket` of the node at the other end of `connection`.
    async fn await_slot_for_node(
        &self,
        router: &Router,
        connection: &Arc<Connection>,
        ticket: &AwaitSlotRequest,
    ) -> TicketOutcome<Reservation> {
        let Some(method) = self.registry.find(&ticket.method) else { return TicketOutcome::declined() };
        let mut route = RouteSettings::of(router, &method);
        // The route's split limits the instances only if the entry node has asked for that.
        route.steers &= ticket.follows_route;
        if !route.has_queue {
            return TicketOutcome::declined();
        }
        // A ticket takes capacity, so it needs the same rights as its call.
        let path = method.info.path.as_str();
        let Some(caller) = self.caller_of(ticket, path, connection) else { return TicketOutcome::declined() };
        if !self.auth.allows(&caller, method.access, path) {
            return TicketOutcome::declined();
        }
        let now = Instant::now();
        let arrived = now.checked_sub(Duration::from_micros(ticket.age_micros)).unwrap_or(now);
        let call = Dispatch {
            router,
            method: &method,
            caller: &Arc::new(caller),
            deadline: None,
            queue_context: None,
        };
        self.await_slot(call, &route, None, TicketPriority { has_closed: ticket.has_closed, arrived }).await
    }

    /// The caller of a forwarded call of `path` with the credentials of `ticket`.
    fn caller_of(
        &self,
        ticket: &AwaitSlotRequest,
        path: &str,
        connection: &Arc<Connection>,
    ) -> Option<Caller> {
        let mut headers = HeaderMap::new();
        headers.insert(HOP, HeaderValue::from_static("1"));
        for (name, value) in [(PRINCIPAL, &ticket.principal), (AUTHORIZATION, &ticket.authorization)] {
            if !value.is_empty() {
                headers.insert(name, HeaderValue::from_bytes(value).ok()?);
            }
        }
        self.auth.authenticate_for(std::time::Instant::now(), Some(path), connection, &mut headers).ok()
    }
}

impl Router {
    /// Responds to the `ticket` that a node presents over `connection`, with a stream of one message. If a slot is reserved, the
    /// stream stays open for as long as the reservation lasts, and dropping the stream cancels the reservation.
    pub fn await_slot(
        self: Arc<Self>,
        connection: Arc<Connection>,
        ticket: AwaitSlotRequest,
    ) -> impl Stream<Item = AwaitSlotResponse> + Send + 'static {
        let responses = async move {
            let TicketOutcome { depth, reservation } =
                self.queue.await_slot_for_node(&self, &connection, &ticket).await;
            let response = AwaitSlotResponse {
                reservation: reservation.as_ref().map_or(0, |reservation| reservation.id.get()),
                tickets: if let QueueDepth::Tickets(tickets) = depth { Some(tickets) } else { None },
            };
            // This item of the stream only delays its end. It is `None`, which is filtered out.
            let end = async {
                if let Some(reservation) = reservation {
                    reservation.ended().await;
                }
                None
            };
            stream::iter([Some(response)]).chain(stream::once(end)).filter_map(future::ready)
        };
        stream::once(responses).flatten()
    }
}
