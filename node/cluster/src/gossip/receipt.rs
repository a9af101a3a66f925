//! Eviction receipts: every live member is notified of an eviction directly, and confirms that it enforces the eviction. Gossip
//! would deliver the eviction too, but could not report to the admin which members still admit the evicted node.

use super::{
    command::RevokeRequest,
    frame::Outgoing,
    handle::Gossip,
    metrics::{FrameSize, GossipMetrics},
};
use futures_util::{StreamExt as _, stream};
use p2p_auth::revocation::LiveConnections;
use p2p_gossip::engine::{MemberView, View};
use p2p_peer::{PeerConnection, PeerPool};
use p2p_proto::v1::{
    EnforceReceipt, GossipFrame, MemberState, RevocationSegment, RevocationSegments, gossip_message::Kind,
    gossip_service_client::GossipServiceClient,
};
use p2p_transport::error::Fault;
use p2p_types::NodeId;
use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};
use tokio::time::sleep;

/// Timeout for all members together. Members that do not respond learn of the eviction by gossip.
const RECEIPTS_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for dialling the members that an eviction cuts off, and for notifying them. An attacker may control them, and stall.
const DEPENDANTS_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of members that are notified concurrently.
const CONCURRENCY: usize = 64;

/// Confirmation of who enforces a revocation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Receipt {
    /// The members that should confirm it, including this node.
    pub nodes: u32,
    /// How many of them enforce it.
    pub enforced: u32,
    /// Connections that they closed.
    pub connections_closed: u32,
    /// Members that refused, could not be reached, did not respond in time, or are too old.
    pub missing: Vec<NodeId>,
}

impl Receipt {
    /// Counts the `result` of notifying the `member` named `node`.
    fn count(&mut self, node: NodeId, member: &MemberView, result: Result<EnforceReceipt, String>) {
        match result {
            // An old release may confirm a kind of revocation that it stores but does not enforce.
            _ if member.is_too_old() => {
                p2p_types::warn!(peer.id = %node, "a member is too old to confirm a revocation; upgrade it");
                self.missing.push(node);
            }
            Ok(response) if !response.in_force => {
                p2p_types::warn!(peer.id = %node, "a member refused a revocation; its log says why");
                self.missing.push(node);
            }
            Ok(response) => {
                self.enforced += 1;
                self.connections_closed += response.connections_closed;
            }
            Err(error) => {
                p2p_types::warn!(peer.id = %node, %error, "a member did not confirm a revocation; gossip will deliver it");
                self.missing.push(node);
            }
        }
    }
}

impl Gossip {
    /// [`Self::revoke`] for an eviction that also bans `dependants`, the members whose certificates depend on the evicted
    /// coordinator's CA. Nobody gossips with them afterwards, so they are notified over connections from before the ban.
    /// Otherwise they would go on admitting the evicted node.
    ///
    /// # Errors
    ///
    /// As [`Self::revoke`].
    pub async fn revoke_and_notify(
        &self,
        request: RevokeRequest,
        dependants: &[NodeId],
    ) -> Result<Vec<Arc<RevocationSegment>>, Fault> {
        let view = self.view.borrow().clone();
        let addresses: Vec<_> =
            dependants.iter().filter_map(|node| view.members.get(node)?.address).collect();
        let config = self.pool.identity().current().peer_client_config();
        // The ban closes all connections that the node has registered, so these connections get a registry of their own.
        let exempt = LiveConnections::default();
        let connections: Vec<_> = stream::iter(addresses)
            .map(|address| p2p_peer::dial(address, config.clone(), &exempt))
            .buffer_unordered(CONCURRENCY)
            .take_until(sleep(DEPENDANTS_TIMEOUT))
            .filter_map(|dialled| std::future::ready(dialled.ok()))
            .collect()
            .await;
        let segments = self.revoke(request).await?;
        let frame = frame_of(&segments);
        let sent = connections.iter().map(|connection| send(connection, &self.inbox.metrics, frame.clone()));
        tokio::time::timeout(DEPENDANTS_TIMEOUT, futures_util::future::join_all(sent)).await.ok();
        connections.iter().for_each(|connection| connection.liveness().closed.cancel());
        Ok(segments)
    }

