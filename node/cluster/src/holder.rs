//! Finds out at a start whether another process holds this node's name, so that a copy of a host does not displace the original.
//!
//! The *holder* is the running process that the cluster knows under the name. Members only say where to look for it. The proof
//! is this node's own TLS handshake with the holder, so a member that lies can delay a start, but cannot prevent it.
//!
//! None of these connections joins the pool, or carries gossip or `Listen`. So the members keep their links to the holder.

use crate::seed::resolve;
use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use p2p_auth::revocation::LiveConnections;
use p2p_config::SeedAddress;
use p2p_gossip::{engine::View, relay};
use p2p_identity::{IdentityStore, PeerCertificate};
use p2p_peer::{PeerConnection, dial, dial_through};
use p2p_persist::KnownMember;
use p2p_proto::v1::{LocateHolderRequest, LocateHolderResponse, link_service_client::LinkServiceClient};
use p2p_transport::connect::first_of;
use p2p_types::NodeId;
use rand::seq::IteratorRandom as _;
use std::{collections::BTreeSet, fmt, net::SocketAddr, time::Duration};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Code, Status};

/// How long a start looks for a holder.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the other members have once one has responded. A host that is switched off must not slow down every start.
const WAIT_AFTER_RESPONSE: Duration = Duration::from_millis(300);
/// How long a holder has to notice a signal, if it is a predecessor that was told to stop as this process started.
const CONFIRM_DELAY: Duration = Duration::from_secs(1);
/// How long the holder then has to respond.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of seeds that are asked, and of saved members.
const ASKED_MAX: usize = 3;
/// The maximum number of addresses that are tried of a seed, of the holder, and of its relays.
const ADDRESSES_MAX: usize = 4;
/// How long one address of a seed has before the next is tried beside it.
const STAGGER: Duration = Duration::from_millis(250);

/// A way to the holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Route {
    /// The holder's own address.
    Direct(SocketAddr),
    /// The address of a member that may open a tunnel to the holder.
    Relayed(SocketAddr),
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Direct(address) => write!(f, "at {address}"),
            Self::Relayed(address) => write!(f, "through the member at {address}"),
        }
    }
}

/// Where the node `own` sees the holder of `name`. A process that is stopping holds no name: its successor may start.
pub fn locate(view: &View, own: &NodeId, name: &NodeId) -> LocateHolderResponse {
    let Some(member) = view.members.get(name) else { return LocateHolderResponse::default() };
    if !member.may_serve() || member.records.node.stopping || member.evicted {
        return LocateHolderResponse::default();
    }
    let mut response = LocateHolderResponse { running: true, ..LocateHolderResponse::default() };
    if !member.records.node.outbound_only {
        response.addresses = member.addresses().iter().map(ToString::to_string).collect();
        return response;
    }
    for node in relay::towards(view, own, name, |_| true, &mut rand::rng()) {
        if let Some(address) = view.members.get(&node).and_then(|relay| relay.address) {
            response.relay_addresses.push(address.to_string());
        }
    }
    response
}

/// Looks for another process with the name in `identity`, and returns the route by which that process has responded.
///
/// This node's port must refuse connections meanwhile, since the members may know the name at this very address.
pub async fn find(identity: &IdentityStore, seeds: &[SeedAddress], saved: &[KnownMember]) -> Option<Route> {
    let search = Search { identity, live: LiveConnections::default() };
    let deadline = Instant::now() + SEARCH_TIMEOUT;
    let routes = search.gather_routes(seeds, saved, deadline).await;
    let holder = timeout_at(deadline, search.reach_holder(routes)).await.ok()??;
    if keeps_running(&holder.connection).await { Some(holder.route) } else { None }
}

struct Holder {
    route: Route,
    connection: PeerConnection,
}

struct Search<'a> {
    identity: &'a IdentityStore,
    live: LiveConnections,
}

impl Search<'_> {
    /// Asks a few seeds and saved members at once, and returns all the routes that they name.
    async fn gather_routes(
        &self,
        seeds: &[SeedAddress],
        saved: &[KnownMember],
        mut deadline: Instant,
    ) -> BTreeSet<Route> {
        let asked_seeds = seeds.iter().sample(&mut rand::rng(), ASKED_MAX);
        let asked_members = sample_members(saved);
        let mut requests: FuturesUnordered<BoxFuture<'_, Option<Vec<Route>>>> = FuturesUnordered::new();
        for seed in asked_seeds {
            requests.push(self.ask_seed(seed).boxed());
        }
        for address in asked_members {
            requests.push(async move { self.ask(address).await.ok() }.boxed());
        }
        let mut routes = BTreeSet::new();
        while let Ok(Some(response)) = timeout_at(deadline, requests.next()).await {
            if let Some(named) = response {
                routes.extend(named);
                deadline = deadline.min(Instant::now() + WAIT_AFTER_RESPONSE);
            }
        }
        routes
    }

    async fn ask_seed(&self, seed: &SeedAddress) -> Option<Vec<Route>> {
        let mut attempts = Vec::new();
        for address in resolve(seed).await.into_iter().take(ADDRESSES_MAX) {
            attempts.push(self.ask(address));
        }
        first_of(attempts, STAGGER).await.ok()
    }

    /// The routes that the member at `address` names. That member may be the holder itself.
    async fn ask(&self, address: SocketAddr) -> Result<Vec<Route>, Status> {
        let member = self.dial(address).await.ok_or_else(|| Status::unavailable("no connection"))?;
        let response = request_location(&member).await?;
        Ok(routes_of(address, &response))
    }

    /// Tries all `routes` at once, until one leads to a process that may hold this node's name.
    async fn reach_holder(&self, routes: BTreeSet<Route>) -> Option<Holder> {
        let mut attempts = FuturesUnordered::new();
        for route in routes {
            attempts.push(self.try_route(route));
        }
        while let Some(attempt) = attempts.next().await {
            if attempt.is_some() {
                return attempt;
            }
        }
        None
    }

    async fn try_route(&self, route: Route) -> Option<Holder> {
        let own = self.identity.current();
        let connection = match route {
            Route::Direct(address) => self.dial(address).await?,
            Route::Relayed(address) => {
                let relay = self.dial(address).await?;
                dial_through(relay, &own.spiffe().name, own.peer_client_config(), &self.live).await.ok()?
            }
        };
        let certificate = connection.peer_certificate()?;
        let is_banned = self.identity.bans().banned_node_of(certificate).is_some();
        if is_banned || !may_hold_name(certificate, own.certificate()) {
            return None;
        }
        Some(Holder { route, connection })
    }

    async fn dial(&self, address: SocketAddr) -> Option<PeerConnection> {
        let config = self.identity.current().peer_client_config();
        dial(address, config, &self.live).await.ok()
    }
}

