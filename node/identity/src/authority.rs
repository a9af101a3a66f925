//! CAs of coordinators: each coordinator that joined has its own, below a root.
//!
//! ```text
//! root (path length 1) ─┬─ leaves that the root's holder issues
//!                       └─ CA of c-2 (path length 0) ── leaves that c-2 issues, sent with this CA's certificate
//! ```
//!
//! The CA's certificate names its coordinator in a private, non-critical extension, next to the cluster's
//! `spiffe://<cluster>` (X.509-SVID allows only one URI). A verifier of a leaf therefore knows which coordinator issued
//! it, and evicting that coordinator bans the leaf ([`Bans`](super::Bans)).
//!
//! On disk, `ssl_ca_key_file` contains the CA's key, [`issuer_cert_path`] beside it the CA's certificate, and
//! `ssl_ca_cert_file` the roots, as on every node.

use super::{
    bundle::{Bundle, leads_to},
    ca::{self, Ca, CaError, LeafRequest, Validity},
    certificate::{InvalidCertificate, coordinator_of, parse_x509},
    csr,
    enrolled::EnrolledError,
    grant::{coordinator_oid, token_signing_oid},
    key::{InvalidKey, NodeKey},
    local::{IdentityFiles, end_of},
    pem,
    trust::{Trust, Usage},
    write::{IfExists, NewFile, write_all},
};
use p2p_types::{ClusterId, NodeId, Role, SpiffeId};
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, SubjectPublicKeyInfo,
};
use rustls_pki_types::{CertificateDer, UnixTime};
use std::{
    fmt,
    path::{Path, PathBuf},
    time::Duration,
};
use x509_parser::asn1_rs::{FromDer, ToDer, Utf8String};

/// Validity of a coordinator's CA, in days; limited by that of the root.
pub(crate) const CA_DAYS: u32 = 365;

/// The number of characters of the cluster and node ids to include in a CA's common name: RFC 5280 allows 64 in all,
/// and the extensions contain both ids in full.
const COMMON_NAME_ID_CHARS: usize = 20;

/// The path of the certificate of a coordinator's own CA, beside `ssl_ca_key_file`: `ca_issuer_cert.pem` for
/// `ca_key.pem`. Holders of a root have no such file.
pub fn issuer_cert_path(ca_key: &Path) -> PathBuf {
    let stem = ca_key.file_stem().map(|stem| stem.to_string_lossy().into_owned()).unwrap_or_default();
    ca_key.with_file_name(format!("{}_issuer_cert.pem", stem.strip_suffix("_key").unwrap_or(&stem)))
}

/// The last second of validity of a coordinator's own CA, whose key is `ca_key`; `None` if there is no such CA.
pub fn issuer_not_after(ca_key: &Path) -> Option<UnixTime> {
    let chain = pem::read_certificates(&issuer_cert_path(ca_key)).ok()?;
    end_of(chain.first()?)
}

/// When the coordinator's own CA, whose key is `ca_key`, is due to be reissued.
pub fn issuer_renewal_time(ca_key: &Path) -> Option<UnixTime> {
    let chain = pem::read_certificates(&issuer_cert_path(ca_key)).ok()?;
    Some(renewal_time(&chain, end_of(chain.first()?)?))
}

