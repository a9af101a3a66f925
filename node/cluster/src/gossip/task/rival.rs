//! Watches the process that holds this node's id, such as a cloned machine, while this one keeps quiet for its sake. Gossip
//! cannot tell when it stops: peers do not talk to a node that is silent.

use super::Task;
use crate::gossip::handle::Command;
use std::time::Duration;
use tokio::{net::TcpStream, time::timeout};

/// Pause between connections to the rival.
const PAUSE: Duration = Duration::from_millis(500);
/// How long a connection may take: long enough for one lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

impl Task {
    pub(super) fn watch_rival(&mut self) {
        let Some(address) = self.engine.rival(self.now()).filter(|_| !self.probing_rival) else { return };
        self.probing_rival = true;
        let commands = self.commands.clone();
        tokio::spawn(async move {
            tokio::time::sleep(PAUSE).await;
            let listens = matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_)));
            commands.send(Command::RivalProbed { listens }).await.ok();
        });
    }

    pub(super) fn rival_probed(&mut self, listens: bool) {
        self.probing_rival = false;
        if !listens {
            self.engine.rival_stopped(self.now());
        }
    }
}
