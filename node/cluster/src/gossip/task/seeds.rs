//! Discovery of the cluster through the configured seeds and the last addresses of members. The latter also reunite a cluster
//! that was partitioned for so long that the halves have forgotten each other, even if no seed is left.
//!
//! Addresses are dialled in rounds, one round at a time: [`Seeds::dial`] starts a round in another task, and
//! [`Seeds::round_ended`] records its end. After [`Seeds::stop_dialling`], no further round starts.

use crate::{
    gossip::{
        command::{Command, Commands},
        setup::GossipSetup,
    },
    seed::resolve,
};
use futures_util::{StreamExt as _, stream};
use p2p_config::SeedAddress;
use p2p_gossip::{
    engine::{Engine, MemberView, View},
    membership::takes_turn_for_lost,
};
use p2p_peer::{DIAL_TIMEOUT, DialError, PeerPool};
use p2p_persist::GossipFile;
use p2p_proto::v1::MemberState;
use p2p_types::{NodeId, Role, lock, unix::unix_ms};
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use std::{
    collections::HashSet,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};
use tokio::sync::watch;

/// The number of addresses dialled concurrently, so that a silent address does not hold up the others.
const CONCURRENCY: usize = 8;
/// How many saved addresses of each kind a round dials while no live member is known. Otherwise a round dials one of each kind.
const ISOLATED_SAMPLE_SIZE: usize = 16;
/// The delay between rounds while a coordinator is absent.
const REDIAL_DELAY: Duration = Duration::from_secs(1);
/// How many members dial that often: few, so that a large cluster does not flood a coordinator that returns.
const REDIALLING_MEMBERS: usize = 3;

/// An address or a host name to dial.
enum SeedTarget {
    Seed {
        seed: SeedAddress,
        /// Whether a failure is logged as a warning.
        warns: bool,
    },
    /// The saved address of a member.
    Remembered(SocketAddr),
    /// An outbound-only member that was reached on this node's own network.
    OnLan(NodeId, SocketAddr),
}

/// The addresses that are being dialled, also by earlier rounds.
type InProgress = Arc<Mutex<HashSet<SocketAddr>>>;

/// One round of dials.
struct DialRound {
    pool: Arc<PeerPool>,
    commands: Commands,
    /// Addresses of live members.
    live_addresses: HashSet<SocketAddr>,
    in_progress: InProgress,
}

pub(super) struct Seeds {
    addresses: watch::Sender<Vec<SeedAddress>>,
    /// Seeds that were already warned about. Cleared when a seed responds.
    warned_seeds: HashSet<String>,
    in_progress: InProgress,
    /// Whether a round is running.
    is_dialling: bool,
    /// Whether any round has ended. A node that has no link by then concludes that its seeds have failed.
    has_dialled: bool,
    /// Whether dialling has stopped for good.
    is_leaving: bool,
    /// When to look for absent coordinators next.
    redial_at: Instant,
    /// [`GossipSetup::may_have_peers`]. If it is false, no saved address is dialled, and the seeds are never replaced.
    may_have_peers: bool,
    coordinators: watch::Receiver<Arc<View>>,
    file: Arc<GossipFile>,
    pool: Arc<PeerPool>,
    commands: Commands,
}

impl Seeds {
    pub(super) fn new(
        setup: &GossipSetup,
        coordinators: watch::Receiver<Arc<View>>,
        commands: Commands,
    ) -> Self {
        Self {
            addresses: watch::Sender::new(setup.seeds.clone()),
            warned_seeds: HashSet::new(),
            in_progress: InProgress::default(),
            is_dialling: false,
            has_dialled: false,
            is_leaving: false,
            redial_at: Instant::now(),
            may_have_peers: setup.may_have_peers,
            coordinators,
            file: setup.file.clone(),
            pool: setup.pool.clone(),
            commands,
        }
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Vec<SeedAddress>> {
        self.addresses.subscribe()
    }

    pub(super) fn replace(&mut self, engine: &Engine, seeds: Vec<SeedAddress>) {
        if self.may_have_peers {
            self.addresses.send_replace(seeds);
            self.dial(engine);
        }
    }

    pub(super) fn stop_dialling(&mut self) {
        self.is_leaving = true;
    }

    /// Records that another node has responded at one of the addresses.
    pub(super) fn record_response(&mut self) {
        self.warned_seeds.clear();
    }

    pub(super) fn round_ended(&mut self) {
        self.is_dialling = false;
        self.has_dialled = true;
    }

    /// Whether any round of dials has ended.
    pub(super) fn has_dialled(&self) -> bool {
        self.has_dialled
    }

    /// When [`Self::redial_coordinators`] is due.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.is_coordinator_absent().then_some(self.redial_at)
    }

