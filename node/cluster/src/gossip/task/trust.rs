//! Distribution of the trust bundle: to all connected peers when it changes, and to peers that lag behind.
//!
//! The bundle bypasses the engine: it is a single small message that only a root's key can sign, and every node that has verified
//! it passes it on.

use super::links::Links;
use crate::gossip::{
    command::{BundleProcessed, Command, Commands},
    frame::Outgoing,
    metrics::GossipMetrics,
};
use p2p_gossip::engine::Engine;
use p2p_identity::Anchors;
use p2p_proto::v1::{TrustBundle, gossip_message::Kind};
use p2p_types::NodeId;
use rustls_pki_types::UnixTime;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// The delay between checks for peers without the current bundle.
const REPAIR_DELAY: Duration = Duration::from_secs(2);
/// The maximum number of peers that are sent the bundle again per check.
const REPAIR_PEERS_MAX: usize = 16;

pub(super) struct Bundles {
    anchors: Arc<Anchors>,
    commands: Commands,
    metrics: GossipMetrics,
    /// Whether a received bundle is being processed.
    is_processing: bool,
    /// Why the last received bundle was refused, if it was.
    last_refusal: Option<String>,
    repair_at: Instant,
}

impl Bundles {
    pub(super) fn new(anchors: Arc<Anchors>, commands: Commands, metrics: GossipMetrics) -> Self {
        Self {
            anchors,
            commands,
            metrics,
            is_processing: false,
            last_refusal: None,
            repair_at: Instant::now(),
        }
    }

    /// When [`Self::repair`] is due.
    pub(super) fn next_deadline(&self) -> Instant {
        self.repair_at
    }

    /// Sends the current bundle to all peers with an open stream.
    pub(super) fn push(&self, links: &mut Links) {
        let linked: Vec<NodeId> = links.peers().cloned().collect();
        self.send(links, &linked);
    }

    /// Resends the bundle to connected peers that publish an older serial: a frame was lost, or they joined late.
    pub(super) fn repair(&mut self, engine: &Engine, links: &mut Links) {
        if self.repair_at > Instant::now() {
            return;
        }
        self.repair_at = Instant::now() + REPAIR_DELAY;
        let serial = self.anchors.serial();
        let lags = |node: &&NodeId| {
            engine.members().get(*node).is_some_and(|member| member.records.node.bundle_serial < serial)
        };
        let lagging: Vec<NodeId> = links.peers().filter(lags).take(REPAIR_PEERS_MAX).cloned().collect();
        self.send(links, &lagging);
    }

    fn send(&self, links: &mut Links, to: &[NodeId]) {
        let Some(bundle) = self.anchors.bundle() else { return };
        for node in to {
            let message = Kind::TrustBundle(bundle.wire().clone());
            links.send_linked(node, Outgoing::of(message));
        }
    }

    /// Verifies and adopts a bundle from `peer`. That runs in another task, since the bundle may have to be written to disk. One
    /// at a time: a bundle that arrives in the meantime is dropped, and will be resent.
    pub(super) fn receive(&mut self, peer: NodeId, bundle: TrustBundle) {
        if self.is_processing {
            return;
        }
        self.is_processing = true;
        let anchors = self.anchors.clone();
        let commands = self.commands.clone();
        tokio::spawn(async move {
            let outcome = tokio::task::spawn_blocking(move || anchors.accept(&bundle, UnixTime::now())).await;
            let error = match outcome {
                Ok(Ok(_)) => None,
                Ok(Err(error)) => Some(error.to_string()),
                Err(_) => Some("this node is shutting down".to_owned()),
            };
            commands.send(Command::BundleProcessed(BundleProcessed { peer, error })).await;
        });
    }

    /// Ends the processing of a received bundle, and reports a refusal.
    pub(super) fn finish(&mut self, outcome: &BundleProcessed) {
        self.is_processing = false;
        if let Some(error) = &outcome.error {
            self.metrics.count_refusal("trust_bundle");
            // The peer resends the bundle until it is accepted, so one warning is enough.
            if self.last_refusal.as_ref() != Some(error) {
                p2p_types::warn!(peer.id = %outcome.peer, error, "trust bundle refused");
            }
        }
        self.last_refusal.clone_from(&outcome.error);
    }
}
