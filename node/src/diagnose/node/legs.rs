//! Checks which members respond to this node. A [`Leg`] of `p2p.v1` describes the path from this node to one member.
//!
//! A *detour* is a path through a relay to a member whose own address has failed.

use futures_util::{StreamExt as _, stream};
use p2p_auth::CALL_ID;
use p2p_gossip::engine::View;
use p2p_peer::{DialError, PeerConnection, PeerPool, relay::DetourCause};
use p2p_proto::{
    health::{HealthCheckRequest, health_client::HealthClient},
    v1::{Leg, MemberState},
};
use p2p_types::{NodeId, address::OUTBOUND_ONLY};
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::{sync::watch, time::Instant};

/// Timeout for all members together.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for one member: the time for a dial, and a little for the response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);
/// Maximum number of members called at a time.
const CONCURRENCY_MAX: usize = 64;

/// The connections over which members are called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Connections {
    Pooled,
    /// A new connection to each member that has an address, because a stateful firewall lets open connections go on.
    New,
}

/// The result of calling all members.
#[derive(Debug, Default)]
pub(super) struct Reachability {
    /// The number of members called.
    pub(super) called: u32,
    /// The paths to members that do not respond, need a detour, or are not considered alive, sorted by id.
    pub(super) broken: Vec<Leg>,
}

/// A member, as it was in the view before the first call.
struct Member {
    node: NodeId,
    address: Option<SocketAddr>,
    state: MemberState,
}

/// The result of calling a member.
enum HealthOutcome {
    /// The member has responded, through the relay `detour` if its own address has failed.
    Responded {
        detour: Option<NodeId>,
    },
    /// TCP has connected, but the handshake on that connection got no response.
    Stalled,
    Failed(String),
}

/// Calls every other member that has neither left nor been evicted.
pub(super) async fn call_all(
    pool: &Arc<PeerPool>,
    connections: Connections,
    own: &NodeId,
    views: &watch::Receiver<Arc<View>>,
) -> Reachability {
    let view = views.borrow().clone();
    let mut members = Vec::new();
    for (node, member) in view.members.iter() {
        if node != own && !member.evicted && member.state != MemberState::Left {
            members.push(Member { node: node.clone(), address: member.address, state: member.state });
        }
    }
    let called = u32::try_from(members.len()).unwrap_or(u32::MAX);
    let deadline = Instant::now() + TOTAL_TIMEOUT;
    let legs = members.into_iter().map(|member| async move {
        let member_deadline = deadline.min(Instant::now() + RESPONSE_TIMEOUT);
        let outcome = tokio::time::timeout_at(member_deadline, call(pool, connections, &member)).await;
        let outcome = outcome.unwrap_or_else(|_| HealthOutcome::Failed("no answer in time".to_owned()));
        broken_leg(member, outcome, pool, views)
    });
    let mut broken: Vec<Leg> =
        stream::iter(legs).buffer_unordered(CONCURRENCY_MAX).filter_map(std::future::ready).collect().await;
    broken.sort_by(|a, b| a.node_id.cmp(&b.node_id));
    Reachability { called, broken }
}

/// Calls the health check of `member`.
async fn call(pool: &Arc<PeerPool>, connections: Connections, member: &Member) -> HealthOutcome {
    let Some(address) = member.address else {
        return HealthOutcome::Failed("its current address is not known".to_owned());
    };
    let is_new = connections == Connections::New && address != OUTBOUND_ONLY;
    let dialled: Result<PeerConnection, Arc<DialError>> = if is_new {
        pool.connect_anew(&member.node, address).await.map_err(Arc::new)
    } else {
        pool.get(&member.node, address).await
    };
    let connection = match dialled {
        Ok(connection) => connection,
        Err(error) if matches!(*error, p2p_peer::DialError::Stalled { .. }) => return HealthOutcome::Stalled,
        Err(error) => return HealthOutcome::Failed(error.to_string()),
    };
    let mut client = HealthClient::new(connection.channel());
    // Any response will do, even the status that the node is shutting down. Every response has this header, and a connection
    // error does not.
    if let Err(status) = client.check(HealthCheckRequest { service: String::new() }).await
        && !status.metadata().contains_key(CALL_ID.as_str())
    {
        return HealthOutcome::Failed(status.message().to_owned());
    }
    let detour = pool.relays().detours().borrow().get(&member.node).cloned();
    // A new connection may have gone through a relay that the pool's own connection does not need.
    let detour = if is_new { connection.via().cloned().or(detour) } else { detour };
    HealthOutcome::Responded { detour }
}

/// The leg to `member`, unless it is alive and has responded without a detour.
fn broken_leg(
    member: Member,
    outcome: HealthOutcome,
    pool: &PeerPool,
    views: &watch::Receiver<Arc<View>>,
) -> Option<Leg> {
    let Member { node, address, state } = member;
    let address = match address {
        Some(address) if address != OUTBOUND_ONLY => address.to_string(),
        Some(_) | None => String::new(),
    };
    // A member that is still alive after it has not responded is running: gossip hears from it on other paths.
    let state_now = views.borrow().members.get(&node).map_or(state, |member| member.state);
    match outcome {
        HealthOutcome::Responded { detour: None } => leg(node, address, state, Ok(())),
        HealthOutcome::Responded { detour: Some(relay) } => {
            let cause = pool.relays().detour_cause(&node).to_string();
            Some(Leg { via: relay.to_string(), ..leg(node, address, state, Err(cause))? })
        }
        HealthOutcome::Stalled => {
            let cause = DetourCause::Stalled.to_string();
            Some(Leg { stalls: true, ..leg(node, address, state_now, Err(cause))? })
        }
        HealthOutcome::Failed(reason) => leg(node, address, state_now, Err(reason)),
    }
}

/// The leg to report, with the error of `result` as its reason. `None` if the member is alive and has responded.
fn leg(node: NodeId, address: String, state: MemberState, result: Result<(), String>) -> Option<Leg> {
    if result.is_ok() && state == MemberState::Alive {
        return None;
    }
    Some(Leg {
        node_id: node.to_string(),
        address,
        state: state.into(),
        reason: result.err().unwrap_or_default(),
        ..Leg::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leg_is_sound_if_its_member_responds_and_is_considered_alive() {
        let leg = |state, result| leg("w".parse().expect("an id"), "10.0.0.7:1".to_owned(), state, result);
        assert_eq!(leg(MemberState::Alive, Ok(())), None);
        let refused = leg(MemberState::Alive, Err("refused".to_owned())).expect("broken");
        assert_eq!((refused.node_id.as_str(), refused.reason.as_str()), ("w", "refused"));
        let considered_down = leg(MemberState::Down, Ok(())).expect("worth telling");
        assert_eq!((considered_down.state(), considered_down.reason.as_str()), (MemberState::Down, ""));
    }
}
