//! The coordinator's side. `admin` creates join tokens, `redeem` and `reuse` issue a node's first certificate, and `reissue` its
//! later certificates. The other files hold the state that issuing consults: the CA, the revocation log, and the workers'
//! certificates.
//!
//! A worker whose certificate has expired can *recover*: it gets a new one with its old key. An id is *handed over* when another
//! host joins under it. The newest certificate of each worker is recorded, so that a request with an older key is noticed: it
//! comes from a host that was restored from a snapshot, or from a copy of old files (`rollback`).

mod admin;
mod authority;
mod redeem;
mod refused;
mod reissue;
mod replicate;
mod reuse;
mod rollback;

pub use admin::NewToken;
pub use redeem::Request;
pub use reissue::{RecoverRequest, RenewRequest};

use super::{
    RenewError, attempts::AttemptLimiter, metrics::EnrolMetrics, names::TakenNames,
    observed::ObservedCertificate, refusal::EnrolRefusal, store::TokenStore,
};
use crate::gossip::Gossip;
use p2p_auth::{
    revocation::Revocations,
    token::{SignerStore, StoredSigner},
};
use p2p_gossip::engine::{MemberView, View};
use p2p_identity::{
    Ca, CaError, IdentityStore, LeafRequest, NodeIdentity, PeerCertificate, San, TokenId, UnixTime,
};
use p2p_persist::PersistError;
use p2p_proto::v1::{GetNewestCertificateResponse, MemberState};
use p2p_telemetry::Metrics;
use p2p_transport::error::{Fault, Reason};
use p2p_types::{Epoch, NodeId, Role, SpiffeId, lock};
use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::{Duration, Instant},
};
use tokio::sync::{Semaphore, watch};

/// The maximum number of new nodes that are dialled at once, to check that the address that they advertise accepts connections.
const DIAL_BACKS_MAX: usize = 64;
/// The minimum delay between saves of the workers' newest certificates.
const SAVE_DELAY: Duration = Duration::from_millis(200);

/// The policy for certificates issued to nodes.
#[derive(Clone, Copy, Debug)]
pub struct IssuePolicy {
    /// `enrolled_certificate_ttl`: the lifetime of the certificates.
    pub ttl: Duration,
    /// `recover_window`: how long after its expiry a certificate can still be used to request a new one.
    pub recover_window: Duration,
}

/// Voids all certificates of a worker's id whose holders obtained it before the given Unix time. Blocks until that is on disk.
pub(crate) type HandOver = dyn Fn(&NodeId, u64) -> Result<(), Fault> + Send + Sync;

/// The parts that enrolment needs.
pub struct EnrolmentSetup {
    /// This node's certificates and the files of its CA.
    pub identity: Arc<IdentityStore>,
    /// The join tokens.
    pub store: TokenStore,
    /// This node's view of the cluster.
    pub view: watch::Receiver<Arc<View>>,
    /// This node's advertised addresses, most preferred first.
    pub advertised: Vec<SocketAddr>,
    /// The policy for issued certificates.
    pub policy: IssuePolicy,
    /// The evicted nodes.
    pub revocations: Arc<Revocations>,
    /// Announces to the cluster that an id was handed over.
    pub hand_over: Box<HandOver>,
}

/// Enrolment on one node. On a node that cannot issue certificates, every token is unknown.
pub struct Enrolment {
    identity: Arc<IdentityStore>,
    store: Mutex<TokenStore>,
    view: watch::Receiver<Arc<View>>,
    advertised: Vec<SocketAddr>,
    policy: IssuePolicy,
    revocations: Arc<Revocations>,
    hand_over: Box<HandOver>,
    /// Held while a token is redeemed, so that of two concurrent requests with one token, the second does not void the
    /// certificate of the first.
    redeem_lock: Mutex<()>,
    attempts: Mutex<AttemptLimiter>,
    dial_backs: Semaphore,
    authority: authority::Authority,
    replication: replicate::Replication,
    workers: rollback::Workers,
    refused_renewals: Mutex<refused::RefusedRenewals>,
    metrics: EnrolMetrics,
}

impl fmt::Debug for Enrolment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Enrolment(..)")
    }
}

impl Enrolment {
    /// Creates an enrolment service from its parts.
    pub fn new(issuing: EnrolmentSetup, metrics: &Metrics) -> Arc<Self> {
        let metrics = EnrolMetrics::register(metrics);
        let enrolment = Self {
            authority: authority::Authority::new(issuing.identity.clone()),
            replication: replicate::Replication::new(issuing.revocations.clone()),
            workers: rollback::Workers::new(
                issuing.identity.clone(),
                issuing.view.clone(),
                issuing.store.observed_certificates().clone(),
            ),
            identity: issuing.identity,
            store: Mutex::new(issuing.store),
            refused_renewals: Mutex::default(),
            view: issuing.view,
            advertised: issuing.advertised,
            policy: issuing.policy,
            revocations: issuing.revocations,
            hand_over: issuing.hand_over,
            redeem_lock: Mutex::default(),
            attempts: Mutex::new(AttemptLimiter::new(Instant::now())),
            dial_backs: Semaphore::new(DIAL_BACKS_MAX),
            metrics,
        };
        enrolment.update_token_gauge();
        Arc::new(enrolment)
    }