/// The addresses of a few members that this node had not forgotten when it last ran.
fn sample_members(saved: &[KnownMember]) -> Vec<SocketAddr> {
    let present = saved.iter().filter(|member| member.forgotten_at == 0);
    present.map(|member| member.address).sample(&mut rand::rng(), ASKED_MAX)
}

async fn request_location(connection: &PeerConnection) -> Result<LocateHolderResponse, Status> {
    let mut client = LinkServiceClient::new(connection.channel());
    Ok(client.locate_holder(LocateHolderRequest {}).await?.into_inner())
}

/// The routes in the `response` of the member at the address `member`.
fn routes_of(member: SocketAddr, response: &LocateHolderResponse) -> Vec<Route> {
    if !response.running {
        return Vec::new();
    }
    // The member may reach a holder that this host cannot.
    let mut routes = vec![Route::Relayed(member)];
    routes.extend(first_addresses(&response.addresses).map(Route::Direct));
    routes.extend(first_addresses(&response.relay_addresses).map(Route::Relayed));
    routes
}

fn first_addresses(texts: &[String]) -> impl Iterator<Item = SocketAddr> {
    texts.iter().take(ADDRESSES_MAX).filter_map(|text| text.parse().ok())
}

/// Whether a process with the certificate `other` may keep the name from this node: it has the same key, or a later certificate,
/// as after a renewal. An earlier key may be stolen, and must not lock out the host that has replaced it.
fn may_hold_name(other: &PeerCertificate, own: &PeerCertificate) -> bool {
    if other.spiffe != own.spiffe {
        return false;
    }
    if other.public_key == own.public_key {
        return true;
    }
    if other.held_since != own.held_since {
        return other.held_since.as_secs() > own.held_since.as_secs();
    }
    other.not_before.as_secs() > own.not_before.as_secs()
}

/// Whether the `holder` itself says, a moment later, that it is not stopping.
async fn keeps_running(holder: &PeerConnection) -> bool {
    sleep(CONFIRM_DELAY).await;
    match timeout(CONFIRM_TIMEOUT, request_location(holder)).await {
        Ok(Ok(response)) => response.running,
        // A node of 0.11.0 cannot say. It is running, and the member that has named it did not see it stop.
        Ok(Err(status)) => status.code() == Code::Unimplemented,
        Err(_elapsed) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_identity::UnixTime;

    fn certificate(name: &str, key: u8, held_since: u64, not_before: u64) -> PeerCertificate {
        let time = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        PeerCertificate {
            spiffe: format!("spiffe://prod/worker/{name}").parse().unwrap(),
            names: Vec::new(),
            not_before: time(not_before),
            not_after: time(100),
            grant: None,
            vouchers: Vec::new(),
            held_since: time(held_since),
            public_key: vec![key],
        }
    }

    #[test]
    fn only_the_same_key_or_a_later_certificate_of_the_name_keeps_a_node_out() {
        let own = certificate("db", 1, 10, 20);
        assert!(may_hold_name(&own, &own));
        assert!(may_hold_name(&certificate("db", 2, 10, 30), &own), "renewed since the snapshot");
        assert!(!may_hold_name(&certificate("db", 2, 10, 10), &own), "a key from before a renewal");
        assert!(!may_hold_name(&certificate("db", 2, 5, 30), &own), "a former holder whose clock was ahead");
        assert!(!may_hold_name(&certificate("web", 2, 30, 30), &own), "another node");
    }

    #[test]
    fn a_member_cannot_name_many_routes() {
        let member = SocketAddr::from(([127, 0, 0, 1], 1));
        let many: Vec<String> = (2..100).map(|port| format!("127.0.0.1:{port}")).collect();
        let mut response =
            LocateHolderResponse { running: true, addresses: many.clone(), relay_addresses: many };
        assert_eq!(routes_of(member, &response).len(), 1 + 2 * ADDRESSES_MAX);
        response.running = false;
        assert_eq!(routes_of(member, &response), []);
    }
}
