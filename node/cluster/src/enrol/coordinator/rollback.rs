//! Workers that present a superseded key: distinguishes a host that was restored from a snapshot from a host that runs on a copy
//! of old files. Silence proves nothing, since the original may only be restarting.
//!
//! A key is *superseded* once a certificate for a newer key of the same worker exists, and a renewal with it is refused. A
//! restored host has lost the newer key, and gets a second attempt (`lost_until`). A copy must get none, since the original still
//! runs.

use super::{is_present, replicate::Replication};
use crate::enrol::observed::{ObservedCertificate, ObservedCertificates};
use futures_util::future::join_all;
use p2p_auth::revocation::LiveConnections;
use p2p_gossip::engine::View;
use p2p_identity::{IdentityStore, NodeIdentity, PeerCertificate};
use p2p_peer::{PeerPool, dial};
use p2p_proto::v1::{GetNewestCertificateRequest, trust_service_client::TrustServiceClient};
use p2p_types::{NodeId, Role, lock};
use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};
use tokio::{sync::watch, time::timeout};

/// The timeout of each step: waiting for the members, querying coordinators, dialling the worker. A worker waits for all three.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// The newest certificate of each worker that this coordinator has observed.
pub(super) struct Workers {
    identity: Arc<IdentityStore>,
    view: watch::Receiver<Arc<View>>,
    observations: Mutex<Observations>,
}

#[derive(Default)]
struct Observations {
    /// The last view whose certificates were recorded.
    view: Arc<View>,
    certificates: ObservedCertificates,
    is_unsaved: bool,
}

impl Workers {
    pub(super) fn new(
        identity: Arc<IdentityStore>,
        view: watch::Receiver<Arc<View>>,
        certificates: ObservedCertificates,
    ) -> Self {
        Self {
            identity,
            view,
            observations: Mutex::new(Observations { certificates, ..Observations::default() }),
        }
    }

    /// Locks the observations, after recording the certificates that workers have published since the last access. So the
    /// observations are never behind a view that the caller has seen.
    fn observations(&self) -> MutexGuard<'_, Observations> {
        let mut observations = lock(&self.observations);
        let view = self.view.borrow().clone();
        let before = std::mem::replace(&mut observations.view, view.clone());
        for change in view.changes(&before) {
            let Some(member) = change.now.filter(|member| member.role() == Role::Worker) else { continue };
            let record = &member.records.node;
            let has_new_records =
                change.before.is_none_or(|before| !Arc::ptr_eq(&before.records, &member.records));
            if has_new_records
                && let Ok(certificate) = PeerCertificate::parse_chain(&record.certificate_chain)
            {
                let observed = ObservedCertificate {
                    epoch: Some(member.epoch),
                    has_left: record.leaving,
                    ..ObservedCertificate::of(&certificate, &record.addresses)
                };
                observations.is_unsaved |=
                    observations.certificates.record(change.node, observed, self.identity.bans());
            }
        }
        observations
    }

    /// Records the certificates that workers publish in the current view.
    pub(super) fn record_published(&self) {
        drop(self.observations());
    }

    /// The observed certificates, if they have changed since the last call, without the certificates that expired before
    /// `forget_before`.
    pub(super) fn take_unsaved(&self, forget_before: u64) -> Option<ObservedCertificates> {
        let mut observations = self.observations();
        if !observations.is_unsaved {
            return None;
        }
        observations.is_unsaved = false;
        observations.certificates.trim(forget_before);
        Some(observations.certificates.clone())
    }

    pub(super) fn observed_certificate(&self, node: &NodeId) -> Option<ObservedCertificate> {
        self.observations().certificates.get(node, self.identity.bans()).cloned()
    }

    /// Records a certificate that was issued here or reported by another coordinator. A known certificate of the same key is
    /// replaced only if the worker has not published it here, and `observed` has addresses.
    pub(super) fn record_unpublished(&self, node: &NodeId, observed: ObservedCertificate) {
        let bans = self.identity.bans();
        let mut observations = self.observations();
        if let Some(known) = observations.certificates.get(node, bans) {
            let is_other_key = known.key_sha256 != observed.key_sha256;
            let adds_addresses = known.epoch.is_none() && !observed.addresses.is_empty();
            if !is_other_key && !adds_addresses {
                return;
            }
        }
        observations.is_unsaved |= observations.certificates.record(node, observed, bans);
    }

    /// Fetches the newest certificate of `node` from the other coordinators, since this coordinator may have missed a renewal.
    /// There is no quorum, so no coordinator has to respond.
    pub(super) async fn consult(&self, replication: &Replication, node: &NodeId) {
        let Some(gossip) = replication.gossip() else { return };
        timeout(STEP_TIMEOUT, replication.await_members()).await.ok();
        let own = self.identity.current().spiffe().name.clone();
        let coordinators = gossip.coordinators().borrow().clone();
        let mut requests = Vec::new();
        for (other, member) in &coordinators.members {
            if let Some(address) = member.address
                && is_present(member)
                && *other != own
            {
                requests.push(timeout(STEP_TIMEOUT, fetch_newest(gossip.pool(), other, address, node)));
            }
        }
        for response in join_all(requests).await {
            let Ok(Some(observed)) = response else { continue };
            self.record_unpublished(node, observed);
        }
    }

    /// Checks whether the host with the `presented` certificate has lost the newest certificate of its name, and if so returns
    /// the `not_before` of the lost certificate. The newest certificate is lost if the presented key responds at one of its
    /// addresses, and no other key of that name responds at any.
    pub(super) async fn lost_until(&self, presented: &PeerCertificate) -> Option<u64> {
        let newest = self.observed_certificate(&presented.spiffe.name)?;
        let own = self.identity.current();
        let responses = join_all(newest.addresses.iter().map(|address| certificate_at(*address, &own))).await;
        let mut presented_key_responds = false;
        for certificate in responses.into_iter().flatten() {
            if certificate.spiffe != presented.spiffe {
                continue;
            }
            if certificate.public_key != presented.public_key {
                return None;
            }
            presented_key_responds = true;
        }
        presented_key_responds.then_some(newest.not_before)
    }
}

/// Fetches the newest certificate of the worker `node` from another `coordinator`.
async fn fetch_newest(
    pool: &Arc<PeerPool>,
    coordinator: &NodeId,
    address: SocketAddr,
    node: &NodeId,
) -> Option<ObservedCertificate> {
    let connection = pool.get(coordinator, address).await.ok()?;
    let request = GetNewestCertificateRequest { node_id: node.to_string() };
    let response =
        TrustServiceClient::new(connection.channel()).get_newest_certificate(request).await.ok()?;
    ObservedCertificate::reported_by(coordinator, response.get_ref())
}

/// The certificate that the node at `address` presents in a new handshake.
async fn certificate_at(address: SocketAddr, own: &NodeIdentity) -> Option<PeerCertificate> {
    // A pooled connection or a resumed session could present a certificate from before a renewal.
    let config = own.anonymous_client_config().ok()?;
    let connection =
        timeout(STEP_TIMEOUT, dial(address, config, &LiveConnections::default())).await.ok()?.ok()?;
    connection.peer_certificate().cloned()
}
