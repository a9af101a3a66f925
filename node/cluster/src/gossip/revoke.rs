//! The methods of [`Gossip`] that concern revocations. The gossip task owns the revocation logs, so most of them send a
//! command to that task, and wait for its response.
//!
//! A *segment* is a signed batch of one coordinator's log. A *receipt* (`Enforced`) is the task's response to segments that it
//! was asked to enforce.

use super::{
    command::{Command, Enforced, RevokeRequest},
    frame,
    handle::Gossip,
    inbox::InboxPermit,
    metrics::kind_label,
};
use p2p_gossip::revocation::{Bans, MAX_ENTRIES};
use p2p_proto::v1::{GossipFrame, RevocationSegment, RevocationSegments, gossip_message::Kind};
use p2p_transport::error::{Fault, Reason};
use p2p_types::NodeId;
use std::{collections::BTreeSet, sync::Arc};
use tokio::sync::oneshot;

impl Gossip {
    /// Revokes in this coordinator's name. When it returns, the revocation is on disk, enforced here and being sent to others.
    ///
    /// # Errors
    ///
    /// [`Reason::Precondition`] if this node is not a coordinator, [`Reason::Internal`] if the disk write fails.
    pub async fn revoke(&self, request: RevokeRequest) -> Result<Vec<Arc<RevocationSegment>>, Fault> {
        let (done, response) = oneshot::channel();
        self.commands.send(Command::Revoke { request, done }).await;
        response.await.unwrap_or_else(|_stopped| Err(stopped()))
    }

    /// Waits until a member has sent all its revocations since this node's start, and they are enforced here. Returns false if
    /// gossip ends first.
    pub(crate) async fn revocations_compared(&self) -> bool {
        self.revocations_compared.clone().wait_for(|compared| *compared).await.is_ok()
    }

    /// Re-signs in this coordinator's name the revocations of coordinators that are gone or `left_behind`, so that they
    /// remain verifiable once the root behind their signatures is dropped. They are on disk when it returns. `left_behind`
    /// has the nodes without which a forced rotation of the root goes on.
    ///
    /// # Errors
    ///
    /// As [`Self::revoke`]. It can be repeated: revocations that are already re-signed are skipped.
    pub async fn inherit(&self, left_behind: &BTreeSet<NodeId>) -> Result<(), Fault> {
        let (done, response) = oneshot::channel();
        self.commands.send(Command::Orphaned { left_behind: left_behind.clone(), done }).await;
        let orphaned = response.await.map_err(|_stopped| stopped())?;
        for batch in orphaned.chunks(MAX_ENTRIES) {
            let signed = batch.iter().map(|entry| self.revoke(RevokeRequest::Entry(entry.clone())));
            futures_util::future::try_join_all(signed).await?;
        }
        if !orphaned.is_empty() {
            p2p_types::info!(
                entries = orphaned.len(),
                "re-signed the revocations of coordinators that are gone"
            );
        }
        Ok(())
    }

    /// All statements about evictions and reassigned ids.
    ///
    /// # Errors
    ///
    /// [`Reason::ShuttingDown`].
    pub async fn bans(&self) -> Result<Bans, Fault> {
        let (done, response) = oneshot::channel();
        self.commands.send(Command::Bans { done }).await;
        response.await.map_err(|_stopped| stopped())
    }

    /// Enforces the segments in a frame from `peer` before returning. A coordinator pushes a new revocation this way, so that it
    /// can report which members have enforced it.
    ///
    /// # Errors
    ///
    /// [`Reason::InvalidArgument`] if the frame holds no segments, [`Reason::ShuttingDown`].
    pub async fn enforce_frame(&self, peer: NodeId, frame: GossipFrame) -> Result<Enforced, Fault> {
        // Reserve capacity in the inbox before the frame is decompressed, so that a waiting call holds no more than was sent.
        let allowance = self.inbox.allowance(&peer);
        let permit = self.inbox.reserve(&peer, &allowance, &frame).await.ok_or_else(stopped)?;
        let refused = |reason: &'static str, message: String| {
            self.inbox.metrics.count_refusal(reason);
            Fault::new(Reason::InvalidArgument, message)
        };
        let (decoded, size) =
            frame::read(frame, None).map_err(|error| refused(error.reason(), error.to_string()))?;
        self.inbox.metrics.count_frame("received", decoded.as_ref().map_or("unknown", kind_label), &size);
        let Some(Kind::Revocations(segments)) = decoded else {
            return Err(refused("frame", "the frame holds no revocations".to_owned()));
        };
        self.enforce(peer, segments, Some(permit)).await
    }

    /// Returns how many connections revocations have closed on this node since the last receipt, and resets that count.
    ///
    /// # Errors
    ///
    /// [`Reason::ShuttingDown`].
    pub async fn take_closed_connections(&self) -> Result<u32, Fault> {
        let receipt = self.request_empty_receipt().await?;
        Ok(receipt.connections_closed)
    }

    /// Obtains a receipt without revoking anything, by having the gossip task enforce an empty list of segments.
    ///
    /// The task owns the count of closed connections, and reports it only in receipts. It sends a receipt once all earlier
    /// revocations are enforced, so the count includes the connections that these revocations have closed.
    async fn request_empty_receipt(&self) -> Result<Enforced, Fault> {
        let own = self.own.borrow().node.clone();
        self.enforce(own, RevocationSegments::default(), None).await
    }

    /// Has the gossip task enforce the `segments` of `peer`, and returns its receipt. `permit` is the memory that the segments
    /// take in the inbox, and is freed when the task has handled them.
    async fn enforce(
        &self,
        peer: NodeId,
        segments: RevocationSegments,
        permit: Option<InboxPermit>,
    ) -> Result<Enforced, Fault> {
        let (done, response) = oneshot::channel();
        self.commands.send(Command::Enforce { peer, segments, done, _permit: permit }).await;
        response.await.map_err(|_stopped| stopped())
    }
}

fn stopped() -> Fault {
    Fault::new(Reason::ShuttingDown, "this node is shutting down")
}
