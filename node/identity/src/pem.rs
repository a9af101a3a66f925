//! PEM files (RFC 7468), read with size limits and errors that name the file.

use base64::Engine as _;
use p2p_types::text;
use rustls_pki_types::{CertificateDer, pem::PemObject};
use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
};

/// The largest certificate or key file that is read, in bytes.
pub const MAX_FILE_LEN: u64 = 1024 * 1024;

/// The maximum number of certificates in one file.
pub(crate) const MAX_CERTIFICATES: usize = 64;

/// Base64 characters per line (RFC 7468 § 2).
const LINE_LEN: usize = 64;

/// Why a certificate or key file could not be used.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// Opening or reading failed.
    #[error("cannot read {}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// Longer than [`MAX_FILE_LEN`].
    #[error("{} is longer than {MAX_FILE_LEN} bytes", .0.display())]
    TooLong(PathBuf),
    /// Not PEM, no certificate in it, or more than `MAX_CERTIFICATES`.
    #[error("{}: {reason}", path.display())]
    Certificates {
        /// The file.
        path: PathBuf,
        /// The reason.
        reason: NotCertificates,
    },
}

/// Why a PEM text is not a list of certificates.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotCertificates {
    /// Not PEM.
    #[error("it is not valid PEM")]
    Encoding,
    /// No certificate.
    #[error("it holds no PEM certificate")]
    None,
    /// Too many.
    #[error("it holds more than {MAX_CERTIFICATES} certificates")]
    TooMany,
}

/// Reads a file of at most [`MAX_FILE_LEN`] bytes. Text that Windows has saved as UTF-16, or with a byte order mark, is returned
/// as plain UTF-8.
pub fn read(path: &Path) -> Result<Vec<u8>, FileError> {
    let failed = |source| FileError::Read { path: path.to_owned(), source };
    let mut bytes = Vec::new();
    File::open(path).and_then(|file| file.take(MAX_FILE_LEN + 1).read_to_end(&mut bytes)).map_err(failed)?;
    if bytes.len() as u64 > MAX_FILE_LEN {
        return Err(FileError::TooLong(path.to_owned()));
    }
    Ok(text::decode(&bytes))
}

/// All certificates of a PEM text, in order; at least one.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, NotCertificates> {
    let mut certificates = Vec::new();
    for certificate in CertificateDer::pem_slice_iter(&text::decode(pem)) {
        if certificates.len() == MAX_CERTIFICATES {
            return Err(NotCertificates::TooMany);
        }
        certificates.push(certificate.map_err(|_| NotCertificates::Encoding)?);
    }
    if certificates.is_empty() { Err(NotCertificates::None) } else { Ok(certificates) }
}

/// One certificate as PEM text (RFC 7468 § 5).
pub fn to_text(der: &[u8]) -> String {
    let encoded = base64::engine::general_purpose::STANDARD.encode(der);
    let mut text = "-----BEGIN CERTIFICATE-----\n".to_owned();
    for line in encoded.as_bytes().chunks(LINE_LEN) {
        text.extend(line.iter().copied().map(char::from));
        text.push('\n');
    }
    text + "-----END CERTIFICATE-----\n"
}

/// The sections of a file whose label ends with `label`, as they are written; empty if the file cannot be read.
pub(super) fn sections(path: &Path, label: &str) -> String {
    let bytes = read(path).unwrap_or_default();
    let label_suffix = format!("{label}-----");
    let mut sections = String::new();
    let mut is_in_section = false;
    for line in String::from_utf8_lossy(&bytes).lines().map(str::trim) {
        if line.starts_with("-----BEGIN ") && line.ends_with(&label_suffix) {
            is_in_section = true;
        }
        if is_in_section {
            sections.push_str(line);
            sections.push('\n');
        }
        if line.starts_with("-----END ") {
            is_in_section = false;
        }
    }
    sections
}

/// [`certificates`] of a file.
pub(super) fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    certificates(&read(path)?).map_err(|reason| FileError::Certificates { path: path.to_owned(), reason })
}
