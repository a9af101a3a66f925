//! A direct dial of a member, at all the addresses that it advertises.
//!
//! A path that drops full packets may still let a handshake through. So a caller that doubts the path requires a *proof*: a large
//! message each way, before the connection is used.

use crate::{Class, Cluster, DialError, Handshaker, PeerAddress, PeerConnection, dial};
use p2p_gossip::engine::View;
use p2p_proto::v1::{EchoRequest, system_service_client::SystemServiceClient};
use p2p_transport::connect::first_of;
use p2p_types::{NodeId, lock};
use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

/// The time within which the attempts at all addresses start, which is before any relay is tried.
const START_PERIOD: Duration = Duration::from_millis(500);
/// How long other addresses have once the preferred one refuses. A silent address must not hide that the member has stopped.
const WAIT_AFTER_REFUSAL: Duration = Duration::from_millis(500);
/// The size of the message that proves a path, in bytes: more than a jumbo frame.
const PROOF_BYTES: usize = 10_000;

/// Dials members without a relay.
#[derive(Debug)]
pub(crate) struct DirectDialler {
    cluster: Cluster,
    handshaker: Arc<Handshaker>,
    /// The address that worked last, for members that have several.
    last_reached: Mutex<HashMap<NodeId, SocketAddr>>,
}

impl DirectDialler {
    pub(crate) fn new(cluster: Cluster, handshaker: Arc<Handshaker>) -> Self {
        Self { cluster, handshaker, last_reached: Mutex::default() }
    }

    /// Forgets the addresses of nodes that are no longer members.
    pub(crate) fn follow(&self, view: &View) {
        lock(&self.last_reached).retain(|node, _| view.members.contains_key(node));
    }

    /// Connects to the first address at which the member itself responds, and passes a large message if `needs_proof`. The
    /// connection is known by `peer_address` in any case. `tcp_connected_count` counts the attempts that got past TCP.
    ///
    /// The error is that of the preferred address: from here, the others may well lead to unrelated hosts.
    pub(crate) async fn dial(
        &self,
        peer_address: &PeerAddress,
        class: &Class,
        needs_proof: impl Fn() -> bool,
        tcp_connected_count: &AtomicUsize,
    ) -> Result<PeerConnection, DialError> {
        let addresses = self.addresses_of(peer_address, &self.cluster.view.borrow());
        let (node, _) = peer_address;
        let dial = DirectDial {
            handshaker: &self.handshaker,
            peer_address,
            class,
            needs_proof,
            tcp_connected_count,
            refused: CancellationToken::new(),
        };
        let mut attempts = Vec::with_capacity(addresses.len());
        for (index, address) in addresses.iter().enumerate() {
            let rank = if index == 0 { AddressRank::Preferred } else { AddressRank::Other };
            attempts.push(dial.attempt(*address, rank));
        }
        let stagger = START_PERIOD.div_f64(addresses.len() as f64);
        let reached = first_of(attempts, stagger).await.map_err(|failures| dial.error_of(failures))?;
        if addresses.len() > 1 {
            lock(&self.last_reached).insert(node.clone(), reached.address);
        }
        Ok(reached.connection)
    }

    /// The addresses to try, at least one. The preferred address comes first: the address that worked last, or else the member's
    /// first.
    fn addresses_of(&self, (node, address): &PeerAddress, view: &View) -> Vec<SocketAddr> {
        let member = view.members.get(node).filter(|member| member.address == Some(*address));
        let mut addresses = member.map_or_else(|| vec![*address], |member| member.addresses());
        let last = lock(&self.last_reached).get(node).copied();
        // A stable sort with `false` first: it moves only that address to the front.
        addresses.sort_by_key(|address| Some(*address) != last);
        addresses
    }
}

/// Whether a dial tries an address first.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AddressRank {
    Preferred,
    Other,
}

/// A connection, and the address at which it was made.
struct Reached {
    address: SocketAddr,
    connection: PeerConnection,
}

/// Why the attempt at one address has failed.
enum AttemptFailure {
    /// The preferred address has this error.
    Preferred(DialError),
    /// Another address has failed, or the attempt was given up. That says nothing about the member.
    Inconclusive,
}

/// What the attempts of one [`DirectDialler::dial`] share.
struct DirectDial<'a, P> {
    handshaker: &'a Handshaker,
    peer_address: &'a PeerAddress,
    class: &'a Class,
    needs_proof: P,
    tcp_connected_count: &'a AtomicUsize,
    /// Cancelled when the preferred address has refused.
    refused: CancellationToken,
}

impl<P: Fn() -> bool> DirectDial<'_, P> {
    /// Connects to the member at one of its addresses.
    async fn attempt(&self, address: SocketAddr, rank: AddressRank) -> Result<Reached, AttemptFailure> {
        let tcp = self.connect(address, rank).await?;
        self.tcp_connected_count.fetch_add(1, Relaxed);
        let (node, known_address) = self.peer_address;
        let handshake = self.handshaker.handshake(*known_address, self.class, tcp);
        let handshake_result = dial::warn_if_stalled(address, handshake).await;
        match handshake_result.and_then(|connection| connection.expect_node(node)) {
            Ok(connection) if (self.needs_proof)() => {
                Ok(Reached { address, connection: prove_path(connection).await })
            }
            Ok(connection) => Ok(Reached { address, connection }),
            Err(error) if rank == AddressRank::Preferred => Err(AttemptFailure::Preferred(error)),
            Err(_) => {
                // That was probably an unrelated host, so it is no sign that TCP reaches the member.
                self.tcp_connected_count.fetch_sub(1, Relaxed);
                Err(AttemptFailure::Inconclusive)
            }
        }
    }

    /// Connects over TCP, but gives up [`WAIT_AFTER_REFUSAL`] after the preferred address has refused.
    async fn connect(&self, address: SocketAddr, rank: AddressRank) -> Result<TcpStream, AttemptFailure> {
        let given_up = async {
            self.refused.cancelled().await;
            tokio::time::sleep(WAIT_AFTER_REFUSAL).await;
        };
        let tcp = tokio::select! {
            tcp = dial::connect(address) => tcp,
            () = given_up => return Err(AttemptFailure::Inconclusive),
        };
        let error = match tcp {
            Ok(tcp) => return Ok(tcp),
            Err(error) => error,
        };
        if rank == AddressRank::Other {
            return Err(AttemptFailure::Inconclusive);
        }
        if matches!(error, DialError::Refused { .. }) {
            self.refused.cancel();
        }
        Err(AttemptFailure::Preferred(error))
    }

    /// The error of a dial whose attempts have all failed.
    fn error_of(&self, failures: Vec<AttemptFailure>) -> DialError {
        for failure in failures {
            if let AttemptFailure::Preferred(error) = failure {
                return error;
            }
        }
        let (_, address) = self.peer_address;
        DialError::Timeout { address: *address }
    }
}

/// Sends a large message each way. Probes, and even a resumed handshake, fit through a path that drops full packets.
pub(crate) async fn prove_path(connection: PeerConnection) -> PeerConnection {
    let request = EchoRequest { message: "x".repeat(PROOF_BYTES) };
    // An error is a response, too, or the end of the connection, which its first user will see.
    drop(SystemServiceClient::new(connection.channel()).echo(request).await);
    connection
}
