//! The node's own identity: certificate, key and trust, loaded from files and checked as a whole.

use super::{
    authority::issuer_cert_path,
    bans::Bans,
    certificate::{self, PeerCertificate},
    error::{IdentityError, Warning, WhichFile},
    instant,
    key::NodeKey,
    pem::{self, FileError},
    schedule, tls,
    trust::{Trust, TrustError, Usage},
    write::WriteError,
};
use p2p_types::{ClusterId, NodeId, Role, SpiffeId};
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::{CertificateDer, UnixTime};
use std::{
    fmt, fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// How long before a certificate expires to warn about it.
const WARN_BEFORE: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// The files of a node's identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityFiles {
    /// `ssl_cert_file`: the node's certificate, followed by any intermediates.
    pub cert: PathBuf,
    /// `ssl_key_file`: its private key.
    pub key: PathBuf,
    /// `ssl_ca_cert_file`: the trusted certificates.
    pub ca_cert: PathBuf,
    /// `ssl_ca_key_file`: the CA's key, on coordinators.
    pub ca_key: PathBuf,
}

impl IdentityFiles {
    /// Whether the node has a certificate and its key.
    ///
    /// # Errors
    ///
    /// [`IdentityError::Half`] if only one of them exists, [`IdentityError::File`] if that cannot be determined.
    pub fn has_certificate_and_key(&self) -> Result<bool, IdentityError> {
        let exists = |which, path: &PathBuf| {
            let failed = |source| FileError::Read { path: path.clone(), source };
            path.try_exists().map_err(|error| IdentityError::File { which, source: failed(error) })
        };
        let half = |present: &PathBuf, missing: &PathBuf| {
            Err(IdentityError::Half { present: present.clone(), missing: missing.clone() })
        };
        match (exists(WhichFile::Cert, &self.cert)?, exists(WhichFile::Key, &self.key)?) {
            (true, false) => half(&self.cert, &self.key),
            (false, true) => half(&self.key, &self.cert),
            (cert, _) => Ok(cert),
        }
    }

    /// The certificate of a joined coordinator's own CA, beside that CA's key.
    pub fn issuer_cert(&self) -> PathBuf {
        issuer_cert_path(&self.ca_key)
    }

    /// Fails if one file holds the node's and the CA's certificate, or both keys: replacing either would destroy the other.
    pub(super) fn check_replaceable(&self) -> Result<(), WriteError> {
        for (keys, own, ca) in [
            ("ssl_cert_file and ssl_ca_cert_file", &self.cert, &self.ca_cert),
            ("ssl_key_file and ssl_ca_key_file", &self.key, &self.ca_key),
        ] {
            if own == ca || own.canonicalize().is_ok_and(|own| ca.canonicalize().is_ok_and(|ca| own == ca)) {
                let reason = format!(
                    "{keys} both name it, so certificates cannot be renewed or rotated; give each its own file"
                );
                return Err(WriteError { path: own.clone(), source: std::io::Error::other(reason) });
            }
        }
        Ok(())
    }
}

/// What the node's certificate must match according to the configuration.
#[derive(Clone, Debug)]
pub struct ExpectedIdentity {
    /// `node_id`.
    pub node_id: NodeId,
    /// `cluster_id`, if set.
    pub cluster_id: Option<ClusterId>,
    /// `coordinator_mode`.
    pub coordinator: bool,
    /// `ssl_verify: false`: a self-signed certificate that nobody trusts is accepted, and the node runs standalone.
    pub may_be_standalone: bool,
}

/// Certificate, key and trust of this node, and the TLS configurations made from them. Immutable: a renewal creates a new
/// identity.
pub struct NodeIdentity {
    certificate: PeerCertificate,
    chain: Vec<CertificateDer<'static>>,
    key: NodeKey,
    trust: Arc<Trust>,
    server: tls::ServerConfigs,
    peer_client: Arc<ClientConfig>,
    warnings: Vec<Warning>,
    is_standalone: bool,
    ca_not_after: Option<UnixTime>,
}

