//! Reasons for refusing an enrolment, renewal or recovery. A caller that does not prove to have a valid token does not
//! learn the reason.

use p2p_config::format_duration;
use p2p_identity::{CaError, InvalidCsr, TrustError};
use p2p_persist::PersistError;
use p2p_proto::Timestamp;
use p2p_transport::error::{Fault, Reason};
use p2p_types::{NodeId, SpiffeId, grant::InvalidGrant};
use std::{net::SocketAddr, time::Duration};

/// The response to anonymous clients, whatever the reason.
pub(crate) const GENERIC_RESPONSE: &str = "the join token is not valid";
/// The response to callers that do not prove to have an expired certificate of this cluster.
pub(crate) const GENERIC_RECOVERY_RESPONSE: &str =
    "the certificate and the signature do not prove membership in this cluster";

/// Why no certificate was issued. A token can still be redeemed unless the variant says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum EnrolRefusal {
    /// This node has no such token: it never created it, or forgot it long after its expiry.
    #[error("this node created no such join token")]
    Unknown,
    /// The token exists, but the secret is wrong.
    #[error("the secret does not match the token")]
    WrongSecret,
    /// The token was used up by other keys.
    #[error("the join token was used up by other keys")]
    Used,
    /// The token has expired.
    #[error("the join token has expired")]
    Expired,
    /// An admin revoked the token.
    #[error("the join token was revoked")]
    Revoked,
    /// Too many attempts.
    #[error("too many enrolment attempts; retry in {:.1} s", retry_after.as_secs_f64())]
    TooMany {
        /// How long until another attempt is allowed.
        retry_after: Duration,
    },
    /// Another node forwarded the request, and so has seen the secret.
    #[error("enrolment requires a direct connection to the coordinator, not one through another node")]
    Forwarded,
    /// The certificate signing request is invalid.
    #[error(transparent)]
    Csr(#[from] InvalidCsr),
    /// The node id or address is malformed.
    #[error("{0}")]
    Malformed(String),
    /// The token is for another node.
    #[error(
        "the join token is for node {bound}, and this is {requested}; create one with --node {requested}"
    )]
    OtherNode {
        /// The node that the token is for.
        bound: NodeId,
        /// The requesting node.
        requested: NodeId,
    },
    /// Another node has the id.
    #[error(
        "node id {node} is taken: {holder}; choose another node_id, or hand the id over: stop the node that has it, and \
         create the join token with --replace"
    )]
    NodeIdTaken {
        /// The id.
        node: NodeId,
        /// A description of its holder.
        holder: String,
    },
    /// A coordinator has the id.
    #[error(
        "node id {0} belongs to a coordinator and cannot be handed over to a worker; choose another node_id"
    )]
    CoordinatorsId(NodeId),
    /// The address that the node advertises does not accept connections.
    #[error(
        "the coordinator cannot reach this node at {address} ({reason}); open the port to the other nodes, or set \
         advertise_addresses to an address that they reach. Behind NAT, set outbound_only instead (p2pctl join --outbound-only). \
         The join token can still be used"
    )]
    Unreachable {
        /// The address.
        address: SocketAddr,
        /// The system's error.
        reason: String,
    },
    /// The certificate or the signature of a recovery request is not valid.
    #[error("the recovery request cannot be verified: {0}")]
    Untrusted(#[from] TrustError),
    /// The connection's certificate has expired since it was opened.
    #[error("the certificate of {0} has expired; call Recover instead")]
    Lapsed(SpiffeId),
    /// The certificate expired too long ago.
    #[error(
        "the certificate of {spiffe} expired on {}, longer ago than recover_window ({}); join again with a token from \
         `p2pctl cluster join-token create --node {} --replace`",
        Timestamp { seconds: i64::try_from(*expired_at).unwrap_or(i64::MAX), nanos: 0 }, format_duration(*window), spiffe.name
    )]
    TooOld {
        /// The holder of the certificate.
        spiffe: SpiffeId,
        /// When it expired, Unix seconds.
        expired_at: u64,
        /// `recover_window`.
        window: Duration,
    },
    /// The id was handed over to another node since.
    #[error(
        "another key has a newer certificate of {0}: the id was handed over, or this host runs on old files; join again \
         with a token from `p2pctl cluster join-token create --node {0} --replace`"
    )]
    Superseded(NodeId),
    /// The certificate is not a worker's.
    #[error("{0} is not a worker: only workers renew here, and a coordinator issues its own certificate")]
    NoWorker(SpiffeId),
    /// This node issues no certificates; the message names the coordinators that do.
    #[error("{0}")]
    NotHere(String),
    /// The node is evicted.
    #[error(
        "node {node} is evicted; to give a worker's id to a new host, create a join token with --node {node} --replace; to \
         undo a mistake, run `p2pctl cluster readmit {node}`"
    )]
    Evicted {
        /// The evicted node.
        node: NodeId,
    },
    /// The former holders' certificates could not be voided, so nothing was issued.
    #[error("the id was not handed over: {0}")]
    HandOver(Fault),
    /// The CA cannot issue.
    #[error("the coordinator cannot issue certificates: {0}")]
    Ca(#[from] CaError),
    /// The stored grant does not parse; the token is unusable.
    #[error("the token's grant is unusable: {0}")]
    Grant(#[from] InvalidGrant),
    /// The redemption could not be recorded, so nothing was issued.
    #[error("the coordinator could not record the enrolment: {0}")]
    State(#[from] PersistError),
    /// The node is shutting down.
    #[error("the coordinator is shutting down")]
    Interrupted,
}

impl EnrolRefusal {
    /// The label value in metrics.
    pub(crate) fn as_str(&self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::WrongSecret => "wrong_secret",
            Self::Used => "used",
            Self::Expired => "expired",
            Self::Revoked => "revoked",
            Self::TooMany { .. } => "limited",
            Self::Forwarded => "forwarded",
            Self::Csr(_) => "csr",
            Self::Malformed(_) => "malformed",
            Self::OtherNode { .. } => "other_node",
            Self::NodeIdTaken { .. } | Self::CoordinatorsId(_) => "node_id_taken",
            Self::Unreachable { .. } => "unreachable",
            Self::Untrusted(_) => "untrusted",
            Self::Lapsed(_) => "lapsed",
            Self::TooOld { .. } => "too_old",
            Self::Superseded(_) => "superseded",
            Self::NoWorker(_) => "no_worker",
            Self::NotHere(_) => "not_here",
            Self::Evicted { .. } => "evicted",
            Self::Ca(_) | Self::Grant(_) => "ca",
            Self::HandOver(_) | Self::State(_) | Self::Interrupted => "state",
        }
    }

    /// All values of [`Self::as_str`].
    pub(crate) const LABELS: [&'static str; 21] = [
        "unknown",
        "wrong_secret",
        "used",
        "expired",
        "revoked",
        "limited",
        "forwarded",
        "csr",
        "malformed",
        "other_node",
        "node_id_taken",
        "unreachable",
        "untrusted",
        "lapsed",
        "too_old",
        "superseded",
        "no_worker",
        "evicted",
        "not_here",
        "ca",
        "state",
    ];

    /// The response to the caller. Only a caller that proved to have a valid token learns the reason.
    pub fn to_fault(&self) -> Fault {
        let reason = match self {
            Self::Unknown | Self::WrongSecret | Self::Used | Self::Expired | Self::Revoked => {
                return Fault::new(Reason::Denied, GENERIC_RESPONSE);
            }
            Self::Untrusted(_) => return Fault::new(Reason::Denied, GENERIC_RECOVERY_RESPONSE),
            Self::TooMany { retry_after } => {
                let mut fault = Fault::new(Reason::RateLimited, self.to_string());
                fault.retry_after = Some(*retry_after);
                return fault;
            }
            Self::Ca(_) | Self::Grant(_) | Self::State(_) => {
                return Fault::new(
                    Reason::Internal,
                    "the coordinator cannot issue certificates now; its log says why. Nothing was used up",
                );
            }
            Self::HandOver(fault) => fault.reason,
            Self::Csr(_) | Self::Malformed(_) => Reason::InvalidArgument,
            Self::Forwarded
            | Self::OtherNode { .. }
            | Self::NodeIdTaken { .. }
            | Self::CoordinatorsId(_)
            | Self::Lapsed(_)
            | Self::NotHere(_) => Reason::Precondition,
            Self::Unreachable { address, .. } => {
                let metadata = Some(Box::new((p2p_identity::Joining::UNREACHABLE, address.to_string())));
                return Fault { metadata, ..Fault::new(Reason::Precondition, self.to_string()) };
            }
            Self::TooOld { .. } | Self::Superseded(_) | Self::NoWorker(_) | Self::Evicted { .. } => {
                Reason::Denied
            }
            Self::Interrupted => Reason::ShuttingDown,
        };
        Fault::new(reason, self.to_string())
    }
}
