//! This coordinator's CA, and the CAs that it certifies for other coordinators. Each coordinator that joins gets its own CA below
//! the root, because holders of a shared key could not be evicted separately.

use super::super::{refusal::EnrolRefusal, token::Redemption};
use p2p_identity::{
    Ca, CaError, IdentityStore, InvalidCsr, PeerCertificate, UnixTime, ca_key_of, coordinator_of, proven_key,
    trust::Usage,
};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{NodeId, Role, SpiffeId};
use rustls::pki_types::CertificateDer;
use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

pub(super) struct Authority {
    identity: Arc<IdentityStore>,
    /// The lifetime of the CAs that this node certifies. Until it is set, they get the default lifetime.
    coordinator_ca_ttl: OnceLock<Duration>,
}

impl Authority {
    pub(super) fn new(identity: Arc<IdentityStore>) -> Self {
        Self { identity, coordinator_ca_ttl: OnceLock::new() }
    }

    pub(super) fn set_coordinator_ca_ttl(&self, ttl: Duration) {
        self.coordinator_ca_ttl.get_or_init(|| ttl);
    }

    /// This coordinator's CA, read from disk each time because it may have been replaced.
    pub(super) fn ca(&self, now: UnixTime) -> Result<Ca, CaError> {
        let identity = self.identity.current();
        let files = self.identity.files();
        if identity.spiffe().role != Role::Coordinator {
            return Err(CaError::NotCa(identity.spiffe().to_string()));
        }
        let ca = Ca::load(&files.ca_cert, &files.ca_key)?;
        ca.check(identity.cluster_id(), now)?;
        Ok(ca)
    }

    /// Issues the certificate of the CA that the coordinator `node` runs with `key`.
    pub(super) fn certify_coordinator(
        &self,
        root: &Ca,
        node: &NodeId,
        key: &[u8],
        now: UnixTime,
    ) -> Result<CertificateDer<'static>, CaError> {
        let ttl = self.coordinator_ca_ttl.get().copied();
        root.certify_coordinator(ttl, self.identity.current().cluster_id(), node, key, now)
    }

    /// Certifies the CA of `coordinator` again, for the key whose possession `proof` proves. Returns the chain.
    pub(super) fn reissue(
        &self,
        coordinator: &SpiffeId,
        proof: &[Vec<u8>],
        now: UnixTime,
    ) -> Result<Vec<Vec<u8>>, Fault> {
        let key = self.proven_ca_key(coordinator, proof, now).map_err(|message| {
            Fault::new(Reason::Denied, format!("no proof of {coordinator}'s CA: {message}"))
        })?;
        let ca = self.ca(now).map_err(|error| {
            Fault::new(Reason::Precondition, format!("this node has no usable CA: {error}"))
        })?;
        let issued = self.certify_coordinator(&ca, &coordinator.name, &key, now);
        let issued = issued.map_err(|error| Fault::new(Reason::Precondition, error.to_string()))?;
        p2p_types::info!(member = %coordinator.name, "reissued the CA of a coordinator");
        Ok(std::iter::once(&issued).chain(ca.chain()).map(|der| der.to_vec()).collect())
    }

    /// The public key of the CA of `coordinator`, if `proof` is a certificate of that coordinator, followed by that CA as its
    /// issuer.
    fn proven_ca_key(
        &self,
        coordinator: &SpiffeId,
        proof: &[Vec<u8>],
        now: UnixTime,
    ) -> Result<Vec<u8>, String> {
        const SOMEBODY_ELSES: &str = "the certificate or its CA belongs to somebody else";
        let identity = self.identity.current();
        let peer = identity.trust().verify(proof, Usage::Server, now).map_err(|error| error.to_string())?;
        // A longer chain could lead through another CA, which would prove nothing about the coordinator's CA.
        let [leaf, ca] = proof else {
            return Err("a proof consists of a certificate and the CA that issued it".to_owned());
        };
        let is_own_leaf = peer.spiffe == *coordinator && coordinator.role == Role::Coordinator;
        let is_own_ca = coordinator_of(ca).as_ref() == Some(&coordinator.name);
        // The verified path must lead through this CA. A certificate's *vouchers* are the coordinators that the leaf itself
        // names, plus, after verification, those whose CAs are on the path. So a voucher proves the path only if the leaf names
        // none.
        let leads_through_ca = peer.vouchers.contains(&coordinator.name)
            && PeerCertificate::parse(leaf).is_ok_and(|leaf| leaf.vouchers.is_empty());
        if !(is_own_leaf && is_own_ca && leads_through_ca) {
            return Err(SOMEBODY_ELSES.to_owned());
        }
        ca_key_of(ca).ok_or_else(|| SOMEBODY_ELSES.to_owned())
    }
}

/// The verified key for a coordinator's own CA; `None` for workers, whatever they request.
pub(super) fn ca_key(role: Role, ca_csr: &[u8], node_key: &[u8]) -> Result<Option<Vec<u8>>, EnrolRefusal> {
    if role != Role::Coordinator {
        return Ok(None);
    }
    if ca_csr.is_empty() {
        let message = "a joining coordinator must also request its own CA, and this request does not: the node runs with \
                    coordinator_mode: false";
        return Err(EnrolRefusal::Malformed(message.to_owned()));
    }
    let key = proven_key(ca_csr).map_err(|error: InvalidCsr| {
        EnrolRefusal::Malformed(format!("the request for the coordinator's own CA: {error}"))
    })?;
    if key == node_key {
        let message = "the key of the coordinator's own CA must differ from the node's";
        return Err(EnrolRefusal::Malformed(message.to_owned()));
    }
    Ok(Some(key))
}

/// Fails if a repeated request has a different CA key than the first request: the token is then used up.
pub(super) fn check_same_ca_key(earlier_use: &Redemption, ca_key: Option<&[u8]>) -> Result<(), EnrolRefusal> {
    let earlier_key = earlier_use.ca_certificate.as_ref().and_then(|der| ca_key_of(&der.0));
    if earlier_key.as_deref() == ca_key { Ok(()) } else { Err(EnrolRefusal::Used) }
}
