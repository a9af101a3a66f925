//! A direct dial of a member, at all the addresses that it advertises.

use crate::{Class, DialError, PeerConnection, PeerPool, Place, dial};
use p2p_core::{NodeId, gossip::View};
use p2p_proto::v1::{EchoRequest, system_service_client::SystemServiceClient};
use p2p_transport::{connect::first_of, lock};
use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio_util::sync::CancellationToken;

/// The time within which the attempts at all addresses start, which is before any relay is tried.
const SPREAD: Duration = Duration::from_millis(500);
/// How long other addresses have once the preferred one refuses. A silent one must not hide that the member has stopped.
const AFTER_REFUSAL: Duration = Duration::from_millis(500);
/// The size of the message that proves a path, in bytes: more than a jumbo frame.
const PROOF_BYTES: usize = 10_000;

#[derive(Debug, Default)]
pub(crate) struct DirectDialler {
    /// The address that worked last, for members that have several.
    last_reached: Mutex<HashMap<NodeId, SocketAddr>>,
}

impl DirectDialler {
    pub(crate) fn follow(&self, view: &View) {
        lock(&self.last_reached).retain(|node, _| view.members.contains_key(node));
    }

    /// Connects to the first address at which the member itself responds, and passes a large message if `needs_proof`. The
    /// connection is known by `place` in any case. `connected` counts the attempts that got past TCP.
    ///
    /// The error is that of the preferred address: from here, the others may well lead to unrelated hosts.
    pub(crate) async fn dial(
        &self,
        pool: &PeerPool,
        place: &Place,
        class: &Class,
        needs_proof: impl Fn() -> bool,
        connected: &AtomicUsize,
    ) -> Result<PeerConnection, DialError> {
        let addresses = self.addresses_of(place, &pool.view.borrow());
        let refused = &CancellationToken::new();
        let needs_proof = &needs_proof;
        let attempt = |is_preferred: bool, address: SocketAddr| async move {
            let abandoned = async {
                refused.cancelled().await;
                tokio::time::sleep(AFTER_REFUSAL).await;
            };
            let tcp = tokio::select! {
                tcp = dial::connect(address) => tcp,
                () = abandoned => return Err(None),
            };
            if is_preferred && matches!(tcp, Err(DialError::Refused { .. })) {
                refused.cancel();
            }
            let tcp = tcp.map_err(|error| is_preferred.then_some(error))?;
            connected.fetch_add(1, Relaxed);
            match pool.handshake(place.1, class, tcp).await.and_then(|it| it.expect(&place.0)) {
                Ok(connection) if needs_proof() => Ok((address, prove_path(connection).await)),
                Ok(connection) => Ok((address, connection)),
                Err(error) if is_preferred => Err(Some(error)),
                Err(_) => {
                    connected.fetch_sub(1, Relaxed);
                    Err(None)
                }
            }
        };
        let attempts: Vec<_> =
            addresses.iter().enumerate().map(|(index, address)| attempt(index == 0, *address)).collect();
        let (address, connection) =
            first_of(attempts, SPREAD.div_f64(addresses.len() as f64)).await.map_err(|errors| {
                errors.into_iter().flatten().next().unwrap_or(DialError::Timeout { address: place.1 })
            })?;
        if addresses.len() > 1 {
            lock(&self.last_reached).insert(place.0.clone(), address);
        }
        Ok(connection)
    }

    /// At least one address. The preferred one comes first: that which worked last, or else the member's first.
    fn addresses_of(&self, (node, address): &Place, view: &View) -> Vec<SocketAddr> {
        let member = view.members.get(node).filter(|it| it.address == Some(*address));
        let mut addresses = member.map_or_else(|| vec![*address], |member| member.addresses());
        let last = lock(&self.last_reached).get(node).copied();
        addresses.sort_by_key(|address| Some(*address) != last);
        addresses
    }
}

/// Sends a large message each way. Probes, and even a resumed handshake, fit through a path that drops full packets.
pub(crate) async fn prove_path(connection: PeerConnection) -> PeerConnection {
    let request = EchoRequest { message: "x".repeat(PROOF_BYTES) };
    // An error is a response, too, or the end of the connection, which its first user will see.
    drop(SystemServiceClient::new(connection.channel()).echo(request).await);
    connection
}
