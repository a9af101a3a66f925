//! What the upstreams must know of this node to choose the address from which they connect to servers on loopback.

use super::{reload::Reloadable, state};
use p2p_config::{Config, advertise, service::SourceAddress};
use p2p_proxy::upstream::NodeNetwork;
use p2p_types::address::OUTBOUND_ONLY;
use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};
use tokio::{sync::watch, time::sleep};

/// Pause between two checks that the host still has its source address, or has gained one.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of members towards which the routes are looked up.
const MEMBERS: usize = 4;

/// Keeps the upstreams informed for as long as the node runs.
pub(super) async fn follow(config: watch::Receiver<Config>, context: Reloadable) {
    let mut view = context.local.gossip.view();
    loop {
        let lives_on_loopback = inform(&config, &context);
        tokio::select! {
            () = sleep(CHECK_INTERVAL) => {}
            // The clients of the first member on another host must not pass for local.
            Ok(()) = view.changed(), if lives_on_loopback => {}
        }
    }
}

/// Tells the upstreams how things are now. Returns whether the cluster lives on loopback.
pub(super) fn inform(config: &watch::Receiver<Config>, context: &Reloadable) -> bool {
    // The borrow lasts to the end, so that an older configuration cannot overwrite what a reload has set.
    let config = config.borrow();
    let advertised = advertised(&config, context);
    let members = members_off_loopback(context);
    let seeds = state::seeds(&config, &context.joined_at);
    let listens_on_loopback = config.bind_address.is_loopback() || !config.https_enabled;
    let lives_on_loopback = listens_on_loopback
        && advertised.iter().all(IpAddr::is_loopback)
        && (seeds.is_empty() || advertise::is_on_one_host(&seeds))
        && members.is_empty();
    let source_address = config.source_address.map(SourceAddress::ip);
    let network = NodeNetwork { source_address, lives_on_loopback, advertised, members };
    context.upstreams.follow_network(network);
    lives_on_loopback
}

fn advertised(config: &Config, context: &Reloadable) -> Vec<IpAddr> {
    if !config.advertise_addresses.is_empty() {
        return config.advertise_addresses.iter().map(|address| address.ip).collect();
    }
    match context.publisher.advertised() {
        Some(address) if address != OUTBOUND_ONLY => vec![address.ip()],
        Some(_) | None => Vec::new(),
    }
}

fn members_off_loopback(context: &Reloadable) -> Vec<SocketAddr> {
    let view = context.local.gossip.view();
    let view = view.borrow();
    let others = view.members.iter().filter(|(node, _)| **node != context.local.id);
    let addresses = others.filter_map(|(_, member)| member.address);
    addresses
        .filter(|address| *address != OUTBOUND_ONLY && !address.ip().is_loopback())
        .take(MEMBERS)
        .collect()
}
