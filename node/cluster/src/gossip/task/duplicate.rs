//! Watches a duplicate: another process with this node's id, such as a cloned machine. This process stays silent while the
//! duplicate runs. Gossip cannot detect when the duplicate stops: peers do not talk to a node that is silent.

use crate::gossip::command::{Command, Commands};
use p2p_transport::connect::dial;
use std::{net::SocketAddr, time::Duration};
use tokio::time::timeout;

/// The delay between connections to the duplicate.
const DELAY: Duration = Duration::from_millis(500);
/// How long a connection may take: long enough for one lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct DuplicateProbe {
    is_running: bool,
}

impl DuplicateProbe {
    /// Connects to `address` after a delay, unless a probe is running. The probe ends with [`Command::DuplicateProbed`].
    pub(super) fn start(&mut self, address: SocketAddr, commands: &Commands) {
        if self.is_running {
            return;
        }
        self.is_running = true;
        let commands = commands.clone();
        tokio::spawn(async move {
            tokio::time::sleep(DELAY).await;
            let listens = matches!(timeout(CONNECT_TIMEOUT, dial(address)).await, Ok(Ok(_)));
            commands.send(Command::DuplicateProbed { listens }).await;
        });
    }

    pub(super) fn finished(&mut self) {
        self.is_running = false;
    }
}