    /// Starts a coordinator's tasks that cope with restores from snapshots: one appends the stored uses and revocations of join
    /// tokens to the revocation log, and one records each worker's newest certificate until gossip ends. Call it before serving
    /// requests. `knows_members` says whether this node has the address of a seed or a member.
    pub fn start_replication(self: &Arc<Self>, gossip: Gossip, knows_members: bool) {
        if self.identity.current().spiffe().role != Role::Coordinator {
            return;
        }
        let stored_tokens = self.replication.start(gossip.clone(), &self.store(), knows_members);
        // A crash or an older release may have left a token's entries out of the log. The missing entries are appended once a
        // member has sent its copy of the log.
        let this = Arc::downgrade(self);
        tokio::spawn(async move {
            if gossip.revocations_compared().await {
                for id in stored_tokens {
                    let Some(this) = this.upgrade() else { return };
                    this.replicate(id).await;
                }
            }
        });
        tokio::spawn(watch_workers(Arc::downgrade(self), self.view.clone()));
    }

    /// Sets the lifetime of the CAs that this node issues to other coordinators. Later calls have no effect.
    pub fn set_coordinator_ca_ttl(&self, ttl: Duration) {
        self.authority.set_coordinator_ca_ttl(ttl);
    }

    /// Reissues the CA of `coordinator`. `proof` is a chain whose leaf was issued to the coordinator by that CA.
    ///
    /// # Errors
    ///
    /// [`Reason::Denied`] for an invalid proof, [`Reason::Precondition`] on a node without a root's key.
    pub async fn reissue_ca(
        self: &Arc<Self>,
        coordinator: SpiffeId,
        proof: Vec<Vec<u8>>,
    ) -> Result<Vec<Vec<u8>>, Fault> {
        let this = self.clone();
        blocking(move || this.authority.reissue(&coordinator, &proof, UnixTime::now())).await?
    }

    /// The newest certificate of the worker `node` that is known here, for another coordinator.
    pub fn newest_certificate(&self, node: &NodeId) -> GetNewestCertificateResponse {
        self.workers.observed_certificate(node).map(ObservedCertificate::into_report).unwrap_or_default()
    }

    /// The last epoch of the worker `node` that this coordinator has observed, possibly before its own restart.
    pub fn last_epoch(&self, node: &NodeId) -> Option<Epoch> {
        self.workers.observed_certificate(node)?.epoch
    }

    /// Remembers why this node could not renew its current certificate.
    pub fn record_own_failure(&self, error: &RenewError) {
        lock(&self.refused_renewals).record_own(error, &self.identity.current());
    }

    /// The nodes that are known not to get a new certificate, with the reasons.
    pub fn refused_renewals(&self) -> Vec<(NodeId, String)> {
        let view = self.view.borrow().clone();
        lock(&self.refused_renewals).list(&self.identity.current(), &view, &self.revocations)
    }

    /// Appends the uses and the revocation of the token `id` to the revocation log, unless the log has them.
    async fn replicate(self: &Arc<Self>, id: TokenId) {
        let this = self.clone();
        let missing = blocking(move || this.replication.missing_entries(&this.store(), id, UnixTime::now()));
        self.replication.append(id, missing).await;
    }

    fn store(&self) -> MutexGuard<'_, TokenStore> {
        lock(&self.store)
    }

    fn update_token_gauge(&self) {
        self.metrics.tokens.set(i64::try_from(self.store().tokens().len()).unwrap_or(i64::MAX));
    }

    fn attempts(&self) -> MutexGuard<'_, AttemptLimiter> {
        lock(&self.attempts)
    }

    /// Charges one attempt to `from`.
    fn charge(&self, from: IpAddr) -> Result<(), EnrolRefusal> {
        let charged = self.attempts().charge(from, Instant::now());
        charged.map_err(|retry_after| EnrolRefusal::TooMany { retry_after })
    }

    /// Fails if no certificate may be issued to `node`, whether by enrolment, renewal or recovery.
    fn check_not_evicted(&self, node: &NodeId) -> Result<(), EnrolRefusal> {
        if self.revocations.is_evicted(node) {
            return Err(EnrolRefusal::Evicted { node: node.clone() });
        }
        Ok(())
    }

    /// The certificate that `node` publishes, if known here.
    fn published_certificate(&self, node: &NodeId) -> Option<PeerCertificate> {
        certificate_of(self.view.borrow().members.get(node)?)
    }

    /// Certificates that expired before this Unix time can no longer be recovered, so they are forgotten.
    fn forget_before(&self, now: UnixTime) -> u64 {
        now.as_secs().saturating_sub(self.policy.recover_window.as_secs())
    }

    /// The names that belong to other nodes when `node` requests a certificate at `now` from the address `from`.
    fn taken_names(&self, identity: &NodeIdentity, node: &NodeId, from: IpAddr, now: UnixTime) -> TakenNames {
        let own = identity.certificate().names.iter().cloned().collect();
        let mut names = TakenNames { from, coordinators: own, workers: BTreeSet::new() };
        let view = self.view.borrow().clone();
        let others = view.members.iter().filter(|(other, member)| *other != node && owns_names(member, now));
        for (other, member) in others {
            let record = &member.records.node;
            let addresses = record.addresses.iter().filter_map(|text| text.parse().ok());
            let addresses = addresses.map(|address: SocketAddr| San::from(address.ip()));
            let ids_and_addresses = addresses.chain([San::Dns(other.to_string())]);
            if member.role() == Role::Coordinator {
                let leaf = record.certificate_chain.first();
                let certificate = leaf.and_then(|leaf| PeerCertificate::parse(leaf).ok());
                names.coordinators.extend(ids_and_addresses);
                if let Some(certificate) = certificate {
                    names.coordinators.extend(certificate.names);
                }
            } else {
                names.workers.extend(ids_and_addresses);
            }
        }
        names
    }

    /// Whether this node's CA is a root, rather than a coordinator's own CA below one.
    pub fn holds_root(&self) -> bool {
        let files = self.identity.files();
        files.ca_key.exists() && !files.issuer_cert().exists()
    }
}

