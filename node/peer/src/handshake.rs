//! Turns a byte stream to another node into a connection. The stream may be a socket or a tunnel.

use crate::{
    Class, Cluster, DialError, PeerConnection,
    departures::Departures,
    dial::{self, Purpose},
    reauth,
};
use p2p_auth::revocation::Revocations;
use p2p_transport::lane::Lane;
use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
};
use tokio::io::{AsyncRead, AsyncWrite};

/// Shakes hands as this node, and registers each connection with whatever may end it.
#[derive(Debug)]
pub(crate) struct Handshaker {
    cluster: Cluster,
    revocations: Arc<Revocations>,
    departures: Arc<Departures>,
    /// The lane that carries no calls, if there is one.
    gossip_lane: OnceLock<Lane>,
}

impl Handshaker {
    pub(crate) fn new(cluster: Cluster, revocations: Arc<Revocations>, departures: Arc<Departures>) -> Self {
        Self { cluster, revocations, departures, gossip_lane: OnceLock::new() }
    }

    /// Reserves the current lane for gossip, so that its connections carry no calls. Only the first call has an effect.
    pub(crate) fn reserve_for_gossip(&self) {
        self.gossip_lane.get_or_init(Lane::current);
    }

    /// What a connection of `class` carries, if the current lane dials it.
    fn purpose_of(&self, class: &Class) -> Purpose {
        if class.carries_tcp() {
            Purpose::Tcp
        } else if self.gossip_lane.get() == Some(&Lane::current()) {
            Purpose::Gossip
        } else {
            Purpose::Calls
        }
    }

    /// Opens a connection over `stream` with this node's current identity. Three things may end it:
    ///
    /// - the revocation of the peer's certificate;
    /// - `departures`, when the peer has restarted or stays down;
    /// - the expiry of either certificate, unless the reauthenticator has exchanged the renewed ones over the connection.
    pub(crate) async fn handshake(
        &self,
        address: SocketAddr,
        class: &Class,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Result<PeerConnection, DialError> {
        let identity = self.cluster.identity.current();
        let dialled = dial::handshake(
            self.purpose_of(class),
            address,
            stream,
            identity.peer_client_config(),
            self.revocations.live(),
        );
        let dialled = dialled.await?.limit_validity(identity.not_after());
        self.departures.track(&dialled.node, dialled.as_ref().pinger(), &self.cluster.view);
        let reauthenticator = reauth::Reauthenticator::new(&dialled, self.cluster.identity.clone());
        dialled.close_at(reauthenticator.run(identity));
        Ok(dialled)
    }
}
