//! Issuing certificates: a cluster's CA and the leaves below it (RFC 5280, SPIFFE X.509-SVID).

use super::{
    authority, certificate,
    constraints::Anchor,
    grant::{self, grant_oid, held_since_oid, token_signing_oid, vouchers_oid},
    instant,
    issuer_name::with_issuer,
    key::key_matches,
    pem::{self, FileError, NotCertificates},
    trust::ca_may_vouch,
    vouchers::{self, MAX_VOUCHERS},
};
use p2p_types::{
    ClusterId, NodeId, Role, SpiffeId,
    grant::{Grant, InvalidGrant},
};
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData, SanType, SubjectPublicKeyInfo,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject};
use std::{fmt, path::Path, time::Duration};
use x509_parser::asn1_rs::ToDer as _;

pub use super::san::San;

/// The longest validity that can be requested, in days (a hundred years).
pub(crate) const MAX_DAYS: u32 = 36_500;

/// How far certificates are backdated, so that peers with slow clocks accept them at once.
pub(super) const BACKDATE: Duration = Duration::from_secs(60 * 60);

/// Why a certificate could not be issued. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// A file could not be read.
    #[error(transparent)]
    File(#[from] FileError),
    /// The CA's certificate is not valid PEM.
    #[error("the CA certificate is unusable: {0}")]
    Pem(#[from] NotCertificates),
    /// The CA's certificate does not parse.
    #[error("the CA certificate is unusable: {0}")]
    Certificate(#[from] certificate::InvalidCertificate),
    /// The CA's key is not a PEM private key that rcgen can sign with.
    #[error("the CA key is not an unencrypted PEM private key of a supported kind")]
    Key,
    /// Key and certificate are of different CAs.
    #[error("the CA key does not belong to the CA certificate {0:?}")]
    KeyMismatch(String),
    /// The certificate is not a CA's.
    #[error("{0:?} is not a CA certificate")]
    NotCa(String),
    /// The CA is a coordinator's own, which may only issue for workers and for that coordinator.
    #[error(
        "this is coordinator {0}'s own CA, which cannot issue certificates for other coordinators or for admins; ask \
         a coordinator that holds the key of a root"
    )]
    NotARoot(NodeId),
    /// The certificate was renewed at too many coordinators.
    #[error(
        "this node's certificates were issued by {0} different coordinators, and at most {MAX_VOUCHERS} are allowed; \
         join the node again with a new token"
    )]
    Vouchers(usize),
    /// The CA may not have other CAs below it.
    #[error(
        "{0:?} was made with path length 0, so coordinators cannot have CAs of their own below it; only a new root \
         changes that (`p2pctl ca rotate`)"
    )]
    PathLength(String),
    /// The CA issues for another cluster.
    #[error("the CA belongs to cluster {ca}, not to cluster {requested}")]
    OtherCluster {
        /// The cluster in the CA's certificate.
        ca: ClusterId,
        /// The requested cluster.
        requested: ClusterId,
    },
    /// The CA's certificate has expired.
    #[error("the CA certificate expired on {}; create a new CA and issue all certificates again", instant::rfc3339(*.0))]
    Expired(UnixTime),
    /// The validity is empty or out of bounds.
    #[error("the validity must be 1 to {MAX_DAYS} days and end before the year 9999")]
    Validity,
    /// The grant does not encode.
    #[error(transparent)]
    Grant(#[from] InvalidGrant),
    /// The public key is malformed, or of a kind that gets no certificates.
    #[error("the public key is malformed or of an unsupported kind")]
    PublicKey,
    /// rcgen or its randomness failed, or nodes would refuse the result.
    #[error("the certificate could not be created: {}", cause(.0))]
    Make(#[from] rcgen::Error),
}

impl CaError {
    /// The error for a certificate that nodes would refuse. It has no variant of its own, because callers may match on all
    /// variants.
    pub(super) fn unacceptable(reason: String) -> Self {
        Self::Make(rcgen::Error::X509(reason))
    }
}

/// The message of `error`; for [`CaError::unacceptable`], the bare reason.
fn cause(error: &rcgen::Error) -> String {
    if let rcgen::Error::X509(reason) = error { reason.clone() } else { error.to_string() }
}

/// The validity period of a certificate, both ends inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// The first second.
    pub not_before: UnixTime,
    /// The last second.
    pub not_after: UnixTime,
}