/// The time at which a third of the CA's lifetime is left. The backdating is not part of that lifetime.
fn renewal_time(chain: &[CertificateDer<'_>], not_after: UnixTime) -> UnixTime {
    let certificate = chain.first().and_then(|der| parse_x509(der).ok());
    let not_before = certificate.map_or(0, |x509| x509.validity().not_before.timestamp().unsigned_abs());
    let lifetime = not_after.as_secs().saturating_sub(not_before + ca::BACKDATE.as_secs());
    UnixTime::since_unix_epoch(Duration::from_secs(not_after.as_secs() - lifetime / 3))
}

/// Decodes the extension that names a CA's coordinator.
pub(super) fn coordinator_from_der(der: &[u8]) -> Result<NodeId, InvalidCertificate> {
    let (rest, text) = Utf8String::from_der(der).map_err(|_| InvalidCertificate::Coordinator)?;
    if !rest.is_empty() {
        return Err(InvalidCertificate::Coordinator);
    }
    text.string().parse().map_err(|_| InvalidCertificate::Coordinator)
}

impl Ca {
    /// Fails if this CA may not issue CAs of coordinators.
    pub fn check_cas_below(&self) -> Result<(), CaError> {
        match (&self.coordinator, self.path_len) {
            (Some(node), _) => Err(CaError::NotARoot(node.clone())),
            (None, Some(0)) => Err(CaError::PathLength(self.subject().to_owned())),
            (None, Some(_) | None) => Ok(()),
        }
    }

    /// Proves possession of the CA's key: a certificate for `holder` that is valid for a day, with its chain, DER.
    fn prove_possession(&self, holder: &SpiffeId, now: UnixTime) -> Result<Vec<Vec<u8>>, CaError> {
        let validity = Validity::days(now, 1)?;
        let leaf = self.issue(&LeafRequest {
            spiffe: holder.clone(),
            sans: Vec::new(),
            grant: None,
            vouchers: Vec::new(),
            validity,
        })?;
        Ok(std::iter::once(leaf.der()).chain(self.chain()).map(|der| der.to_vec()).collect())
    }

    /// Issues the certificate of `node`'s own CA, valid for `ttl`, or else `CA_DAYS`. `public_key` is a DER
    /// SubjectPublicKeyInfo; the caller must have verified that the node has the private key.
    ///
    /// # Errors
    ///
    /// As [`Self::check_cas_below`] and [`Self::check`].
    pub fn certify_coordinator(
        &self,
        ttl: Option<Duration>,
        cluster: &ClusterId,
        node: &NodeId,
        public_key: &[u8],
        now: UnixTime,
    ) -> Result<CertificateDer<'static>, CaError> {
        self.check_cas_below()?;
        self.check(cluster, now)?;
        let key = SubjectPublicKeyInfo::from_der(public_key).map_err(|_| CaError::PublicKey)?;
        let validity = Validity::lasting(now, ttl.unwrap_or(Duration::from_hours(24) * CA_DAYS));
        let not_after = validity.not_after.min(self.not_after());
        let mut params = CertificateParams::default();
        Validity { not_after, ..validity }.apply(&mut params)?;
        params.serial_number = Some(ca::random_serial()?);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        // Verifiers that require an extended key usage of a leaf (RFC 5280 § 4.2.1.12) also require it of the CAs above.
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
            ExtendedKeyUsagePurpose::Other(token_signing_oid()),
        ];
        params.subject_alt_names = vec![ca::uri_san(&format!("spiffe://{cluster}"))?];
        let shorten = |id: &str| id.chars().take(COMMON_NAME_ID_CHARS).collect::<String>();
        let name = format!("p2p-core cluster {} CA of {}", shorten(cluster.as_str()), shorten(node.as_str()));
        params.distinguished_name = ca::common_name(&name);
        let value = Utf8String::from(node.as_str()).to_der_vec().map_err(|_| CaError::PublicKey)?;
        params.custom_extensions.push(CustomExtension::from_oid_content(&coordinator_oid(), value));
        self.sign_params(&params, &key)
    }
}

/// The key of a joining coordinator's own CA while it waits for its certificate. Its `Debug` output does not show the key.
pub(crate) struct PendingCa {
    path: PathBuf,
    key_pem: String,
    csr: Vec<u8>,
}

impl PendingCa {
    /// Loads the key of an earlier attempt or durably stores a new key, and creates the signing request for `node`'s
    /// CA. Refuses to start if there already is a CA key.
    ///
    /// # Errors
    ///
    /// [`EnrolledError::CaKeyExists`], [`EnrolledError::PendingKey`], or a failure to read or write.
    pub(crate) fn prepare(files: &IdentityFiles, node: &NodeId) -> Result<Self, EnrolledError> {
        if files.ca_key.exists() {
            return Err(EnrolledError::CaKeyExists(files.ca_key.clone()));
        }
        let path = pending_key_path(&files.ca_key);
        let key_pem = if path.exists() {
            String::from_utf8_lossy(&pem::read(&path)?).into_owned()
        } else {
            let pem = crate::key::generate()?.serialize_pem();
            write_all(vec![NewFile::key(path.clone(), pem.clone(), IfExists::Fail)])?;
            pem
        };
        let unusable = |reason| EnrolledError::PendingKey { path: path.clone(), reason };
        NodeKey::from_pem(key_pem.as_bytes()).map_err(unusable)?;
        let pair = KeyPair::from_pem(&key_pem).map_err(|_| unusable(InvalidKey::Kind))?;
        Ok(Self { csr: csr::request(node, &pair)?, path, key_pem })
    }

    /// The certificate signing request for the CA's key, DER.
    pub(crate) fn csr(&self) -> &[u8] {
        &self.csr
    }

    /// The temporary path of the key.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Checks that `chain` (the CA's certificate first) and the key form a CA of `node` that `trust` accepts, by
    /// issuing a certificate with it. Returns the chain as PEM.
    pub(super) fn check(
        &self,
        chain: &[Vec<u8>],
        node: &NodeId,
        trust: &Trust,
        now: UnixTime,
    ) -> Result<String, EnrolledError> {
        check_own_ca(&self.key_pem, chain, node, trust, now)
    }
}

