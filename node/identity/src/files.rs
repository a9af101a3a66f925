//! `certs generate`: creates all certificate files of a cluster. Everything is checked and created in memory before the
//! first byte is written, so invalid input changes nothing.

use super::{
    DEFAULT_CLUSTER_ID,
    ca::{Ca, CaError, IssuedCertificate, LeafRequest, San, Validity, self_signed},
    certificate::PeerCertificate,
    pem,
    write::{IfExists, NewFile, WriteError, write_all},
};
use p2p_types::{ClusterId, NodeId, Role, SpiffeId};
use rustls_pki_types::UnixTime;
use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, Ipv6Addr},
    path::{Path, PathBuf},
};

/// What to generate.
#[derive(Clone, Debug)]
pub struct GenerateRequest {
    /// The directory for the files; created if missing.
    pub out: PathBuf,
    /// The cluster id. `None`: that of an existing CA in `out`, or [`DEFAULT_CLUSTER_ID`].
    pub cluster_id: Option<ClusterId>,
    /// The coordinators and workers. An admin's certificate is created as well.
    pub nodes: Vec<(NodeId, Role)>,
    /// Names for every node in addition to [`node_sans`].
    pub sans: Vec<San>,
    /// Validity of all certificates, in days. Limited by that of an existing CA.
    pub days: u32,
    /// Create standalone certificates without a CA.
    pub self_signed: bool,
    /// Replace existing certificates and keys of nodes and the admin; nodes keep the names and services of the old
    /// certificates. A CA is never replaced.
    pub force: bool,
}