impl Validity {
    /// `days` (1 to `MAX_DAYS`) from `now`, backdated by one hour against clock skew.
    pub fn days(now: UnixTime, days: u32) -> Result<Self, CaError> {
        if !(1..=MAX_DAYS).contains(&days) {
            return Err(CaError::Validity);
        }
        Ok(Self::lasting(now, Duration::from_secs(u64::from(days) * 24 * 60 * 60)))
    }

    /// `lifetime` from `now`, backdated by one hour against clock skew.
    pub fn lasting(now: UnixTime, lifetime: Duration) -> Self {
        let now = Duration::from_secs(now.as_secs());
        Self {
            not_before: UnixTime::since_unix_epoch(now.saturating_sub(BACKDATE)),
            not_after: UnixTime::since_unix_epoch(now.saturating_add(lifetime)),
        }
    }

    pub(super) fn apply(self, params: &mut CertificateParams) -> Result<(), CaError> {
        if self.not_after <= self.not_before {
            return Err(CaError::Validity);
        }
        params.not_before = instant::to_date(self.not_before).ok_or(CaError::Validity)?;
        params.not_after = instant::to_date(self.not_after).ok_or(CaError::Validity)?;
        Ok(())
    }
}

/// The contents of a leaf certificate to be issued.
#[derive(Clone, Debug)]
pub struct LeafRequest {
    /// The holder's identity. The role determines the extended key usage: server and client for nodes, client for
    /// admins, neither for token signers.
    pub spiffe: SpiffeId,
    /// The host names and addresses of the holder.
    pub sans: Vec<San>,
    /// The services that the holder may provide; `None` grants all except the reserved ones.
    pub grant: Option<Grant>,
    /// The coordinators whose CAs issued this certificate's predecessors; see [`PeerCertificate::vouchers`].
    ///
    /// [`PeerCertificate::vouchers`]: certificate::PeerCertificate::vouchers
    pub vouchers: Vec<NodeId>,
    /// The validity period. A leaf never outlives its CA: the end is clamped.
    pub validity: Validity,
}

/// A certificate and the key generated for it.
pub struct IssuedCertificate {
    /// The certificate, followed by the CA's unless that is a root.
    pub cert_pem: String,
    /// Its private key, PKCS#8. Only write it to files with mode 0600.
    pub key_pem: String,
    /// The last second of validity, after clamping.
    pub not_after: UnixTime,
    der: CertificateDer<'static>,
}

impl IssuedCertificate {
    /// The certificate as DER.
    pub fn der(&self) -> &CertificateDer<'static> {
        &self.der
    }
}

impl fmt::Debug for IssuedCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issued").field("cert_pem", &self.cert_pem).finish_non_exhaustive()
    }
}

/// A certificate that a CA has just signed.
struct SignedLeaf {
    certificate: CertificateDer<'static>,
    /// The last second of validity, after clamping to the CA's validity.
    not_after: UnixTime,
}

/// A certificate authority: certificate and key. Its `Debug` output does not show the key.
#[derive(Debug)]
pub struct Ca {
    cert_pem: String,
    subject: String,
    subject_der: Vec<u8>,
    cluster: Option<ClusterId>,
    not_after: UnixTime,
    issuer: Issuer<'static, KeyPair>,
    anchor: Anchor,
    /// The certificates to append to each issued certificate. Empty for a root; otherwise this CA and the CAs above it, without
    /// the root.
    chain: Vec<CertificateDer<'static>>,
    pub(super) path_len: Option<u32>,
    pub(super) coordinator: Option<NodeId>,
}

impl Ca {
    /// Creates a new root for `cluster`: ECDSA P-256, path length 1 to allow CAs of joined coordinators, and the URI
    /// SAN `spiffe://<cluster>` (SPIFFE X.509-SVID § 4.2: a signing certificate carries the trust domain).
    pub fn generate(cluster: &ClusterId, validity: Validity) -> Result<Self, CaError> {
        let key = crate::key::generate()?;
        let mut params = CertificateParams::default();
        validity.apply(&mut params)?;
        params.serial_number = Some(random_serial()?);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.subject_alt_names = vec![uri_san(&format!("spiffe://{cluster}"))?];
        // RFC 5280 limits common names to 64 characters; the URI SAN contains the whole id.
        let short_id: String = cluster.as_str().chars().take(40).collect();
        params.distinguished_name = common_name(&format!("p2p-core cluster {short_id} CA"));
        let cert_pem = params.self_signed(&key)?.pem();
        Self::from_pem(&cert_pem, &key.serialize_pem())
    }

