//! Installing a renewed certificate. Each renewal uses a new key; the two files are replaced in such a way that a start
//! at any moment finds a matching pair.
//!
//! ```text
//! 1. <ssl_key_file>.renewing  the new key, 0600; kept after a failure, so that a retry presents the same key
//! 2. ssl_cert_file            the new certificate, replaced by renaming
//! 3. <ssl_key_file>.renewing → ssl_key_file, by renaming; repeated at the next start if the process ends
//!    before it
//! ```

use super::{
    bundle::{Bundle, leads_to},
    certificate::PeerCertificate,
    enrolled::{Enrolled, EnrolledError, load_or_create_key},
    key::NodeKey,
    local::{IdentityFiles, NodeIdentity, end_of},
    pem, retained,
    schedule::renewal_time,
    trust::{TrustError, Usage},
    write::{IfExists, NewFile, rename, write_all},
};
use p2p_types::NodeId;
use rustls_pki_types::UnixTime;
use std::{
    cmp::Ordering,
    path::{Path, PathBuf},
};

/// The prefix of the message with which the old key proves a recovery; cluster id and signing request follow. Its zero
/// byte keeps any other signature of the same key from passing for such a proof.
const RECOVERY_CONTEXT: &[u8] = b"p2p.v1.Recover\0";

/// The message that proves a recovery, to be signed with the key of the expired certificate.
pub fn recovery_message(cluster: &p2p_types::ClusterId, csr: &[u8]) -> Vec<u8> {
    [RECOVERY_CONTEXT, cluster.as_str().as_bytes(), b"\0", csr].concat()
}

/// The key of a renewal while it waits for its certificate.
#[derive(Debug)]
pub struct RenewalKey {
    path: PathBuf,
    key: NodeKey,
    csr: Vec<u8>,
}

impl RenewalKey {
    /// Loads the key of an earlier attempt or durably stores a new key, and creates the signing request for `node`.
    ///
    /// # Errors
    ///
    /// If the key cannot be read, generated or written.
    pub fn prepare(files: &IdentityFiles, node: &NodeId) -> Result<Self, EnrolledError> {
        files.check_replaceable()?;
        let path = renewing_key_path(&files.key);
        let (key, csr) = match load_or_create_key(&path, node) {
            // A damaged key is simply replaced.
            Err(EnrolledError::PendingKey { .. }) => {
                let pem = crate::key::generate()?.serialize_pem();
                write_all(vec![NewFile::key(path.clone(), pem, IfExists::Replace)])?;
                load_or_create_key(&path, node)?
            }
            result => result?,
        };
        Ok(Self { path, key, csr })
    }

    /// The certificate signing request for the key, DER.
    pub fn csr(&self) -> &[u8] {
        &self.csr
    }

    /// Checks a coordinator's response to the holder of `current` and replaces certificate and key. The roots in the response are
    /// ignored: a renewal does not change which CAs the node trusts. With a trust `bundle`, the certificate must lead to that
    /// bundle's issuing root, which is its first. Otherwise it must improve on the current certificate.
    ///
    /// # Errors
    ///
    /// If the response is invalid, in which case no file has changed, or if writing fails.
    pub fn install(
        self,
        files: &IdentityFiles,
        current: &NodeIdentity,
        response: &Enrolled,
        bundle: Option<&Bundle>,
        now: UnixTime,
    ) -> Result<(), EnrolledError> {
        let leaf = response.chain.first().ok_or(TrustError::NoCertificate)?;
        let certificate = PeerCertificate::parse(leaf)?;
        if !self.key.belongs_to(&certificate.public_key) {
            return Err(EnrolledError::OtherKey);
        }
        if certificate.spiffe != *current.spiffe() {
            let expected = current.spiffe().clone();
            return Err(EnrolledError::OtherNode { found: certificate.spiffe, expected });
        }
        for usage in [Usage::Client, Usage::Server] {
            current.trust().verify(&response.chain, usage, now)?;
        }
        let is_accepted = match bundle {
            // Any certificate that is valid now improves on a certificate that is not valid yet.
            None if now < current.certificate().not_before => true,
            None => is_improvement(&response.chain, &certificate, current.not_after(), now),
            Some(bundle) => leads_to(&response.chain, bundle.cluster_id(), &bundle.roots()[0], now),
        };
        if !is_accepted {
            return Err(EnrolledError::NoImprovement(certificate.not_after));
        }
        let chain_pem: String = response.chain.iter().map(|der| pem::to_text(der)).collect();
        // A worker keeps a current certificate that is not valid yet, with its key: if the clocks are behind, it will need that
        // certificate to recover once they are corrected. Kept certificates whose validity has started are discarded below.
        retained::retain(files, current, now)?;
        write_all(vec![NewFile::certificate(files.cert.clone(), chain_pem, IfExists::Replace)])?;
        rename(&self.path, &files.key)?;
        retained::discard_older(files, now);
        Ok(())
    }
}

/// Whether the renewed certificate `new`, the first of `chain`, improves on the current certificate, which expires at
/// `current_expiry`. `new` may expire earlier, because certificates created by hand often live longer than certificates that
/// coordinators issue. But it must not expire earlier because the CA itself expires, nor be due for renewal already.
fn is_improvement(chain: &[Vec<u8>], new: &PeerCertificate, current_expiry: UnixTime, now: UnixTime) -> bool {
    let ends_with_its_ca =
        || chain.get(1).and_then(|ca| end_of(ca)).is_some_and(|ca_end| new.not_after >= ca_end);
    match new.not_after.cmp(&current_expiry) {
        Ordering::Greater => true,
        // Both are limited by the expiry of the root.
        Ordering::Equal => false,
        Ordering::Less => !ends_with_its_ca() && renewal_time(new, &chain[0]) > now,
    }
}

/// Completes a renewal that was interrupted before its last step. Returns whether there was such a renewal.
pub(super) fn complete(files: &IdentityFiles) -> Result<bool, EnrolledError> {
    let path = renewing_key_path(&files.key);
    if !files.cert.exists() || !path.exists() {
        return Ok(false);
    }
    let chain = pem::read_certificates(&files.cert)?;
    let Ok(key) = NodeKey::from_pem(&pem::read(&path)?) else { return Ok(false) };
    if !key.belongs_to(&PeerCertificate::parse(&chain[0])?.public_key) {
        return Ok(false);
    }
    rename(&path, &files.key)?;
    Ok(true)
}

/// Whether a renewal is unfinished.
pub(super) fn is_unfinished(files: &IdentityFiles) -> bool {
    renewing_key_path(&files.key).exists()
}

fn renewing_key_path(key: &Path) -> PathBuf {
    let mut name = key.as_os_str().to_owned();
    name.push(".renewing");
    PathBuf::from(name)
}
