//! Trust: the roots of a node's cluster, and the one place where certificates are verified.

use super::{
    bans::Bans,
    certificate::{self, InvalidCertificate, PeerCertificate},
    grant::TOKEN_SIGNING_OID_DER,
    instant, key,
    pinned::{RootPin, pin_of},
    signatures,
};
use p2p_types::{ClusterId, NodeId, Role, SpiffeId};
use rustls::DistinguishedName;
use rustls_pki_types::{CertificateDer, TrustAnchor, UnixTime};
use std::fmt;
use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert};
use x509_parser::{certificate::X509Certificate, extensions::ParsedExtension};

/// The maximum number of certificates in a chain, leaf included.
pub(crate) const MAX_CHAIN: usize = 4;

/// The maximum number of trusted roots.
pub(crate) const MAX_ROOTS: usize = 64;

/// The purpose for which a certificate is verified. Each usage admits certain roles and one extended key usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// It was presented by a TLS client: a node or an admin.
    Client,
    /// It was presented by a TLS server that must be a node.
    Server,
    /// Its key signed a node's manifest.
    Manifest,
    /// Its key signs access tokens.
    TokenSigning,
}

impl Usage {
    fn admits(self, role: Role) -> bool {
        match self {
            Self::Client => role.is_node() || role == Role::Admin,
            Self::Server | Self::Manifest => role.is_node(),
            Self::TokenSigning => role == Role::TokenSigner,
        }
    }

    pub(super) fn key_usage(self) -> KeyUsage {
        match self {
            Self::Client | Self::Manifest => KeyUsage::client_auth(),
            Self::Server => KeyUsage::server_auth(),
            Self::TokenSigning => KeyUsage::required(TOKEN_SIGNING_OID_DER),
        }
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Client => "connect as a client",
            Self::Server => "serve as a node",
            Self::Manifest => "publish as a node",
            Self::TokenSigning => "sign access tokens",
        })
    }
}

/// Why a certificate or a signed message is not trusted.
#[derive(Debug, Clone, thiserror::Error)]
pub enum TrustError {
    /// An empty chain.
    #[error("no certificate was given")]
    NoCertificate,
    /// More than `MAX_CHAIN` certificates.
    #[error("the chain has {0} certificates, at most {MAX_CHAIN} are allowed")]
    LongChain(usize),
    /// The certificate does not identify its holder.
    #[error("the certificate is not usable: {0}")]
    Certificate(#[from] InvalidCertificate),
    /// The certificate is for another cluster.
    #[error("{theirs} belongs to cluster {}, not to cluster {ours}", theirs.cluster)]
    OtherCluster {
        /// The holder of the certificate.
        theirs: SpiffeId,
        /// The expected cluster.
        ours: ClusterId,
    },
    /// The holder's role does not allow this usage.
    #[error("the certificate of {spiffe} may not {usage}: its role is {}", spiffe.role)]
    WrongRole {
        /// The holder of the certificate.
        spiffe: SpiffeId,
        /// The attempted usage.
        usage: Usage,
    },
    /// The certificate was not issued below a trusted root.
    #[error("the certificate of {spiffe} was issued by another CA: {issuer}; trusted: {trusted}")]
    OtherCa {
        /// The id in the certificate; unproven.
        spiffe: SpiffeId,
        /// Name and key of its issuer; unproven.
        issuer: String,
        /// Names and keys of the roots.
        trusted: String,
    },
    /// A coordinator's own CA issued the certificate to an admin or another coordinator, which only a root may do.
    #[error(
        "the certificate of {spiffe} was issued by the CA of {coordinator}, which may not vouch for admins or other \
         coordinators; only a root may"
    )]
    OtherCoordinator {
        /// The id in the certificate.
        spiffe: SpiffeId,
        /// The coordinator whose CA issued it.
        coordinator: NodeId,
    },
    /// The holder was evicted, has lost its id or is a revoked admin, or a coordinator was evicted whose CA issued the
    /// certificate or a predecessor. The chain leads to a trusted root, but nothing is known about the later checks: whether the
    /// issuer may vouch for the holder, the signature of a message, and the validity period. A caller that makes an exception to
    /// a ban must therefore verify again without the bans.
    #[error(
        "{0} was evicted from the cluster, or its id was given to another host, or it is a revoked admin: its \
         certificate, and those that its CA issued, are no longer valid"
    )]
    Banned(NodeId),
    /// The certificate has expired; everything else about it, and about the message that it signed, is in order.
    #[error("the certificate of {} expired on {}", .0.spiffe, instant::rfc3339(.0.not_after))]
    Expired(Box<PeerCertificate>),
    /// The certificate is not valid yet, or a clock is wrong; everything else is in order.
    #[error("the certificate of {} is not valid until {}; check both clocks", .0.spiffe, instant::rfc3339(.0.not_before))]
    NotYetValid(Box<PeerCertificate>),
    /// The chain violates another rule of RFC 5280.
    #[error("the certificate of {spiffe} does not verify: {}", explain_chain_error(reason))]
    Chain {
        /// The id in the certificate; unproven.
        spiffe: SpiffeId,
        /// webpki's error.
        reason: webpki::Error,
    },
    /// The message was not signed by the certificate's key.
    #[error("the signature was not made with the key of {0}")]
    Signature(SpiffeId),
}