/// Checks that `chain` and `key_pem` form a CA of `node` that `trust` accepts. Returns the chain as PEM.
fn check_own_ca(
    key_pem: &str,
    chain: &[Vec<u8>],
    node: &NodeId,
    trust: &Trust,
    now: UnixTime,
) -> Result<String, EnrolledError> {
    let first = chain.first().ok_or(EnrolledError::NoCa)?;
    let pem: String = chain.iter().map(|der| pem::to_text(der)).collect();
    let own = Ca::from_issuer_pem(&pem, key_pem)?;
    if coordinator_of(first).as_ref() != Some(node) {
        return Err(EnrolledError::OtherCoordinator { node: node.clone() });
    }
    let spiffe = SpiffeId::new(trust.cluster_id().clone(), Role::Coordinator, node.clone());
    trust.verify(&own.prove_possession(&spiffe, now)?, Usage::Server, now)?;
    Ok(pem)
}

/// A joined coordinator's own CA, with a proof that the holder has its key.
#[derive(Debug)]
pub struct OwnCa {
    ca: Ca,
    proof: Vec<Vec<u8>>,
}

impl OwnCa {
    /// The own CA of `holder`; `None` for workers and holders of a root, which have none.
    ///
    /// # Errors
    ///
    /// If the CA exists but cannot be read.
    pub fn load(files: &IdentityFiles, holder: &SpiffeId, now: UnixTime) -> Result<Option<Self>, CaError> {
        if !files.issuer_cert().exists() || holder.role != Role::Coordinator {
            return Ok(None);
        }
        let ca = Ca::load(&files.ca_cert, &files.ca_key)?;
        Ok(Some(Self { proof: ca.prove_possession(holder, now)?, ca }))
    }

    /// A certificate that the CA has just issued for its holder, with its chain, DER.
    pub fn proof(&self) -> &[Vec<u8>] {
        &self.proof
    }

    /// Whether two thirds of the CA's validity have passed.
    pub fn is_due_for_reissue(&self, now: UnixTime) -> bool {
        self.renewal_time() < now
    }

    /// When the CA is due to be reissued.
    pub fn renewal_time(&self) -> UnixTime {
        renewal_time(self.ca.chain(), self.ca.not_after())
    }

    /// Whether the CA is below another root than the issuing root of `bundle`, which is its first.
    pub fn is_below_other_root(&self, bundle: &Bundle, now: UnixTime) -> bool {
        !leads_to(&self.proof, bundle.cluster_id(), &bundle.roots()[0], now)
    }
}

/// Replaces the certificate of a coordinator's own CA with a new certificate for the same key.
///
/// # Errors
///
/// If `trust` would reject certificates issued with it, or if writing fails; the old certificate then stays.
pub fn install(
    files: &IdentityFiles,
    own: &OwnCa,
    chain: &[Vec<u8>],
    trust: &Trust,
    now: UnixTime,
) -> Result<(), EnrolledError> {
    let node = own.ca.coordinator().ok_or(EnrolledError::NoCa)?;
    let pem = check_own_ca(&own.ca.key_pem(), chain, node, trust, now)?;
    write_all(vec![NewFile::certificate(files.issuer_cert(), pem, IfExists::Replace)])?;
    Ok(())
}

impl fmt::Debug for PendingCa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingCa").field("path", &self.path).finish_non_exhaustive()
    }
}

/// Completes a join that was interrupted when the CA's certificate was in place but its key still had its temporary
/// name. Returns whether there was such a join.
pub(super) fn complete(files: &IdentityFiles) -> Result<bool, EnrolledError> {
    let path = pending_key_path(&files.ca_key);
    let cert = files.issuer_cert();
    if !cert.exists() || files.ca_key.exists() || !path.exists() {
        return Ok(false);
    }
    let certificate = pem::read_certificates(&cert)?.swap_remove(0);
    let key = NodeKey::from_pem(&pem::read(&path)?)
        .map_err(|reason| EnrolledError::PendingKey { path: path.clone(), reason })?;
    if !key.belongs_to(parse_x509(&certificate)?.public_key().raw) {
        return Ok(false);
    }
    super::write::rename(&path, &files.ca_key)?;
    Ok(true)
}

/// The temporary path of the CA's key during a join.
fn pending_key_path(ca_key: &Path) -> PathBuf {
    let mut name = ca_key.as_os_str().to_owned();
    name.push(".joining");
    PathBuf::from(name)
}
