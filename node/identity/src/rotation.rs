//! The files of a CA rotation, on the coordinator that holds the root's key. Each step can be repeated.
//!
//! ```text
//! <ssl_ca_key_file>.next              the key of the new root, until that root issues
//! <ssl_ca_key_file>                   the key of the issuing root
//! <ssl_ca_key_file>.retired-<serial>  the previous key, kept to sign the bundle that drops its root
//! ```

use super::{
    bundle::{Bundle, BundleError, RootKey, needs_reissue},
    ca::{Ca, CaError, LeafRequest, San, Validity},
    certificate::PeerCertificate,
    error::IdentityError,
    inspect::inspect,
    key::NodeKey,
    local::{IdentityFiles, NodeIdentity},
    pem,
    write::{IfExists, NewFile, WriteError, rename, write_all},
};
use p2p_types::ClusterId;
use rustls_pki_types::UnixTime;
use std::{
    io,
    path::{Path, PathBuf},
};

/// Validity of a new root, in days.
const ROOT_DAYS: u32 = 10 * 365;

/// Why a step failed. It can be repeated.
#[derive(Debug, thiserror::Error)]
pub enum RotationStepError {
    /// The CA is unusable.
    #[error(transparent)]
    Ca(#[from] CaError),
    /// The trust bundle was rejected.
    #[error(transparent)]
    Bundle(#[from] BundleError),
    /// Writing failed.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The root's key is at none of its possible paths.
    #[error("the root's key is neither at {} nor beside it; put it back", .0.display())]
    NoKey(PathBuf),
    /// Our own certificate cannot be read.
    #[error("this coordinator's own certificate cannot be read: {0}")]
    Own(#[from] super::VerifyError),
    /// Our certificate and key are being replaced. Reissuing now could leave a certificate that does not match the key.
    #[error(
        "{} and {} are not the certificate and key that this coordinator is using; try again once the node has loaded them, or the old ones are back",
        cert.display(), key.display()
    )]
    OtherPair {
        /// The certificate's file.
        cert: PathBuf,
        /// The key's file.
        key: PathBuf,
    },
    /// The reissued certificate was written, but does not match the other files.
    #[error("this coordinator's new certificate is written, but cannot be used: {0}")]
    Reload(#[source] Box<IdentityError>),
}

/// Creates the next root; its key is durable when this returns. Leftovers of an earlier attempt are replaced, since
/// nothing refers to them yet.
///
/// # Errors
///
/// If the current root cannot be rotated (its key is not here, or not ECDSA P-256), or writing fails.
pub fn stage(files: &IdentityFiles, cluster: &ClusterId, now: UnixTime) -> Result<Staged, RotationStepError> {
    files.check_replaceable()?;
    let current = Ca::load(&files.ca_cert, &files.ca_key)?;
    if let Some(node) = current.coordinator() {
        return Err(CaError::NotARoot(node.clone()).into());
    }
    // Only checks that the current root can sign the next bundle.
    RootKey::of(&current)?;
    let new = Ca::generate(cluster, Validity::days(now, ROOT_DAYS)?)?;
    write_all(vec![NewFile::key(with_suffix(&files.ca_key, "next"), new.key_pem(), IfExists::Replace)])?;
    Ok(Staged { old: current.cert_pem().to_owned(), new: new.cert_pem().to_owned() })
}

/// The current root and the next root, PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Staged {
    /// The current root.
    pub old: String,
    /// The next root.
    pub new: String,
}

/// The root `cert_pem` with its key, whichever stage of the rotation the key is in.
///
/// # Errors
///
/// [`RotationStepError::NoKey`].
pub fn root(files: &IdentityFiles, cert_pem: &str, serial: u64) -> Result<Ca, RotationStepError> {
    let key_paths =
        [files.ca_key.clone(), with_suffix(&files.ca_key, "next"), retired_key_path(&files.ca_key, serial)];
    for path in &key_paths {
        if let Ok(key) = pem::read(path)
            && let Ok(ca) = Ca::from_pem(cert_pem, &String::from_utf8_lossy(&key))
        {
            return Ok(ca);
        }
    }
    Err(RotationStepError::NoKey(files.ca_key.clone()))
}

/// Makes the new root the issuing root: its key replaces the old key, which is retained under another name.
///
/// # Errors
///
/// If the files cannot be linked or renamed.
pub fn switch(files: &IdentityFiles, serial: u64) -> Result<(), RotationStepError> {
    let next = with_suffix(&files.ca_key, "next");
    if !next.exists() {
        return Ok(());
    }
    let retired_key = retired_key_path(&files.ca_key, serial);
    match p2p_persist::owner::hard_link(&files.ca_key, &retired_key) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Err(source) => return Err(WriteError { path: retired_key, source }.into()),
    }
    Ok(rename(&next, &files.ca_key)?)
}

/// Reissues this coordinator's own certificate with the same key, names and lifetime, unless it already leads to the
/// issuing root. Call it in [`IdentityStore::rewrite`], so that no renewal replaces the key at the same time.
///
/// [`IdentityStore::rewrite`]: super::IdentityStore::rewrite
///
/// # Errors
///
/// If the CA cannot issue certificates, or writing fails.
pub fn reissue_own(
    files: &IdentityFiles,
    identity: &NodeIdentity,
    bundle: &Bundle,
    now: UnixTime,
) -> Result<(), RotationStepError> {
    if !needs_reissue(identity, bundle, now) {
        return Ok(());
    }
    let ca = Ca::load(&files.ca_cert, &files.ca_key)?;
    let own = identity.certificate();
    if !is_on_disk(files, &own.public_key) {
        return Err(RotationStepError::OtherPair { cert: files.cert.clone(), key: files.key.clone() });
    }
    let leaf = identity.chain_der().first().map(|der| pem::to_text(der)).unwrap_or_default();
    let info = inspect(leaf.as_bytes(), now)?.swap_remove(0);
    let names = info.dns_names.into_iter().map(San::Dns);
    let request = LeafRequest {
        spiffe: own.spiffe.clone(),
        sans: names.chain(info.ip_addresses.into_iter().map(San::Ip)).collect(),
        grant: own.grant.clone(),
        vouchers: Vec::new(),
        validity: Validity::lasting(now, super::schedule::lifetime(own)),
    };
    let certificate = ca.certify(&request, &own.public_key)?;
    let text: String = std::iter::once(&certificate).chain(ca.chain()).map(|der| pem::to_text(der)).collect();
    write_all(vec![NewFile::certificate(files.cert.clone(), text, IfExists::Replace)])?;
    Ok(())
}

/// Whether the certificate and key on disk both belong to this public key.
fn is_on_disk(files: &IdentityFiles, public_key: &[u8]) -> bool {
    let key = pem::read(&files.key).ok().and_then(|text| NodeKey::from_pem(&text).ok());
    let chain = pem::read_certificates(&files.cert).ok();
    let certificate = chain.and_then(|chain| PeerCertificate::parse(chain.first()?).ok());
    key.is_some_and(|key| key.belongs_to(public_key))
        && certificate.is_some_and(|certificate| certificate.public_key == public_key)
}

fn with_suffix(ca_key: &Path, suffix: &str) -> PathBuf {
    let mut name = ca_key.as_os_str().to_owned();
    name.push(".");
    name.push(suffix);
    PathBuf::from(name)
}

fn retired_key_path(ca_key: &Path, serial: u64) -> PathBuf {
    with_suffix(ca_key, &format!("retired-{serial}"))
}