fn explain_chain_error(reason: &webpki::Error) -> String {
    if matches!(reason, webpki::Error::RequiredEkuNotFoundContext(_)) {
        format!(
            "it or its CA lacks an extended key usage; a node needs both serverAuth and clientAuth ({reason:?})"
        )
    } else {
        format!("{reason:?}")
    }
}

/// Why certificates cannot be roots.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRoots {
    /// More than `MAX_ROOTS`.
    #[error("{0} trusted certificates, at most {MAX_ROOTS} are allowed")]
    TooMany(usize),
    /// A certificate does not parse.
    #[error("trusted certificate {index} is unusable: {reason}")]
    Certificate {
        /// Its position, from 1.
        index: usize,
        /// The reason.
        reason: InvalidCertificate,
    },
}

/// The trusted certificates of one cluster.
///
/// A CA vouches for the certificates that it issued, but only for members of the cluster named in its own certificate,
/// if any. A certificate that is not a CA's (a standalone one) is trusted only for itself: its key cannot issue others.
pub struct Trust {
    cluster: ClusterId,
    roots: Vec<CertificateDer<'static>>,
    /// The CAs among `roots` that may vouch for this cluster.
    anchors: Vec<TrustAnchor<'static>>,
    /// The certificates among `roots` that are not CAs.
    standalone: Vec<CertificateDer<'static>>,
    /// A description of each root, for errors.
    labels: Vec<String>,
    bans: Bans,
}

impl Trust {
    /// Trusts `roots` to vouch for members of `cluster`.
    pub fn new(cluster: ClusterId, roots: Vec<CertificateDer<'static>>) -> Result<Self, InvalidRoots> {
        if roots.len() > MAX_ROOTS {
            return Err(InvalidRoots::TooMany(roots.len()));
        }
        let mut anchors = Vec::new();
        let mut standalone = Vec::new();
        let mut labels = Vec::new();
        for (index, root) in roots.iter().enumerate() {
            let unusable = |reason| InvalidRoots::Certificate { index: index + 1, reason };
            let x509 = certificate::parse_x509(root).map_err(unusable)?;
            let anchor = anchor_from_trusted_cert(root)
                .map_err(|_| unusable(InvalidCertificate::Encoding))?
                .to_owned();
            labels.push(label(&x509.subject().to_string(), subject_key_id(&x509)));
            if !certificate::is_ca(&x509) {
                standalone.push(root.clone());
            } else if certificate::ca_cluster(&x509).is_none_or(|named| named == cluster) {
                anchors.push(anchor);
            }
        }
        Ok(Self { cluster, roots, anchors, standalone, labels, bans: Bans::default() })
    }

    /// The nodes that are not trusted.
    pub fn bans(&self) -> &Bans {
        &self.bans
    }

    /// The same trust, except for the nodes in `bans`, now or later.
    pub(crate) fn with_bans(self, bans: Bans) -> Self {
        Self { bans, ..self }
    }

    /// The cluster.
    pub fn cluster_id(&self) -> &ClusterId {
        &self.cluster
    }

    /// All trusted certificates, as given.
    pub fn roots(&self) -> &[CertificateDer<'static>] {
        &self.roots
    }

    /// SHA-256 of each trusted CA's key, as pinned by join tokens.
    pub fn pins(&self) -> Vec<RootPin> {
        self.roots.iter().filter_map(|root| pin_of(root)).collect()
    }