/// Why nothing was generated. Except for [`GenerateError::Write`], no file was changed.
#[derive(Debug, thiserror::Error)]
pub enum GenerateError {
    /// The role is not a node's.
    #[error("node {0} cannot have the role {1}; use coordinator or worker")]
    NotANode(NodeId, Role),
    /// The name is taken by other files: `admin` or `ca`.
    #[error("the name {0} is reserved: {0}_cert.pem is the name of another file")]
    Reserved(NodeId),
    /// The same node was given twice.
    #[error("node {0} is named twice")]
    Twice(NodeId),
    /// Files already exist.
    #[error("these files exist already: {}; use --force to replace them (a CA is never replaced)", list(.0))]
    Exists(Vec<PathBuf>),
    /// Only the certificate or only the key of a CA exists.
    #[error("{} exists but {} does not; put the missing half back, or move this one away to create a new CA", present.display(), missing.display())]
    HalfCa {
        /// The file that exists.
        present: PathBuf,
        /// The file that is missing.
        missing: PathBuf,
    },
    /// There is no CA to issue certificates.
    #[error("there is no {}; name the directory of a root's ca_cert.pem and ca_key.pem with --out", .0.display())]
    NoCa(PathBuf),
    /// `out` is not a directory.
    #[error("{} is not a directory", .0.display())]
    NotADirectory(PathBuf),
    /// The CA cannot issue certificates, or the request is invalid.
    #[error(transparent)]
    Ca(#[from] CaError),
    /// Writing failed; files newly created by the call were removed.
    #[error(transparent)]
    Write(#[from] WriteError),
}

fn list(paths: &[PathBuf]) -> String {
    paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ")
}

/// Creates `ca_cert.pem`, `ca_key.pem`, `<node>_cert.pem` and `<node>_key.pem` for each node, and `admin_cert.pem` and
/// `admin_key.pem` in `request.out`; returns the files written. Keys get mode 0600. An existing CA is used and kept,
/// and so is an existing admin certificate when nodes are added.
///
/// ```
/// use p2p_types::Role;
/// use p2p_identity::{GenerateRequest, UnixTime, generate};
///
/// let directory = tempfile::tempdir()?;
/// let request = GenerateRequest {
///     out: directory.path().join("certs"),
///     cluster_id: Some("shop".parse()?),
///     nodes: vec![("coordinator".parse()?, Role::Coordinator), ("worker".parse()?, Role::Worker)],
///     sans: vec!["10.0.0.5".parse()?],
///     days: 3650,
///     self_signed: false,
///     force: false,
/// };
/// let written = generate(&request, UnixTime::now())?;
/// assert_eq!(written.len(), 8);
/// assert!(request.out.join("worker_key.pem").exists());
///
/// // A second run changes nothing and says why.
/// assert!(generate(&request, UnixTime::now()).is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn generate(request: &GenerateRequest, now: UnixTime) -> Result<Vec<PathBuf>, GenerateError> {
    check_names(&request.nodes)?;
    let validity = Validity::days(now, request.days)?;
    if request.out.exists() && !request.out.is_dir() {
        return Err(GenerateError::NotADirectory(request.out.clone()));
    }
    check_free(request)?;

    let (ca, mut files) =
        if request.self_signed { (None, Vec::new()) } else { existing_or_new_ca(request, validity)? };
    // So far, `files` is empty unless a new CA was created.
    let is_new_cluster = ca.is_none() || !files.is_empty();
    let cluster = cluster_of(request.cluster_id.as_ref(), ca.as_ref());
    if let Some(ca) = &ca {
        ca.check(&cluster, now)?;
    }
    let issue = |leaf: &LeafRequest| match &ca {
        Some(ca) => ca.issue(leaf),
        None => self_signed(leaf),
    };
    for (node, role) in &request.nodes {
        let (names, grant) = match existing_certificate(&request.out, node) {
            Some(old) => (old.names, old.grant),
            None => (Vec::new(), None),
        };
        let sans = node_sans(node, &[request.sans.as_slice(), names.as_slice()].concat());
        let spiffe = SpiffeId::new(cluster.clone(), *role, node.clone());
        let leaf = LeafRequest { spiffe, sans, grant, vouchers: Vec::new(), validity };
        if let Some(ca) = &ca {
            let requested = LeafRequest { sans: request.sans.clone(), ..leaf.clone() };
            check_permitted(ca, &requested)?;
        }
        push_pair(&mut files, &request.out, node.as_str(), issue(&leaf)?, request.force);
    }
    // A start mark records that a node has run. With the mark of an earlier cluster, the first start in the new cluster would be
    // taken for a loss of state.
    if is_new_cluster {
        for (node, _) in &request.nodes {
            let [cert, _key] = cert_and_key_paths(&request.out, node.as_str());
            crate::start_mark::clear(&cert)?;
        }
    }
    if keeps_admin(request) {
        return Ok(write_all(files)?);
    }
    let admin = "admin".parse().expect("admin is a valid id");
    let spiffe = SpiffeId::new(cluster, Role::Admin, admin);
    let issued =
        issue(&LeafRequest { spiffe, sans: Vec::new(), grant: None, vouchers: Vec::new(), validity })?;
    push_pair(&mut files, &request.out, "admin", issued, request.force);
    Ok(write_all(files)?)
}

/// Fails if the CA forbids a name that the user has `requested`. Default names are merely left out.
fn check_permitted(ca: &Ca, requested: &LeafRequest) -> Result<(), CaError> {
    let forbidden: Vec<String> = ca.forbidden_names(requested)?.iter().map(San::to_string).collect();
    if forbidden.is_empty() {
        return Ok(());
    }
    let reason = format!("the name constraints of {:?} do not permit {}", ca.subject(), forbidden.join(", "));
    Err(CaError::unacceptable(reason))
}

/// A request for an admin's certificate and key.
#[derive(Clone, Debug)]
pub struct AdminRequest {
    /// The directory with `ca_cert.pem` and `ca_key.pem`, to which the new files are written.
    pub out: PathBuf,
    /// The admin's name; the files are `NAME_cert.pem` and `NAME_key.pem`.
    pub name: NodeId,
    /// Validity of the certificate, in days.
    pub days: u32,
    /// Replace existing files.
    pub force: bool,
}

/// Issues an admin's certificate with the CA in `request.out`, and returns the files written.
///
/// # Errors
///
/// If the CA is missing or incomplete, the files exist and may not be replaced, or writing fails. Only a failed write can
/// leave a change behind: with `force`, the key may already have been replaced.
pub fn issue_admin(request: &AdminRequest, now: UnixTime) -> Result<Vec<PathBuf>, GenerateError> {
    let name = request.name.as_str();
    if name == "ca" {
        return Err(GenerateError::Reserved(request.name.clone()));
    }
    let validity = Validity::days(now, request.days)?;
    let [cert, key] = cert_and_key_paths(&request.out, "ca");
    let ca = load_ca(&cert, &key)?.ok_or(GenerateError::NoCa(cert))?;
    let existing_files: Vec<PathBuf> = cert_and_key_paths(&request.out, name)
        .into_iter()
        .filter(|path| path.symlink_metadata().is_ok())
        .collect();
    if !existing_files.is_empty() && !request.force {
        return Err(GenerateError::Exists(existing_files));
    }
    let cluster = cluster_of(None, Some(&ca));
    ca.check(&cluster, now)?;
    let spiffe = SpiffeId::new(cluster, Role::Admin, request.name.clone());
    let issued =
        ca.issue(&LeafRequest { spiffe, sans: Vec::new(), grant: None, vouchers: Vec::new(), validity })?;
    let mut files = Vec::new();
    push_pair(&mut files, &request.out, name, issued, request.force);
    Ok(write_all(files)?)
}

/// The names for every certificate of `node`, without duplicates: `localhost`, the loopback addresses, the node id and
/// the host name (if they are valid DNS names), and `extra`.
pub fn node_sans(node: &NodeId, extra: &[San]) -> Vec<San> {
    let host = sysinfo::System::host_name().ok();
    let mut sans = vec![
        San::Dns("localhost".into()),
        San::Ip(Ipv4Addr::LOCALHOST.into()),
        San::Ip(Ipv6Addr::LOCALHOST.into()),
    ];
    for name in [Some(node.as_str()), host.as_deref()].into_iter().flatten() {
        if let Ok(san) = name.parse::<San>() {
            sans.push(san);
        }
    }
    sans.extend_from_slice(extra);
    let mut unique = BTreeSet::new();
    sans.retain(|san| unique.insert(san.clone()));
    sans
}

/// Fails for names that are reserved for the CA and its first admin, whose files are in the same directory.
///
/// # Errors
///
/// [`GenerateError::Reserved`].
pub fn check_name(node: &NodeId) -> Result<(), GenerateError> {
    match node.as_str() {
        "admin" | "ca" => Err(GenerateError::Reserved(node.clone())),
        _ => Ok(()),
    }
}

fn check_names(nodes: &[(NodeId, Role)]) -> Result<(), GenerateError> {
    let mut unique = BTreeSet::new();
    for (node, role) in nodes {
        if !role.is_node() {
            return Err(GenerateError::NotANode(node.clone(), *role));
        }
        check_name(node)?;
        if !unique.insert(node) {
            return Err(GenerateError::Twice(node.clone()));
        }
    }
    Ok(())
}

/// Fails if files of the nodes or the admin exist, unless `force` allows replacing them.
fn check_free(request: &GenerateRequest) -> Result<(), GenerateError> {
    let existing_files = |name: &str| {
        cert_and_key_paths(&request.out, name).into_iter().filter(|path| path.symlink_metadata().is_ok())
    };
    let nodes: Vec<PathBuf> =
        request.nodes.iter().flat_map(|(node, _)| existing_files(node.as_str())).collect();
    if request.force || (nodes.is_empty() && keeps_admin(request)) {
        return Ok(());
    }
    // The admin's files are listed too, because `force` would replace them as well.
    let all: Vec<PathBuf> = nodes.into_iter().chain(existing_files("admin")).collect();
    if all.is_empty() { Ok(()) } else { Err(GenerateError::Exists(all)) }
}

/// Whether the admin's existing certificate and key are kept, because nodes are only added.
fn keeps_admin(request: &GenerateRequest) -> bool {
    let exists = cert_and_key_paths(&request.out, "admin").iter().all(|path| path.exists());
    exists && !request.force && !request.nodes.is_empty()
}

/// The existing certificate of the node. The new certificate inherits its names and its grant, or else clients would be turned
/// away, and the node could provide any service.
fn existing_certificate(out: &Path, node: &NodeId) -> Option<PeerCertificate> {
    let [cert, _key] = cert_and_key_paths(out, node.as_str());
    PeerCertificate::parse(pem::read_certificates(&cert).ok()?.first()?).ok()
}

/// The CA in `request.out`, or a new CA and the files to write for it.
fn existing_or_new_ca(
    request: &GenerateRequest,
    validity: Validity,
) -> Result<(Option<Ca>, Vec<NewFile>), GenerateError> {
    let [cert, key] = cert_and_key_paths(&request.out, "ca");
    if let Some(ca) = load_ca(&cert, &key)? {
        return Ok((Some(ca), Vec::new()));
    }
    let ca = Ca::generate(&cluster_of(request.cluster_id.as_ref(), None), validity)?;
    let files = ca_files(&ca, cert, key);
    Ok((Some(ca), files))
}

/// The CA in the two files; `None` if neither exists, [`GenerateError::HalfCa`] if only one does.
pub(super) fn load_ca(cert: &Path, key: &Path) -> Result<Option<Ca>, GenerateError> {
    let half = |present: &Path, missing: &Path| GenerateError::HalfCa {
        present: present.to_owned(),
        missing: missing.to_owned(),
    };
    match (cert.exists(), key.exists()) {
        (true, true) => Ok(Some(Ca::load(cert, key)?)),
        (false, false) => Ok(None),
        (true, false) => Err(half(cert, key)),
        (false, true) => Err(half(key, cert)),
    }
}

/// The files of a new CA. The key comes first, since a certificate is useless if its key was never written.
pub(super) fn ca_files(ca: &Ca, cert: PathBuf, key: PathBuf) -> Vec<NewFile> {
    vec![
        NewFile::key(key, ca.key_pem(), IfExists::Fail),
        NewFile::certificate(cert, ca.cert_pem().to_owned(), IfExists::Fail),
    ]
}

/// The requested cluster, otherwise the CA's cluster, otherwise the default.
pub(super) fn cluster_of(requested: Option<&ClusterId>, ca: Option<&Ca>) -> ClusterId {
    let known = requested.or_else(|| ca.and_then(Ca::cluster_id)).cloned();
    known.unwrap_or_else(|| DEFAULT_CLUSTER_ID.parse().expect("the default is a valid id"))
}

/// The paths of the certificate and of the key of `name`.
fn cert_and_key_paths(out: &Path, name: &str) -> [PathBuf; 2] {
    [out.join(format!("{name}_cert.pem")), out.join(format!("{name}_key.pem"))]
}

/// Adds the key and the certificate of `name` to `files`. With `force`, they replace existing files.
fn push_pair(files: &mut Vec<NewFile>, out: &Path, name: &str, issued: IssuedCertificate, force: bool) {
    let if_exists = if force { IfExists::Replace } else { IfExists::Fail };
    let [cert, key] = cert_and_key_paths(out, name);
    files.push(NewFile::key(key, issued.key_pem, if_exists));
    files.push(NewFile::certificate(cert, issued.cert_pem, if_exists));
}
