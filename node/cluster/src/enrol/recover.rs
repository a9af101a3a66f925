//! Recovery: a node whose certificate has expired gets a new one by signing the request with the old key, which nobody
//! else has. It needs neither a token nor an admin, as long as the certificate expired within the coordinator's
//! `recover_window`.
//!
//! The connection is anonymous, since nobody accepts an expired certificate. The peer must be a node of the same
//! cluster, and its response is checked like any other, so nothing secret is sent and nothing unverified is trusted.

use super::renew::{
    AttemptError, FailedAttempts, RenewError, Renewal, RenewalKind, issue_own, own_names, resolve_all,
    response_of,
};
use p2p_auth::revocation::LiveConnections;
use p2p_config::SeedAddress;
use p2p_identity::{
    Enrolled, IdentityFiles, NodeIdentity, RenewalKey, San, UnixTime, recovery_message, retained,
};
use p2p_peer::{DIAL_TIMEOUT, DialError, dial};
use p2p_proto::v1::{RecoverRequest, enrollment_service_client::EnrollmentServiceClient};
use p2p_types::{Role, backoff::Backoff};
use std::{net::SocketAddr, sync::Arc, time::Duration};

/// The delay after the first round of addresses; doubles after each round.
const DELAY_MIN: Duration = Duration::from_secs(1);
/// The maximum delay.
const DELAY_MAX: Duration = Duration::from_secs(60);

/// Requests a new certificate to replace `expired`. If `expired` was issued under a clock that was behind, its stored predecessor
/// is the newer certificate, and is tried first as the proof.
pub(super) async fn request_recovery(
    expired: &Arc<NodeIdentity>,
    files: &IdentityFiles,
    csr: &[u8],
    addresses: &[SocketAddr],
) -> Result<Enrolled, RenewError> {
    let current = expired.clone();
    let files = files.clone();
    if let Some(predecessor) =
        tokio::task::spawn_blocking(move || retained::newer_than(&files, &current, UnixTime::now())).await?
    {
        match request_with_proof(&predecessor, csr, addresses).await {
            Err(RenewError::Refused { .. }) => {}
            result => return result,
        }
    }
    request_with_proof(expired, csr, addresses).await
}

/// Sends the recovery request to each address in turn, with the key of `expired` as proof.
async fn request_with_proof(
    expired: &NodeIdentity,
    csr: &[u8],
    addresses: &[SocketAddr],
) -> Result<Enrolled, RenewError> {
    let request = RecoverRequest {
        certificate_chain: expired.chain_der().iter().map(|der| der.to_vec().into()).collect(),
        csr: csr.to_vec().into(),
        signature: expired.sign(&recovery_message(expired.cluster_id(), csr)).into(),
    };
    let config = expired.anonymous_client_config()?;
    let mut failures = FailedAttempts::default();
    for address in addresses {
        match request_at(*address, config.clone(), request.clone()).await {
            Ok(enrolled) => return Ok(enrolled),
            Err(error) => failures.record(*address, error),
        }
    }
    Err(failures.into_error())
}

async fn request_at(
    address: SocketAddr,
    config: Arc<rustls::ClientConfig>,
    request: RecoverRequest,
) -> Result<Enrolled, AttemptError> {
    let dialled =
        tokio::time::timeout(DIAL_TIMEOUT, dial(address, config, &LiveConnections::default())).await;
    let dialled = dialled.unwrap_or(Err(DialError::Timeout { address }));
    let connection = dialled.map_err(|error| AttemptError::Retryable(error.to_string()))?;
    response_of(address, EnrollmentServiceClient::new(connection.channel()).recover(request)).await
}

/// The parts that a node needs to recover an expired certificate at startup.
#[derive(Debug)]
pub struct Recovery {
    /// Its identity, loaded as of the certificate's last second.
    pub expired: NodeIdentity,
    /// The files of the identity.
    pub files: IdentityFiles,
    /// Addresses of possible coordinators.
    pub seeds: Vec<SeedAddress>,
    /// Names for a coordinator's own certificate, in addition to the names in the expired certificate.
    pub names: Vec<San>,
    /// `enrolled_certificate_ttl`, for a coordinator's own certificate.
    pub ttl: Duration,
}

/// Recovers the certificate before the node starts. A coordinator with the CA's key issues its own; a worker tries
/// until it succeeds, since it could do nothing else without a certificate.
///
/// # Errors
///
/// If every coordinator refuses, or for errors that waiting does not resolve.
pub async fn recover(recovery: Recovery) -> Result<RenewalKind, RenewError> {
    let Recovery { expired, files, seeds, names: configured, ttl } = recovery;
    let expired = Arc::new(expired);
    if expired.spiffe().role == Role::Coordinator {
        let names = own_names(&expired, &configured);
        let work = move || -> Result<RenewalKind, RenewError> {
            let renewal = issue_own(&expired, &files, &names, ttl, UnixTime::now())?;
            Ok(renewal.install(&files, &expired, None, UnixTime::now())?)
        };
        return tokio::task::spawn_blocking(work).await?;
    }
    if seeds.is_empty() {
        return Err(RenewError::NoCoordinator);
    }
    let key_files = files.clone();
    let node = expired.spiffe().name.clone();
    let key = tokio::task::spawn_blocking(move || RenewalKey::prepare(&key_files, &node)).await??;
    let mut backoff = Backoff::new(DELAY_MIN, DELAY_MAX);
    let response = loop {
        let delay = backoff.next_delay();
        match request_recovery(&expired, &files, key.csr(), &resolve_all(&seeds).await).await {
            Ok(response) => break response,
            Err(error @ (RenewError::Unreachable { .. } | RenewError::NoCoordinator)) => {
                p2p_types::warn!(%error, pause_seconds = delay.as_secs(), "certificate not recovered yet; trying again");
            }
            Err(
                error @ (RenewError::Refused { .. }
                | RenewError::Files(_)
                | RenewError::Ca(_)
                | RenewError::Interrupted(_)
                | RenewError::Tls(_)),
            ) => return Err(error),
        }
        tokio::time::sleep(delay.mul_f64(rand::random_range(0.75..1.25))).await;
    };
    let renewal = Renewal { key, response, kind: RenewalKind::Recovered };
    let install = move || renewal.install(&files, &expired, None, UnixTime::now());
    Ok(tokio::task::spawn_blocking(install).await??)
}
