//! The files of an enrolling node: its key while it waits for the certificate, and the three identity files afterwards.
//!
//! ```text
//! 1. <ssl_key_file>.joining   the key, 0600; kept after a failure, so that a retry presents the same key
//! 2. ssl_ca_cert_file         the pinned roots, unless the file already contains them
//! 3. ssl_cert_file            the certificate; on a coordinator, after that of its CA (`ca_issuer_cert.pem`)
//! 4. <ssl_key_file>.joining → ssl_key_file, by renaming; on a coordinator, after ssl_ca_key_file. If the
//!    process ends before this last step, the next start completes it
//! ```

use super::{
    authority::{self, PendingCa},
    ca::CaError,
    certificate::{InvalidCertificate, PeerCertificate},
    csr, instant,
    key::{InvalidKey, NodeKey},
    local::IdentityFiles,
    pem::{self, FileError},
    pinned::pin_of,
    renewed,
    trust::{InvalidRoots, Trust, TrustError, Usage},
    write::{IfExists, NewFile, WriteError, rename, write_all},
};
use crate::{JoinToken, RootPin};
use p2p_types::{NodeId, SpiffeId};
use rcgen::KeyPair;
use rustls_pki_types::{CertificateDer, UnixTime};
use std::path::{Path, PathBuf};