    /// The trusted CA certificate that a node's chain leads to.
    pub(super) fn root_of(
        &self,
        chain: &[CertificateDer<'static>],
        now: UnixTime,
    ) -> Option<&CertificateDer<'static>> {
        self.roots.iter().find(|root| {
            let only_this_root = Self::new(self.cluster.clone(), vec![(*root).clone()]);
            // Only a CA has a pin, so this skips standalone certificates.
            pin_of(root).is_some()
                && only_this_root.is_ok_and(|trust| trust.verify(chain, Usage::Server, now).is_ok())
        })
    }

    /// The names of the trusted CAs. TLS servers send them so that clients can choose a certificate.
    pub(super) fn hints(&self) -> Vec<DistinguishedName> {
        self.anchors.iter().map(|anchor| DistinguishedName::in_sequence(&anchor.subject)).collect()
    }

    /// Verifies a chain (leaf first, DER) for `usage` at `now`: it is for our cluster, has a suitable role, was issued
    /// below a root, depends on no evicted node, and is within its validity period. Cheap checks come first; the
    /// validity period comes last, so that [`TrustError::Expired`] and [`TrustError::NotYetValid`] imply that
    /// everything else is in order.
    pub fn verify<C: AsRef<[u8]>>(
        &self,
        chain: &[C],
        usage: Usage,
        now: UnixTime,
    ) -> Result<PeerCertificate, TrustError> {
        let peer = self.verify_except_period(chain, usage, now)?;
        check_period(peer, now)
    }

    /// Verifies that `message` was signed ([`NodeIdentity::sign`](super::NodeIdentity::sign)) by the node with this chain (leaf
    /// first, DER), and the chain at `now`. The signature is checked before the validity period, so a message is
    /// authentic even if the result is [`TrustError::Expired`].
    pub fn verify_signed<C: AsRef<[u8]>>(
        &self,
        chain: &[C],
        message: &[u8],
        signature: &[u8],
        now: UnixTime,
    ) -> Result<PeerCertificate, TrustError> {
        let peer = self.verify_except_period(chain, Usage::Manifest, now)?;
        if !key::verify(&peer.public_key, message, signature) {
            return Err(TrustError::Signature(peer.spiffe));
        }
        check_period(peer, now)
    }

    /// All checks of [`Self::verify`] except for the leaf's validity period.
    fn verify_except_period<C: AsRef<[u8]>>(
        &self,
        chain: &[C],
        usage: Usage,
        now: UnixTime,
    ) -> Result<PeerCertificate, TrustError> {
        if chain.len() > MAX_CHAIN {
            return Err(TrustError::LongChain(chain.len()));
        }
        let (leaf, intermediates) = chain.split_first().ok_or(TrustError::NoCertificate)?;
        let peer = PeerCertificate::parse(leaf.as_ref())?;
        if peer.spiffe.cluster != self.cluster {
            return Err(TrustError::OtherCluster { theirs: peer.spiffe, ours: self.cluster.clone() });
        }
        if !usage.admits(peer.spiffe.role) {
            return Err(TrustError::WrongRole { spiffe: peer.spiffe, usage });
        }
        if let Some(oversized) =
            intermediates.iter().find(|c| c.as_ref().len() > certificate::MAX_CERTIFICATE_LEN)
        {
            return Err(InvalidCertificate::TooLong(oversized.as_ref().len()).into());
        }
        let leaf = CertificateDer::from(leaf.as_ref());
        let intermediates: Vec<_> = intermediates.iter().map(|c| CertificateDer::from(c.as_ref())).collect();
        // The path is validated at a time within the leaf's validity period, so that an expired leaf does not hide other errors.
        // `check_period` checks the period later.
        let at = now.clamp(peer.not_before, peer.not_after.max(peer.not_before));
        match self.validate_path(&leaf, &intermediates, usage, at) {
            Ok(issuers) => self.check_issuers(&issuers, &leaf, peer),
            Err(webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey) => {
                Err(self.other_ca_error(&leaf, peer.spiffe))
            }
            Err(reason) => Err(TrustError::Chain { spiffe: peer.spiffe, reason }),
        }
    }

