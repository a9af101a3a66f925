//! The identity settings of a configuration, and a check whether a start could use the files that they name.

use super::{
    bootstrap::{BootstrapPolicy, CertificateSource, certificate_source},
    ca::San,
    enrolled,
    error::IdentityError,
    files::{load_ca, node_sans},
    local::{ExpectedIdentity, IdentityFiles, NodeIdentity},
};
use p2p_config::Config;
use rustls_pki_types::UnixTime;

/// Without TLS, nothing is verified, and the certificate merely names the node.
fn verifies_peers(config: &Config) -> bool {
    config.ssl_verify && config.https_enabled
}

/// The addresses in `config` for the node's certificate.
fn addresses(config: &Config) -> Vec<San> {
    let configured = config.advertise_addresses.iter().map(|address| address.ip);
    let bound = Some(config.bind_address).filter(|ip| !ip.is_unspecified());
    configured.chain(bound).map(San::Ip).collect()
}

/// All names for the certificate of the node that `config` describes.
pub fn names(config: &Config) -> Vec<San> {
    node_sans(&config.node_id, &addresses(config))
}

impl IdentityFiles {
    /// The files named in `config`.
    pub fn of(config: &Config) -> Self {
        Self {
            cert: config.ssl_cert_file.clone(),
            key: config.ssl_key_file.clone(),
            ca_cert: config.ssl_ca_cert_file.clone(),
            ca_key: config.ssl_ca_key_file.clone(),
        }
    }
}

impl ExpectedIdentity {
    /// What the certificate of the node must match according to `config`.
    pub fn of(config: &Config) -> Self {
        Self {
            node_id: config.node_id.clone(),
            cluster_id: config.cluster_id.clone(),
            coordinator: config.coordinator_mode,
            may_be_standalone: !verifies_peers(config),
        }
    }
}

impl BootstrapPolicy {
    /// What `config` allows a node that has no certificate.
    pub fn of(config: &Config, has_join_token: bool) -> Self {
        Self {
            node_id: config.node_id.clone(),
            cluster_id: config.cluster_id.clone(),
            coordinator: config.coordinator_mode,
            ssl_verify: verifies_peers(config),
            has_join_token: has_join_token && config.https_enabled,
            sans: addresses(config),
        }
    }
}

/// Checks `files` as the node would on startup, without changing any file. Returns messages for the operator.
///
/// # Errors
///
/// A problem that prevents the node from starting.
pub fn usable(config: &Config, files: &IdentityFiles, now: UnixTime) -> Result<Vec<String>, IdentityError> {
    let policy = BootstrapPolicy::of(config, config.join_token_file.is_some());
    let loaded = match certificate_source(files, &policy) {
        Ok(CertificateSource::Existing) => NodeIdentity::load(files, &ExpectedIdentity::of(config), now),
        Ok(CertificateSource::Join | CertificateSource::SelfSign) => return Ok(Vec::new()),
        Ok(CertificateSource::Issue) => {
            if load_ca(&files.ca_cert, &files.ca_key)?.is_some() {
                return Ok(Vec::new());
            }
            return Ok(vec![new_ca_notice(files)]);
        }
        Err(error) => Err(error),
    };
    match loaded {
        Ok(identity) => Ok(identity.warnings().iter().map(ToString::to_string).collect()),
        // A node replaces a certificate that has expired, or is not valid yet.
        Err(error) if error.valid_at().is_some() => Ok(vec![error.to_string()]),
        Err(IdentityError::Half { .. } | IdentityError::KeyMismatch { .. })
            if enrolled::is_unfinished(files) =>
        {
            Ok(vec!["a join or renewal was interrupted; the next start completes it".to_owned()])
        }
        Err(error) => match files.check_replaceable() {
            // A file with two purposes is the likely cause, so it is reported instead.
            Err(shared_file) => Err(crate::GenerateError::from(shared_file).into()),
            Ok(()) => Err(error),
        },
    }
}

fn new_ca_notice(files: &IdentityFiles) -> String {
    format!(
        "there is no certificate at {} (ssl_cert_file) and no CA at {} (ssl_ca_cert_file): on startup the node will \
         create both, and with them a cluster of its own",
        files.cert.display(),
        files.ca_cert.display()
    )
}