    /// Dials the seeds and some remembered addresses, except where a live member is.
    pub(super) fn dial(&mut self, engine: &Engine) {
        let live_addresses = addresses_of_live_members(engine);
        let is_isolated =
            !engine.members().iter().any(|(node, member)| *node != engine.own().node && is_alive(member));
        let remembered = self.sample_remembered(engine, &live_addresses, is_isolated);
        let on_lan = self.sample_on_lan(engine, is_isolated);
        let has_targets = !self.addresses.borrow().is_empty() || !remembered.is_empty() || !on_lan.is_empty();
        if self.is_dialling || self.is_leaving || !has_targets {
            return;
        }

        let mut targets = Vec::new();
        let is_planned_restart = self.is_coordinator_restarting();
        for seed in self.addresses.borrow().iter().cloned() {
            // A failed dial of this seed is a warning the first time, and a debug line after that. While a coordinator restarts
            // gracefully, the failure is expected, and is no warning.
            let warns = !is_planned_restart && self.warned_seeds.insert(seed.to_string());
            targets.push(SeedTarget::Seed { seed, warns });
        }
        // Local addresses come before the addresses that may be silent without an uplink.
        targets.extend(on_lan);
        targets.extend(remembered.into_iter().map(SeedTarget::Remembered));
        self.start_round(targets, live_addresses);
    }

    /// Draws the saved addresses to dial in this round. They are of two kinds: those of recent members, and those of members that
    /// the view has forgotten. Nodes take turns at dialling them, unless a coordinator is absent.
    fn sample_remembered(
        &self,
        engine: &Engine,
        live_addresses: &HashSet<SocketAddr>,
        is_isolated: bool,
    ) -> Vec<SocketAddr> {
        let saved = if self.may_have_peers { self.file.members() } else { Vec::new() };
        let mut recent = Vec::new();
        let mut forgotten = Vec::new();
        for known in saved {
            let member = engine.members().get(&known.node_id);
            let is_alive_there =
                member.is_some_and(|member| is_alive(member) && member.addresses().contains(&known.address));
            if is_alive_there {
                continue;
            }
            if known.forgotten_at == 0 {
                recent.push(known.address);
            } else {
                forgotten.push(known.address);
            }
        }
        let others_alive =
            engine.members().values().filter(|member| is_alive(member)).count().saturating_sub(1);
        let mut sample = Vec::new();
        // The two kinds are sampled apart, so that many members that are long gone do not crowd out the recent members.
        for addresses in [recent, forgotten] {
            if self.is_coordinator_absent()
                || takes_turn_for_lost(addresses.len(), others_alive, &mut rand::rng())
            {
                sample.extend(sample_lost(addresses.into_iter(), live_addresses, is_isolated));
            }
        }
        sample
    }

    /// Draws the members to dial in this round that were reached on this node's own network, and are not alive.
    fn sample_on_lan(&self, engine: &Engine, is_isolated: bool) -> Vec<SeedTarget> {
        if !self.may_have_peers {
            return Vec::new();
        }
        let mut saved = self.file.local_addresses();
        saved.retain(|node, _| !engine.members().get(node).is_some_and(|member| is_alive(member)));
        let sample = saved.into_iter().sample(&mut rand::rng(), sample_size(is_isolated));
        sample.into_iter().map(|(node, address)| SeedTarget::OnLan(node, address)).collect()
    }

    /// Dials the `targets` in another task, which reports the end of the round.
    fn start_round(&mut self, targets: Vec<SeedTarget>, live_addresses: HashSet<SocketAddr>) {
        self.is_dialling = true;
        let round = DialRound {
            pool: self.pool.clone(),
            commands: self.commands.clone(),
            live_addresses,
            in_progress: self.in_progress.clone(),
        };
        tokio::spawn(async move {
            let round = &round;
            stream::iter(targets).for_each_concurrent(CONCURRENCY, |target| round.dial_target(target)).await;
            round.commands.send(Command::SeedsDone).await;
        });
    }

    /// Dials more often while a coordinator is absent. Restored from a snapshot, it may know no member's address, and it waits
    /// only briefly to learn which of its join tokens are void.
    pub(super) fn redial_coordinators(&mut self, engine: &Engine) {
        let now = Instant::now();
        if now < self.redial_at {
            return;
        }
        self.redial_at = now + REDIAL_DELAY;
        if self.is_coordinator_absent() && is_among_redialling(engine) {
            self.dial(engine);
        }
    }

    /// Whether a coordinator that is not evicted cannot serve, or a node that may have peers knows no coordinator.
    fn is_coordinator_absent(&self) -> bool {
        let known = self.coordinators.borrow();
        // The nodes of an office that has restarted without its uplink know no coordinator.
        (self.may_have_peers && known.members.is_empty())
            || known.members.values().any(|member| !member.may_serve() && !member.evicted)
    }

