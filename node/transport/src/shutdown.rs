//! Shutdown: one signal that every part of the node watches.

use tokio::sync::watch;

/// The stages of a node's shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Serving.
    Running,
    /// No longer ready and announced as left; still serves new requests.
    Leaving,
    /// No new connections or calls; calls in flight finish.
    Draining,
    /// Everything ends now.
    Stopped,
}

/// The sending side of the signal.
#[derive(Debug)]
pub struct Shutdown(watch::Sender<Phase>);

/// The receiving side. Clones watch the same signal.
#[derive(Clone, Debug)]
pub struct ShutdownWatch(watch::Receiver<Phase>);

impl Shutdown {
    /// Creates the signal of a running node.
    pub fn new() -> (Self, ShutdownWatch) {
        let (sender, receiver) = watch::channel(Phase::Running);
        (Self(sender), ShutdownWatch(receiver))
    }

    /// Advances to `phase`; never goes back.
    pub fn advance(&self, phase: Phase) {
        self.0.send_if_modified(|current| {
            let later = phase > *current;
            if later {
                *current = phase;
            }
            later
        });
    }
}

impl ShutdownWatch {
    /// The current phase.
    pub fn phase(&self) -> Phase {
        *self.0.borrow()
    }

    /// Waits until the node has reached `phase`. If [`Shutdown`] was dropped, the node is treated as stopped.
    pub async fn reached(&mut self, phase: Phase) {
        if self.0.wait_for(|current| *current >= phase).await.is_err() {
            p2p_types::debug!("the shutdown signal's owner is gone; treating it as stopped");
        }
    }
}
