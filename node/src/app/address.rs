//! Keeps up to date how other nodes reach this node: its relays and its local address if it is outbound-only, otherwise its
//! address.
//!
//! An *outbound-only* node accepts no connections from beyond its LAN. It stays connected to *relays*, which pass calls on to it;
//! only the nodes on its LAN dial its *local address*.

use super::publish::Publisher;
use p2p_cluster::gossip::Gossip;
use p2p_config::{Config, advertise};
use p2p_gossip::{engine::View, lan};
use p2p_types::address::OUTBOUND_ONLY;
use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::time::sleep;

/// The interval between checks of the host's routes. A check sends no packet.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of members towards which the routes are looked up.
const SAMPLED_MEMBERS: usize = 4;

/// Keeps the node reachable for as long as it runs. An address that is configured or bound explicitly cannot change, so the node
/// then only checks whether others can dial it.
pub(super) async fn stay_reachable(
    config: Config,
    listening: SocketAddr,
    publisher: Arc<Publisher>,
    gossip: Gossip,
) {
    let pool = gossip.pool().clone();
    if config.outbound_only {
        let mut homes = pool.relays().homes();
        let publish_relays = async {
            while homes.changed().await.is_ok() {
                publish(&publisher).await;
            }
        };
        let publish_address = publish_local_address(listening, &publisher, &gossip);
        tokio::join!(pool.clone().keep_relays(), publish_relays, publish_address);
    } else if config.advertise_addresses.is_empty() && listening.ip().is_unspecified() {
        let on_one_host = advertise::is_on_one_host(&config.coordinator_addresses);
        follow_host_address(listening, on_one_host, &publisher, &gossip).await;
    } else {
        pool.check_dialable().await;
    }
}

/// Publishes the local address of an outbound-only node whenever it changes.
async fn publish_local_address(listening: SocketAddr, publisher: &Publisher, gossip: &Gossip) {
    loop {
        sleep(POLL_INTERVAL).await;
        let before = *publisher.local_address.borrow();
        if follow_local_address(listening, publisher) {
            sever_if_gone(before, gossip);
            publish(publisher).await;
        }
    }
}

/// Advertises each new address of the host, and checks anew whether others can dial it.
async fn follow_host_address(
    listening: SocketAddr,
    on_one_host: bool,
    publisher: &Publisher,
    gossip: &Gossip,
) {
    loop {
        // `check_dialable` never returns, so only a new address ends this wait. The next round begins the check anew.
        let address = tokio::select! {
            () = gossip.pool().clone().check_dialable() => return,
            address = next_address(listening, on_one_host, publisher, gossip) => address,
        };
        let before = publisher.move_to(address);
        tracing::warn!(%address, "this host's address has changed");
        sever_if_gone(before, gossip);
        gossip.move_to(address).await;
        publish(publisher).await;
    }
}

/// Resets the connections to other nodes if the host has lost the address that it had `before`. Those connections would only
/// hang.
fn sever_if_gone(before: Option<SocketAddr>, gossip: &Gossip) {
    if before.is_some_and(|before| !advertise::is_local(before.ip())) {
        gossip.pool().abort_all();
    }
}

/// Updates the local address of an outbound-only node, and returns whether it has changed. The address is that of the default
/// route, since the route to other members may lead into a VPN. The address is left unchanged while there is no such route.
pub(super) fn follow_local_address(listening: SocketAddr, publisher: &Publisher) -> bool {
    let current = publisher.local_address.borrow().map_or(Ipv4Addr::LOCALHOST.into(), |address| address.ip());
    let ip = if listening.ip().is_unspecified() {
        advertise::successor(current, listening, &[])
    } else {
        Some(listening.ip())
    };
    let Some(ip) = ip else { return false };
    let address = SocketAddr::new(ip, listening.port());
    if !lan::is_usable(address) {
        return false;
    }
    let before = publisher.local_address.send_replace(Some(address));
    before != Some(address)
}

/// The addresses of a few other members.
fn peer_addresses(view: &View, publisher: &Publisher) -> Vec<SocketAddr> {
    let own = publisher.identity.current().spiffe().name.clone();
    let others = view.members.iter().filter(|(node, _)| **node != own);
    let addresses = others.filter_map(|(_, member)| member.address);
    addresses.filter(|address| *address != OUTBOUND_ONLY).take(SAMPLED_MEMBERS).collect()
}

async fn publish(publisher: &Publisher) {
    if let Err(error) = publisher.publish().await {
        tracing::error!(%error, "how to reach this node could not be published");
    }
}

/// Waits until the advertised address is no longer the right one, and returns its successor. `on_one_host` says that the seeds
/// are on this host, so that a loopback address may stay.
async fn next_address(
    listening: SocketAddr,
    on_one_host: bool,
    publisher: &Publisher,
    gossip: &Gossip,
) -> SocketAddr {
    loop {
        sleep(POLL_INTERVAL).await;
        let peer_addresses = peer_addresses(&gossip.view().borrow(), publisher);
        let current = publisher.advertised().unwrap_or(listening).ip();
        // Until a member is known, the route to the seeds is the best guess.
        let is_guess_good = peer_addresses.is_empty()
            && advertise::is_local(current)
            && (on_one_host || !current.is_loopback());
        if let Some(ip) = advertise::successor(current, listening, &peer_addresses)
            && !is_guess_good
        {
            return SocketAddr::new(ip, listening.port());
        }
    }
}
