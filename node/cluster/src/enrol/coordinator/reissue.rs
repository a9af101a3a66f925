//! Reissuing a node's certificate for a new key: renewal before it expires, recovery afterwards.
//!
//! Both copy id, role, grant and names from the node's existing certificate. From the request, they use only a verified key and
//! the sender's address. So a node keeps what its token granted, and cannot extend it.
//!
//! A key is *superseded* once its id has a newer certificate for another key. It is then refused, since it may be a stolen copy.
//! A coordinator knows of newer certificates in three ways:
//!
//! - *issued*: the newest that it has issued itself, from its store;
//! - *published*: the one in the node's records, from gossip;
//! - *observed*: the newest that it has seen or that another coordinator has reported, whoever issued it.
//!
//! The *holder* of an id is the host that has it, since the `held_since` of its certificate. A *handover* gives the id to a new
//! host, and voids the certificates of the former holder.

use super::{Enrolment, blocking, certify, lock};
use crate::enrol::{
    observed::ObservedCertificate,
    refusal::EnrolRefusal,
    token::{Base64, NewestCertificate, hash},
};
use p2p_identity::{
    CaError, Enrolled, LeafRequest, PeerCertificate, TrustError, UnixTime, Validity, proven_key,
    recovery_message,
};
use p2p_types::Role;
use std::{net::IpAddr, sync::Arc};

/// A renewal request as received.
#[derive(Clone, Debug)]
pub struct RenewRequest {
    /// The sender's address.
    pub from: IpAddr,
    /// Whether another node forwarded it.
    pub forwarded: bool,
    /// The client certificate of the connection, verified when the connection was opened.
    pub presented: Option<Arc<PeerCertificate>>,
    /// PKCS #10, DER.
    pub csr: Vec<u8>,
}

/// A recovery request as received.
#[derive(Clone, Debug)]
pub struct RecoverRequest {
    /// The sender's address.
    pub from: IpAddr,
    /// Whether another node forwarded it.
    pub forwarded: bool,
    /// An expired certificate of this cluster and its intermediates, DER; not verified yet.
    pub chain: Vec<Vec<u8>>,
    /// PKCS #10, DER.
    pub csr: Vec<u8>,
    /// A signature over [`recovery_message`] with the expired certificate's key; not verified yet.
    pub signature: Vec<u8>,
}

/// What is known of a key that the same holder obtained after the presented key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NewerKey {
    /// A host may still be running with the newer key.
    MayBeInUse,
    /// The host was restored from a snapshot, and has lost the certificates that start until this Unix time.
    Lost(u64),
}

impl Enrolment {
    /// Renews the certificate of the requesting node. Calls `on_restored` if the node gets a certificate although it has lost a
    /// newer key.
    ///
    /// # Errors
    ///
    /// Every refusal is logged and counted here; the caller receives [`EnrolRefusal::to_fault`].
    pub async fn renew(
        self: &Arc<Self>,
        request: RenewRequest,
        on_restored: impl FnOnce(),
    ) -> Result<Enrolled, EnrolRefusal> {
        let now = UnixTime::now();
        let presented = request.presented.as_deref();
        let attempt = |newer_key| {
            let request = request.clone();
            move |this: &Self| this.renew_blocking(&request, newer_key, now)
        };
        let mut label = "renewed";
        let mut result = self.charge_and_issue(request.from, presented, attempt(NewerKey::MayBeInUse)).await;
        // A host that was restored from a snapshot presents a superseded key, and gets a second attempt if the newer key is lost.
        // The first attempt has consulted the other coordinators already.
        if let (Err(EnrolRefusal::Superseded(_)), Some(presented)) = (&result, presented)
            && let Some(until) = self.workers.lost_until(presented).await
        {
            label = "restored";
            result = self
                .charge_and_issue(request.from, None, attempt(NewerKey::Lost(until)))
                .await
                .inspect(|_| on_restored());
        }
        self.report_result(label, request.from, presented, result)
    }

    /// Issues a new certificate to a node whose certificate has expired.
    ///
    /// # Errors
    ///
    /// Every refusal is logged and counted here; the caller receives [`EnrolRefusal::to_fault`].
    pub async fn recover(self: &Arc<Self>, request: RecoverRequest) -> Result<Enrolled, EnrolRefusal> {
        let from = request.from;
        // The certificate is only parsed here; `recover_blocking` verifies it.
        let unverified = request.chain.first().and_then(|der| PeerCertificate::parse(der).ok());
        let result = self
            .charge_and_issue(from, unverified.as_ref(), move |this| {
                this.recover_blocking(&request, UnixTime::now())
            })
            .await;
        self.report_result("recovered", from, unverified.as_ref(), result)
    }