impl NodeIdentity {
    /// Reads the files and checks everything: the PEM is valid; key and certificate belong together; node, cluster and
    /// role match the configuration; and the certificate was issued below `ca_cert` and is valid at `now`.
    pub fn load(
        files: &IdentityFiles,
        expected: &ExpectedIdentity,
        now: UnixTime,
    ) -> Result<Self, IdentityError> {
        Self::load_with(files, expected, Bans::default(), now)
    }

    /// [`Self::load`], with a trust that rejects the nodes in `bans`. The node's own certificate is not checked against
    /// them: its peers decide on that.
    pub(crate) fn load_with(
        files: &IdentityFiles,
        expected: &ExpectedIdentity,
        bans: Bans,
        now: UnixTime,
    ) -> Result<Self, IdentityError> {
        let chain = read(WhichFile::Cert, &files.cert, pem::read_certificates)?;
        let key_pem = read(WhichFile::Key, &files.key, pem::read)?;
        let key = NodeKey::from_pem(&key_pem)
            .map_err(|reason| IdentityError::Key { path: files.key.clone(), reason })?;
        let certificate = PeerCertificate::parse(&chain[0])
            .map_err(|reason| IdentityError::Certificate { path: files.cert.clone(), reason })?;
        if !key.belongs_to(&certificate.public_key) {
            return Err(IdentityError::KeyMismatch { cert: files.cert.clone(), key: files.key.clone() });
        }
        check_spiffe_id(&certificate.spiffe, expected, &files.cert)?;
        let LoadedTrust { trust, is_standalone } =
            load_trust(files, expected, &chain, &certificate.spiffe, now)?;
        let trust = Arc::new(trust.with_bans(bans));

        let mut warnings: Vec<Warning> = key_mode_warning(&files.key).into_iter().collect();
        if is_standalone {
            warnings.push(Warning::StandsAlone(expected.node_id.clone()));
        }
        let tls_error = |source| IdentityError::Tls { path: files.cert.clone(), source };
        let root = trust.root_of(&chain, now).cloned();
        let ca_not_after = root.as_ref().and_then(|root| end_of(root));
        warnings.extend(expiry_warnings(files, &certificate, ca_not_after, now));
        // A joining node contacts a coordinator first and needs to see the root whose key its join token pins.
        // If our root is a company's intermediate CA, clients that trust only the company's root need it from every node.
        let is_coordinator = certificate.spiffe.role == Role::Coordinator;
        let root_to_send = root.filter(|root| is_coordinator || !is_self_issued(root));
        let server =
            tls::server_configs(chain.clone(), root_to_send, &key, Arc::clone(&trust)).map_err(tls_error)?;
        let peer_client =
            tls::peer_client_config(chain.clone(), &key, Arc::clone(&trust)).map_err(tls_error)?;
        Ok(Self {
            certificate,
            chain,
            key,
            trust,
            server,
            peer_client,
            warnings,
            is_standalone,
            ca_not_after,
        })
    }

    /// Our SPIFFE id.
    pub fn spiffe(&self) -> &SpiffeId {
        &self.certificate.spiffe
    }

    /// Our cluster.
    pub fn cluster_id(&self) -> &ClusterId {
        &self.certificate.spiffe.cluster
    }

    /// The contents of our certificate.
    pub fn certificate(&self) -> &PeerCertificate {
        &self.certificate
    }

