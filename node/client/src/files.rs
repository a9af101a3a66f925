//! Credentials in files that are replaced while a program runs.

use crate::{ConnectOptions, Identity, Token, tls::client_config};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};
use tokio::time::Instant;

/// The size of the largest file that is read.
const MAX_FILE_BYTES: u64 = 1024 * 1024;
/// How long unchanged metadata is trusted. A copied file may keep the old metadata, and a read may fail temporarily.
const REREAD_INTERVAL: Duration = Duration::from_secs(1);
/// The length of a token's signature: 64 bytes in base64url.
const SIGNATURE_LEN: usize = 86;

/// The files that [`Channel::follow`](crate::Channel::follow) takes new credentials from.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct CredentialFiles {
    /// The CA certificates to trust, as PEM.
    pub ca: Option<PathBuf>,
    /// The caller's certificate chain, as PEM. It needs `key`.
    pub cert: Option<PathBuf>,
    /// The private key of `cert`, as PEM.
    pub key: Option<PathBuf>,
    /// An access token.
    pub token: Option<PathBuf>,
}

/// The size and modification time of a file, if it exists.
type FileVersion = Option<(u64, SystemTime)>;

/// Notices changes of the files.
#[derive(Clone, Debug)]
pub(crate) struct Follower {
    files: CredentialFiles,
    last_read: Option<LastRead>,
}

#[derive(Clone, Debug)]
struct LastRead {
    versions: [FileVersion; 4],
    at: Instant,
}

impl Follower {
    pub(crate) fn new(files: CredentialFiles) -> Self {
        Self { files, last_read: None }
    }

    /// `current` with whatever is new and usable in the files; `None` if nothing is.
    pub(crate) fn poll(&mut self, current: &ConnectOptions) -> Option<ConnectOptions> {
        let CredentialFiles { ca, cert, key, token } = &self.files;
        let versions = [ca, cert, key, token].map(|path| path.as_deref().and_then(version));
        if let Some(last) = &self.last_read
            && last.versions == versions
            && last.at.elapsed() < REREAD_INTERVAL
        {
            return None;
        }
        self.last_read = Some(LastRead { versions, at: Instant::now() });

        // The credentials are taken one by one, so that a broken file does not hold back the others.
        let mut renewed = self.with_new_token(current);
        if let Some(options) = self.with_new_ca(renewed.as_ref().unwrap_or(current)) {
            renewed = Some(options);
        }
        if let Some(options) = self.with_new_identity(renewed.as_ref().unwrap_or(current)) {
            renewed = Some(options);
        }
        renewed
    }

    /// `options` with the token in the file, if that is new. A token with write access replaces only another token with write
    /// access: it must never reach a worker, and a connection that began with a weaker token may lead to a worker.
    fn with_new_token(&self, options: &ConnectOptions) -> Option<ConnectOptions> {
        let token = read_token(self.files.token.as_deref()?)?;
        if options.token.as_ref() == Some(&token) {
            return None;
        }
        if token.may_write() && !options.token.as_ref().is_some_and(Token::may_write) {
            return None;
        }
        Some(ConnectOptions { token: Some(token), ..options.clone() })
    }

    /// `options` with the CA certificates in the file, if they are new and usable.
    fn with_new_ca(&self, options: &ConnectOptions) -> Option<ConnectOptions> {
        let ca_pem = read_certificates(self.files.ca.as_deref()?)?;
        if options.ca_pem.as_ref() == Some(&ca_pem) {
            return None;
        }
        if_usable(ConnectOptions { ca_pem: Some(ca_pem), ..options.clone() })
    }

    /// `options` with the certificate and the key in the files, if the certificate is new and the key belongs to it.
    fn with_new_identity(&self, options: &ConnectOptions) -> Option<ConnectOptions> {
        let cert_pem = read_certificates(self.files.cert.as_deref()?)?;
        if options.identity.as_ref().is_some_and(|known| known.cert_pem == cert_pem) {
            return None;
        }
        let key_pem = read(self.files.key.as_deref()?)?;
        if_usable(ConnectOptions { identity: Some(Identity { cert_pem, key_pem }), ..options.clone() })
    }
}

/// `options`, if they yield a TLS configuration.
fn if_usable(options: ConnectOptions) -> Option<ConnectOptions> {
    client_config(&options).ok()?;
    Some(options)
}

fn version(path: &Path) -> FileVersion {
    let metadata = fs::metadata(path).ok()?;
    Some((metadata.len(), metadata.modified().ok()?))
}

