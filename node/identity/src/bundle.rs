//! The trust bundle: the roots that a cluster trusts, with a serial, signed by a root of the previous bundle.
//!
//! The first root issues; the others stay trusted as long as certificates below them are in use. A bundle is signed
//! with every root key that its creator has, so that nodes that know only the old root can follow, as well as nodes that were set
//! up with only the new root. The signature is ECDSA P-256 / SHA-256 over `"p2p.v1.TrustBundle\0"` and the encoded body, so no
//! other signature of a root can pass for the signature of a bundle.

use super::{
    ca::Ca,
    certificate,
    key::{self, InvalidKey, NodeKey},
    local::NodeIdentity,
    pem,
    trust::{Trust, TrustError, Usage},
};
use bytes::Bytes;
use p2p_proto::v1::{TrustBundle, TrustBundleBody, TrustBundleSignature};
use p2p_types::ClusterId;
use prost::Message as _;
use rustls_pki_types::{CertificateDer, UnixTime};

/// The maximum number of roots, and of signatures, in a bundle.
pub(crate) const MAX_BUNDLE_ROOTS: usize = 8;
/// The maximum length of the encoded body, in bytes.
pub(crate) const MAX_BODY_LEN: usize = 64 * 1024;

/// The prefix of the signed message.
const SIGNATURE_CONTEXT: &[u8] = b"p2p.v1.TrustBundle\0";

