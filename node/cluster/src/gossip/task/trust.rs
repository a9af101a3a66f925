//! Distribution of the trust bundle: to all connected peers when it changes, and to peers that lag behind.
//!
//! It bypasses the engine: it is a single small message that only a root's key can sign, and every node that has verified it
//! passes it on.

use super::{BundleTaken, Command, Outgoing, Task};
use p2p_core::NodeId;
use p2p_proto::v1::{TrustBundle, gossip_message::Kind};
use rustls_pki_types::UnixTime;
use std::time::{Duration, Instant};

/// Pause between checks for peers without the current bundle.
pub(super) const REPAIR_PAUSE: Duration = Duration::from_secs(2);
/// The maximum number of peers that are sent the bundle again per check.
const REPAIR_AT_ONCE: usize = 16;

impl Task {
    /// Sends the current bundle to all peers with an open stream.
    pub(super) fn push_bundle(&mut self) {
        let linked: Vec<NodeId> = self.links.keys().cloned().collect();
        self.send_bundle(&linked);
    }

    /// Resends the bundle to connected peers that publish an older serial: a frame was lost, or they joined late.
    pub(super) fn repair_bundle(&mut self) {
        if self.repair_at > Instant::now() {
            return;
        }
        self.repair_at = Instant::now() + REPAIR_PAUSE;
        let serial = self.setup.anchors.serial();
        let view = self.engine.view().clone();
        let lags = |node: &&NodeId| {
            view.members.get(*node).is_some_and(|member| member.records.node.bundle_serial < serial)
        };
        let lagging: Vec<NodeId> = self.links.keys().filter(lags).take(REPAIR_AT_ONCE).cloned().collect();
        self.send_bundle(&lagging);
    }

    fn send_bundle(&mut self, to: &[NodeId]) {
        let Some(bundle) = self.setup.anchors.bundle() else { return };
        for node in to {
            let message = Kind::TrustBundle(bundle.wire().clone());
            self.send_linked(node, Outgoing::of(message));
        }
    }

    /// Processes a bundle that `peer` sent in another task, since it may have to be written to disk. One at a time: a bundle
    /// that arrives in the meantime is dropped, and will be resent.
    pub(super) fn bundle_received(&mut self, peer: NodeId, bundle: TrustBundle) {
        if self.taking_bundle {
            return;
        }
        self.taking_bundle = true;
        let (anchors, commands) = (self.setup.anchors.clone(), self.commands.clone());
        tokio::spawn(async move {
            let taken = tokio::task::spawn_blocking(move || anchors.accept(&bundle, UnixTime::now())).await;
            let error = match taken {
                Ok(Ok(_)) => None,
                Ok(Err(error)) => Some(error.to_string()),
                Err(_) => Some("this node is shutting down".to_owned()),
            };
            if commands.send(Command::BundleTaken(BundleTaken { peer, error })).await.is_err() {
                p2p_runtime::debug!("gossip has stopped while a trust bundle was taken");
            }
        });
    }

    pub(super) fn bundle_taken(&mut self, taken: &BundleTaken) {
        self.taking_bundle = false;
        if let Some(error) = &taken.error {
            self.metrics.refused("trust_bundle");
            // It is resent until it is accepted, so one warning is enough.
            if self.bundle_refused.as_ref() != Some(error) {
                p2p_runtime::warn!(peer.id = %taken.peer, error, "trust bundle refused");
            }
        }
        self.bundle_refused.clone_from(&taken.error);
    }
}
