//! When the tunnels through a relay that has left must end. The relay's last requests may need the TCP connections in those
//! tunnels, so they last until the relay *releases* them.

use crate::Cluster;
use p2p_gossip::{engine::View, relay};
use p2p_types::{Epoch, NodeId, unix::unix_ms};
use std::{collections::BTreeMap, time::Duration};
use tokio::{sync::watch, time::sleep};

/// The relays that have released their tunnels, because they have no more requests.
#[derive(Debug, Default)]
pub(crate) struct Releases {
    /// Each relay with the epoch in which it released them: a release does not apply to the relay's next process.
    released: watch::Sender<BTreeMap<NodeId, Epoch>>,
}

impl Releases {
    /// Records that `relay` has released its tunnels, and forgets relays that are no longer members.
    pub(crate) fn record(&self, view: &View, relay: &NodeId) {
        self.released.send_modify(|released| {
            released.retain(|node, _| view.members.contains_key(node));
            if let Some(member) = view.members.get(relay) {
                released.insert(relay.clone(), member.epoch);
            }
        });
    }

    /// How much longer a tunnel may be used whose relay `via` has left; `None` if the relay has not left. That is
    /// [`relay::remaining_tunnel_time`], unless the relay has released its tunnels.
    pub(crate) fn tunnel_time_left(
        &self,
        view: &View,
        from: &NodeId,
        via: &NodeId,
        to: &NodeId,
    ) -> Option<Duration> {
        let time_left = relay::remaining_tunnel_time(view, from, via, to, unix_ms(), &mut rand::rng())?;
        let epoch = view.members.get(via)?.epoch;
        let is_released = self.released.borrow().get(via) == Some(&epoch);
        Some(if is_released { Duration::ZERO } else { time_left })
    }

    /// Resolves when this node must end a tunnel that the member `from` has opened through the relay `via`. The time is computed
    /// anew after each change of the view and each release; it is unlimited while the relay has not left.
    pub(crate) async fn tunnel_ending(&self, cluster: &Cluster, from: &NodeId, via: &NodeId) {
        if from == via {
            // A relay ends its own calls itself.
            return std::future::pending().await;
        }
        let own = cluster.own_node();
        let mut views = cluster.view.subscribe();
        let mut released = self.released.subscribe();
        loop {
            let view = views.borrow_and_update().clone();
            let time_left = self.tunnel_time_left(&view, from, via, &own);
            drop(view);
            // Never an error: `cluster` and `self` hold the senders.
            tokio::select! {
                _ = views.changed() => {}
                _ = released.changed() => {}
                () = sleep(time_left.unwrap_or(Duration::MAX)) => return,
            }
        }
    }
}
