//! Startup of a node that has no certificate yet.

use super::{
    ca::{LeafRequest, San, Validity, self_signed},
    error::IdentityError,
    files::{GenerateError, ca_files, cluster_of, load_ca, node_sans},
    local::IdentityFiles,
    write::{IfExists, NewFile, write_all},
};
use p2p_types::{ClusterId, NodeId, Role, SpiffeId};
use rustls_pki_types::UnixTime;

/// Validity of certificates created at startup, in days.
const DAYS: u32 = 10 * 365;

/// What the configuration allows a node that has no certificate.
#[derive(Clone, Debug)]
pub struct BootstrapPolicy {
    /// `node_id`.
    pub node_id: NodeId,
    /// `cluster_id`, if set; otherwise the CA's, otherwise [`DEFAULT_CLUSTER_ID`](super::DEFAULT_CLUSTER_ID).
    pub cluster_id: Option<ClusterId>,
    /// `coordinator_mode`: the node may create a CA and issue its own certificate.
    pub coordinator: bool,
    /// `ssl_verify`; if off, a worker may sign its own certificate and run standalone.
    pub ssl_verify: bool,
    /// Whether a join token was given. A worker then enrols, and so does a coordinator without a CA key.
    pub has_join_token: bool,
    /// Names of the node in addition to [`node_sans`].
    pub sans: Vec<San>,
}

/// The outcome of [`ensure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootstrapOutcome {
    /// Certificate and key already existed.
    Nothing,
    /// A coordinator issued its own certificate.
    Certificate {
        /// Whether the CA was created as well.
        new_ca: bool,
    },
    /// A self-signed certificate was created; the node runs standalone.
    SelfSigned,
    /// Nothing: the node has a join token and must enrol.
    MustEnrol,
}

/// How a starting node gets its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CertificateSource {
    /// Certificate and key already exist.
    Existing,
    /// Redeem the join token.
    Join,
    /// Issue the certificate with the coordinator's CA.
    Issue,
    /// Create a self-signed certificate.
    SelfSign,
}

/// How the node gets its certificate. Fails if it has no certificate, and `policy` allows no way to get one.
pub(super) fn certificate_source(
    files: &IdentityFiles,
    policy: &BootstrapPolicy,
) -> Result<CertificateSource, IdentityError> {
    if files.has_certificate_and_key()? {
        return Ok(CertificateSource::Existing);
    }
    let has_ca = policy.coordinator && files.ca_key.exists();
    if policy.has_join_token && !has_ca {
        Ok(CertificateSource::Join)
    } else if policy.coordinator {
        Ok(CertificateSource::Issue)
    } else if !policy.ssl_verify {
        Ok(CertificateSource::SelfSign)
    } else {
        Err(IdentityError::NoCertificate { node: policy.node_id.clone(), path: files.cert.clone() })
    }
}

/// Makes sure that the node has a certificate, unless it first has to enrol. Never overwrites a file.
///
/// A coordinator creates its certificate, and a CA if no CA exists. A worker enrols if it has a join token, and signs
/// its own certificate if `ssl_verify` is off; otherwise the error says what to run.
pub fn ensure(
    files: &IdentityFiles,
    policy: &BootstrapPolicy,
    now: UnixTime,
) -> Result<BootstrapOutcome, IdentityError> {
    match certificate_source(files, policy)? {
        CertificateSource::Existing => {
            if let Err(error) = files.check_replaceable() {
                p2p_types::warn!(%error, "one file has two purposes");
            }
            Ok(BootstrapOutcome::Nothing)
        }
        CertificateSource::Join => Ok(BootstrapOutcome::MustEnrol),
        CertificateSource::Issue => issue_for_coordinator(files, policy, now),
        CertificateSource::SelfSign => start_standalone(files, policy, now),
    }
}

fn issue_for_coordinator(
    files: &IdentityFiles,
    policy: &BootstrapPolicy,
    now: UnixTime,
) -> Result<BootstrapOutcome, IdentityError> {
    let created = write_coordinator_files(files, policy, now)?;
    p2p_types::info!(?created, cert = %files.cert.display(), "coordinator issued its own certificate");
    if created == (BootstrapOutcome::Certificate { new_ca: true }) {
        p2p_types::warn!(
            ca = %files.ca_cert.display(),
            "there was no CA, so this coordinator has created one and begins a new cluster; to use an existing CA, remove the new \
             files, and set ssl_ca_cert_file and ssl_ca_key_file"
        );
    }
    Ok(created)
}

/// Issues the coordinator's certificate with the existing CA or a new CA, and writes the new files.
fn write_coordinator_files(
    files: &IdentityFiles,
    policy: &BootstrapPolicy,
    now: UnixTime,
) -> Result<BootstrapOutcome, GenerateError> {
    files.check_replaceable()?;
    let validity = Validity::days(now, DAYS)?;
    let existing = load_ca(&files.ca_cert, &files.ca_key)?;
    let cluster = cluster_of(policy.cluster_id.as_ref(), existing.as_ref());
    let new_ca = existing.is_none();
    let ca = match existing {
        Some(ca) => ca,
        None => super::Ca::generate(&cluster, validity)?,
    };
    ca.check(&cluster, now)?;
    let issued = ca.issue(&leaf_request(policy, cluster, Role::Coordinator, validity))?;
    let mut new_files = Vec::new();
    if new_ca {
        new_files.extend(ca_files(&ca, files.ca_cert.clone(), files.ca_key.clone()));
    }
    new_files.push(NewFile::key(files.key.clone(), issued.key_pem, IfExists::Fail));
    new_files.push(NewFile::certificate(files.cert.clone(), issued.cert_pem, IfExists::Fail));
    write_all(new_files)?;
    Ok(BootstrapOutcome::Certificate { new_ca })
}

fn start_standalone(
    files: &IdentityFiles,
    policy: &BootstrapPolicy,
    now: UnixTime,
) -> Result<BootstrapOutcome, IdentityError> {
    write_self_signed(files, policy, now)?;
    p2p_types::warn!(
        cert = %files.cert.display(),
        "ssl_verify is off and there was no certificate: created a self-signed one that no other node trusts; this \
         node stands alone and joins no cluster"
    );
    Ok(BootstrapOutcome::SelfSigned)
}

fn write_self_signed(
    files: &IdentityFiles,
    policy: &BootstrapPolicy,
    now: UnixTime,
) -> Result<(), GenerateError> {
    let cluster = cluster_of(policy.cluster_id.as_ref(), None);
    let issued = self_signed(&leaf_request(policy, cluster, Role::Worker, Validity::days(now, DAYS)?))?;
    write_all(vec![
        NewFile::key(files.key.clone(), issued.key_pem, IfExists::Fail),
        NewFile::certificate(files.cert.clone(), issued.cert_pem, IfExists::Fail),
    ])?;
    Ok(())
}

fn leaf_request(policy: &BootstrapPolicy, cluster: ClusterId, role: Role, validity: Validity) -> LeafRequest {
    LeafRequest {
        spiffe: SpiffeId::new(cluster, role, policy.node_id.clone()),
        sans: node_sans(&policy.node_id, &policy.sans),
        grant: None,
        vouchers: Vec::new(),
        validity,
    }
}
