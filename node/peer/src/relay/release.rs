//! When the tunnels through a relay that has left must end. Its last requests may need the TCP connections in them.

use crate::PeerPool;
use p2p_core::{NodeId, gossip::View, relay};
use p2p_runtime::unix_ms;
use std::time::Duration;
use tokio::time::sleep;

impl PeerPool {
    /// Records that `relay` has no more requests.
    pub fn release_tunnels(&self, relay: &NodeId) {
        let view = self.view.borrow().clone();
        self.relays.released.send_modify(|released| {
            released.retain(|node, _| view.members.contains_key(node));
            released.extend(view.members.get(relay).map(|member| (relay.clone(), member.epoch)));
        });
        self.relays.paths.follow(self, &view);
    }

    /// [`relay::tunnel_lasts`], unless the relay has released its tunnels.
    pub(super) fn tunnel_lasts(
        &self,
        view: &View,
        from: &NodeId,
        via: &NodeId,
        to: &NodeId,
    ) -> Option<Duration> {
        let left = relay::tunnel_lasts(view, from, via, to, unix_ms(), &mut rand::rng())?;
        let is_released = self.relays.released.borrow().get(via) == Some(&view.members.get(via)?.epoch);
        Some(if is_released { Duration::ZERO } else { left })
    }

    /// Whether the member `to` is ending this node's tunnels through the relay `via`.
    pub fn is_tunnel_ending(&self, via: &NodeId, to: &NodeId) -> bool {
        let view = self.view.borrow().clone();
        let own = self.own_node();
        *via != own && self.tunnel_lasts(&view, &own, via, to) == Some(Duration::ZERO)
    }

    /// Resolves when this node must end a tunnel that the member `from` has opened through the relay `via`.
    pub async fn tunnel_ending(&self, from: &NodeId, via: &NodeId) {
        if from == via {
            // A relay ends its own calls itself.
            return std::future::pending().await;
        }
        let own = self.own_node();
        let mut views = self.view.subscribe();
        let mut released = self.relays.released.subscribe();
        loop {
            let view = views.borrow_and_update().clone();
            let left = self.tunnel_lasts(&view, from, via, &own);
            drop(view);
            // Never an error: `self` holds both senders.
            tokio::select! {
                _ = views.changed() => {}
                _ = released.changed() => {}
                () = sleep(left.unwrap_or(Duration::MAX)) => return,
            }
        }
    }
}
