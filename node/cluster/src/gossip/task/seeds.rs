//! Discovery of the cluster through the configured seeds and the last addresses of members. The latter also reunite a cluster
//! that was partitioned for so long that the halves have forgotten each other, even if no seed is left.

use super::Task;
use crate::gossip::handle::Command;
use crate::seed::resolve;
use futures_util::{StreamExt as _, stream};
use p2p_config::SeedAddress;
use p2p_core::{
    Role,
    gossip::{MemberView, Peer},
};
use p2p_peer::{PeerConnection, PeerPool};
use p2p_proto::v1::MemberState;
use rand::seq::IndexedRandom as _;
use std::{
    collections::HashSet,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::mpsc;

/// Addresses dialled concurrently, so that a silent one does not hold up the others.
const AT_ONCE: usize = 8;
/// Recent addresses, and forgotten ones, dialled per round while no live member is known; otherwise it is one.
const REMEMBERED: usize = 16;
/// Pause between rounds while a coordinator is absent.
const REDIAL_PAUSE: Duration = Duration::from_secs(1);
/// How many members dial that often: few, so that a large cluster does not flood a coordinator that returns.
const REDIALLING_MEMBERS: usize = 3;

/// An address, or a name that resolves to some, to dial.
enum Place {
    Seed {
        seed: SeedAddress,
        /// Whether a failure has not been warned about yet.
        first: bool,
    },
    Remembered(SocketAddr),
}

/// One round of dials.
struct Round {
    pool: Arc<PeerPool>,
    commands: mpsc::Sender<Command>,
    /// Addresses of live members.
    reached: HashSet<SocketAddr>,
}

impl Task {
    pub(super) fn set_seeds(&mut self, seeds: Vec<SeedAddress>) {
        if self.setup.may_have_peers {
            self.seeds.send_replace(seeds);
            self.dial_seeds();
        }
    }

    /// Dials the seeds and some remembered addresses, except where a live member is.
    pub(super) fn dial_seeds(&mut self) {
        let own = self.engine.own();
        let live = |member: &&Arc<MemberView>| member.state == MemberState::Alive;
        let reached: HashSet<SocketAddr> = (self.engine.members().values().filter(live))
            // A worker's further addresses are only its claim, and must not keep seeds from being dialled.
            .flat_map(|it| {
                if it.role() == Role::Coordinator { it.addresses() } else { Vec::from_iter(it.address) }
            })
            .chain([own.address])
            .collect();
        let alone = !self.engine.members().iter().any(|(node, member)| *node != own.node && live(&member));
        let mut members = if self.setup.may_have_peers { self.setup.file.members() } else { Vec::new() };
        members.retain(|known| {
            let member = self.engine.members().get(&known.node_id).filter(live);
            member.is_none_or(|member| !member.addresses().contains(&known.address))
        });
        // Sampled apart, so that many members that are long gone do not crowd out the recent ones.
        let (recent, forgotten): (Vec<_>, Vec<_>) =
            members.iter().partition(|member| member.forgotten_at == 0);
        let remembered = [recent, forgotten]
            .map(|members| lost(members.iter().map(|member| member.address), &reached, alone))
            .concat();
        if self.seeds_running || self.leaving || (self.seeds.borrow().is_empty() && remembered.is_empty()) {
            return;
        }
        self.seeds_running = true;
        let mut places: Vec<Place> = Vec::new();
        let is_restarting =
            |it: &Arc<MemberView>| it.state == MemberState::Left && it.may_be_restarting(super::unix_ms());
        let is_planned = self.coordinators.borrow().members.values().any(is_restarting);
        for seed in self.seeds.borrow().iter().cloned() {
            let first = !is_planned && self.complaints.insert(seed.to_string());
            places.push(Place::Seed { seed, first });
        }
        places.extend(remembered.into_iter().map(Place::Remembered));
        let round = Round { pool: self.setup.pool.clone(), commands: self.commands.clone(), reached };
        tokio::spawn(async move {
            let round = &round;
            stream::iter(places).for_each_concurrent(AT_ONCE, |place| round.look_at(place)).await;
            if round.commands.send(Command::SeedsDone).await.is_err() {
                p2p_runtime::debug!("gossip has stopped while seeds were dialled");
            }
        });
    }

    /// Dials more often while a coordinator is absent. Restored from a snapshot, it may know no member's address, and it waits
    /// only briefly to hear which of its join tokens are void.
    pub(super) fn redial_coordinators(&mut self) {
        let now = Instant::now();
        if now < self.redial_at {
            return;
        }
        self.redial_at = now + REDIAL_PAUSE;
        let live = self.engine.members().iter().filter(|(_, member)| member.serves());
        if self.is_coordinator_absent()
            && live.take(REDIALLING_MEMBERS).any(|(node, _)| *node == self.engine.own().node)
        {
            self.dial_seeds();
        }
    }

    pub(super) fn is_coordinator_absent(&self) -> bool {
        self.coordinators.borrow().members.values().any(|it| !it.may_serve() && !it.evicted)
    }

    pub(super) fn seed_answered(&mut self, connection: PeerConnection) {
        let node = connection.node.clone();
        if node == self.engine.own().node {
            return;
        }
        self.complaints.clear();
        let known: Option<Peer> =
            self.links.get(&node).and_then(|entry| entry.links.back()).map(|link| link.peer.clone());
        match known {
            Some(peer) => self.engine.connected(self.now(), &peer),
            None => self.start_dial(node, connection.address),
        }
    }
}

/// A random sample of the `remembered` addresses without a live member.
fn lost(
    remembered: impl Iterator<Item = SocketAddr>,
    reached: &HashSet<SocketAddr>,
    alone: bool,
) -> Vec<SocketAddr> {
    let lost: Vec<SocketAddr> = remembered.filter(|address| !reached.contains(address)).collect();
    lost.sample(&mut rand::rng(), if alone { REMEMBERED } else { 1 }).copied().collect()
}

impl Round {
    async fn look_at(&self, place: Place) {
        match place {
            Place::Seed { seed, first } => {
                for address in resolve(&seed).await {
                    if let Err(error) = self.dial(address).await {
                        if first {
                            p2p_runtime::warn!(seed = %seed, %error, "seed not reached; trying again");
                        } else {
                            p2p_runtime::debug!(seed = %seed, %error, "seed not reached");
                        }
                    }
                }
            }
            Place::Remembered(address) => {
                if let Err(error) = self.dial(address).await {
                    p2p_runtime::debug!(peer.address = %address, %error, "no answer at a member's earlier address");
                }
            }
        }
    }

    /// Dials one address, unless a live member is there, and reports who answered to the task.
    async fn dial(&self, address: SocketAddr) -> Result<(), Arc<p2p_peer::DialError>> {
        if !self.reached.contains(&address) {
            let connection = self.pool.get_any(address).await?;
            if self.commands.send(Command::SeedAnswered(connection)).await.is_err() {
                p2p_runtime::debug!("gossip has stopped while seeds were dialled");
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_knows_others_still_looks_for_a_member_that_was_lost() {
        let at = |port| SocketAddr::from(([10, 0, 0, 1], port));
        let reached: HashSet<SocketAddr> = (1..40).map(at).collect();
        let remembered = || (1..41).map(at);
        assert_eq!(lost(remembered(), &reached, false), [at(40)]);
        assert_eq!(lost(remembered(), &HashSet::new(), false).len(), 1);
        assert_eq!(lost(remembered(), &HashSet::new(), true).len(), REMEMBERED);
        assert!(lost(remembered().take(39), &reached, true).is_empty());
    }
}
