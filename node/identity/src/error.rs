//! Errors and warnings about the node's own identity.

use super::{
    certificate::InvalidCertificate,
    files::GenerateError,
    instant,
    key::InvalidKey,
    pem::FileError,
    trust::{InvalidRoots, TrustError},
};
use p2p_types::{ClusterId, NodeId, Role, SpiffeId};
use rustls_pki_types::UnixTime;
use std::{fmt, path::PathBuf};

/// One of the identity's files, named as in the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhichFile {
    /// `ssl_cert_file`
    Cert,
    /// `ssl_key_file`
    Key,
    /// `ssl_ca_cert_file`
    CaCert,
}

impl WhichFile {
    /// What to do when the file is missing.
    pub(super) fn advice(self) -> &'static str {
        match self {
            Self::Cert | Self::Key => {
                "run `p2pctl certs generate` where the CA's key is and copy the node's certificate and key here"
            }
            Self::CaCert => "copy ca_cert.pem here; `p2pctl certs generate` wrote it beside the certificates",
        }
    }
}

impl fmt::Display for WhichFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cert => "ssl_cert_file",
            Self::Key => "ssl_key_file",
            Self::CaCert => "ssl_ca_cert_file",
        })
    }
}

/// A problem to report to the operator that does not stop the node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Warning {
    /// Other users can read the key.
    #[error("the private key {} can be read by others (mode {mode:03o}); run chmod 600 on it", path.display())]
    KeyReadable {
        /// The key's file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// The node's own certificate expires soon, and its renewal is late.
    #[error(
        "the certificate of {node} expires on {}: its renewal is late; is a coordinator with the CA's key running? \
         `p2pctl doctor` says what to do",
        instant::rfc3339(*not_after)
    )]
    CertificateEnds {
        /// The node.
        node: NodeId,
        /// When the certificate expires.
        not_after: UnixTime,
    },
    /// The CA's certificate expires soon, and every certificate below it as well.
    #[error(
        "the CA certificate in {} expires on {}, and every certificate of the cluster with it; create a new CA in time",
        path.display(), instant::rfc3339(*not_after)
    )]
    CaEnds {
        /// `ssl_ca_cert_file`.
        path: PathBuf,
        /// When the certificate expires.
        not_after: UnixTime,
    },
    /// The certificate is self-signed and not listed as trusted.
    #[error(
        "the certificate of {0} is self-signed and no other node trusts it: this node stands alone and joins no cluster"
    )]
    StandsAlone(NodeId),
}

