//! A running node's side of renewal: gets a new certificate before the current certificate expires, or afterwards if no
//! coordinator could be reached in time.
//!
//! ```text
//! coordinator with the CA's key ─▶ signs its own
//! worker, certificate valid     ─▶ Renew over mTLS, from a live coordinator, else from a seed
//! worker, not valid now         ─▶ Recover over anonymous TLS (`recover`)
//! ```

use super::recover;
use crate::seed::resolve;
use p2p_auth::has_joined;
use p2p_config::SeedAddress;
use p2p_gossip::engine::View;
use p2p_identity::{
    Bundle, Ca, CaError, Enrolled, EnrolledError, IdentityFiles, IdentityStore, InvalidCsr, LeafRequest,
    NodeIdentity, PeerCertificate, RenewalKey, San, UnixTime, Validity, coordinator_of, proven_key,
};
use p2p_peer::{PeerConnection, PeerPool};
use p2p_proto::v1::{
    EnrollResponse, MemberState, RenewRequest, enrollment_service_client::EnrollmentServiceClient,
};
use p2p_types::{NodeId, Role};
use std::{cmp::Reverse, collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};
use tokio::sync::watch;
use tonic::{Code, Status};

/// How long to wait for a coordinator's response.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of addresses to try in one attempt.
const ADDRESSES_MAX: usize = 16;

/// Why there is no new certificate. The current certificate stays in use; another attempt may succeed.
#[derive(Debug, thiserror::Error)]
pub enum RenewError {
    /// No coordinator is known.
    #[error("no coordinator is known; coordinator_addresses should name one")]
    NoCoordinator,
    /// No coordinator that can issue certificates was reached.
    #[error("no coordinator could renew it; the last try: {last_error}")]
    Unreachable {
        /// The last error.
        last_error: String,
    },
    /// Every coordinator refused for good.
    #[error("the coordinator at {address} refused: {message}")]
    Refused {
        /// The coordinator's address.
        address: SocketAddr,
        /// Its reason.
        message: String,
    },
    /// The keys or files are unusable, or the response was rejected.
    #[error(transparent)]
    Files(#[from] EnrolledError),
    /// This coordinator cannot sign its own certificate.
    #[error("this coordinator cannot issue its own certificate: {0}")]
    Ca(#[from] CaError),
    /// The node is shutting down.
    #[error("interrupted: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
    /// TLS cannot be set up, which is a bug.
    #[error("TLS cannot be set up: {0}")]
    Tls(#[from] rustls::Error),
}

impl From<InvalidCsr> for RenewError {
    fn from(_: InvalidCsr) -> Self {
        Self::Ca(CaError::PublicKey)
    }
}

impl RenewError {
    /// The label value in metrics.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::NoCoordinator | Self::Unreachable { .. } => "unreachable",
            Self::Refused { .. } => "refused",
            Self::Ca(_) => "ca",
            Self::Files(
                EnrolledError::File(_)
                | EnrolledError::PendingKey { .. }
                | EnrolledError::OtherCa(_)
                | EnrolledError::KeyGeneration(_)
                | EnrolledError::Write(_)
                | EnrolledError::CaKeyExists(_)
                | EnrolledError::NoCa
                | EnrolledError::Ca(_),
            )
            | Self::Interrupted(_)
            | Self::Tls(_) => "files",
            Self::Files(
                EnrolledError::NoPinnedRoot
                | EnrolledError::Roots(_)
                | EnrolledError::Certificate(_)
                | EnrolledError::OtherKey
                | EnrolledError::OtherNode { .. }
                | EnrolledError::OtherCoordinator { .. }
                | EnrolledError::NoImprovement(_)
                | EnrolledError::Untrusted(_),
            ) => "invalid",
        }
    }
}

/// How a new certificate was obtained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalKind {
    /// From a coordinator before the old certificate expired, or from the node's own CA.
    Renewed,
    /// From a coordinator, after the old certificate had expired.
    Recovered,
}

impl RenewalKind {
    /// The label value in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Renewed => "ok",
            Self::Recovered => "recovered",
        }
    }
}

/// Every value of [`RenewalKind::as_str`] and [`RenewError::as_str`].
pub(super) const RESULT_LABELS: [&str; 7] =
    ["ok", "recovered", "unreachable", "refused", "invalid", "files", "ca"];

/// A new certificate that is not yet checked or written.
#[derive(Debug)]
pub struct Renewal {
    pub(super) key: RenewalKey,
    pub(super) response: Enrolled,
    /// How it was obtained.
    pub kind: RenewalKind,
}

impl Renewal {
    /// Checks the certificate against the `current` identity and replaces the files. With `root`, the certificate must lead to
    /// that bundle's issuing root. Blocks on the disk.
    ///
    /// # Errors
    ///
    /// As [`RenewalKey::install`].
    pub fn install(
        self,
        files: &IdentityFiles,
        current: &NodeIdentity,
        root: Option<&Bundle>,
        now: UnixTime,
    ) -> Result<RenewalKind, EnrolledError> {
        self.key.install(files, current, &self.response, root, now)?;
        Ok(self.kind)
    }
}