    /// Runs `work` on a blocking thread, after querying the other coordinators for the newest certificate of the node in
    /// `consult_about`. Charges an attempt even for a request that succeeds: no node needs many requests, and each request waits
    /// for the disk.
    async fn charge_and_issue(
        self: &Arc<Self>,
        from: IpAddr,
        consult_about: Option<&PeerCertificate>,
        work: impl FnOnce(&Self) -> Result<Vec<Vec<u8>>, EnrolRefusal> + Send + 'static,
    ) -> Result<Vec<Vec<u8>>, EnrolRefusal> {
        self.charge(from)?;
        if let Some(certificate) = consult_about {
            self.workers.consult(&self.replication, &certificate.spiffe.name).await;
        }
        let this = self.clone();
        blocking(move || work(&this)).await.map_err(|_| EnrolRefusal::Interrupted)?
    }

    /// Counts and logs the `result` of a renewal or recovery, and builds the response. `label` names a success. A
    /// refusal that needs an operator is also remembered for `p2pctl doctor`.
    fn report_result(
        &self,
        label: &'static str,
        from: IpAddr,
        presented: Option<&PeerCertificate>,
        result: Result<Vec<Vec<u8>>, EnrolRefusal>,
    ) -> Result<Enrolled, EnrolRefusal> {
        let node = presented.map(|certificate| certificate.spiffe.to_string()).unwrap_or_default();
        match result {
            Ok(chain) => {
                self.metrics.count(label);
                p2p_types::info!(peer.address = %from, member = node, result = label, "certificate reissued");
                let trust = self.identity.current().trust();
                let roots = trust.roots().iter().map(|root| root.to_vec()).collect();
                Ok(Enrolled { chain, roots, ca_chain: Vec::new() })
            }
            Err(refusal) => {
                self.metrics.count(refusal.as_str());
                if let Some(presented) = presented {
                    let observed_not_before = self
                        .workers
                        .observed_certificate(&presented.spiffe.name)
                        .map_or(0, |observed| observed.not_before);
                    lock(&self.refused_renewals).record(presented, &refusal, observed_not_before);
                }
                p2p_types::warn!(
                    peer.address = %from, member = node, reason = refusal.as_str(), error = %refusal,
                    "renewal or recovery refused"
                );
                Err(refusal)
            }
        }
    }

    /// Checks that the connection's certificate is still valid, and reissues it for the requested key. Blocks on the disk.
    pub(super) fn renew_blocking(
        &self,
        request: &RenewRequest,
        newer_key: NewerKey,
        now: UnixTime,
    ) -> Result<Vec<Vec<u8>>, EnrolRefusal> {
        if request.forwarded {
            return Err(EnrolRefusal::Forwarded);
        }
        let presented = request.presented.as_ref().ok_or(TrustError::NoCertificate)?;
        if !presented.is_valid_at(now) {
            return Err(EnrolRefusal::Lapsed(presented.spiffe.clone()));
        }
        let public_key = proven_key(&request.csr)?;
        self.reissue(presented, &public_key, request.from, newer_key, now)
    }

    /// Checks the request's signature and `recover_window`, and reissues the old certificate for the new key. Blocks on the
    /// disk.
    pub(super) fn recover_blocking(
        &self,
        request: &RecoverRequest,
        now: UnixTime,
    ) -> Result<Vec<Vec<u8>>, EnrolRefusal> {
        if request.forwarded {
            return Err(EnrolRefusal::Forwarded);
        }
        let public_key = proven_key(&request.csr)?;
        let trust = self.identity.current().trust();
        let message = recovery_message(trust.cluster_id(), &request.csr);
        let presented = match trust.verify_signed(&request.chain, &message, &request.signature, now) {
            // The certificate is still valid by this node's clock, which makes it no weaker a proof.
            Ok(certificate) => certificate,
            Err(TrustError::Expired(certificate) | TrustError::NotYetValid(certificate)) => *certificate,
            Err(
                error @ (TrustError::NoCertificate
                | TrustError::LongChain(_)
                | TrustError::Certificate(_)
                | TrustError::OtherCluster { .. }
                | TrustError::WrongRole { .. }
                | TrustError::OtherCa { .. }
                | TrustError::OtherCoordinator { .. }
                | TrustError::Banned(_)
                | TrustError::Chain { .. }
                | TrustError::Signature(_)),
            ) => return Err(error.into()),
        };
        let window = self.policy.recover_window;
        if presented.not_after.as_secs().saturating_add(window.as_secs()) < now.as_secs() {
            let expired_at = presented.not_after.as_secs();
            return Err(EnrolRefusal::TooOld { spiffe: presented.spiffe, expired_at, window });
        }
        self.reissue(&presented, &public_key, request.from, NewerKey::MayBeInUse, now)
    }