    /// Whether a coordinator has just stopped gracefully, and may be back in a moment.
    fn is_coordinator_restarting(&self) -> bool {
        let known = self.coordinators.borrow();
        known
            .members
            .values()
            .any(|member| member.state == MemberState::Left && member.may_be_restarting(unix_ms()))
    }
}

fn is_alive(member: &MemberView) -> bool {
    member.state == MemberState::Alive
}

/// The addresses that need no dial, because this node or a live member is there.
fn addresses_of_live_members(engine: &Engine) -> HashSet<SocketAddr> {
    let mut addresses = HashSet::from([engine.own().address]);
    for member in engine.members().values().filter(|member| is_alive(member)) {
        if member.role() == Role::Coordinator {
            addresses.extend(member.addresses());
        } else {
            // Only a worker's main address is skipped. A worker could claim a seed's address as a further address, and so keep
            // that seed from being dialled.
            addresses.extend(member.address);
        }
    }
    addresses
}

/// Whether this node looks for an absent coordinator: it is among the first [`REDIALLING_MEMBERS`] serving members by id, or it
/// is leaving.
fn is_among_redialling(engine: &Engine) -> bool {
    let own = &engine.own().node;
    let is_leaving = engine.members().get(own).is_some_and(|member| !member.serves());
    let serving = engine.members().iter().filter(|(_, member)| member.serves());
    is_leaving || serving.take(REDIALLING_MEMBERS).any(|(node, _)| node == own)
}

/// How many saved addresses of one kind a round dials.
fn sample_size(is_isolated: bool) -> usize {
    if is_isolated { ISOLATED_SAMPLE_SIZE } else { 1 }
}

/// A random sample of the `remembered` addresses without a live member.
fn sample_lost(
    remembered: impl Iterator<Item = SocketAddr>,
    live_addresses: &HashSet<SocketAddr>,
    is_isolated: bool,
) -> Vec<SocketAddr> {
    let lost: Vec<SocketAddr> = remembered.filter(|address| !live_addresses.contains(address)).collect();
    lost.sample(&mut rand::rng(), sample_size(is_isolated)).copied().collect()
}

impl DialRound {
    /// Dials `target`. A response goes to the task, and a failure to the log.
    async fn dial_target(&self, target: SeedTarget) {
        match target {
            SeedTarget::Seed { seed, warns } => {
                for address in resolve(&seed).await {
                    if let Err(error) = self.dial(address).await {
                        if warns {
                            p2p_types::warn!(seed = %seed, %error, "coordinator address not reached; trying again");
                        } else {
                            p2p_types::debug!(seed = %seed, %error, "coordinator address not reached");
                        }
                    }
                }
            }
            SeedTarget::Remembered(address) => {
                if let Err(error) = self.dial(address).await {
                    p2p_types::debug!(peer.address = %address, %error, "no answer at a member's earlier address");
                }
            }
            SeedTarget::OnLan(node, address) => match self.pool.get_on_lan(&node, address).await {
                Ok(connection) => {
                    self.commands.send(Command::SeedResponded(connection)).await;
                }
                Err(error) => {
                    p2p_types::debug!(peer.id = %node, %error, "no answer at a member's local address")
                }
            },
        }
    }

    /// Dials one address, unless a live member is there, and reports the node that has responded to the task. A slow handshake
    /// outlives its round: a seed that hundreds join at once would otherwise work only on handshakes that they have given up.
    async fn dial(&self, address: SocketAddr) -> Result<(), DialError> {
        if self.live_addresses.contains(&address) || !lock(&self.in_progress).insert(address) {
            return Ok(());
        }
        let pool = self.pool.clone();
        let commands = self.commands.clone();
        let in_progress = self.in_progress.clone();
        let dial = tokio::spawn(async move {
            let dialled = pool.get_any_in_background(address).await;
            lock(&in_progress).remove(&address);
            commands.send(Command::SeedResponded(dialled?)).await;
            Ok(())
        });
        match tokio::time::timeout(DIAL_TIMEOUT, dial).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) | Err(_) => Err(DialError::Timeout { address }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_with_live_peers_still_looks_for_a_lost_member() {
        let at = |port| SocketAddr::from(([10, 0, 0, 1], port));
        let live_addresses: HashSet<SocketAddr> = (1..40).map(at).collect();
        let remembered = || (1..41).map(at);
        assert_eq!(sample_lost(remembered(), &live_addresses, false), [at(40)]);
        assert_eq!(sample_lost(remembered(), &HashSet::new(), false).len(), 1);
        assert_eq!(sample_lost(remembered(), &HashSet::new(), true).len(), ISOLATED_SAMPLE_SIZE);
        assert!(sample_lost(remembered().take(39), &live_addresses, true).is_empty());
    }
}
