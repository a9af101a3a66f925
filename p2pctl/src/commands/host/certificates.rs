//! The node's certificate: the existing one, or a new one from a CA on this host.

use super::{rights::Owners, settings::Settings};
use crate::error::Failure;
use p2p_client::ConnectOptions;
use p2p_identity::{
    AdminRequest, BootstrapPolicy, ExpectedIdentity, IdentityError, IdentityFiles, NodeIdentity, San,
    UnixTime, enrolled, ensure, inspect, issue_admin,
};
use p2p_types::{ClusterId, NodeId, SpiffeId};
use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

/// The validity of the admin's certificate in days, the default of `certs generate`.
const ADMIN_DAYS: u32 = 3650;
/// The mode of the directory. The node's group may open the CA's certificate by its name, but not list the directory. Keys are
/// private by their own mode.
pub(super) const DIRECTORY_MODE: u32 = 0o710;
/// The name of the admin, and the prefix of its files.
const ADMIN: &str = "admin";
/// The temporary directory for new certificates, which is then renamed as a whole.
const STAGING_DIRECTORY: &str = ".certs.new";

/// Loads the node's identity; `None` if the node has neither certificate nor key.
///
/// An expired certificate is accepted, because the node renews it at start.
pub(super) fn find(settings: &Settings, files: &IdentityFiles) -> Result<Option<NodeIdentity>, Failure> {
    let unusable = |error: IdentityError| Failure::other(error.to_string());
    if !files.has_certificate_and_key().map_err(unusable)? {
        return Ok(None);
    }
    let expected = ExpectedIdentity::of(&settings.config);
    match NodeIdentity::load(files, &expected, UnixTime::now()) {
        Err(error) if let Some(valid_time) = error.valid_at() => {
            NodeIdentity::load(files, &expected, valid_time).map(Some).map_err(unusable)
        }
        loaded => loaded.map(Some).map_err(unusable),
    }
}

/// Completes an interrupted join.
pub(super) fn finish_interrupted_join(files: &IdentityFiles) -> Result<(), Failure> {
    enrolled::complete(files).map(drop).map_err(|error| Failure::other(error.to_string()))
}

/// The cluster of the CA, for a host without a node certificate, as after `ca restore`.
pub(super) fn cluster_of_ca(files: &IdentityFiles) -> Option<ClusterId> {
    let pem = fs::read(&files.ca_cert).ok()?;
    inspect(&pem, UnixTime::now()).ok()?.into_iter().next()?.cluster_id
}

/// Whether this host has a CA, as after `ca restore`.
pub(super) fn ca_exists(files: &IdentityFiles) -> bool {
    files.ca_cert.exists() && files.ca_key.exists()
}

/// The content of a new cluster's certificates.
#[derive(Debug)]
pub(super) struct NewCluster<'a> {
    pub(super) id: &'a ClusterId,
    /// Names and addresses under which clients reach the host.
    pub(super) names: Vec<San>,
}