    /// Reissues the certificate `presented` for `public_key`, and returns it with its chain. `from` is the sender's address.
    fn reissue(
        &self,
        presented: &PeerCertificate,
        public_key: &[u8],
        from: IpAddr,
        newer_key: NewerKey,
        now: UnixTime,
    ) -> Result<Vec<Vec<u8>>, EnrolRefusal> {
        let identity = self.identity.current();
        if identity.spiffe().role != Role::Coordinator {
            let error = CaError::NotCa(identity.spiffe().to_string());
            return Err(EnrolRefusal::NotHere(self.not_an_issuer(&error).message));
        }
        let node = &presented.spiffe.name;
        if presented.spiffe.role != Role::Worker {
            return Err(EnrolRefusal::NoWorker(presented.spiffe.clone()));
        }
        self.check_not_evicted(node)?;
        let ca = self.authority.ca(now)?;
        let names = self.taken_names(&identity, node, from, now);
        let mut store = self.store();
        self.check_newest(store.newest(node), presented, public_key, newer_key)?;
        let request = LeafRequest {
            spiffe: presented.spiffe.clone(),
            sans: names.choose_for_reissue(&presented.names),
            grant: presented.grant.clone(),
            // The vouchers are the coordinators whose CAs issued this certificate's predecessors. They are carried over, so that
            // evicting any of them also bans this certificate, wherever it was issued.
            vouchers: presented.vouchers.clone(),
            validity: Validity::lasting(now, self.policy.ttl),
        };
        // Keeps the time at which the id was obtained, so that a former holder cannot regain it by renewing at a
        // coordinator that has not learned of the handover yet.
        let (certificate, parsed) = certify(&ca, &request, Some(presented.held_since), public_key)?;
        store.record_newest(node, NewestCertificate::of(&parsed), self.forget_before(now))?;
        self.workers.record_unpublished(node, ObservedCertificate::of(&parsed, &[]));
        Ok(std::iter::once(certificate).chain(ca.chain().iter().map(|der| der.to_vec())).collect())
    }

    /// Fails unless `presented` is the newest certificate of its id that is known here or through gossip. Otherwise its
    /// holder was replaced, or runs on a copy of old files.
    fn check_newest(
        &self,
        issued: Option<&NewestCertificate>,
        presented: &PeerCertificate,
        public_key: &[u8],
        newer_key: NewerKey,
    ) -> Result<(), EnrolRefusal> {
        let node = &presented.spiffe.name;
        let published =
            self.published_certificate(node).map(|certificate| NewestCertificate::of(&certificate));
        let claim = HolderClaim {
            presented,
            key_hashes: [hash(&presented.public_key), hash(public_key)],
            handed_over_at: self.identity.bans().held_since(node),
            newer_key,
        };
        // An observed certificate supersedes only certificates of the same holder. If two hosts have each obtained the name, the
        // operator decides between them by stopping one.
        if let Some(observed) = self.workers.observed_certificate(node)
            && observed.held_since == presented.held_since.as_secs()
            && claim.is_superseded_by(&observed.key_sha256, observed.not_before, observed.held_since)
        {
            return Err(EnrolRefusal::Superseded(node.clone()));
        }
        for other in issued.into_iter().chain(&published) {
            if claim.is_superseded_by(&other.key_sha256, other.not_before, other.held_since) {
                return Err(EnrolRefusal::Superseded(node.clone()));
            }
        }
        Ok(())
    }
}

/// A host's claim to be the current holder of its id.
struct HolderClaim<'a> {
    presented: &'a PeerCertificate,
    /// The hashes of the presented key and of the requesting key.
    key_hashes: [Base64; 2],
    /// When the id was last handed over, in Unix seconds.
    handed_over_at: u64,
    newer_key: NewerKey,
}

impl HolderClaim<'_> {
    /// Whether another certificate of the id, with this `key` and these Unix times, defeats the claim.
    fn is_superseded_by(&self, key: &Base64, not_before: u64, held_since: u64) -> bool {
        if not_before <= self.presented.not_before.as_secs() {
            return false;
        }
        // A former holder may have renewed its certificate before the handover was known.
        if held_since < self.handed_over_at {
            return false;
        }
        // The host has this key, so only the response to an earlier request was lost.
        if self.key_hashes.contains(key) {
            return false;
        }
        match self.newer_key {
            NewerKey::MayBeInUse => true,
            NewerKey::Lost(until) => {
                let is_lost = not_before <= until && held_since <= self.presented.held_since.as_secs();
                !is_lost
            }
        }
    }
}