/// Records and saves what workers publish, until gossip ends.
async fn watch_workers(enrolment: Weak<Enrolment>, view: watch::Receiver<Arc<View>>) {
    tokio::join!(
        record_observed_certificates(enrolment.clone(), view.clone()),
        save_observed_certificates(enrolment, view)
    );
}

/// Reads every view, also while a save waits for the disk: the next view may no longer have a worker's newest certificate.
async fn record_observed_certificates(enrolment: Weak<Enrolment>, mut view: watch::Receiver<Arc<View>>) {
    while view.changed().await.is_ok() {
        let Some(this) = enrolment.upgrade() else { return };
        this.workers.record_published();
    }
}

/// Saves the observed certificates when they have changed, at most once in [`SAVE_DELAY`].
async fn save_observed_certificates(enrolment: Weak<Enrolment>, mut view: watch::Receiver<Arc<View>>) {
    while view.changed().await.is_ok() {
        let Some(this) = enrolment.upgrade() else { return };
        let Some(observed_certificates) = this.workers.take_unsaved(this.forget_before(UnixTime::now()))
        else {
            continue;
        };
        if let Ok(Err(error)) =
            blocking(move || this.store().save_observed_certificates(observed_certificates)).await
        {
            p2p_types::warn!(%error, "the workers' newest certificates could not be saved");
        }
        tokio::time::sleep(SAVE_DELAY).await;
    }
}

/// `identity_state.json` has a single owner, so that nobody overwrites what others store there.
impl SignerStore for Enrolment {
    fn signers(&self) -> Vec<StoredSigner> {
        self.store().signers()
    }

    fn store_signers(&self, signers: Vec<StoredSigner>) -> Result<(), PersistError> {
        self.store().save_signers(signers)
    }
}

/// The certificate that a member publishes.
fn certificate_of(member: &MemberView) -> Option<PeerCertificate> {
    PeerCertificate::parse(member.records.node.certificate_chain.first()?).ok()
}

/// Whether a member is currently in the cluster. The state of an evicted member is down.
fn is_present(member: &MemberView) -> bool {
    match member.state {
        MemberState::Alive | MemberState::Suspect => true,
        MemberState::Down | MemberState::Left | MemberState::Unspecified => false,
    }
}

/// Whether a member still holds its id: it is present, or can return with its current certificate.
fn holds_id(member: &MemberView, now: UnixTime) -> bool {
    is_present(member)
        || u64::try_from(member.records.signer.expires_at).is_ok_and(|expires_at| expires_at >= now.as_secs())
}

/// Whether a member still owns its names. The names of an absent worker are free. A coordinator may return at any moment,
/// and nobody must be able to impersonate it then, so its names are free only once it is evicted or its certificate has
/// expired.
fn owns_names(member: &MemberView, now: UnixTime) -> bool {
    match member.role() {
        Role::Coordinator => !member.evicted && holds_id(member, now),
        Role::Worker | Role::Admin | Role::TokenSigner => is_present(member),
    }
}

/// Issues a certificate and parses it. `held_since`: when the holder obtained its id, if not with this certificate.
fn certify(
    ca: &Ca,
    request: &LeafRequest,
    held_since: Option<UnixTime>,
    public_key: &[u8],
) -> Result<(Vec<u8>, PeerCertificate), CaError> {
    let certificate = ca.certify_since(request, held_since, public_key)?.to_vec();
    let parsed = PeerCertificate::parse(&certificate)?;
    Ok((certificate, parsed))
}

/// Text from an untrusted peer, shortened and cleaned for a log line.
fn sanitize(text: &str) -> String {
    text.chars().take(64).filter(|c| !c.is_control()).collect()
}

/// Runs work that blocks on the disk or takes long to compute on a blocking thread.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Fault> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|_| Fault::new(Reason::ShuttingDown, "this node is shutting down"))
}

#[cfg(test)]
mod tests;
