//! The contents of a CA backup: key, certificate and the cluster's roots. `p2pctl ca backup` encrypts it with a
//! passphrase; this module neither encrypts nor prompts, so the daemon needs no second cryptography library.
//!
//! A marker file beside the CA's key records which key was backed up and when, so that `doctor` can warn about a
//! missing backup. It contains nothing secret.

use super::{
    authority::issuer_cert_path,
    ca::{Ca, CaError},
    instant,
    pem::{self, FileError},
    pinned::pin_of,
    write::{IfExists, NewFile, WriteError, write_all},
};
use aws_lc_rs::digest::{SHA256, digest};
use rcgen::{KeyPair, PublicKeyData as _};
use rustls_pki_types::{CertificateDer, UnixTime};
use serde::{Deserialize, Serialize};
use std::{
    fmt, io,
    path::{Path, PathBuf},
};

/// The format version that this release writes.
const VERSION: u32 = 1;
/// The value of `format` in every backup.
const FORMAT: &str = "p2p-core CA backup";

/// Why a backup or restore failed. Except for [`BackupError::Write`], no file was changed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// Reading failed.
    #[error(transparent)]
    File(#[from] FileError),
    /// The CA is unusable.
    #[error(transparent)]
    Ca(#[from] CaError),
    /// The file was decrypted but contains something else.
    #[error("it opens, but it holds no backup of a CA")]
    NotABackup,
    /// Made by a newer release.
    #[error("the backup is of version {0}, and this release reads up to {VERSION}; use a newer p2pctl")]
    Newer(u32),
    /// There already is a CA, or another file in the way.
    #[error("{} exists; a CA is never overwritten: move it away if this backup is to take its place", .0.display())]
    Exists(PathBuf),
    /// Writing failed; files newly created by the call were removed.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// The marker of a CA's last backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastBackup {
    /// SHA-256 of the CA's public key, hexadecimal; backups of other keys are ignored.
    pub ca_pin: String,
    /// When the backup was made, in Unix seconds.
    pub made_at: u64,
}

/// The contents of a backup, including the CA's private key, which `Debug` does not show.
#[derive(Serialize, Deserialize)]
pub struct BackupContents {
    format: String,
    version: u32,
    made_at: String,
    made_at_unix: u64,
    /// The CA's certificate; for a coordinator's own CA, followed by those above it, without the root.
    ca_cert: String,
    ca_key: String,
    /// The certificates in `ssl_ca_cert_file`.
    roots: String,
    /// Whether the CA is a coordinator's own, below a root.
    below_a_root: bool,
}

/// The fields that identify format and version, read before the rest.
#[derive(Deserialize)]
struct BackupHeader {
    format: String,
    version: u32,
}

impl BackupContents {
    /// Reads the CA from `ssl_ca_cert_file` and `ssl_ca_key_file`, and checks that both belong together.
    ///
    /// # Errors
    ///
    /// If the CA cannot be read.
    pub fn of(cert: &Path, key: &Path, now: UnixTime) -> Result<Self, BackupError> {
        let ca = Ca::load(cert, key)?;
        let chain: String = ca.chain().iter().map(|der| pem::to_text(der)).collect();
        Ok(Self {
            format: FORMAT.to_owned(),
            version: VERSION,
            made_at: instant::rfc3339(now),
            made_at_unix: now.as_secs(),
            below_a_root: !chain.is_empty(),
            ca_cert: if chain.is_empty() { ca.cert_pem().to_owned() } else { chain },
            ca_key: ca.key_pem(),
            roots: pem::read_certificates(cert)?.iter().map(|der| pem::to_text(der)).collect(),
        })
    }

    /// The unencrypted contents as stored in the backup.
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec_pretty(self).expect("plain fields serialize")
    }

    /// Parses the output of [`Self::to_bytes`].
    ///
    /// # Errors
    ///
    /// [`BackupError::NotABackup`] or [`BackupError::Newer`].
    pub fn parse(bytes: &[u8]) -> Result<Self, BackupError> {
        let header: BackupHeader = serde_json::from_slice(bytes).map_err(|_| BackupError::NotABackup)?;
        if header.format != FORMAT {
            return Err(BackupError::NotABackup);
        }
        if header.version > VERSION {
            return Err(BackupError::Newer(header.version));
        }
        serde_json::from_slice(bytes).map_err(|_| BackupError::NotABackup)
    }

    /// The CA in the backup, after checking that its key and certificate belong together.
    ///
    /// # Errors
    ///
    /// [`BackupError::Ca`] when they do not.
    pub fn ca(&self) -> Result<Ca, BackupError> {
        if self.below_a_root {
            Ok(Ca::from_issuer_pem(&self.ca_cert, &self.ca_key)?)
        } else {
            Ok(Ca::from_pem(&self.ca_cert, &self.ca_key)?)
        }
    }

    /// When the backup was made, RFC 3339.
    pub fn made_at(&self) -> &str {
        &self.made_at
    }

    /// Writes the encrypted backup to the new file `out` (mode 0600), and the marker beside the CA's key.
    ///
    /// # Errors
    ///
    /// [`BackupError::Exists`], or a failure to write.
    pub fn save(&self, encrypted: String, out: &Path, ca_key: &Path) -> Result<(), BackupError> {
        if out.symlink_metadata().is_ok() {
            return Err(BackupError::Exists(out.to_owned()));
        }
        let marker = self.marker(&self.ca()?, ca_key);
        write_all(vec![NewFile::key(out.to_owned(), encrypted, IfExists::Fail), marker])?;
        Ok(())
    }

    /// Restores the CA to `ssl_ca_cert_file` and `ssl_ca_key_file`; keys get mode 0600. An existing file of trusted
    /// certificates stays if it contains the backup's roots. Returns the files written, key first.
    ///
    /// # Errors
    ///
    /// [`BackupError::Exists`] if there already is a CA, or a problem with the contents.
    pub fn restore(self, cert: &Path, key: &Path) -> Result<Vec<PathBuf>, BackupError> {
        check_free(key)?;
        let ca = self.ca()?;
        let roots = pem::certificates(self.roots.as_bytes()).map_err(CaError::from)?;
        let marker = self.marker(&ca, key);
        let mut files = vec![NewFile::key(key.to_owned(), ca.key_pem(), IfExists::Fail)];
        if self.below_a_root {
            files.push(NewFile::certificate(issuer_cert_path(key), self.ca_cert, IfExists::Fail));
        }
        if !cert.exists() {
            files.push(NewFile::certificate(cert.to_owned(), self.roots, IfExists::Fail));
        } else if !contains_all(&pem::read_certificates(cert)?, &roots) {
            return Err(BackupError::Exists(cert.to_owned()));
        }
        files.push(marker);
        let mut written = write_all(files)?;
        // The marker came last, and is not reported as a restored file.
        written.pop();
        Ok(written)
    }

    /// The marker file that records this backup of `ca`.
    fn marker(&self, ca: &Ca, ca_key: &Path) -> NewFile {
        let last = LastBackup { ca_pin: pin(ca), made_at: self.made_at_unix };
        let text = serde_json::to_string_pretty(&last).expect("two plain fields serialize");
        NewFile::certificate(marker_path(ca_key), text + "\n", IfExists::Replace)
    }
}

