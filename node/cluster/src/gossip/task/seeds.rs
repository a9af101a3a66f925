//! Discovery of the cluster through the configured seeds and the last addresses of members. The latter also reunite a cluster
//! that was partitioned for so long that the halves have forgotten each other, even if no seed is left.

use crate::gossip::{
    command::{Command, Commands},
    setup::GossipSetup,
};
use crate::seed::resolve;
use futures_util::{StreamExt as _, stream};
use p2p_config::SeedAddress;
use p2p_core::{
    NodeId, Role,
    gossip::{Engine, MemberView, View},
    membership::takes_turn_for_lost,
};
use p2p_peer::{DIAL_TIMEOUT, DialError, PeerPool};
use p2p_persist::GossipFile;
use p2p_proto::v1::MemberState;
use p2p_runtime::unix_ms;
use p2p_transport::lock;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use std::{
    collections::HashSet,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};
use tokio::sync::watch;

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
    /// An outbound-only member that was reached on this node's own network.
    OnLan(NodeId, SocketAddr),
}

/// The addresses that are being dialled, also by earlier rounds.
type InProgress = Arc<Mutex<HashSet<SocketAddr>>>;

/// One round of dials.
struct Round {
    pool: Arc<PeerPool>,
    commands: Commands,
    /// Addresses of live members.
    reached: HashSet<SocketAddr>,
    in_progress: InProgress,
}

pub(super) struct Seeds {
    addresses: watch::Sender<Vec<SeedAddress>>,
    /// Seeds that were already warned about. Cleared when one answers.
    complaints: HashSet<String>,
    in_progress: InProgress,
    is_dialling: bool,
    has_dialled: bool,
    is_leaving: bool,
    /// When to look for absent coordinators next.
    redial_at: Instant,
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
            complaints: HashSet::new(),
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

    /// Notes that another node has responded at one of the addresses.
    pub(super) fn answered(&mut self) {
        self.complaints.clear();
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
        let own = engine.own();
        let live = |member: &&Arc<MemberView>| member.state == MemberState::Alive;
        let reached: HashSet<SocketAddr> = (engine.members().values().filter(live))
            // A worker's further addresses are only its claim, and must not keep seeds from being dialled.
            .flat_map(|it| {
                if it.role() == Role::Coordinator { it.addresses() } else { Vec::from_iter(it.address) }
            })
            .chain([own.address])
            .collect();
        let alone = !engine.members().iter().any(|(node, member)| *node != own.node && live(&member));
        let mut members = if self.may_have_peers { self.file.members() } else { Vec::new() };
        members.retain(|known| {
            let member = engine.members().get(&known.node_id).filter(live);
            member.is_none_or(|member| !member.addresses().contains(&known.address))
        });
        // Sampled apart, so that many members that are long gone do not crowd out the recent ones.
        let (recent, forgotten): (Vec<_>, Vec<_>) =
            members.iter().partition(|member| member.forgotten_at == 0);
        let alive = engine.members().values().filter(live).count().saturating_sub(1);
        let remembered: Vec<SocketAddr> = [recent, forgotten]
            .into_iter()
            .filter(|members| {
                self.is_coordinator_absent() || takes_turn_for_lost(members.len(), alive, &mut rand::rng())
            })
            .flat_map(|members| lost(members.iter().map(|member| member.address), &reached, alone))
            .collect();
        let on_lan = self.file.local_addresses().into_iter().filter(|_| self.may_have_peers);
        let on_lan = on_lan.filter(|(node, _)| engine.members().get(node).filter(live).is_none());
        let on_lan = on_lan.sample(&mut rand::rng(), if alone { REMEMBERED } else { 1 });
        if self.is_dialling
            || self.is_leaving
            || (self.addresses.borrow().is_empty() && remembered.is_empty() && on_lan.is_empty())
        {
            return;
        }
        self.is_dialling = true;
        let mut places: Vec<Place> = Vec::new();
        let is_restarting =
            |it: &Arc<MemberView>| it.state == MemberState::Left && it.may_be_restarting(unix_ms());
        let is_planned = self.coordinators.borrow().members.values().any(is_restarting);
        for seed in self.addresses.borrow().iter().cloned() {
            let first = !is_planned && self.complaints.insert(seed.to_string());
            places.push(Place::Seed { seed, first });
        }
        // Before addresses that may be silent for want of an uplink.
        places.extend(on_lan.into_iter().map(|(node, address)| Place::OnLan(node, address)));
        places.extend(remembered.into_iter().map(Place::Remembered));
        let round = Round {
            pool: self.pool.clone(),
            commands: self.commands.clone(),
            reached,
            in_progress: self.in_progress.clone(),
        };
        tokio::spawn(async move {
            let round = &round;
            stream::iter(places).for_each_concurrent(AT_ONCE, |place| round.look_at(place)).await;
            round.commands.send(Command::SeedsDone).await;
        });
    }

    /// Dials more often while a coordinator is absent. Restored from a snapshot, it may know no member's address, and it waits
    /// only briefly to hear which of its join tokens are void.
    pub(super) fn redial_coordinators(&mut self, engine: &Engine) {
        let now = Instant::now();
        if now < self.redial_at {
            return;
        }
        self.redial_at = now + REDIAL_PAUSE;
        let live = engine.members().iter().filter(|(_, member)| member.serves());
        let own = &engine.own().node;
        let is_leaving = engine.members().get(own).is_some_and(|member| !member.serves());
        if self.is_coordinator_absent()
            && (is_leaving || live.take(REDIALLING_MEMBERS).any(|(node, _)| node == own))
        {
            self.dial(engine);
        }
    }

    fn is_coordinator_absent(&self) -> bool {
        let known = self.coordinators.borrow();
        // An office that has restarted without its uplink knows none.
        (self.may_have_peers && known.members.is_empty())
            || known.members.values().any(|it| !it.may_serve() && !it.evicted)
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
                            p2p_runtime::warn!(seed = %seed, %error, "coordinator address not reached; trying again");
                        } else {
                            p2p_runtime::debug!(seed = %seed, %error, "coordinator address not reached");
                        }
                    }
                }
            }
            Place::Remembered(address) => {
                if let Err(error) = self.dial(address).await {
                    p2p_runtime::debug!(peer.address = %address, %error, "no answer at a member's earlier address");
                }
            }
            Place::OnLan(node, address) => match self.pool.get_on_lan(&node, address).await {
                Ok(connection) => {
                    self.commands.send(Command::SeedAnswered(connection)).await;
                }
                Err(error) => {
                    p2p_runtime::debug!(peer.id = %node, %error, "no answer at a member's local address")
                }
            },
        }
    }

    /// Dials one address, unless a live member is there, and reports who answered to the task. A slow handshake outlives its
    /// round: a seed that hundreds join at once would otherwise work only on handshakes that they have given up.
    async fn dial(&self, address: SocketAddr) -> Result<(), DialError> {
        if self.reached.contains(&address) || !lock(&self.in_progress).insert(address) {
            return Ok(());
        }
        let pool = self.pool.clone();
        let commands = self.commands.clone();
        let in_progress = self.in_progress.clone();
        let dial = tokio::spawn(async move {
            let dialled = pool.get_any_in_background(address).await;
            lock(&in_progress).remove(&address);
            commands.send(Command::SeedAnswered(dialled?)).await;
            Ok(())
        });
        let ended = tokio::time::timeout(DIAL_TIMEOUT, dial).await;
        ended.ok().and_then(Result::ok).unwrap_or(Err(DialError::Timeout { address }))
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