    /// Reads the CA of the key in `key_path`: a coordinator's own if its certificate is stored beside the key
    /// ([`authority::issuer_cert_path`]), otherwise the root among the trusted certificates in `cert_path`.
    pub fn load(cert_path: &Path, key_path: &Path) -> Result<Self, CaError> {
        let text = |path: &Path| pem::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let own = authority::issuer_cert_path(key_path);
        if !own.exists() {
            return Self::from_pem(&text(cert_path)?, &text(key_path)?);
        }
        let mut ca = Self::from_issuer_pem(&text(&own)?, &text(key_path)?)?;
        // Without its roots the CA can still issue; their absence is reported where they are needed.
        let roots = pem::read_certificates(cert_path).unwrap_or_default();
        if let Some(highest) = ca.chain.last() {
            ca.anchor.inherit_constraints(highest, &roots);
        }
        Ok(ca)
    }

    /// Reads a coordinator's own CA from its key and chain: its certificate, then those above it without the root.
    pub fn from_issuer_pem(chain_pem: &str, key_pem: &str) -> Result<Self, CaError> {
        let ca = Self::from_pem(chain_pem, key_pem)?;
        Ok(Self { chain: pem::certificates(chain_pem.as_bytes())?, ..ca })
    }

    /// Reads a CA from PEM. Of several certificates, as during a rotation, the certificate that matches the key is used; it must
    /// be a CA certificate. External CAs may have any kind of key that rcgen can sign with, and need not name a cluster.
    pub(crate) fn from_pem(cert_pem: &str, key_pem: &str) -> Result<Self, CaError> {
        let mut certificates = pem::certificates(cert_pem.as_bytes())?;
        let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).ok();
        let matches_key = |der: &CertificateDer<'_>| {
            let Some(key) = &key else { return false };
            certificate::parse_x509(der).is_ok_and(|x509| key_matches(key, x509.public_key().raw))
        };
        // Without a match, the first certificate is used, so that the checks below report what is wrong.
        let index = certificates.iter().position(matches_key).unwrap_or(0);
        let der = certificates.swap_remove(index);
        let x509 = certificate::parse_x509(&der)?;
        let subject = x509.subject().to_string();
        let may_sign = x509.key_usage().ok().flatten().is_none_or(|usage| usage.value.key_cert_sign());
        if !certificate::is_ca(&x509) || !may_sign {
            return Err(CaError::NotCa(subject));
        }
        let key_der = key.ok_or(CaError::Key)?;
        let key = KeyPair::try_from(&key_der).map_err(|_| CaError::Key)?;
        if !key_matches(&key_der, x509.public_key().raw) {
            return Err(CaError::KeyMismatch(subject));
        }
        Ok(Self {
            cert_pem: pem::to_text(&der),
            subject,
            subject_der: x509.subject().as_raw().to_vec(),
            cluster: certificate::ca_cluster(&x509),
            not_after: instant::from_seconds(x509.validity().not_after.timestamp()),
            path_len: certificate::path_len(&x509),
            coordinator: certificate::coordinator(&x509)?,
            chain: Vec::new(),
            anchor: Anchor::of(&der)?,
            issuer: Issuer::from_ca_cert_der(&der, key)?,
        })
    }

    /// The CA's certificate.
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// The CA's private key, PKCS#8. Only write it to files with mode 0600.
    pub(crate) fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// The certificates to append to each issued certificate, up to but not including the root; empty for a root.
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    /// The coordinator whose own CA this is; `None` for a root.
    pub(crate) fn coordinator(&self) -> Option<&NodeId> {
        self.coordinator.as_ref()
    }

    /// The certificate with `params` for `key`.
    pub(super) fn sign_params(
        &self,
        params: &CertificateParams,
        key: &impl PublicKeyData,
    ) -> Result<CertificateDer<'static>, CaError> {
        with_issuer(params.signed_by(key, &self.issuer)?.into(), &self.subject_der, self.issuer.key())
    }

    /// The CA's distinguished name.
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// The cluster named in the CA's certificate; `None` for external CAs.
    pub(crate) fn cluster_id(&self) -> Option<&ClusterId> {
        self.cluster.as_ref()
    }

    /// The last second of the CA's validity.
    pub fn not_after(&self) -> UnixTime {
        self.not_after
    }

    /// Fails if the CA cannot issue for `cluster` at `now`.
    pub fn check(&self, cluster: &ClusterId, now: UnixTime) -> Result<(), CaError> {
        if self.not_after <= now {
            return Err(CaError::Expired(self.not_after));
        }
        match &self.cluster {
            Some(ca) if ca != cluster => {
                Err(CaError::OtherCluster { ca: ca.clone(), requested: cluster.clone() })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Generates an ECDSA P-256 key and issues a certificate for it. Refuses ids of other clusters, and returns
    /// [`CaError::Expired`] if the CA expires before the requested validity begins. Names that the CA's constraints forbid are
    /// left out, since nodes would refuse the whole certificate.
    pub fn issue(&self, request: &LeafRequest) -> Result<IssuedCertificate, CaError> {
        let key = crate::key::generate()?;
        let SignedLeaf { certificate, not_after } = self.sign(request, None, &key)?;
        let mut issued = with_key(certificate, &key, not_after);
        issued.cert_pem.extend(self.chain.iter().map(|der| pem::to_text(der)));
        Ok(issued)
    }

    /// Issues a certificate for `public_key` (a DER SubjectPublicKeyInfo), without the [chain](Self::chain) to append.
    /// The caller must have verified that the holder has the private key.
    pub fn certify(
        &self,
        request: &LeafRequest,
        public_key: &[u8],
    ) -> Result<CertificateDer<'static>, CaError> {
        self.certify_since(request, None, public_key)
    }

    /// [`Self::certify`] for a worker that obtained its id at `held_since`, if that is not when the validity begins; see
    /// [`PeerCertificate::held_since`].
    ///
    /// [`PeerCertificate::held_since`]: certificate::PeerCertificate::held_since
    pub fn certify_since(
        &self,
        request: &LeafRequest,
        held_since: Option<UnixTime>,
        public_key: &[u8],
    ) -> Result<CertificateDer<'static>, CaError> {
        let key = SubjectPublicKeyInfo::from_der(public_key).map_err(|_| CaError::PublicKey)?;
        Ok(self.sign(request, held_since, &key)?.certificate)
    }

    /// The names of `request` that the CA's constraints forbid. Each is tried in a certificate that is thrown away, so that
    /// the nodes' own verifier decides.
    pub(super) fn forbidden_names(&self, request: &LeafRequest) -> Result<Vec<San>, CaError> {
        let mut forbidden = Vec::new();
        if !self.anchor.has_constraints() {
            return Ok(forbidden);
        }
        let key = crate::key::generate()?;
        // If a certificate without names fails too, the names are not the cause, and that error is returned.
        self.sign_and_verify(&LeafRequest { sans: Vec::new(), ..request.clone() }, None, &key)?;
        for name in &request.sans {
            let trial = LeafRequest { sans: vec![name.clone()], ..request.clone() };
            if self.sign_and_verify(&trial, None, &key).is_err() {
                forbidden.push(name.clone());
            }
        }
        Ok(forbidden)
    }

    /// Signs a leaf for `request`, without the names that the CA's constraints forbid.
    fn sign(
        &self,
        request: &LeafRequest,
        held_since: Option<UnixTime>,
        key: &impl PublicKeyData,
    ) -> Result<SignedLeaf, CaError> {
        let mut permitted = request.clone();
        for name in self.forbidden_names(request)? {
            p2p_types::info!(holder = %request.spiffe, %name, "the CA does not permit a name; it is left out");
            permitted.sans.retain(|other| *other != name);
        }
        self.sign_and_verify(&permitted, held_since, key)
    }

    /// Signs a leaf for `request`, and verifies it as nodes would.
    fn sign_and_verify(
        &self,
        request: &LeafRequest,
        held_since: Option<UnixTime>,
        key: &impl PublicKeyData,
    ) -> Result<SignedLeaf, CaError> {
        self.check(&request.spiffe.cluster, request.validity.not_before)?;
        let SpiffeId { role, name, .. } = &request.spiffe;
        if let Some(node) = &self.coordinator
            && !ca_may_vouch(node, *role, name)
        {
            return Err(CaError::NotARoot(node.clone()));
        }
        let not_after = request.validity.not_after.min(self.not_after);
        let mut params = leaf_params(request, Validity { not_after, ..request.validity })?;
        if self.anchor.has_constraints() {
            // OpenSSL applies the constraints on DNS names to a common name with a dot, unless the certificate has a DNS name.
            params.distinguished_name = common_name(&name.as_str().replace('.', "_"));
        }
        if let Some(since) = held_since.or(admin_issue_time(request)) {
            let value = since.as_secs().to_der_vec().map_err(|_| CaError::Validity)?;
            params.custom_extensions.push(CustomExtension::from_oid_content(&held_since_oid(), value));
        }
        let certificate = self.sign_params(&params, key)?;
        match self.anchor.verify(&certificate, *role, request.validity.not_before) {
            Ok(()) => Ok(SignedLeaf { certificate, not_after }),
            Err(webpki::Error::NameConstraintViolation) => Err(CaError::unacceptable(format!(
                "the name constraints of {:?} exclude {}; nodes accept only constraints on DNS names and IP addresses",
                self.subject, request.spiffe
            ))),
            Err(reason) => Err(CaError::unacceptable(format!(
                "nodes would refuse the certificates of {:?}: {reason:?}",
                self.subject
            ))),
        }
    }
}