/// Why the node has no usable identity. Nothing was changed; a running node keeps its current identity.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A file is missing.
    #[error("{which} names {}, which does not exist; {}", path.display(), which.advice())]
    Missing {
        /// The setting that names the file.
        which: WhichFile,
        /// Its path.
        path: PathBuf,
    },
    /// A file could not be read, or contains no certificates.
    #[error("{which}: {source}")]
    File {
        /// The setting that names the file.
        which: WhichFile,
        /// The reason.
        source: FileError,
    },
    /// The key file contains no usable key.
    #[error("ssl_key_file {}: {reason}", path.display())]
    Key {
        /// The file.
        path: PathBuf,
        /// The reason.
        reason: InvalidKey,
    },
    /// The key belongs to another certificate.
    #[error("the key in {} does not belong to the certificate in {}; copy both files of the same node", key.display(), cert.display())]
    KeyMismatch {
        /// The certificate's file.
        cert: PathBuf,
        /// The key's file.
        key: PathBuf,
    },
    /// The certificate does not identify a node.
    #[error("the certificate in {} is unusable: {reason}", path.display())]
    Certificate {
        /// The file.
        path: PathBuf,
        /// The reason.
        reason: InvalidCertificate,
    },
    /// The certificate is another node's.
    #[error("the certificate in {} is {found}'s, but node_id is {expected}", path.display())]
    OtherNode {
        /// The file.
        path: PathBuf,
        /// The holder of the certificate.
        found: SpiffeId,
        /// The configured node id.
        expected: NodeId,
    },
    /// The certificate is for another cluster.
    #[error("the certificate in {} belongs to cluster {}, but this node's cluster is {expected}", path.display(), found.cluster)]
    OtherCluster {
        /// The file.
        path: PathBuf,
        /// The holder of the certificate.
        found: SpiffeId,
        /// The configured cluster, or the current cluster when reloading.
        expected: ClusterId,
    },
    /// The certificate's role does not match `coordinator_mode`.
    #[error("the certificate in {} grants the role {}, but coordinator_mode asks for {expected}", path.display(), found.role)]
    OtherRole {
        /// The file.
        path: PathBuf,
        /// The holder of the certificate.
        found: SpiffeId,
        /// The role that the configuration requires.
        expected: Role,
    },
    /// The certificate has expired.
    #[error(
        "the certificate in {} expired on {}; if no coordinator renews it, join again with a token from `p2pctl cluster join-token create --node {} --role {} --replace`, with the --allow-service of the old one",
        path.display(), instant::rfc3339(*not_after), holder.name, holder.role
    )]
    Expired {
        /// The file.
        path: PathBuf,
        /// The holder of the certificate.
        holder: SpiffeId,
        /// When the certificate expired.
        not_after: UnixTime,
    },
    /// The certificate does not verify.
    #[error("the certificate in {} is not accepted by ssl_ca_cert_file {}: {reason}", path.display(), ca_cert.display())]
    Untrusted {
        /// The certificate's file.
        path: PathBuf,
        /// The trusted certificates' file.
        ca_cert: PathBuf,
        /// The reason.
        reason: Box<TrustError>,
    },
    /// The certificate is self-signed and not listed as trusted.
    #[error(
        "the certificate in {} is self-signed and not listed in ssl_ca_cert_file {}; list it there, or set ssl_verify: false for a node that stands alone",
        path.display(), ca_cert.display()
    )]
    SelfSigned {
        /// The certificate's file.
        path: PathBuf,
        /// The trusted certificates' file.
        ca_cert: PathBuf,
    },
    /// The trusted certificates are unusable.
    #[error("ssl_ca_cert_file {}: {reason}", path.display())]
    Roots {
        /// The file.
        path: PathBuf,
        /// The reason.
        reason: InvalidRoots,
    },
    /// rustls rejects the chain or the key.
    #[error("TLS cannot use the certificate in {}: {}", path.display(), source.to_string().trim_start_matches("other error: "))]
    Tls {
        /// The file.
        path: PathBuf,
        /// rustls's error.
        source: rustls::Error,
    },
    /// Only one of certificate and key exists.
    #[error("{} exists but {} does not; put the missing file back or move this one away (nothing is overwritten)", present.display(), missing.display())]
    Half {
        /// The file that exists.
        present: PathBuf,
        /// The file that is missing.
        missing: PathBuf,
    },
    /// A worker has no certificate.
    #[error(
        "node {node} has no certificate: {} (ssl_cert_file) does not exist; on the coordinator's host run `p2pctl certs generate --node {node}:worker` and copy {node}_cert.pem, {node}_key.pem and ca_cert.pem here, or on any host run `p2pctl cluster join-token create --node {node}` and start this node with --join TOKEN",
        path.display()
    )]
    NoCertificate {
        /// The node.
        node: NodeId,
        /// The path of the missing certificate.
        path: PathBuf,
    },
    /// The node's first certificate could not be created.
    #[error("the node's certificate could not be created: {0}")]
    Generate(#[from] GenerateError),
}

impl IdentityError {
    /// A time at which the certificate is valid, if only its period is wrong. An identity that is loaded as of that time can
    /// still sign.
    pub fn valid_at(&self) -> Option<rustls_pki_types::UnixTime> {
        if let Self::Untrusted { reason, .. } = self
            && let crate::TrustError::NotYetValid(certificate) = &**reason
        {
            return Some(certificate.not_after);
        }
        if let Self::Expired { not_after, .. } = self { Some(*not_after) } else { None }
    }
}
