//! The newest certificate that a coordinator has observed of each worker, whoever issued it.
//!
//! A worker gets a new key at each renewal. From the observed certificate, a coordinator notices a renewal request with an older
//! key, which may be a stolen copy; `coordinator/rollback.rs` decides about such a request.

use super::{
    store::MAX_TRACKED_NODES,
    token::{Base64, hash},
};
use p2p_identity::{PeerCertificate, UnixTime, bans::Bans};
use p2p_proto::v1::GetNewestCertificateResponse;
use p2p_types::{Epoch, NodeId};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, net::SocketAddr, str::FromStr};

/// The maximum number of addresses, and of vouchers, that are taken from another node. A voucher is a coordinator whose own CA
/// issued the certificate or a predecessor, or that has reported it. Evicting a voucher discredits the certificate.
const LISTED_MAX: usize = 32;

/// A worker's certificate, and where it was used. Times are Unix seconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ObservedCertificate {
    pub(super) key_sha256: Base64,
    pub(super) not_before: u64,
    pub(super) not_after: u64,
    /// When the worker obtained its node id. An id can be handed over to a new host, which voids the certificates of the former
    /// host.
    pub(super) held_since: u64,
    /// The coordinators that have issued or reported the certificate.
    pub(super) vouchers: Vec<NodeId>,
    pub(super) addresses: Vec<SocketAddr>,
    /// The epoch of the last process that this coordinator has seen gossip with the certificate.
    pub(super) epoch: Option<Epoch>,
    /// Whether that process has announced its stop.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_left: bool,
}

/// Parses the first [`LISTED_MAX`] of `texts`, and skips invalid ones.
fn parse_list<T: FromStr>(texts: &[String]) -> impl Iterator<Item = T> {
    texts.iter().take(LISTED_MAX).filter_map(|text| text.parse().ok())
}

impl ObservedCertificate {
    pub(super) fn of(certificate: &PeerCertificate, addresses: &[String]) -> Self {
        Self {
            key_sha256: hash(&certificate.public_key),
            not_before: certificate.not_before.as_secs(),
            not_after: certificate.not_after.as_secs(),
            held_since: certificate.held_since.as_secs(),
            vouchers: certificate.vouchers.clone(),
            addresses: parse_list(addresses).collect(),
            epoch: None,
            has_left: false,
        }
    }

    /// The certificate in the `report` of another `coordinator`, who becomes one of its vouchers. `None` if the report has no
    /// key.
    pub(super) fn reported_by(coordinator: &NodeId, report: &GetNewestCertificateResponse) -> Option<Self> {
        if report.key_sha256.len() != aws_lc_rs::digest::SHA256_OUTPUT_LEN {
            return None;
        }
        Some(Self {
            key_sha256: Base64(report.key_sha256.to_vec()),
            not_before: report.not_before,
            not_after: report.not_after,
            held_since: report.held_since,
            vouchers: parse_list(&report.vouchers).chain([coordinator.clone()]).collect(),
            addresses: parse_list(&report.addresses).collect(),
            epoch: None,
            has_left: false,
        })
    }

    pub(super) fn into_report(self) -> GetNewestCertificateResponse {
        GetNewestCertificateResponse {
            key_sha256: self.key_sha256.0.into(),
            not_before: self.not_before,
            not_after: self.not_after,
            held_since: self.held_since,
            vouchers: self.vouchers.iter().map(NodeId::to_string).collect(),
            addresses: self.addresses.iter().map(SocketAddr::to_string).collect(),
        }
    }

    /// Whether the observation is credible: it does not begin in the future, is not of a host that had the id before a hand-over,
    /// and has no evicted voucher. A false observation would make the worker's real key look superseded, and stop its renewals.
    fn is_credible(&self, node: &NodeId, bans: &Bans) -> bool {
        self.not_before <= UnixTime::now().as_secs()
            && self.held_since >= bans.held_since(node)
            && !self.vouchers.iter().any(|voucher| bans.contains(voucher))
    }
}

/// The newest observed certificate of each worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ObservedCertificates(BTreeMap<NodeId, ObservedCertificate>);

impl ObservedCertificates {
    pub(super) fn get(&self, node: &NodeId, bans: &Bans) -> Option<&ObservedCertificate> {
        self.0.get(node).filter(|observed| observed.is_credible(node, bans))
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &NodeId> {
        self.0.keys()
    }

    /// Stores `observed` if it was issued later than the known certificate, or has news of the same key, such as other addresses.
    /// Returns whether it was stored.
    pub(super) fn record(&mut self, node: &NodeId, observed: ObservedCertificate, bans: &Bans) -> bool {
        if !observed.is_credible(node, bans) {
            return false;
        }
        if let Some(known) = self.get(node, bans) {
            let is_newer = observed.not_before > known.not_before;
            let is_update = observed.key_sha256 == known.key_sha256 && observed != *known;
            if !is_newer && !is_update {
                return false;
            }
        }
        self.0.insert(node.clone(), observed);
        true
    }

    /// Drops certificates that expired before `forget_before`, and beyond the limit the certificates that expire first.
    pub(super) fn trim(&mut self, forget_before: u64) {
        if self.0.len() > MAX_TRACKED_NODES {
            let mut expiries: Vec<u64> = self.0.values().map(|observed| observed.not_after).collect();
            expiries.sort_unstable();
            let count_over_limit = self.0.len() - MAX_TRACKED_NODES;
            let latest_dropped = expiries[count_over_limit - 1];
            self.0.retain(|_, observed| observed.not_after > latest_dropped);
        }
        self.0.retain(|_, observed| observed.not_after >= forget_before);
    }
}