    /// Our chain, leaf first, without the root: what peers need to verify what we [`sign`](Self::sign).
    pub fn chain_der(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    /// The last second of our certificate's validity.
    pub fn not_after(&self) -> UnixTime {
        self.certificate.not_after
    }

    /// The last second of our CA's validity; `None` for a standalone certificate.
    pub fn ca_not_after(&self) -> Option<UnixTime> {
        self.ca_not_after
    }

    /// When our certificate is due for renewal.
    pub fn renewal_time(&self) -> UnixTime {
        schedule::renewal_time(&self.certificate, &self.chain[0])
    }

    /// TLS for dialling nodes of our cluster without presenting a certificate, as when ours has expired. It resumes no session.
    ///
    /// # Errors
    ///
    /// If rustls does not offer TLS 1.3, which is a bug.
    pub fn anonymous_client_config(&self) -> Result<Arc<ClientConfig>, rustls::Error> {
        tls::anonymous_client_config(self.trust())
    }

    /// TLS for accepting connections, with all key exchange groups: client certificates are optional, and verified if presented.
    pub fn server_config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.server.complete)
    }

    /// [`Self::server_config`] with the key exchange groups that suit the client of `hello`.
    pub(super) fn server_config_for(&self, hello: &rustls::server::ClientHello<'_>) -> Arc<ServerConfig> {
        self.server.for_client(hello)
    }

    /// TLS for dialling nodes: accepts any node of our cluster, whatever name was dialled; ALPN `h2`.
    pub fn peer_client_config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.peer_client)
    }

    /// Signs `message` with our key: ECDSA P-256, SHA-256, ASN.1 DER. Verified by [`Trust::verify_signed`].
    pub fn sign(&self, message: &[u8]) -> Vec<u8> {
        self.key.sign(message)
    }

    /// The certificates that we trust.
    pub fn trust(&self) -> Arc<Trust> {
        Arc::clone(&self.trust)
    }

    /// Problems to report to the operator that do not stop the node.
    pub fn warnings(&self) -> &[Warning] {
        &self.warnings
    }

    /// Whether our certificate is self-signed and not listed as trusted. Such a node cannot join a cluster or forward
    /// calls, and no peer accepts it as a node.
    pub fn is_standalone(&self) -> bool {
        self.is_standalone
    }

    /// Takes over the session cache of `previous`. Otherwise each connection that outlasts a renewal would keep an old
    /// cache alive, of over 100 KiB. rustls resumes only sessions of the same verifier and credentials.
    pub(super) fn with_sessions_of(mut self, previous: &NodeIdentity) -> Self {
        Arc::make_mut(&mut self.peer_client).resumption = previous.peer_client.resumption.clone();
        self
    }

    /// Whether both have the same certificate (and so key) and trust.
    pub(super) fn is_same_as(&self, other: &NodeIdentity) -> bool {
        self.chain == other.chain && self.trust.roots() == other.trust.roots()
    }
}

impl fmt::Debug for NodeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let not_after = instant::rfc3339(self.not_after());
        f.debug_struct("Identity")
            .field("spiffe", self.spiffe())
            .field("not_after", &not_after)
            .finish_non_exhaustive()
    }
}

/// Reads `path` with `read`, and names the setting `which` in the error.
fn read<T>(
    which: WhichFile,
    path: &Path,
    read: impl FnOnce(&Path) -> Result<T, FileError>,
) -> Result<T, IdentityError> {
    read(path).map_err(|error| match error {
        FileError::Read { path, source } if source.kind() == io::ErrorKind::NotFound => {
            IdentityError::Missing { which, path }
        }
        source @ (FileError::Read { .. } | FileError::TooLong(_) | FileError::Certificates { .. }) => {
            IdentityError::File { which, source }
        }
    })
}

/// Checks that the SPIFFE id in our certificate has the configured cluster, node id and role.
fn check_spiffe_id(found: &SpiffeId, expected: &ExpectedIdentity, path: &Path) -> Result<(), IdentityError> {
    let path = path.to_owned();
    let found = found.clone();
    let role = if expected.coordinator { Role::Coordinator } else { Role::Worker };
    if let Some(cluster) = &expected.cluster_id
        && *cluster != found.cluster
    {
        return Err(IdentityError::OtherCluster { path, found, expected: cluster.clone() });
    }
    if found.name != expected.node_id {
        return Err(IdentityError::OtherNode { path, found, expected: expected.node_id.clone() });
    }
    if found.role != role {
        return Err(IdentityError::OtherRole { path, found, expected: role });
    }
    Ok(())
}

/// The result of [`load_trust`].
struct LoadedTrust {
    trust: Trust,
    /// See [`NodeIdentity::is_standalone`].
    is_standalone: bool,
}