    /// Sends `segments` to every live member except the `excluded` members, and waits for their responses. `closed_here` is the
    /// number of connections closed on this node.
    pub async fn enforce_everywhere(
        &self,
        segments: &[Arc<RevocationSegment>],
        excluded: &BTreeSet<NodeId>,
        closed_here: u32,
    ) -> Receipt {
        let own = self.own.borrow().node.clone();
        let others = audience(&self.expected_members.view_without_retired(), &own, excluded);
        let mut missing: Vec<NodeId> = self.refused_as_too_old().into_keys().collect();
        missing.retain(|node| !excluded.contains(node));
        let nodes = u32::try_from(1 + others.len() + missing.len()).unwrap_or(u32::MAX);
        let mut receipt = Receipt { nodes, enforced: 1, connections_closed: closed_here, missing };
        let frame = frame_of(segments);
        let deadline = tokio::time::Instant::now() + RECEIPTS_TIMEOUT;
        let notifications = others.into_iter().map(|(node, member)| {
            let pool = self.pool.clone();
            let metrics = self.inbox.metrics.clone();
            let frame = frame.clone();
            async move {
                let notification = notify(&pool, &metrics, &node, member.address, frame);
                let result = tokio::time::timeout_at(deadline, notification).await;
                let result = result.unwrap_or_else(|_elapsed| Err("no answer in time".to_owned()));
                (node, member, result)
            }
        });
        let mut results = stream::iter(notifications).buffer_unordered(CONCURRENCY);
        while let Some((node, member, result)) = results.next().await {
            receipt.count(node, &member, result);
        }
        receipt.missing.sort();
        receipt
    }
}

/// The members that should confirm a revocation, except `own` and the `excluded` members.
fn audience(view: &View, own: &NodeId, excluded: &BTreeSet<NodeId>) -> Vec<(NodeId, Arc<MemberView>)> {
    let mut audience = Vec::new();
    for (node, member) in &view.members {
        // A member that is too old may seem down only because this node refuses it.
        let may_run =
            member.state == MemberState::Alive || (member.is_too_old() && member.state != MemberState::Left);
        if may_run && !member.evicted && node != own && !excluded.contains(node) {
            audience.push((node.clone(), member.clone()));
        }
    }
    audience
}

fn frame_of(segments: &[Arc<RevocationSegment>]) -> GossipFrame {
    let segments = segments.iter().map(|segment| (**segment).clone()).collect();
    Outgoing::of(Kind::Revocations(RevocationSegments { segments })).seal(None, None)
}

/// Sends the revocations in `frame` to `node` over a pooled connection, and returns its receipt.
async fn notify(
    pool: &Arc<PeerPool>,
    metrics: &GossipMetrics,
    node: &NodeId,
    address: Option<SocketAddr>,
    frame: GossipFrame,
) -> Result<EnforceReceipt, String> {
    let address = address.ok_or("no address is known")?;
    let connection = pool.get(node, address).await.map_err(|error| error.to_string())?;
    send(&connection, metrics, frame).await
}

async fn send(
    connection: &PeerConnection,
    metrics: &GossipMetrics,
    frame: GossipFrame,
) -> Result<EnforceReceipt, String> {
    let mut client = GossipServiceClient::new(connection.channel());
    metrics.count_frame("sent", "revocations", &FrameSize::of(&frame));
    client.enforce(frame).await.map(tonic::Response::into_inner).map_err(|status| status.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_gossip::record::{RecordView, Signer};
    use p2p_proto::v1::NodeRecord;
    use p2p_types::{Epoch, release::OLDEST_MEMBER};

    fn member(name: &str, state: MemberState, version: &str) -> (NodeId, MemberView) {
        let id = format!("spiffe://test/worker/{name}").parse().unwrap();
        let records = RecordView {
            node: NodeRecord { version: version.to_owned(), ..NodeRecord::default() },
            services: Default::default(),
            not_granted: Vec::new(),
            signer: Signer { id, grant: None, expires_at: 0 },
        };
        let member = MemberView {
            state,
            since_unix_ms: 0,
            epoch: Epoch(1),
            current: true,
            address: None,
            rtt: Default::default(),
            records: Arc::new(records),
            evicted: false,
        };
        (name.parse().unwrap(), member)
    }

    #[test]
    fn a_member_that_is_too_old_never_confirms() {
        let view = View::from_iter([
            member("own", MemberState::Alive, OLDEST_MEMBER),
            member("new", MemberState::Alive, OLDEST_MEMBER),
            member("new-down", MemberState::Down, OLDEST_MEMBER),
            member("old", MemberState::Alive, "0.9.0"),
            member("old-down", MemberState::Down, "0.9.0"),
            member("old-left", MemberState::Left, "0.9.0"),
        ]);
        let mut receipt = Receipt::default();
        for (node, member) in audience(&view, &"own".parse().unwrap(), &BTreeSet::new()) {
            receipt.count(node, &member, Ok(EnforceReceipt { connections_closed: 0, in_force: true }));
        }
        assert_eq!(receipt.enforced, 1);
        assert_eq!(Vec::from_iter(receipt.missing.iter().map(NodeId::as_str)), ["old", "old-down"]);
    }
}