/// Why an enrolment could not be prepared, or the response was rejected. Certificate files are unchanged.
#[derive(Debug, thiserror::Error)]
pub enum EnrolledError {
    /// Reading a file failed.
    #[error(transparent)]
    File(#[from] FileError),
    /// The key of an earlier attempt is unusable.
    #[error("the key {} of an earlier attempt is unusable ({reason}); remove the file", path.display())]
    PendingKey {
        /// The file.
        path: PathBuf,
        /// The reason.
        reason: InvalidKey,
    },
    /// Trusted certificates of another cluster already exist.
    #[error("{} (ssl_ca_cert_file) exists and holds no CA that the join token pins; move it away to join another cluster", .0.display())]
    OtherCa(PathBuf),
    /// A CA key already exists.
    #[error(
        "{} (ssl_ca_key_file) exists, and a joining coordinator creates its own CA key; move it away to join",
        .0.display()
    )]
    CaKeyExists(PathBuf),
    /// The response contains no CA.
    #[error("the coordinator's answer holds no CA certificate for this node")]
    NoCa,
    /// The CA certificate in the response is unusable.
    #[error("the CA certificate in the coordinator's answer is unusable: {0}")]
    Ca(#[from] CaError),
    /// The CA belongs to another coordinator.
    #[error("the CA certificate in the coordinator's answer does not belong to coordinator {node}")]
    OtherCoordinator {
        /// The coordinator that it should belong to.
        node: NodeId,
    },
    /// Generating the key failed.
    #[error("the key could not be generated: {0}")]
    KeyGeneration(#[from] rcgen::Error),
    /// Writing failed; files newly created by the same step were removed.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// None of the roots in the response is pinned.
    #[error("the coordinator's answer holds no CA certificate that the join token pins")]
    NoPinnedRoot,
    /// The roots are unusable.
    #[error("the coordinator's answer is unusable: {0}")]
    Roots(#[from] InvalidRoots),
    /// The certificate is unusable.
    #[error("the certificate in the coordinator's answer is unusable: {0}")]
    Certificate(#[from] InvalidCertificate),
    /// The certificate is for another key.
    #[error("the coordinator answered with a certificate for another key, not this node's")]
    OtherKey,
    /// The certificate is another node's.
    #[error("the coordinator answered with the certificate of {found}, expected {expected}")]
    OtherNode {
        /// The holder of the certificate.
        found: SpiffeId,
        /// The expected holder.
        expected: SpiffeId,
    },
    /// The certificate is no improvement on the current certificate, and expires no later.
    #[error("the new certificate expires on {}, no later than the present one; is the CA itself about to expire, or is a clock wrong?", instant::rfc3339(*.0))]
    NoImprovement(UnixTime),
    /// The certificate does not chain to a trusted root.
    #[error("the certificate in the coordinator's answer cannot be trusted: {0}")]
    Untrusted(#[from] TrustError),
}

/// A node's key while it waits for its certificate.
#[derive(Debug)]
pub struct PendingKey {
    path: PathBuf,
    key: NodeKey,
    csr: Vec<u8>,
    ca: Option<PendingCa>,
}

impl PendingKey {
    /// Loads the key of an earlier attempt or durably stores a new key, and creates the signing request for `node`.
    /// Refuses to start if there are trusted certificates of another cluster.
    ///
    /// # Errors
    ///
    /// [`EnrolledError::OtherCa`], [`EnrolledError::PendingKey`], or a failure to read or write.
    pub(crate) fn prepare(
        files: &IdentityFiles,
        node: &NodeId,
        pins: &[RootPin],
    ) -> Result<Self, EnrolledError> {
        files.check_replaceable()?;
        if files.ca_cert.exists() && !contains_pinned(&pem::read_certificates(&files.ca_cert)?, pins) {
            return Err(EnrolledError::OtherCa(files.ca_cert.clone()));
        }
        let path = pending_key_path(&files.key);
        let (key, csr) = load_or_create_key(&path, node)?;
        Ok(Self { path, key, csr, ca: None })
    }

    /// Adds the coordinator's own CA.
    pub(crate) fn with_ca(self, ca: PendingCa) -> Self {
        Self { ca: Some(ca), ..self }
    }

    /// The certificate signing request for the coordinator's own CA, DER; empty for a worker.
    pub(crate) fn ca_csr(&self) -> &[u8] {
        self.ca.as_ref().map_or(&[], PendingCa::csr)
    }

    /// The certificate signing request for the node's key, DER.
    pub(crate) fn csr(&self) -> &[u8] {
        &self.csr
    }

    /// Checks the coordinator's response and writes the node's files, in the order shown at the top of this file.
    ///
    /// # Errors
    ///
    /// If the response is invalid or writing fails. If the certificate was written but its key was not, the next start
    /// completes the step.
    pub(crate) fn install(
        self,
        files: &IdentityFiles,
        token: &JoinToken,
        node: &NodeId,
        response: &Enrolled,
        now: UnixTime,
    ) -> Result<(), EnrolledError> {
        // 1. Only the roots that the join token pins are trusted.
        let pinned = |der: &&Vec<u8>| pin_of(der).is_some_and(|pin| token.pins.contains(&pin));
        let roots: Vec<CertificateDer<'static>> =
            response.roots.iter().filter(pinned).map(|der| CertificateDer::from(der.clone())).collect();
        if roots.is_empty() {
            return Err(EnrolledError::NoPinnedRoot);
        }
        // 2. The certificate must be for this node's key and id, and must verify against those roots.
        let leaf = response.chain.first().ok_or(TrustError::NoCertificate)?;
        let certificate = PeerCertificate::parse(leaf)?;
        if !self.key.belongs_to(&certificate.public_key) {
            return Err(EnrolledError::OtherKey);
        }
        let expected = SpiffeId::new(token.cluster.clone(), token.role, node.clone());
        if certificate.spiffe != expected {
            return Err(EnrolledError::OtherNode { found: certificate.spiffe, expected });
        }
        let roots_pem: String = roots.iter().map(|root| pem::to_text(root)).collect();
        let trust = Trust::new(token.cluster.clone(), roots)?;
        for usage in [Usage::Client, Usage::Server] {
            trust.verify(&response.chain, usage, now)?;
        }
        let own_ca_pem = match &self.ca {
            Some(ca) => Some(ca.check(&response.ca_chain, node, &trust, now)?),
            None => None,
        };
        // 3. Write the certificates, then move the keys into place.
        let chain_pem: String = response.chain.iter().map(|der| pem::to_text(der)).collect();
        let mut new_files = Vec::new();
        if !files.ca_cert.exists() {
            new_files.push(NewFile::certificate(files.ca_cert.clone(), roots_pem, IfExists::Fail));
        }
        // A leftover of an earlier attempt is useless, since its key is not in place yet; so it may be replaced.
        if let Some(pem) = own_ca_pem {
            new_files.push(NewFile::certificate(files.issuer_cert(), pem, IfExists::Replace));
        }
        new_files.push(NewFile::certificate(files.cert.clone(), chain_pem, IfExists::Fail));
        write_all(new_files)?;
        if let Some(ca) = &self.ca {
            rename(ca.path(), &files.ca_key)?;
        }
        Ok(rename(&self.path, &files.key)?)
    }
}

/// A coordinator's response to an enrolment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Enrolled {
    /// DER, the node's certificate first.
    pub chain: Vec<Vec<u8>>,
    /// DER, the cluster's roots.
    pub roots: Vec<Vec<u8>>,
    /// DER, the certificate of the coordinator's own CA first; empty for a worker.
    pub ca_chain: Vec<Vec<u8>>,
}

/// The key in `path`, created if missing, and the signing request of `node` for it.
pub(super) fn load_or_create_key(path: &Path, node: &NodeId) -> Result<(NodeKey, Vec<u8>), EnrolledError> {
    let pem = if path.exists() {
        String::from_utf8_lossy(&pem::read(path)?).into_owned()
    } else {
        let pem = crate::key::generate()?.serialize_pem();
        write_all(vec![NewFile::key(path.to_owned(), pem.clone(), IfExists::Fail)])?;
        pem
    };
    let unusable = |reason| EnrolledError::PendingKey { path: path.to_owned(), reason };
    let key = NodeKey::from_pem(pem.as_bytes()).map_err(unusable)?;
    let pair = KeyPair::from_pem(&pem).map_err(|_| unusable(InvalidKey::Kind))?;
    Ok((key, csr::request(node, &pair)?))
}

/// Completes an enrolment or renewal that was interrupted before its last step, when the certificate is in place but
/// the key still has its temporary name. Returns whether anything was completed.
///
/// # Errors
///
/// If the files cannot be read or renamed.
pub fn complete(files: &IdentityFiles) -> Result<bool, EnrolledError> {
    let completed_ca = authority::complete(files)?;
    let path = pending_key_path(&files.key);
    // One file may hold both certificate and key, so the file's existence does not prove that the key is there.
    let has_key = !pem::sections(&files.key, "PRIVATE KEY").is_empty();
    if !files.cert.exists() || !path.exists() || has_key {
        return Ok(renewed::complete(files)? || completed_ca);
    }
    let chain = pem::read_certificates(&files.cert)?;
    let key = NodeKey::from_pem(&pem::read(&path)?)
        .map_err(|reason| EnrolledError::PendingKey { path: path.clone(), reason })?;
    if !key.belongs_to(&PeerCertificate::parse(&chain[0])?.public_key) {
        return Ok(completed_ca);
    }
    rename(&path, &files.key)?;
    Ok(true)
}

/// Whether an enrolment or renewal is unfinished, with a key that still has its temporary name.
pub(super) fn is_unfinished(files: &IdentityFiles) -> bool {
    pending_key_path(&files.key).exists() || renewed::is_unfinished(files)
}

/// The temporary path of the node's key during a join.
fn pending_key_path(key: &Path) -> PathBuf {
    let mut name = key.as_os_str().to_owned();
    name.push(".joining");
    PathBuf::from(name)
}

fn contains_pinned(roots: &[CertificateDer<'_>], pins: &[RootPin]) -> bool {
    roots.iter().any(|root| pin_of(root).is_some_and(|pin| pins.contains(&pin)))
}