/// Reads the trusted certificates, and checks that they accept our own chain.
fn load_trust(
    files: &IdentityFiles,
    expected: &ExpectedIdentity,
    chain: &[CertificateDer<'static>],
    spiffe: &SpiffeId,
    now: UnixTime,
) -> Result<LoadedTrust, IdentityError> {
    let self_signed = is_self_issued(&chain[0]);
    let mut roots = match read(WhichFile::CaCert, &files.ca_cert, pem::read_certificates) {
        Err(IdentityError::Missing { .. }) if self_signed => Vec::new(),
        read => read?,
    };
    let is_standalone = self_signed && !roots.contains(&chain[0]);
    if is_standalone {
        if !expected.may_be_standalone {
            return Err(IdentityError::SelfSigned {
                path: files.cert.clone(),
                ca_cert: files.ca_cert.clone(),
            });
        }
        roots.push(chain[0].clone());
    }
    let trust = Trust::new(spiffe.cluster.clone(), roots)
        .map_err(|reason| IdentityError::Roots { path: files.ca_cert.clone(), reason })?;
    for usage in [Usage::Client, Usage::Server] {
        trust.verify(chain, usage, now).map_err(|reason| own_certificate_error(files, reason))?;
    }
    Ok(LoadedTrust { trust, is_standalone })
}

/// The error for our own certificate, which our trusted certificates have refused.
fn own_certificate_error(files: &IdentityFiles, reason: TrustError) -> IdentityError {
    let path = files.cert.clone();
    match reason {
        TrustError::Expired(peer) => {
            IdentityError::Expired { path, not_after: peer.not_after, holder: peer.spiffe }
        }
        reason @ (TrustError::NoCertificate
        | TrustError::LongChain(_)
        | TrustError::Certificate(_)
        | TrustError::OtherCluster { .. }
        | TrustError::WrongRole { .. }
        | TrustError::OtherCa { .. }
        | TrustError::OtherCoordinator { .. }
        | TrustError::NotYetValid(_)
        | TrustError::Chain { .. }
        | TrustError::Banned(_)
        | TrustError::Signature(_)) => {
            IdentityError::Untrusted { path, ca_cert: files.ca_cert.clone(), reason: Box::new(reason) }
        }
    }
}

/// The last second of a certificate's validity.
pub(super) fn end_of(der: &[u8]) -> Option<UnixTime> {
    let x509 = certificate::parse_x509(der).ok()?;
    Some(instant::from_seconds(x509.validity().not_after.timestamp()))
}

/// Warnings for certificates that expire within [`WARN_BEFORE`]; for the node's own certificate only if its renewal is late.
fn expiry_warnings(
    files: &IdentityFiles,
    certificate: &PeerCertificate,
    ca_not_after: Option<UnixTime>,
    now: UnixTime,
) -> Vec<Warning> {
    let expires_soon = |at: UnixTime| schedule::time_left(at, now) < WARN_BEFORE;
    // A certificate is renewed with about a third of its lifetime left, so with only a quarter left the renewal is overdue.
    let is_renewal_late =
        schedule::time_left(certificate.not_after, now) < schedule::lifetime(certificate) / 4;
    let mut warnings = Vec::new();
    if expires_soon(certificate.not_after) && is_renewal_late {
        let node = certificate.spiffe.name.clone();
        warnings.push(Warning::CertificateEnds { node, not_after: certificate.not_after });
    }
    if let Some(not_after) = ca_not_after
        && expires_soon(not_after)
    {
        warnings.push(Warning::CaEnds { path: files.ca_cert.clone(), not_after });
    }
    warnings
}

fn is_self_issued(der: &[u8]) -> bool {
    certificate::parse_x509(der).is_ok_and(|x509| x509.subject().as_raw() == x509.issuer().as_raw())
}

/// A warning if the group or other users have any access to the key file.
fn key_mode_warning(path: &Path) -> Option<Warning> {
    let mode = fs::metadata(path).ok()?.permissions().mode() & 0o777;
    let is_owner_only = mode & 0o077 == 0;
    if is_owner_only { None } else { Some(Warning::KeyReadable { path: path.to_owned(), mode }) }
}