impl NewCluster<'_> {
    /// Issues certificates for the node and an admin, from the CA beside them, which is created if it is missing. In an empty
    /// directory, all files appear atomically.
    pub(super) fn create(
        &self,
        settings: &Settings,
        files: &IdentityFiles,
        owners: Owners,
    ) -> Result<(), Failure> {
        let directory = directory(&files.cert);
        let all = [&files.cert, &files.key, &files.ca_cert, &files.ca_key];
        let are_in_one_directory = all.iter().all(|file| file.parent() == Some(directory));
        // A rename can replace only one directory, and only an empty one. Otherwise the files are written in place.
        if !are_in_one_directory || !is_empty(directory) {
            self.issue(settings, files)?;
            return set_owner(files, owners);
        }
        let staging = directory.with_file_name(STAGING_DIRECTORY);
        let cannot_write =
            |error: io::Error| Failure::other(format!("cannot write {}: {error}", directory.display()));
        if staging.exists() {
            fs::remove_dir_all(&staging).map_err(cannot_write)?;
        }
        owners.owned_by_node(Some(DIRECTORY_MODE)).create_directory(&staging)?;
        let in_staging = |file: &PathBuf| staging.join(file.file_name().unwrap_or_default());
        let [cert, key, ca_cert, ca_key] = all.map(in_staging);
        let staged = IdentityFiles { cert, key, ca_cert, ca_key };
        self.issue(settings, &staged)?;
        set_owner(&staged, owners)?;
        let sync = || File::open(directory.parent().unwrap_or(Path::new("/")))?.sync_all();
        fs::rename(&staging, directory).and_then(|()| sync()).map_err(cannot_write)
    }

    /// Creates what is missing of the CA, the node's certificate and the admin's.
    fn issue(&self, settings: &Settings, files: &IdentityFiles) -> Result<(), Failure> {
        let config = &settings.config;
        let policy = BootstrapPolicy {
            node_id: config.node_id.clone(),
            cluster_id: Some(self.id.clone()),
            coordinator: true,
            ssl_verify: true,
            has_join_token: false,
            sans: self.names.clone(),
        };
        // If possible, the node's certificate comes last: once it exists, a later run considers this step done. Without a CA that
        // is not possible, because `ensure` creates the CA, which the admin's certificate needs.
        let has_ca = ca_exists(files);
        if has_ca {
            issue_admin_once(files)?;
        } else {
            // A new CA means a new cluster. If an earlier node's mark of having run stayed, the first start would be taken for a
            // loss of state.
            p2p_identity::start_mark::clear(&files.cert)
                .map_err(|error| Failure::other(error.to_string()))?;
        }
        ensure(files, &policy, UnixTime::now()).map_err(|error| Failure::other(error.to_string()))?;
        if has_ca { Ok(()) } else { issue_admin_once(files) }
    }
}

/// Issues the admin's certificate, unless it exists.
fn issue_admin_once(files: &IdentityFiles) -> Result<(), Failure> {
    let out = directory(&files.ca_cert).to_owned();
    if out.join(format!("{ADMIN}_cert.pem")).exists() {
        return Ok(());
    }
    let name: NodeId = ADMIN.parse().expect("admin is a valid id");
    let request = AdminRequest { out, name, days: ADMIN_DAYS, force: false };
    issue_admin(&request, UnixTime::now()).map(drop).map_err(|error| Failure::other(error.to_string()))
}

/// Makes the node's user the owner of the node's certificates and keys. The admin's files still belong to root.
pub(super) fn set_owner(files: &IdentityFiles, owners: Owners) -> Result<(), Failure> {
    existing_files(files).iter().try_for_each(|file| owners.owned_by_node(None).apply_to_file(file))
}

/// Whether the node owns its certificates and keys.
pub(super) fn have_owner(files: &IdentityFiles, owners: Owners) -> bool {
    existing_files(files).iter().all(|file| owners.owned_by_node(None).are_set_on(file))
}

fn existing_files(files: &IdentityFiles) -> Vec<PathBuf> {
    let IdentityFiles { cert, key, ca_cert, ca_key } = files.clone();
    let all = [cert, key, ca_cert, ca_key, files.issuer_cert()];
    all.into_iter().filter(|file| file.exists()).collect()
}

fn is_empty(directory: &Path) -> bool {
    fs::read_dir(directory).map_or(true, |mut entries| entries.next().is_none())
}

fn directory(file: &Path) -> &Path {
    file.parent().unwrap_or(Path::new("/"))
}

/// Describes a certificate in the output.
pub(super) fn describe(spiffe: &SpiffeId) -> String {
    format!("{} {} of cluster {}", spiffe.role, spiffe.name, spiffe.cluster)
}

/// The options that connect to this host's node with its own certificate.
pub(super) fn connect_as_node(settings: &Settings, files: &IdentityFiles) -> Result<ConnectOptions, Failure> {
    let identity =
        find(settings, files)?.ok_or_else(|| Failure::other("the node's certificate is missing"))?;
    let scheme = if settings.config.https_enabled { "https" } else { "http" };
    let endpoint = format!("{scheme}://{}", settings.local_address()).parse();
    let mut options = ConnectOptions::new(endpoint.map_err(|reason| Failure::other(format!("{reason}")))?);
    options.tls = Some(identity.peer_client_config());
    Ok(options)
}