/// When an admin's certificate is issued, without the backdating; `None` for other roles. The backdated start would put a
/// replacement before the revocation of its predecessor.
fn admin_issue_time(request: &LeafRequest) -> Option<UnixTime> {
    if request.spiffe.role != Role::Admin {
        return None;
    }
    let issued_at = Duration::from_secs(request.validity.not_before.as_secs()) + BACKDATE;
    Some(UnixTime::since_unix_epoch(issued_at).min(UnixTime::now()))
}

/// Creates a standalone certificate. No CA vouches for it, so peers trust it only if they list it among their roots,
/// and even then it cannot issue others.
pub fn self_signed(request: &LeafRequest) -> Result<IssuedCertificate, CaError> {
    let key = crate::key::generate()?;
    let certificate = leaf_params(request, request.validity)?.self_signed(&key)?;
    Ok(with_key(certificate.into(), &key, request.validity.not_after))
}

fn with_key(der: CertificateDer<'static>, key: &KeyPair, not_after: UnixTime) -> IssuedCertificate {
    IssuedCertificate { cert_pem: pem::to_text(&der), key_pem: key.serialize_pem(), not_after, der }
}

fn leaf_params(request: &LeafRequest, validity: Validity) -> Result<CertificateParams, CaError> {
    use ExtendedKeyUsagePurpose::{ClientAuth, Other, ServerAuth};
    let mut params = CertificateParams::default();
    validity.apply(&mut params)?;
    params.serial_number = Some(random_serial()?);
    params.distinguished_name = common_name(request.spiffe.name.as_str());
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = match request.spiffe.role {
        Role::Coordinator | Role::Worker => vec![ServerAuth, ClientAuth],
        Role::Admin => vec![ClientAuth],
        Role::TokenSigner => vec![Other(token_signing_oid())],
    };
    params.subject_alt_names.push(uri_san(&request.spiffe.to_string())?);
    for san in &request.sans {
        params.subject_alt_names.push(match san {
            San::Dns(name) => SanType::DnsName(name.as_str().try_into()?),
            San::Ip(ip) => SanType::IpAddress(*ip),
        });
    }
    if let Some(grant) = &request.grant {
        params.custom_extensions.push(CustomExtension::from_oid_content(&grant_oid(), grant::to_der(grant)?));
    }
    if !request.vouchers.is_empty() {
        let value = vouchers::to_der(&request.vouchers).ok_or(CaError::Vouchers(request.vouchers.len()))?;
        params.custom_extensions.push(CustomExtension::from_oid_content(&vouchers_oid(), value));
    }
    Ok(params)
}

pub(super) fn common_name(name: &str) -> rcgen::DistinguishedName {
    let mut subject = rcgen::DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    subject
}

pub(super) fn uri_san(uri: &str) -> Result<SanType, CaError> {
    Ok(SanType::URI(uri.try_into()?))
}

/// 126 random bits: positive, never zero, at most 20 octets (RFC 5280 § 4.1.2.2).
pub(super) fn random_serial() -> Result<rcgen::SerialNumber, CaError> {
    let mut bytes = vec![0; 16];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| rcgen::Error::RingUnspecified)?;
    bytes[0] = (bytes[0] & 0x3f) | 0x40;
    Ok(bytes.into())
}
