//! A call's wait for a busy instance, as its entry node sees it.
//!
//! The request stays at the entry node, which sends the provider only a ticket: the call's method, caller and age. Once an
//! instance has a free slot, the provider reserves it for the oldest ticket, and the entry node sends that call.

use super::{Queue, provider::TicketOutcome, reservations::Reservation, wait_queues::QueueEntry};
use crate::{
    registry::Endpoint,
    router::{RouteSettings, dispatch::Dispatch},
    upstream::TicketPriority,
};
use http::{HeaderMap, HeaderName, header::AUTHORIZATION};
use p2p_auth::PRINCIPAL;
use p2p_balancer::backlog::{QueueDepth, TICKET_LIFETIME, delay_without_ticket};
use p2p_proto::v1::{AwaitSlotRequest, AwaitSlotResponse, queue_service_client::QueueServiceClient};
use p2p_types::NodeId;
use std::{num::NonZeroU64, time::Duration};
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;

/// How long an entry node waits for the end of a ticket, which includes a round trip.
const RESPONSE_TIMEOUT: Duration = TICKET_LIFETIME.saturating_mul(2);

/// A slot that a provider reserves for a call, until the call takes it or this is dropped.
pub(super) struct ReservedSlot {
    pub(super) provider: NodeId,
    pub(super) id: NonZeroU64,
    _guard: ReservationGuard,
}

/// What keeps the slot reserved: a guard if the provider is this node, otherwise the open stream of the ticket.
#[expect(dead_code, reason = "each is held only to be dropped")]
enum ReservationGuard {
    ThisNode(Reservation),
    Stream(Box<Streaming<AwaitSlotResponse>>),
}

impl Queue {
    /// Sends a ticket to one provider after the other, until one reserves a slot for `call`. A ticket expires after a short
    /// time, so that the call can move to a provider with a shorter queue.
    ///
    /// `target` is the node that the call must go to, if it names one.
    ///
    /// Returns `None`, after a delay, if a provider takes no tickets or none responds. The caller then sends the call itself.
    /// That is the last resort: unlike a ticket, a call that is sent to a vanished host cannot be repeated.
    pub(super) async fn await_capacity(
        &self,
        call: Dispatch<'_>,
        target: Option<&NodeId>,
        mut queue_entry: QueueEntry<'_>,
    ) -> Option<ReservedSlot> {
        // Only the oldest calls of a queue send tickets.
        queue_entry.await_admission().await;
        let arrived = Instant::from_std(call.caller.arrived);
        // `has_closed` marks a TCP connection whose client has closed without sending a byte. That client has probably left, so
        // its ticket comes after all others.
        let priority = TicketPriority { has_closed: queue_entry.position.has_closed, arrived };
        // The providers may change during the wait, so each round looks them up again.
        while let Some(current) = self.current_method(call.method) {
            let call = Dispatch { method: &current, ..call };
            let route = RouteSettings::of(call.router, call.method);
            let mut candidates = call.candidates(&route, target);
            // The instances of this node share one ticket.
            candidates.dedup_by(|one, other| one.node == other.node);
            let chosen = queue_entry.choose(candidates.iter().map(|endpoint| &endpoint.node));
            let Some(provider) = candidates.iter().find(|endpoint| Some(&endpoint.node) == chosen) else {
                break;
            };

            let TicketOutcome { depth, reservation } =
                self.present_ticket(call, &route, target, provider, priority).await;
            queue_entry.record_depth(&provider.node, depth);
            // The provider is busy, and takes no tickets.
            if depth == QueueDepth::Busy {
                break;
            }
            // The provider may have been ejected while the ticket waited.
            if reservation.is_some()
                && call.candidates(&route, target).iter().any(|endpoint| endpoint.node == provider.node)
            {
                return reservation;
            }
        }
        let delay = delay_without_ticket(call.caller.arrived.elapsed(), &mut rand::rng());
        sleep(delay).await;
        None
    }

    /// Sends one ticket to `provider`, which may be this node, and waits until it gets a slot or expires.
    async fn present_ticket(
        &self,
        call: Dispatch<'_>,
        route: &RouteSettings,
        target: Option<&NodeId>,
        provider: &Endpoint,
        priority: TicketPriority,
    ) -> TicketOutcome<ReservedSlot> {
        if provider.is_peer() {
            let follows_route = route.steers && target.is_none();
            let ticket = ticket_of(call, follows_route, priority);
            return match timeout(RESPONSE_TIMEOUT, present_to_peer(call, ticket, provider)).await {
                Ok(Some(outcome)) => outcome,
                // The provider cannot be reached, or has not responded in time.
                Ok(None) | Err(_) => TicketOutcome { depth: QueueDepth::Unavailable, reservation: None },
            };
        }
        let TicketOutcome { depth, reservation } = self.await_slot(call, route, target, priority).await;
        let reservation = reservation.map(|reservation| ReservedSlot {
            provider: provider.node.clone(),
            id: reservation.id,
            _guard: ReservationGuard::ThisNode(reservation),
        });
        TicketOutcome { depth, reservation }
    }
}

/// Presents the `ticket` of `call` to another node; `None` if that node does not respond.
async fn present_to_peer(
    call: Dispatch<'_>,
    ticket: AwaitSlotRequest,
    provider: &Endpoint,
) -> Option<TicketOutcome<ReservedSlot>> {
    let connection = call.router.pool.connection_for_call(&provider.node, provider.address).await.ok()?;
    // A connection on which something waits is pinged, so this node notices if the provider vanishes.
    let _waiting = connection.liveness().wait();
    let mut client = QueueServiceClient::new(connection.channel());
    let mut stream = client.await_slot(ticket).await.ok()?.into_inner();
    let response = stream.message().await.ok()??;
    let Some(tickets) = response.tickets else { return Some(TicketOutcome::declined()) };
    let depth = QueueDepth::Tickets(tickets);
    let reservation = NonZeroU64::new(response.reservation).map(|id| ReservedSlot {
        provider: provider.node.clone(),
        id,
        _guard: ReservationGuard::Stream(Box::new(stream)),
    });
    Some(TicketOutcome { depth, reservation })
}

/// The ticket for `call`. It carries the credentials, because the provider authorizes a ticket as it would the call.
/// `follows_route` restricts it to the instances that the route of the policy selects.
fn ticket_of(call: Dispatch<'_>, follows_route: bool, priority: TicketPriority) -> AwaitSlotRequest {
    let mut headers = HeaderMap::new();
    call.caller.write_credentials(&mut headers);
    let value_of =
        |name: HeaderName| headers.get(name).map(|value| value.as_bytes().to_vec()).unwrap_or_default();
    AwaitSlotRequest {
        method: call.method.info.path.as_wire().to_owned(),
        age_micros: u64::try_from(priority.arrived.elapsed().as_micros()).unwrap_or(u64::MAX),
        follows_route,
        principal: value_of(PRINCIPAL).into(),
        authorization: value_of(AUTHORIZATION).into(),
        has_closed: priority.has_closed,
    }
}