/// The parts that renewal needs.
#[derive(Debug)]
pub struct Renewer {
    /// This node's certificates.
    pub identity: Arc<IdentityStore>,
    /// Connections to other nodes.
    pub pool: Arc<PeerPool>,
    /// The node's view of the cluster.
    pub view: watch::Receiver<Arc<View>>,
    /// Addresses to try when no coordinator is alive in the view.
    pub seeds: Vec<SeedAddress>,
    /// Names for a coordinator's own certificate, in addition to the names in the current certificate.
    pub names: Vec<San>,
    /// `enrolled_certificate_ttl`, for a coordinator's own certificate.
    pub ttl: Duration,
}

impl Renewer {
    /// Requests a new certificate without installing it.
    ///
    /// # Errors
    ///
    /// Why there is no new certificate.
    pub async fn request(&self) -> Result<Renewal, RenewError> {
        let identity = self.identity.current();
        let files = self.identity.files().clone();
        if identity.spiffe().role == Role::Coordinator {
            let names = own_names(&identity, &self.names);
            let ttl = self.ttl;
            let issue = move || issue_own(&identity, &files, &names, ttl, UnixTime::now());
            return tokio::task::spawn_blocking(issue).await?;
        }
        let node = identity.spiffe().name.clone();
        let key = tokio::task::spawn_blocking(move || RenewalKey::prepare(&files, &node)).await??;
        let candidates = self.candidates().await;
        if !identity.certificate().is_valid_at(UnixTime::now()) {
            let addresses: Vec<SocketAddr> = candidates.iter().map(|candidate| candidate.address).collect();
            let response =
                recover::request_recovery(&identity, self.identity.files(), key.csr(), &addresses).await?;
            return Ok(Renewal { key, response, kind: RenewalKind::Recovered });
        }
        let response = self.renew_at_any(candidates, key.csr()).await?;
        Ok(Renewal { key, response, kind: RenewalKind::Renewed })
    }

    /// Tries the `candidates` in turn, until a coordinator issues a certificate for `csr`.
    async fn renew_at_any(&self, candidates: Vec<Candidate>, csr: &[u8]) -> Result<Enrolled, RenewError> {
        let request = RenewRequest { csr: csr.to_vec().into() };
        let mut failures = FailedAttempts::default();
        for Candidate { node, address } in candidates {
            let dialled = match &node {
                Some(node) => self.pool.get(node, address).await.map_err(|error| error.to_string()),
                None => self.pool.get_any(address).await.map_err(|error| error.to_string()),
            };
            let response = match dialled {
                Ok(connection) => renew_at(connection, request.clone()).await,
                Err(message) => Err(AttemptError::Retryable(message)),
            };
            match response {
                Ok(response) => return Ok(response),
                Err(error) => failures.record(address, error),
            }
        }
        Err(failures.into_error())
    }

    /// Whether the current certificate was issued by `coordinator`: with its own CA, or with the root whose key it has.
    fn is_issued_by(&self, coordinator: &NodeId) -> bool {
        if let Some(issuer) = self.identity.current().chain_der().get(1).and_then(|ca| coordinator_of(ca)) {
            return issuer == *coordinator;
        }
        // The root has issued this node's certificate, so `coordinator` is the issuer if it has the root's key. One that has
        // *joined* has only a CA of its own. The length of its chain would not reveal that, since the root signs its first
        // certificate, too.
        let member = self.view.borrow().members.get(coordinator).cloned();
        member.is_some_and(|member| {
            PeerCertificate::parse_chain(&member.records.node.certificate_chain)
                .is_ok_and(|certificate| !has_joined(&certificate))
        })
    }

    /// The addresses to try: live coordinators in random order, then the seeds.
    async fn candidates(&self) -> Vec<Candidate> {
        let mut candidates = self.live_coordinators();
        if !candidates.is_empty() {
            let first = rand::random_range(0..candidates.len());
            candidates.rotate_left(first);
        }
        // The issuer of the current certificate comes first: evicting a coordinator bans everything that it issued, so
        // a coordinator should not also issue for nodes that it never enrolled.
        candidates.sort_by_key(|candidate| {
            let is_issuer = candidate.node.as_ref().is_some_and(|node| self.is_issued_by(node));
            Reverse(is_issuer)
        });
        let mut known: BTreeSet<SocketAddr> = candidates.iter().map(|candidate| candidate.address).collect();
        for address in resolve_all(&self.seeds).await {
            if known.insert(address) {
                candidates.push(Candidate { node: None, address });
            }
        }
        candidates.truncate(ADDRESSES_MAX);
        candidates
    }

    fn live_coordinators(&self) -> Vec<Candidate> {
        let mut live = Vec::new();
        for (node, member) in &self.view.borrow().members {
            if member.role() == Role::Coordinator
                && member.state == MemberState::Alive
                && let Some(address) = member.address
            {
                live.push(Candidate { node: Some(node.clone()), address });
            }
        }
        live
    }
}

