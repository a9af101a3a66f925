//! States that wait to be verified. A *state* is the signed records of one node, and a *snapshot* is a message with the states of
//! many nodes. A snapshot has hundreds of signatures, and the probes of failure detection must not wait behind them.

use crate::gossip::inbox::InboxPermit;
use p2p_proto::v1::{OwnerStates, gossip_message::Kind};
use p2p_types::NodeId;
use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

/// The number of states that are verified before other messages get a turn. The engine takes a response with few states for news,
/// and passes them on. That must not happen to the rest of a snapshot, so no slice is cut shorter than half of this.
const SLICE: usize = 16;
/// The maximum number of messages. Their bytes are limited by the inbox.
const MESSAGES_MAX: usize = 1024;
/// The longest time for which `holds_view` delays a new view of the cluster.
const VIEW_HOLD: Duration = Duration::from_millis(200);

/// A message that waits, and holds its share of the inbox meanwhile.
#[derive(Debug)]
struct QueuedMessage {
    peer: NodeId,
    message: Kind,
    permit: InboxPermit,
}

#[derive(Debug, Default)]
pub(super) struct Backlog {
    messages: VecDeque<QueuedMessage>,
    /// When a message last found the backlog empty.
    since: Option<Instant>,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.messages.len() >= MESSAGES_MAX
    }

    /// Whether to delay publishing the view of the cluster while states wait, so that a snapshot appears in it as a whole, not
    /// slice by slice.
    pub(super) fn holds_view(&self) -> bool {
        !self.is_empty() && self.since.is_some_and(|since| since.elapsed() < VIEW_HOLD)
    }

    /// Whether `message` has to wait here: it has states, or its effect depends on the states that wait.
    pub(super) fn must_queue(&self, message: &Kind) -> bool {
        let has_states = matches!(message, Kind::States(owners) if !owners.states.is_empty());
        let depends_on_states = matches!(
            message,
            Kind::States(_) | Kind::Digest(_) | Kind::StatesRequest(_) | Kind::MemberList(_)
        );
        has_states || (depends_on_states && !self.is_empty())
    }

    pub(super) fn push(&mut self, peer: NodeId, message: Kind, permit: InboxPermit) {
        if self.is_empty() {
            self.since = Some(Instant::now());
        }
        self.messages.push_back(QueuedMessage { peer, message, permit });
    }

    /// Takes the oldest messages or parts of them, with about [`SLICE`] states in all.
    pub(super) fn take_slice(&mut self) -> Vec<(NodeId, Kind)> {
        let mut slice = Vec::new();
        let mut taken = 0;
        while taken < SLICE
            && let Some(QueuedMessage { peer, message, permit }) = self.messages.pop_front()
        {
            let Kind::States(mut whole) = message else {
                slice.push((peer, message));
                continue;
            };
            if whole.states.len() < SLICE + SLICE / 2 {
                taken += whole.states.len();
                slice.push((peer, Kind::States(whole)));
                continue;
            }
            // The rest keeps the message's position in the queue, its versions and its permit.
            let states = whole.states.drain(..SLICE).collect();
            let part = OwnerStates { states, answer: whole.answer, versions: Vec::new() };
            taken += SLICE;
            slice.push((peer.clone(), Kind::States(part)));
            self.messages.push_front(QueuedMessage { peer, message: Kind::States(whole), permit });
        }
        slice
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::v1::OwnerState;
    use std::sync::Arc;
    use tokio::sync::Semaphore;

    #[test]
    fn states_come_in_order_in_short_slices_and_hold_their_permit_until_then() {
        for count in 1..100_u8 {
            let capacity = Arc::new(Semaphore::new(1));
            let mut backlog = Backlog::default();
            let state = |number| OwnerState { manifest: vec![number].into(), ..OwnerState::default() };
            let states: Vec<_> = (0..count).map(state).collect();
            let message = OwnerStates { states: states.clone(), answer: true, versions: Vec::new() };
            backlog.push(
                "w1".parse().unwrap(),
                Kind::States(message),
                capacity.clone().try_acquire_owned().unwrap(),
            );
            let mut taken = Vec::new();
            while !backlog.is_empty() {
                assert_eq!(capacity.available_permits(), 0);
                assert!(backlog.must_queue(&Kind::Digest(Default::default())));
                assert!(!backlog.must_queue(&Kind::Membership(Default::default())));
                let [(_, Kind::States(part))] = <[_; 1]>::try_from(backlog.take_slice()).unwrap() else {
                    panic!("no states")
                };
                assert!(part.answer && (states.len().min(SLICE / 2)..2 * SLICE).contains(&part.states.len()));
                taken.extend(part.states);
            }
            assert_eq!((taken, capacity.available_permits()), (states, 1));
        }
    }
}
