//! `p2p.v1.SessionService`: renewed certificates on open connections.
//!
//! A connection between two nodes would have to end when the certificates of its handshake expire. Instead, both nodes prove
//! their current certificates over it.

use super::calling_node;
use p2p_cluster::gossip::Gossip;
use p2p_identity::UnixTime;
use p2p_proto::v1::{CertificateProof, session_service_server::SessionService};
use tonic::{Request, Response, Status};

#[derive(Debug)]
pub(crate) struct Sessions {
    pub gossip: Gossip,
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl SessionService for Sessions {
    async fn reauthenticate(
        &self,
        request: Request<CertificateProof>,
    ) -> Result<Response<CertificateProof>, Status> {
        let (_, caller) = calling_node(request.extensions())?;
        let session = caller
            .connection
            .session()
            .ok_or_else(|| Status::failed_precondition("the connection has no TLS"))?;
        let identity = self.gossip.pool().identity().current();
        session
            .accept(request.get_ref(), &identity, UnixTime::now())
            .map_err(|error| Status::unauthenticated(error.to_string()))?;
        Ok(Response::new(session.prove(&identity)))
    }
}
