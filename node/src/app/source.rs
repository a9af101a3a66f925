//! What the upstreams must know of this node to choose the address from which they connect to servers on loopback.
//!
//! Many servers trust clients from loopback, and the node must not lend that trust to callers on other hosts. So it connects from
//! the host's own address, unless the whole cluster *lives on loopback*.

use super::{reload::Reloadable, state};
use p2p_config::{Config, advertise, service::SourceAddress};
use p2p_proxy::upstream::NodeNetwork;
use p2p_types::address::OUTBOUND_ONLY;
use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};
use tokio::{sync::watch, time::sleep};

/// The interval between checks whether the host still has its source address, or has gained an address.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of members towards which the routes are looked up.
const SAMPLED_MEMBERS: usize = 4;

/// Keeps the upstreams informed for as long as the node runs.
pub(super) async fn follow(config: watch::Receiver<Config>, parts: Reloadable) {
    let mut view = parts.local.gossip.view();
    loop {
        let lives_on_loopback = update_upstreams(&config, &parts);
        tokio::select! {
            () = sleep(CHECK_INTERVAL) => {}
            // The clients of the first member on another host must not pass for local.
            Ok(()) = view.changed(), if lives_on_loopback => {}
        }
    }
}

/// Passes the node's current addresses and members to the upstreams. Returns whether the whole cluster is on loopback.
pub(super) fn update_upstreams(config: &watch::Receiver<Config>, parts: &Reloadable) -> bool {
    // The borrow lasts to the end, so that an older configuration cannot overwrite what a reload has set.
    let config = config.borrow();
    let advertised = advertised(&config, parts);
    let members = members_off_loopback(parts);
    let seeds = state::seeds(&config, &parts.join_seeds);
    let listens_on_loopback = config.bind_address.is_loopback() || !config.https_enabled;
    let lives_on_loopback = listens_on_loopback
        && advertised.iter().all(IpAddr::is_loopback)
        && (seeds.is_empty() || advertise::is_on_one_host(&seeds))
        && members.is_empty();
    let source_address = config.source_address.map(SourceAddress::ip);
    let network = NodeNetwork { source_address, lives_on_loopback, advertised, members };
    parts.upstreams.follow_network(network);
    lives_on_loopback
}

fn advertised(config: &Config, parts: &Reloadable) -> Vec<IpAddr> {
    if !config.advertise_addresses.is_empty() {
        return config.advertise_addresses.iter().map(|address| address.ip).collect();
    }
    match parts.publisher.advertised() {
        Some(address) if address != OUTBOUND_ONLY => vec![address.ip()],
        Some(_) | None => Vec::new(),
    }
}

/// The addresses of a few other members that are not on loopback.
fn members_off_loopback(parts: &Reloadable) -> Vec<SocketAddr> {
    let view = parts.local.gossip.view();
    let view = view.borrow();
    let others = view.members.iter().filter(|(node, _)| **node != parts.local.id);
    let addresses = others.filter_map(|(_, member)| member.address);
    addresses
        .filter(|address| *address != OUTBOUND_ONLY && !address.ip().is_loopback())
        .take(SAMPLED_MEMBERS)
        .collect()
}