    /// Checks the CAs between leaf and root: they must be for our cluster, coordinators' own CAs may not vouch for
    /// other coordinators or admins, and no node that the certificate depends on may be banned. If the last two both fail, the
    /// ban is reported.
    fn check_issuers(
        &self,
        issuers: &[CertificateDer<'_>],
        leaf: &CertificateDer<'_>,
        peer: PeerCertificate,
    ) -> Result<PeerCertificate, TrustError> {
        let mut coordinators = Vec::new();
        for der in issuers {
            let x509 = certificate::parse_x509(der)?;
            if certificate::ca_cluster(&x509).is_some_and(|named| named != self.cluster) {
                return Err(self.other_ca_error(leaf, peer.spiffe));
            }
            coordinators.extend(certificate::coordinator(&x509)?);
        }
        let role = peer.spiffe.role;
        let unauthorized_issuer =
            coordinators.iter().find(|node| !ca_may_vouch(node, role, &peer.spiffe.name)).cloned();
        let peer = peer.issued_by(coordinators);
        if let Some(node) = self.bans.banned_node_of(&peer) {
            return Err(TrustError::Banned(node));
        }
        match unauthorized_issuer {
            Some(coordinator) => Err(TrustError::OtherCoordinator { spiffe: peer.spiffe, coordinator }),
            None => Ok(peer),
        }
    }

    /// RFC 5280 path validation to a CA. A standalone certificate that we list is a trust anchor only for itself. Returns the CAs
    /// on the path, without the root.
    fn validate_path(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Usage,
        at: UnixTime,
    ) -> Result<Vec<CertificateDer<'static>>, webpki::Error> {
        let algorithms = &signatures::algorithms();
        let end_entity = EndEntityCert::try_from(leaf)?;
        if self.standalone.iter().any(|trusted| trusted == leaf) {
            let own = [anchor_from_trusted_cert(leaf)?];
            end_entity.verify_for_usage(algorithms, &own, &[], at, usage.key_usage(), None, None)?;
            return Ok(Vec::new());
        }
        let anchors = &self.anchors;
        let usage = usage.key_usage();
        let path = end_entity.verify_for_usage(algorithms, anchors, intermediates, at, usage, None, None)?;
        Ok(path.intermediate_certificates().map(|ca| ca.der().into_owned()).collect())
    }

    /// The error for a `leaf` that no trusted root has issued.
    fn other_ca_error(&self, leaf: &CertificateDer<'_>, spiffe: SpiffeId) -> TrustError {
        let issuer = certificate::parse_x509(leaf).map_or_else(
            |_| "unknown".to_owned(),
            |x509| label(&x509.issuer().to_string(), authority_key_id(&x509)),
        );
        let trusted = if self.labels.is_empty() { "no CA at all".to_owned() } else { self.labels.join(", ") };
        TrustError::OtherCa { spiffe, issuer, trusted }
    }
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trust").field("cluster", &self.cluster).field("roots", &self.labels).finish()
    }
}

/// Whether `coordinator`'s own CA may vouch for `name` in `role`: only for workers and for the coordinator itself.
/// Other coordinators, and admins, who can act through any coordinator, need a root to vouch for them; otherwise, what
/// a stolen coordinator can do would outlive its eviction.
pub(super) fn ca_may_vouch(coordinator: &NodeId, role: Role, name: &NodeId) -> bool {
    match role {
        Role::Worker => true,
        Role::Coordinator | Role::TokenSigner => coordinator == name,
        Role::Admin => false,
    }
}

fn check_period(peer: PeerCertificate, now: UnixTime) -> Result<PeerCertificate, TrustError> {
    if now > peer.not_after {
        Err(TrustError::Expired(Box::new(peer)))
    } else if now < peer.not_before {
        Err(TrustError::NotYetValid(Box::new(peer)))
    } else {
        Ok(peer)
    }
}

/// `"CN=p2p-core cluster shop CA" (key 1a2b3c4d)`: after a CA was replaced, only the key distinguishes the two.
fn label(name: &str, key_id: Option<&[u8]>) -> String {
    let name: String = name.chars().take(200).collect();
    match key_id {
        Some(id) => {
            let short: String = id.iter().take(4).map(|byte| format!("{byte:02x}")).collect();
            format!("{name:?} (key {short})")
        }
        None => format!("{name:?}"),
    }
}

fn subject_key_id<'a>(x509: &'a X509Certificate<'_>) -> Option<&'a [u8]> {
    x509.iter_extensions().find_map(|extension| {
        let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() else { return None };
        Some(id.0)
    })
}

fn authority_key_id<'a>(x509: &'a X509Certificate<'_>) -> Option<&'a [u8]> {
    x509.iter_extensions().find_map(|extension| {
        let ParsedExtension::AuthorityKeyIdentifier(id) = extension.parsed_extension() else { return None };
        id.key_identifier.as_ref().map(|id| id.0)
    })
}
