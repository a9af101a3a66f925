//! Ends the connections, dialled or accepted, of members that have restarted or stay down.
//!
//! Each connection gets a last ping first. Gossip lags, so a connection may already belong to the new process, or work again.
//!
//! A host that has vanished closes nothing, and mere silence does not end a connection with TCP streams, which must survive a
//! short outage. So membership decides.

use p2p_gossip::engine::View;
use p2p_proto::v1::MemberState;
use p2p_transport::flow::Pinger;
use p2p_types::{Epoch, NodeId, lock};
use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// How long a member may be down without a break. Declaring it down takes about 9 s, so an outage of 15 s has time to heal, and
/// the connections of a vanished node end within 30 s.
const DOWN_TIMEOUT: Duration = Duration::from_secs(14);
/// How long a member may be unreachable without being declared down. A node that is cut off itself declares nobody down.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(23);

/// The connections with one member.
#[derive(Debug, Default)]
struct MemberConnections {
    connections: Arc<Mutex<Vec<Pinger>>>,
    /// The member's epoch in the latest view.
    epoch: Option<Epoch>,
    /// Runs while the member is down.
    timer: Option<AbortOnDropHandle<()>>,
}

impl MemberConnections {
    /// Gives the connections a last ping if the member has restarted, and repeatedly while it is down or has left. Returns
    /// whether any connection is still open.
    fn update(&mut self, node: &NodeId, view: &View) -> bool {
        let mut connections = lock(&self.connections);
        connections.retain(Pinger::is_open);
        let member = view.members.get(node);
        if let Some(member) = member {
            let known = self.epoch.replace(member.epoch);
            let has_restarted = known.is_some_and(|known| known < member.epoch);
            if has_restarted {
                connections.iter().for_each(Pinger::ping_or_close);
            }
        }
        let is_down =
            member.is_some_and(|member| matches!(member.state, MemberState::Down | MemberState::Left));
        if !is_down {
            self.timer = None;
        } else if self.timer.is_none() {
            let connections = self.connections.clone();
            self.timer = Some(AbortOnDropHandle::new(tokio::spawn(async move {
                loop {
                    tokio::time::sleep(DOWN_TIMEOUT).await;
                    lock(&connections).iter().for_each(Pinger::ping_or_close);
                }
            })));
        }
        !connections.is_empty()
    }
}

/// The open connections with each member.
#[derive(Debug, Default)]
pub(crate) struct Departures(Mutex<HashMap<NodeId, MemberConnections>>);

impl Departures {
    /// Registers a `connection` with `node`, so that it ends when that member departs.
    pub(crate) fn track(&self, node: &NodeId, connection: Pinger, view: &watch::Sender<Arc<View>>) {
        let mut tracked = lock(&self.0);
        // Monitoring visits every member, and a quiet cluster has no new view that would drop those entries. So they are dropped
        // here, before the map grows.
        if tracked.len() == tracked.capacity() {
            tracked.retain(|_, member| lock(&member.connections).iter().any(Pinger::is_open));
        }
        let tracked = tracked.entry(node.clone()).or_default();
        lock(&tracked.connections).push(connection);
        tracked.update(node, &view.borrow());
    }

    /// Runs while `node` is unreachable, and ends its connections if that lasts.
    pub(crate) async fn expire_unreachable(&self, node: &NodeId) {
        tokio::time::sleep(UNREACHABLE_TIMEOUT).await;
        if let Some(tracked) = lock(&self.0).get(node) {
            lock(&tracked.connections).iter().for_each(Pinger::ping_or_close);
        }
    }

    /// Pings the connections with `node`, and closes those on which nothing arrives within `timeout`.
    pub(crate) fn ping(&self, node: &NodeId, timeout: Duration) {
        if let Some(tracked) = lock(&self.0).get(node) {
            lock(&tracked.connections).iter().for_each(|connection| connection.ping_within(timeout));
        }
    }

    /// Applies a new `view` to the connections of all members, and forgets members that have none left.
    pub(crate) fn follow(&self, view: &View) {
        lock(&self.0).retain(|node, tracked| tracked.update(node, view));
    }
}
