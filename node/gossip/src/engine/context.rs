//! What the parts of the engine have in common. State that only one part needs is private to that part.
//!
//! A node is *banned* while a coordinator's eviction of it applies.

use super::{
    Effect, Event,
    limits::{error_budget::ErrorBudget, pace::Pace},
    output::Output,
    revoke::ban::Evictions,
};
use crate::{
    membership::{LifeId, Membership},
    record::{Keyring, Store},
};
use p2p_proto::v1::gossip_message::Kind;
use p2p_types::{ClusterId, NodeId};
use rand::rngs::StdRng;
use std::{net::SocketAddr, sync::Arc};

/// The shared state, which the engine lends to the part that handles an input.
pub(crate) struct Context {
    pub(super) cluster: ClusterId,
    pub(super) keyring: Arc<dyn Keyring + Send + Sync>,
    pub(super) rng: StdRng,
    /// Who is alive.
    pub(super) membership: Membership,
    /// What each member publishes.
    pub(super) store: Store,
    /// Who is banned.
    pub(super) evictions: Evictions,
    /// Limits invalid input per peer, whatever its kind.
    pub(super) error_budget: ErrorBudget,
    /// Limits the responses to each peer, whatever their kind.
    pub(super) responses: Pace,
    pub(super) output: Output,
}

impl Context {
    /// The id of this node.
    pub(super) fn node(&self) -> &NodeId {
        &self.membership.own().node
    }

    pub(super) fn is_banned(&self, node: &NodeId) -> bool {
        self.evictions.bans().banned().contains(node)
    }

    /// Whether this node gossips with `node`: it is neither down nor evicted.
    pub(super) fn gossips_with(&self, node: &NodeId) -> bool {
        self.membership.is_active(node) && !self.is_banned(node)
    }

    pub(super) fn send(&mut self, to: &LifeId, message: Kind) {
        self.output.push_effect(Effect::Send { to: to.node.clone(), address: to.address, message });
    }

    /// Sends to a node that is connected or whose address failure detection knows. For a connected node, the
    /// address only matters if the connection is lost.
    pub(super) fn send_to_node(&mut self, to: &NodeId, message: Kind) {
        let unspecified = SocketAddr::from(([0, 0, 0, 0], 0));
        let address = self.membership.life_of(to).map_or(unspecified, |life| life.address);
        self.output.push_effect(Effect::Send { to: to.clone(), address, message });
    }

    /// Puts the recorded evictions and readmissions into effect. Returns whether a node was readmitted.
    pub(super) fn apply_evictions(&mut self) -> bool {
        let Some(banned_before) = self.evictions.decide() else { return false };
        let banned = self.evictions.bans().banned().clone();
        let has_readmitted = banned_before.difference(&banned).next().is_some();
        self.store.set_banned(banned.clone(), self.keyring.as_ref());
        let was_banned = banned_before.contains(self.node());
        let is_banned = banned.contains(self.node());
        if is_banned && !was_banned {
            self.output.push_event(Event::Evicted);
        } else if was_banned && !is_banned {
            self.output.push_event(Event::Readmitted);
        }
        self.output.push_effect(Effect::Banned(banned));
        has_readmitted
    }
}