/// Why a bundle was not adopted. After `State` and `Identity`, the new roots are on disk, but not loaded.
#[derive(Debug, thiserror::Error)]
pub enum BundleError {
    /// The bundle does not decode, or is not well-formed.
    #[error("the trust bundle is malformed: {0}")]
    Malformed(&'static str),
    /// The bundle belongs to another cluster.
    #[error("the trust bundle is cluster {theirs}'s, this is cluster {ours}")]
    OtherCluster {
        /// The bundle's cluster.
        theirs: ClusterId,
        /// This node's cluster.
        ours: ClusterId,
    },
    /// There are two bundles with the same serial, created independently with a root's key.
    #[error("there already is another trust bundle with serial {0}; two rotations were run at the same time")]
    OtherContent(u64),
    /// No trusted root signed the bundle.
    #[error("trust bundle {0} is signed by no root that is trusted here")]
    Signature(u64),
    /// Our own certificate would no longer be trusted.
    #[error(
        "with trust bundle {0} this node's own certificate would lead to no trusted root; it has to be renewed first \
         (if that does not happen by itself, join again with a token)"
    )]
    OwnCertificate(u64),
    /// The root's key is not of a supported kind.
    #[error("the key of the root cannot sign a trust bundle: {0}")]
    Key(InvalidKey),
    /// Writing a certificate file failed.
    #[error(transparent)]
    Write(#[from] super::WriteError),
    /// Writing the state failed.
    #[error(transparent)]
    State(#[from] p2p_persist::PersistError),
    /// The files were written but cannot be loaded.
    #[error("the trust bundle is on disk, but not in force: {0}")]
    Identity(#[from] Box<super::IdentityError>),
}

/// A root with its key.
#[derive(Debug)]
pub struct RootKey {
    root: CertificateDer<'static>,
    key: NodeKey,
}

impl RootKey {
    /// The key of `ca`.
    ///
    /// # Errors
    ///
    /// [`BundleError::Key`] for keys other than ECDSA P-256.
    pub fn of(ca: &Ca) -> Result<Self, BundleError> {
        let key = NodeKey::from_pem(ca.key_pem().as_bytes()).map_err(BundleError::Key)?;
        let mut all = pem::certificates(ca.cert_pem().as_bytes())
            .map_err(|_| BundleError::Malformed("the root is not a certificate"))?;
        Ok(Self { root: all.swap_remove(0), key })
    }

    /// The root's certificate.
    pub fn root(&self) -> &CertificateDer<'static> {
        &self.root
    }
}

/// A well-formed bundle. Whether it can be trusted is up to `Self::is_signed_by`.
#[derive(Clone, Debug, PartialEq)]
pub struct Bundle {
    cluster: ClusterId,
    serial: u64,
    roots: Vec<CertificateDer<'static>>,
    wire: TrustBundle,
}

impl Bundle {
    /// Signs a bundle with each of `signers`. The first of `roots` issues.
    ///
    /// # Errors
    ///
    /// [`BundleError::Malformed`] for roots that no receiver would accept.
    pub fn sign(
        cluster: &ClusterId,
        serial: u64,
        roots: &[CertificateDer<'static>],
        signers: &[&RootKey],
    ) -> Result<Self, BundleError> {
        let bytes = |der: &CertificateDer<'_>| Bytes::copy_from_slice(der);
        let body = TrustBundleBody {
            cluster_id: cluster.to_string(),
            serial,
            roots: roots.iter().map(bytes).collect(),
        };
        let body = Bytes::from(body.encode_to_vec());
        let message = [SIGNATURE_CONTEXT, &body].concat();
        let sign = |signer: &&RootKey| TrustBundleSignature {
            signer_root: bytes(&signer.root),
            signature: signer.key.sign(&message).into(),
        };
        Self::parse(&TrustBundle { signatures: signers.iter().map(sign).collect(), body })
    }

    /// Decodes a bundle and checks that it is well-formed.
    ///
    /// # Errors
    ///
    /// [`BundleError::Malformed`].
    pub(crate) fn parse(wire: &TrustBundle) -> Result<Self, BundleError> {
        use BundleError::Malformed;
        if wire.body.len() > MAX_BODY_LEN || wire.signatures.len() > MAX_BUNDLE_ROOTS {
            return Err(Malformed("it is too long"));
        }
        let body =
            TrustBundleBody::decode(wire.body.clone()).map_err(|_| Malformed("its body does not decode"))?;
        let cluster: ClusterId =
            body.cluster_id.parse().map_err(|_| Malformed("its cluster id is invalid"))?;
        if body.serial == 0 {
            return Err(Malformed("its serial is 0"));
        }
        if !(1..=MAX_BUNDLE_ROOTS).contains(&body.roots.len()) {
            return Err(Malformed("it has no root, or too many"));
        }
        let roots: Vec<CertificateDer<'static>> =
            body.roots.iter().map(|der| CertificateDer::from(der.to_vec())).collect();
        for (index, root) in roots.iter().enumerate() {
            let x509 = certificate::parse_x509(root).map_err(|_| Malformed("a root is not a certificate"))?;
            if !certificate::is_ca(&x509)
                || certificate::ca_cluster(&x509).is_some_and(|named| named != cluster)
            {
                return Err(Malformed("a root is not a CA of its cluster"));
            }
            if roots[..index].contains(root) {
                return Err(Malformed("a root is named twice"));
            }
        }
        Ok(Self { cluster, serial: body.serial, roots, wire: wire.clone() })
    }

    /// The cluster.
    pub(crate) fn cluster_id(&self) -> &ClusterId {
        &self.cluster
    }

    /// The serial; a bundle with a higher serial replaces the current bundle.
    pub(crate) fn serial(&self) -> u64 {
        self.serial
    }

    /// The roots; the first root issues.
    pub(crate) fn roots(&self) -> &[CertificateDer<'static>] {
        &self.roots
    }

    /// The signed bundle as it is transmitted.
    pub fn wire(&self) -> &TrustBundle {
        &self.wire
    }

    /// Whether one of `roots` signed the bundle.
    pub(crate) fn is_signed_by(&self, roots: &[CertificateDer<'_>]) -> bool {
        let message = [SIGNATURE_CONTEXT, &self.wire.body].concat();
        self.wire.signatures.iter().any(|signed| {
            let Some(root) = roots.iter().find(|root| root.as_ref() == signed.signer_root.as_ref()) else {
                return false;
            };
            certificate::ca_key_of(root)
                .is_some_and(|public_key| key::verify(&public_key, &message, &signed.signature))
        })
    }
}

/// Whether a node's certificate should be reissued although it is not near its expiry, because it does not lead to the
/// root that now issues, and the previous roots will be dropped.
pub fn needs_reissue(identity: &NodeIdentity, bundle: &Bundle, now: UnixTime) -> bool {
    !leads_to(identity.chain_der(), &bundle.cluster, &bundle.roots[0], now)
}

/// Whether a node's chain (leaf first, DER) leads to `root`, regardless of validity periods.
pub fn leads_to<C: AsRef<[u8]>>(
    chain: &[C],
    cluster: &ClusterId,
    root: &CertificateDer<'static>,
    now: UnixTime,
) -> bool {
    leads_to_for(chain, cluster, root, Usage::Server, now)
}

/// Whether a chain (leaf first, DER) for `usage` leads to `root`, regardless of validity periods.
pub fn leads_to_for<C: AsRef<[u8]>>(
    chain: &[C],
    cluster: &ClusterId,
    root: &CertificateDer<'static>,
    usage: Usage,
    now: UnixTime,
) -> bool {
    let Ok(trust) = Trust::new(cluster.clone(), vec![root.clone()]) else { return false };
    match trust.verify(chain, usage, now) {
        Ok(_) | Err(TrustError::Expired(_) | TrustError::NotYetValid(_)) => true,
        Err(
            TrustError::NoCertificate
            | TrustError::LongChain(_)
            | TrustError::Certificate(_)
            | TrustError::OtherCluster { .. }
            | TrustError::WrongRole { .. }
            | TrustError::OtherCa { .. }
            | TrustError::OtherCoordinator { .. }
            | TrustError::Banned(_)
            | TrustError::Chain { .. }
            | TrustError::Signature(_),
        ) => false,
    }
}
