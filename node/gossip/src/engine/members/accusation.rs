//! Reports of refused connections, exchanged between members.
//!
//! If a member's host refuses a connection, no process listens there. Such an *accusation* is stronger evidence than silence, so
//! failure detection gives an accused member less time to refute. The member refutes by raising its *incarnation*, a counter
//! within one life.

use crate::{
    engine::{FrameError, context::Context, limits::error_budget::AccusationCheck},
    membership::Accusation,
};
use p2p_proto::v1::{self, gossip_message::Kind};
use p2p_types::{Epoch, MonotonicTime, NodeId};

/// Sends the accusations that failure detection has made.
pub(crate) fn send(cx: &mut Context) {
    while let Some((to, accusation)) = cx.membership.next_accusation() {
        cx.send(&to, Kind::Accusation(to_message(&accusation)));
    }
}

/// Passes an accusation by `peer` to failure detection, unless that peer accuses too often.
pub(crate) fn receive(
    cx: &mut Context,
    now: MonotonicTime,
    peer: &NodeId,
    message: &v1::Accusation,
) -> Result<(), FrameError> {
    let node: NodeId = message.node_id.parse()?;
    // Only the known life of a node can be accused. `instance` is the random number that identifies its process.
    let Some(life) = cx.membership.life_of(&node) else { return Ok(()) };
    let is_same_life = life.epoch == Epoch(message.epoch)
        && life.generation == message.generation
        && life.instance == message.instance;
    if !is_same_life {
        return Ok(());
    }
    let life = life.clone();
    // Incarnations have 16 bits, so an accusation with a greater number is ignored.
    let Ok(incarnation) = u16::try_from(message.incarnation) else { return Ok(()) };
    match cx.error_budget.check_accusation(now, peer, &node, cx.membership.active_count()) {
        AccusationCheck::Accepted => {
            cx.membership.receive_accusation(now, peer, &Accusation { life, incarnation })
        }
        AccusationCheck::Repeated => {}
        AccusationCheck::TooMany => {
            return Err(FrameError::Flood { peer: peer.clone(), excess: "accusations" });
        }
    }
    Ok(())
}

fn to_message(accusation: &Accusation) -> v1::Accusation {
    let life = &accusation.life;
    v1::Accusation {
        node_id: life.node.to_string(),
        epoch: life.epoch.0,
        generation: life.generation,
        instance: life.instance,
        incarnation: accusation.incarnation.into(),
    }
}