impl fmt::Debug for BackupContents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Contents").field("made_at", &self.made_at).finish_non_exhaustive()
    }
}

/// Fails if `ca_key` or the certificate beside it exists. For checking before asking for a passphrase.
///
/// # Errors
///
/// [`BackupError::Exists`].
pub fn check_free(ca_key: &Path) -> Result<(), BackupError> {
    let issuer = issuer_cert_path(ca_key);
    match [ca_key, &issuer].into_iter().find(|path| path.symlink_metadata().is_ok()) {
        Some(taken) => Err(BackupError::Exists(taken.to_owned())),
        None => Ok(()),
    }
}

fn contains_all(existing: &[CertificateDer<'_>], roots: &[CertificateDer<'_>]) -> bool {
    roots.iter().all(|root| existing.contains(root))
}

/// The last backup of the CA with this key, according to the marker beside it; `None` if there was no backup, or if the CA
/// was replaced since.
///
/// # Errors
///
/// If the key or the marker cannot be read.
pub fn last(ca_key: &Path) -> Result<Option<LastBackup>, BackupError> {
    let path = marker_path(ca_key);
    let text = match pem::read(&path) {
        Ok(text) => text,
        Err(FileError::Read { source, .. }) if source.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let key = String::from_utf8_lossy(&pem::read(ca_key)?).into_owned();
    let key = KeyPair::from_pem(&key).map_err(|_| CaError::Key)?;
    let current_pin = hex(digest(&SHA256, &key.subject_public_key_info()).as_ref());
    // An unreadable marker is treated as no backup.
    let last: Option<LastBackup> = serde_json::from_slice(&text).ok();
    Ok(last.filter(|last| last.ca_pin == current_pin))
}

/// The file whose presence means that the CA with this key is a throw-away, and needs no backup. `p2pctl dev` creates it.
pub fn disposable_mark(ca_key: &Path) -> PathBuf {
    beside_key(ca_key, "disposable")
}

fn marker_path(ca_key: &Path) -> PathBuf {
    beside_key(ca_key, "backup.json")
}

/// `ca_SUFFIX` beside `ca_key.pem`.
fn beside_key(ca_key: &Path, suffix: &str) -> PathBuf {
    let stem = ca_key.file_stem().map(|stem| stem.to_string_lossy().into_owned()).unwrap_or_default();
    ca_key.with_file_name(format!("{}_{suffix}", stem.strip_suffix("_key").unwrap_or(&stem)))
}

/// SHA-256 of a CA's public key, hexadecimal.
pub fn pin(ca: &Ca) -> String {
    let der = pem::certificates(ca.cert_pem().as_bytes()).ok().map(|mut all| all.swap_remove(0));
    let pin = der.and_then(|der| pin_of(&der)).unwrap_or_default();
    hex(&pin)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests;