/// An address at which a coordinator may renew the certificate.
struct Candidate {
    /// The coordinator; `None` for a seed.
    node: Option<NodeId>,
    address: SocketAddr,
}

/// Issues a coordinator's own new certificate, with the CA whose key it has.
pub(super) fn issue_own(
    identity: &NodeIdentity,
    files: &IdentityFiles,
    names: &[San],
    ttl: Duration,
    now: UnixTime,
) -> Result<Renewal, RenewError> {
    let ca = Ca::load(&files.ca_cert, &files.ca_key)?;
    ca.check(identity.cluster_id(), now)?;
    let key = RenewalKey::prepare(files, &identity.spiffe().name)?;
    let request = LeafRequest {
        spiffe: identity.spiffe().clone(),
        sans: names.to_vec(),
        grant: identity.certificate().grant.clone(),
        vouchers: Vec::new(),
        validity: Validity::lasting(now, ttl),
    };
    let certificate = ca.certify(&request, &proven_key(key.csr())?)?;
    let chain = std::iter::once(&certificate).chain(ca.chain()).map(|der| der.to_vec()).collect();
    let response = Enrolled { chain, roots: Vec::new(), ca_chain: Vec::new() };
    Ok(Renewal { key, response, kind: RenewalKind::Renewed })
}

/// The names for a coordinator's own certificate: the names in its current certificate, and the `configured` names.
pub(super) fn own_names(identity: &NodeIdentity, configured: &[San]) -> Vec<San> {
    let names: BTreeSet<&San> = identity.certificate().names.iter().chain(configured).collect();
    names.into_iter().cloned().collect()
}

/// The addresses of all seeds, without duplicates.
pub async fn resolve_all(seeds: &[SeedAddress]) -> Vec<SocketAddr> {
    let mut addresses = Vec::new();
    for seed in seeds {
        for address in resolve(seed).await {
            if !addresses.contains(&address) && addresses.len() < ADDRESSES_MAX {
                addresses.push(address);
            }
        }
    }
    addresses
}

async fn renew_at(connection: PeerConnection, request: RenewRequest) -> Result<Enrolled, AttemptError> {
    response_of(connection.address, EnrollmentServiceClient::new(connection.channel()).renew(request)).await
}

/// Waits for a response, up to [`CALL_TIMEOUT`].
pub(super) async fn response_of(
    address: SocketAddr,
    call: impl Future<Output = Result<tonic::Response<EnrollResponse>, Status>>,
) -> Result<Enrolled, AttemptError> {
    let response = tokio::time::timeout(CALL_TIMEOUT, call).await;
    let response =
        response.map_err(|_elapsed| AttemptError::Retryable(format!("{address} did not answer in time")))?;
    let response = response.map_err(|status| classify(address, &status))?.into_inner();
    let bytes = |list: Vec<bytes::Bytes>| list.into_iter().map(Vec::from).collect();
    Ok(Enrolled {
        chain: bytes(response.certificate_chain),
        roots: bytes(response.roots),
        ca_chain: Vec::new(),
    })
}

/// Why an attempt at one address failed.
#[derive(Debug)]
pub(super) enum AttemptError {
    /// Another attempt may succeed, later or elsewhere.
    Retryable(String),
    /// The coordinator identified the caller and refused.
    Denied(String),
}

/// Classifies the error of a coordinator: only `PermissionDenied` is final.
fn classify(address: SocketAddr, status: &Status) -> AttemptError {
    match status.code() {
        Code::PermissionDenied => AttemptError::Denied(status.message().to_owned()),
        Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::InvalidArgument
        | Code::DeadlineExceeded
        | Code::NotFound
        | Code::AlreadyExists
        | Code::ResourceExhausted
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss
        | Code::Unauthenticated => AttemptError::Retryable(format!("{address}: {}", status.message())),
    }
}

/// The failures at all addresses.
#[derive(Debug, Default)]
pub(super) struct FailedAttempts {
    /// The last failure after which another attempt may succeed.
    last_retryable: Option<String>,
    /// The last refusal by a coordinator.
    last_denial: Option<Denial>,
}

#[derive(Debug)]
struct Denial {
    address: SocketAddr,
    message: String,
}

impl FailedAttempts {
    pub(super) fn record(&mut self, address: SocketAddr, error: AttemptError) {
        match error {
            AttemptError::Retryable(message) => self.last_retryable = Some(message),
            AttemptError::Denied(message) => self.last_denial = Some(Denial { address, message }),
        }
    }

    /// A refusal is final only if no other coordinator might decide otherwise.
    pub(super) fn into_error(self) -> RenewError {
        if let Some(last_error) = self.last_retryable {
            return RenewError::Unreachable { last_error };
        }
        match self.last_denial {
            Some(Denial { address, message }) => RenewError::Refused { address, message },
            None => RenewError::NoCoordinator,
        }
    }
}
