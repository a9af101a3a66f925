//! Certificates that a worker has replaced because they were not valid yet, each with its key.
//!
//! Either such a certificate was issued under a clock that was ahead, or the clocks are behind now, and the worker cannot know
//! which. In the second case, the replacement has long expired once the clocks are corrected, so the worker recovers with the
//! retained certificate.

use super::{
    certificate::PeerCertificate,
    key::NodeKey,
    local::{ExpectedIdentity, IdentityFiles, NodeIdentity},
    pem,
    write::{IfExists, NewFile, WriteError, write_all},
};
use p2p_types::Role;
use rustls_pki_types::UnixTime;
use std::path::PathBuf;

/// The maximum number of retained certificates. A host may start several times with a wrong clock.
const RETAINED_MAX: usize = 4;

/// `<ssl_key_file>.kept-1` and so on.
fn slot_paths(files: &IdentityFiles) -> impl Iterator<Item = PathBuf> {
    (1..=RETAINED_MAX).map(|number| files.key.with_added_extension(format!("kept-{number}")))
}

/// The files that exist, with their certificates.
fn retained_certificates(files: &IdentityFiles) -> impl Iterator<Item = (PathBuf, PeerCertificate)> {
    slot_paths(files).filter_map(|path| {
        let certificate = PeerCertificate::parse(&pem::read_certificates(&path).ok()?[0]).ok()?;
        Some((path, certificate))
    })
}

/// Retains `current`, which is about to be replaced, if it is not valid yet. A coordinator issues its own certificates, so it
/// retains nothing.
pub(super) fn retain(files: &IdentityFiles, current: &NodeIdentity, now: UnixTime) -> Result<(), WriteError> {
    let certificate = current.certificate();
    if current.spiffe().role != Role::Worker
        || now >= certificate.not_before
        || retained_certificates(files).any(|(_, retained)| retained == *certificate)
    {
        return Ok(());
    }
    let key = pem::sections(&files.key, "PRIVATE KEY");
    let is_its_key =
        NodeKey::from_pem(key.as_bytes()).is_ok_and(|parsed| parsed.belongs_to(&certificate.public_key));
    // A certificate proves nothing without its key.
    if !is_its_key {
        return Ok(());
    }
    // If all slots are taken, the certificates in them stay, and the current certificate is not retained.
    let Some(path) = slot_paths(files).find(|path| !path.exists()) else { return Ok(()) };
    let chain: String = current.chain_der().iter().map(|der| pem::to_text(der)).collect();
    write_all(vec![NewFile::key(path, key + &chain, IfExists::Replace)])?;
    Ok(())
}

/// Removes the retained certificates whose validity has started, since the certificate that was just installed is newer.
pub(super) fn discard_older(files: &IdentityFiles, now: UnixTime) {
    for (path, _) in retained_certificates(files).filter(|(_, retained)| retained.not_before <= now) {
        if let Err(error) = p2p_persist::owner::remove_file(&path) {
            p2p_types::warn!(%error, path = %path.display(), "replaced key left behind");
        }
    }
}

/// The newest retained identity whose validity has started, and started later than the validity of `current`. Blocks on the disk.
pub fn newer_than(files: &IdentityFiles, current: &NodeIdentity, now: UnixTime) -> Option<NodeIdentity> {
    let expected = ExpectedIdentity {
        node_id: current.spiffe().name.clone(),
        cluster_id: Some(current.cluster_id().clone()),
        coordinator: false,
        may_be_standalone: false,
    };
    let load = |(path, retained): (PathBuf, PeerCertificate)| {
        let files = IdentityFiles { cert: path.clone(), key: path, ..files.clone() };
        // Checked as of its last valid moment: a certificate that has expired since can still be the proof for a recovery.
        NodeIdentity::load(&files, &expected, retained.not_after).ok()
    };
    retained_certificates(files)
        .filter(|(_, retained)| {
            current.certificate().not_before < retained.not_before && retained.not_before <= now
        })
        .filter_map(load)
        .max_by_key(|retained| retained.certificate().not_before)
}
