//! Errors that keep a node from starting or running.

use p2p_auth::audit::AuditError;
use p2p_cluster::enrol::{JoinError, RenewError};
use p2p_config::hardening;
use p2p_gossip::record::RecordRefusal;
use p2p_identity::IdentityError;
use p2p_persist::PersistError;
use p2p_proxy::{
    registry::{DuplicateService, ServiceError},
    upstream::LoadError,
};
use p2p_types::NodeId;
use std::{io, net::SocketAddr, path::PathBuf};

/// Why a node did not start, or did not end as it should. Everything that was opened is closed again.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The state directory, its lock or the epoch.
    #[error(transparent)]
    State(#[from] PersistError),
    /// A former coordinator is to be a worker.
    #[error(
        "{node} was a coordinator, and other nodes refuse a worker of that name; set another node_id and state_directory for \
         the worker, or coordinator_mode: true"
    )]
    WasCoordinator {
        /// The node's id.
        node: NodeId,
    },
    /// Another process holds the node's name, or did at an earlier start.
    #[error(
        "this host is a copy: it has found {node} running elsewhere, and stays out of the cluster. To make it a node of its \
         own, run `p2pctl leave --purge` here, and join it under another name. To let it replace the original, stop the \
         original for good, delete {}, and start this node again",
        mark.display()
    )]
    CopiedHost {
        /// The node's id.
        node: NodeId,
        /// The file that keeps the node from starting.
        mark: PathBuf,
    },
    /// The certificates.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// Joining with a token.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The certificate has expired, and the node could not get a new one.
    #[error("{expired}; it could not be recovered: {why}")]
    Recover {
        /// The expiry.
        expired: Box<IdentityError>,
        /// Why there is no new certificate.
        why: Box<RenewError>,
    },
    /// The port is taken.
    #[error("{address} is in use by another process; stop that one, or set port or bind_address")]
    PortInUse {
        /// The address.
        address: SocketAddr,
    },
    /// The port cannot be opened.
    #[error("{}", listen_error(address, error))]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The cause.
        error: io::Error,
    },
    /// The local socket cannot be opened.
    #[error("cannot listen on the socket {}: {error}; set listen_socket to a path in a directory that this user may write", path.display())]
    Socket {
        /// The path of the socket.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The audit log, or the access log.
    #[error(transparent)]
    Audit(#[from] AuditError),
    /// A service.
    #[error(transparent)]
    Service(#[from] ServiceError),
    /// Two services with the same name.
    #[error(transparent)]
    Duplicate(#[from] DuplicateService),
    /// A service of an upstream.
    #[error(transparent)]
    Upstream(#[from] LoadError),
    /// The node's own records are invalid.
    #[error("this node's records cannot be published: {0}")]
    Records(#[from] RecordRefusal),
    /// The process cannot listen for signals.
    #[error("cannot listen for signals: {error}")]
    Signals {
        /// The cause.
        error: io::Error,
    },
    /// A task that must never end has ended, which is a bug.
    #[error("the {part} task ended unexpectedly; this is a bug")]
    Broken {
        /// The name of the task.
        part: &'static str,
    },
    /// A second signal arrived before the shutdown was complete.
    #[error("ended at once by a second signal; calls in flight were cut off")]
    Hurried,
    /// A step of the start-up was interrupted.
    #[error("start-up was interrupted: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
}

/// The message for a port that cannot be opened.
pub(super) fn listen_error(address: &SocketAddr, error: &io::Error) -> String {
    if let Some(hint) = hardening::port_hint(address.port())
        && error.kind() == io::ErrorKind::PermissionDenied
    {
        return format!("cannot listen on {address}: {error}; {hint}");
    }
    format!("cannot listen on {address}: {error}")
}
