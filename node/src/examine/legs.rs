//! Checks which members answer this node.

use crate::{auth::CALL_ID, peer::PeerPool};
use futures_util::{StreamExt as _, stream};
use p2p_core::{NodeId, gossip::View};
use p2p_peer::{DIAL_TIMEOUT, relay::DetourCause};
use p2p_proto::{
    health::{HealthCheckRequest, health_client::HealthClient},
    v1::{Leg, MemberState},
};
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::{sync::watch, time::Instant};

/// Timeout for all members together.
const WALK_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for one member: the time for a dial, and a little for the response.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(6);
/// Maximum number of members called at a time.
const AT_ONCE: usize = 64;

/// The result of calling all members.
#[derive(Debug, Default)]
pub(super) struct Walk {
    /// The number of members called.
    pub(super) called: u32,
    /// Those that do not answer, or are not considered alive, sorted by id.
    pub(super) broken: Vec<Leg>,
}

/// A member, as the view showed it when the walk began.
struct Member {
    node: NodeId,
    address: Option<SocketAddr>,
    state: MemberState,
}

/// What came of calling a member.
enum Outcome {
    Answered,
    /// Its port accepts TCP, but nothing responds there.
    Stalled,
    Failed(String),
}

/// Calls every other member that has neither left nor been evicted.
pub(super) async fn walk(pool: &Arc<PeerPool>, own: &NodeId, views: &watch::Receiver<Arc<View>>) -> Walk {
    let view = views.borrow().clone();
    let mut members = Vec::new();
    for (node, member) in view.members.iter() {
        if node != own && !member.evicted && member.state != MemberState::Left {
            members.push(Member { node: node.clone(), address: member.address, state: member.state });
        }
    }
    let called = u32::try_from(members.len()).unwrap_or(u32::MAX);
    let deadline = Instant::now() + WALK_TIMEOUT;
    let legs = members.into_iter().map(|member| async move {
        let outcome = call(pool, &member, deadline).await;
        broken_leg(member, outcome, pool, views)
    });
    let mut broken: Vec<Leg> =
        stream::iter(legs).buffer_unordered(AT_ONCE).filter_map(std::future::ready).collect().await;
    broken.sort_by(|a, b| a.node_id.cmp(&b.node_id));
    Walk { called, broken }
}

/// Calls `member`, and tests its port if it has been silent for as long as a dial may take.
async fn call(pool: &Arc<PeerPool>, member: &Member, deadline: Instant) -> Outcome {
    let began = Instant::now();
    let limit = deadline.min(began + ANSWER_TIMEOUT);
    let why = match tokio::time::timeout_at(limit, ask(pool, &member.node, member.address)).await {
        Ok(Ok(())) => return Outcome::Answered,
        Ok(Err(Unanswered::Other(why))) => return Outcome::Failed(why),
        Ok(Err(Unanswered::Timeout(why))) => why,
        Err(_elapsed) => "no answer in time".to_owned(),
    };
    let had_time_to_dial = began + DIAL_TIMEOUT <= limit;
    if had_time_to_dial && accepts_tcp(member.address).await {
        Outcome::Stalled
    } else {
        Outcome::Failed(why)
    }
}

/// The leg to `member`, unless it is alive and has answered without a detour.
fn broken_leg(
    member: Member,
    outcome: Outcome,
    pool: &PeerPool,
    views: &watch::Receiver<Arc<View>>,
) -> Option<Leg> {
    let Member { node, address, state } = member;
    let address = match address {
        Some(address) if address != p2p_core::relay::OUTBOUND_ONLY => address.to_string(),
        Some(_) | None => String::new(),
    };
    // A member that is still alive after it has not answered is running: gossip hears from it on other paths.
    let state_now = views.borrow().members.get(&node).map_or(state, |member| member.state);
    match outcome {
        Outcome::Answered => {
            let detour = pool.relays().detours().borrow().get(&node).map(ToString::to_string);
            let Some(via) = detour else { return leg(node, address, state, Ok(())) };
            let cause = pool.relays().detour_cause(&node).to_string();
            Some(Leg { via, ..leg(node, address, state, Err(cause))? })
        }
        Outcome::Stalled => {
            let cause = DetourCause::Stalled.to_string();
            Some(Leg { stalls: true, ..leg(node, address, state_now, Err(cause))? })
        }
        Outcome::Failed(why) => leg(node, address, state_now, Err(why)),
    }
}

/// The leg to report, with the error of `answered` as its reason. `None` if the member is alive and has answered.
fn leg(node: NodeId, address: String, state: MemberState, answered: Result<(), String>) -> Option<Leg> {
    if answered.is_ok() && state == MemberState::Alive {
        return None;
    }
    Some(Leg {
        node_id: node.to_string(),
        address,
        state: state.into(),
        reason: answered.err().unwrap_or_default(),
        ..Leg::default()
    })
}

/// Whether a port is open. If so, a dial that has timed out there was no matter of a firewall's rules.
pub(super) async fn accepts_tcp(address: Option<SocketAddr>) -> bool {
    let Some(address) = address.filter(|it| *it != p2p_core::relay::OUTBOUND_ONLY) else { return false };
    let connecting = p2p_transport::connect::dial(address);
    tokio::time::timeout(ANSWER_TIMEOUT - DIAL_TIMEOUT, connecting).await.is_ok_and(|it| it.is_ok())
}

enum Unanswered {
    Timeout(String),
    Other(String),
}

/// Calls the health check of `node`. Any response shows that it can be reached, even one that says that it is shutting down.
async fn ask(pool: &Arc<PeerPool>, node: &NodeId, address: Option<SocketAddr>) -> Result<(), Unanswered> {
    let address = address.ok_or_else(|| Unanswered::Other("its current address is not known".to_owned()))?;
    let connection = match pool.get(node, address).await {
        Ok(connection) => connection,
        Err(error) if error.is_timeout() => {
            return Err(Unanswered::Timeout(error.to_string()));
        }
        Err(error) => return Err(Unanswered::Other(error.to_string())),
    };
    let mut client = HealthClient::new(connection.channel());
    match client.check(HealthCheckRequest { service: String::new() }).await {
        Ok(_) => Ok(()),
        // Every response of a node has this header, and no connection error does.
        Err(status) if status.metadata().contains_key(CALL_ID.as_str()) => Ok(()),
        Err(status) => Err(Unanswered::Other(status.message().to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leg_is_sound_if_its_member_answers_and_is_taken_for_alive() {
        let leg =
            |state, answered| leg("w".parse().expect("an id"), "10.0.0.7:1".to_owned(), state, answered);
        assert_eq!(leg(MemberState::Alive, Ok(())), None);
        let refused = leg(MemberState::Alive, Err("refused".to_owned())).expect("broken");
        assert_eq!((refused.node_id.as_str(), refused.reason.as_str()), ("w", "refused"));
        let held_for_dead = leg(MemberState::Down, Ok(())).expect("worth telling");
        assert_eq!((held_for_dead.state(), held_for_dead.reason.as_str()), (MemberState::Down, ""));
    }
}
