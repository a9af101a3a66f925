//! A join without its connection: checking the token, the request, and installing the response. The node (`enrol::join`)
//! and `p2pctl join` add their own connections.
//!
//! ```text
//! JoinToken ─ check ─ prepare ─► key on disk ─ request ─►  coordinator  ─► Enrolled ─ install ─► three files
//! ```

use super::{
    authority::PendingCa,
    ca::San,
    enrolled::{Enrolled, EnrolledError, PendingKey},
    join_token::JoinToken,
    local::IdentityFiles,
};
use p2p_proto::v1::{EnrollRequest, EnrollResponse};
use p2p_types::{ClusterId, NodeId, Role};
use rustls_pki_types::UnixTime;
use std::net::SocketAddr;

/// The properties of a joining node.
#[derive(Clone, Debug)]
pub struct Joining {
    /// The node's id.
    pub node: NodeId,
    /// The node's role according to the configuration.
    pub role: Role,
    /// The cluster required by the configuration, if any.
    pub cluster: Option<ClusterId>,
    /// The files for the node's certificate and key.
    pub files: IdentityFiles,
    /// The address for others to dial; the node must already be listening there.
    pub advertise: SocketAddr,
    /// The names that the node requests for its certificate.
    pub sans: Vec<San>,
}

/// Why a token does not fit this node. Nothing was sent, and no file was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnfitToken {
    /// The token's role is not this node's.
    #[error(
        "the join token is for a {token}, and this node is a {own} (coordinator_mode: {}); create one with --role {own}",
        *own == Role::Coordinator
    )]
    Role {
        /// The token's role.
        token: Role,
        /// This node's role.
        own: Role,
    },
    /// The token is for another node.
    #[error("the join token is for node {bound}, and node_id is {own}; create one with --node {own}")]
    OtherNode {
        /// The node that the token is for.
        bound: NodeId,
        /// This node's id.
        own: NodeId,
    },
    /// The token is for another cluster.
    #[error("the join token is for cluster {token}, and cluster_id is {own}")]
    OtherCluster {
        /// The token's cluster.
        token: ClusterId,
        /// This node's cluster.
        own: ClusterId,
    },
    /// The token has expired.
    #[error(
        "the join token has expired, or this host's clock is ahead; create a new one with `p2pctl cluster \
         join-token create --node NAME`"
    )]
    Expired,
}

impl Joining {
    /// Checks everything that does not require a coordinator.
    ///
    /// # Errors
    ///
    /// If the token is for another node, role or cluster, or has expired.
    pub fn check(&self, token: &JoinToken, now: UnixTime) -> Result<(), UnfitToken> {
        if token.role != self.role {
            return Err(UnfitToken::Role { token: token.role, own: self.role });
        }
        if let Some(bound) = &token.node
            && *bound != self.node
        {
            return Err(UnfitToken::OtherNode { bound: bound.clone(), own: self.node.clone() });
        }
        if let Some(own) = &self.cluster
            && *own != token.cluster
        {
            return Err(UnfitToken::OtherCluster { token: token.cluster.clone(), own: own.clone() });
        }
        if now > token.expires { Err(UnfitToken::Expired) } else { Ok(()) }
    }

    /// The key in a refusal's `ErrorInfo` for an address that the coordinator cannot connect to.
    pub const UNREACHABLE: &str = "unreachable";

    /// Moves on to the next of the `remaining` addresses, since a request holds only one address. Returns whether an address was
    /// left.
    pub fn next_address(&mut self, remaining: &mut impl Iterator<Item = SocketAddr>) -> bool {
        let Some(next) = remaining.next() else { return false };
        self.advertise = next;
        true
    }

    /// Creates or reuses the keys that need certificates: the node's, and that of a coordinator's own CA. Blocks on the disk.
    ///
    /// # Errors
    ///
    /// As `PendingKey::prepare` and `PendingCa::prepare`.
    pub fn prepare(&self, token: &JoinToken) -> Result<PendingKey, EnrolledError> {
        let key = PendingKey::prepare(&self.files, &self.node, &token.pins)?;
        match self.role {
            Role::Coordinator => Ok(key.with_ca(PendingCa::prepare(&self.files, &self.node)?)),
            Role::Worker | Role::Admin | Role::TokenSigner => Ok(key),
        }
    }

    /// The request to the coordinator. It contains the token's secret.
    pub fn request(&self, token: &JoinToken, key: &PendingKey) -> EnrollRequest {
        EnrollRequest {
            token_id: token.id.as_bytes().to_vec().into(),
            secret: token.secret.expose().to_vec().into(),
            csr: key.csr().to_vec().into(),
            ca_csr: key.ca_csr().to_vec().into(),
            node_id: self.node.to_string(),
            advertise_address: self.advertise.to_string(),
            sans: self.sans.iter().map(ToString::to_string).collect(),
        }
    }

    /// Whether the `response` makes this node ephemeral. `None` if the coordinator does not report it, and the token may have a
    /// name pattern.
    pub fn is_ephemeral(token: &JoinToken, response: &EnrollResponse) -> Option<bool> {
        if response.ephemeral.is_some() {
            return response.ephemeral;
        }
        let may_have_name_pattern = token.node.is_none() && token.role == Role::Worker;
        if may_have_name_pattern { None } else { Some(false) }
    }

    /// Checks the response and writes the node's certificate, key and CA certificate. Blocks on the disk.
    ///
    /// # Errors
    ///
    /// As `PendingKey::install`.
    pub fn install(
        &self,
        token: &JoinToken,
        key: PendingKey,
        response: &Enrolled,
        now: UnixTime,
    ) -> Result<(), EnrolledError> {
        key.install(&self.files, token, &self.node, response, now)
    }
}

impl From<EnrollResponse> for Enrolled {
    fn from(response: EnrollResponse) -> Self {
        let bytes = |list: Vec<bytes::Bytes>| list.into_iter().map(Vec::from).collect();
        Self {
            chain: bytes(response.certificate_chain),
            roots: bytes(response.roots),
            ca_chain: bytes(response.ca_certificate_chain),
        }
    }
}