fn read(path: &Path) -> Option<Vec<u8>> {
    let metadata = fs::metadata(path).ok()?;
    // A pipe, as from `<(command)`, yields its contents once, and may block after that.
    if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
        return None;
    }
    Some(p2p_types::text::decode(&fs::read(path).ok()?))
}

/// Reads a PEM file. Returns `None` if it ends within a certificate, as a half-written file does.
fn read_certificates(path: &Path) -> Option<Vec<u8>> {
    let pem = read(path)?;
    if CertificateDer::pem_slice_iter(&pem).any(|certificate| certificate.is_err()) {
        return None;
    }
    Some(pem)
}

/// Reads a token file. Returns `None` if it ends within the token, as a half-written file does.
fn read_token(path: &Path) -> Option<Token> {
    let text = String::from_utf8(read(path)?).ok()?;
    // "Bearer" may precede the token.
    let token = text.split_whitespace().next_back()?;
    let signature = token.split('.').nth(2)?;
    if signature.len() < SIGNATURE_LEN {
        return None;
    }
    token.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The options that follow from writing `contents` to the file `name` in `directory`.
    fn write(
        directory: &Path,
        name: &str,
        contents: &str,
        current: &ConnectOptions,
    ) -> Option<ConnectOptions> {
        fs::write(directory.join(name), contents).expect("written");
        let [ca, cert, key, token] = ["ca", "cert", "key", "token"].map(|name| Some(directory.join(name)));
        Follower::new(CredentialFiles { ca, cert, key, token }).poll(current)
    }

    fn anonymous() -> ConnectOptions {
        ConnectOptions::new("127.0.0.1:1".parse().expect("an endpoint"))
    }

    #[test]
    fn only_a_whole_token_is_taken_even_while_other_files_are_missing() {
        let directory = tempfile::tempdir().expect("a directory");
        let token = format!("header.claims.{}", "s".repeat(SIGNATURE_LEN));
        for end in 0..token.len() {
            assert!(write(directory.path(), "token", &token[..end], &anonymous()).is_none(), "{end}");
        }
        let saved = format!("\u{feff}{token}\r\n");
        let renewed = write(directory.path(), "token", &saved, &anonymous()).expect("a new token");
        assert_eq!(renewed.token, token.parse().ok());
        assert!(write(directory.path(), "token", &format!("Bearer {token}"), &renewed).is_none());
    }

    #[test]
    fn only_a_whole_bundle_and_a_matching_pair_are_taken() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path();
        let [old, new] =
            ["old", "new"].map(|name| rcgen::generate_simple_self_signed([name.to_owned()]).expect("a pair"));
        let bundle = new.cert.pem() + &old.cert.pem();
        for end in [0, 100, bundle.len() - 100] {
            assert!(write(path, "ca", &bundle[..end], &anonymous()).is_none(), "{end}");
        }
        let trusting = write(path, "ca", &bundle, &anonymous()).expect("a new CA");
        assert!(write(path, "key", &old.signing_key.serialize_pem(), &trusting).is_none());
        assert!(write(path, "cert", &new.cert.pem(), &trusting).is_none());
        let renewed = write(path, "key", &new.signing_key.serialize_pem(), &trusting).expect("a new pair");
        assert_eq!(renewed.ca_pem, Some(bundle.into_bytes()));
        assert_eq!(renewed.identity.expect("a pair").cert_pem, new.cert.pem().as_bytes());
    }

    #[test]
    fn a_token_that_may_write_replaces_only_another_that_may() {
        use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
        let directory = tempfile::tempdir().expect("a directory");
        let token = |scope: &str| {
            let claims = URL_SAFE_NO_PAD.encode(serde_json::json!({ "scope": scope }).to_string());
            format!("header.{claims}.{}", "s".repeat(SIGNATURE_LEN))
        };
        let replaces = |new: &str, old: Option<&str>| {
            let old = old.map(|scope| token(scope).parse().expect("a token"));
            write(directory.path(), "token", &token(new), &ConnectOptions { token: old, ..anonymous() })
                .is_some()
        };
        assert!(!replaces("p2p.policy/*", None));
        assert!(!replaces("p2p.policy/*", Some("shop.*")));
        assert!(replaces("p2p.policy/*", Some("p2p.deploy.shop/*")));
        assert!(replaces("shop.*", Some("p2p.policy/*")));
    }
}
