//! The state on disk at start.

use super::{error::StartError, taken_ports::TakenPorts};
use p2p_auth::{
    records::RecordStore,
    revocation::{RevocationWriter, StoredRevocations},
    token::{SignerFile, signers::Chain},
};
use p2p_cluster::{
    enrol::{RotationFile, TokenStore},
    policy::PolicyFile,
};
use p2p_config::{Config, SeedAddress};
use p2p_identity::{AnchorsFile, IdentityFiles, start_mark};
use p2p_persist::{GossipFile, PersistError, StateDirectory, WriteMetrics};
use p2p_proxy::{
    registry::{ActiveInstancesFile, KnownServices},
    upstream::ServiceFile,
};
use p2p_types::unix::unix_now;
use std::sync::Arc;

/// The state that start-up reads, and the files that store it.
pub(super) struct StoredState {
    pub(super) directory: StateDirectory,
    pub(super) tokens: TokenStore,
    pub(super) revocation_writer: RevocationWriter,
    pub(super) stored_revocations: StoredRevocations,
    /// Only a coordinator has records.
    pub(super) records: Option<Arc<RecordStore>>,
    pub(super) signers: SignerFile,
    pub(super) known_signers: Vec<Chain>,
    pub(super) anchors: AnchorsFile,
    pub(super) rotation: RotationFile,
    pub(super) services: ServiceFile,
    pub(super) known_services: KnownServices,
    pub(super) active_instances: ActiveInstancesFile,
    pub(super) policy: PolicyFile,
    pub(super) taken_ports: TakenPorts,
    pub(super) writes: WriteMetrics,
}

/// Opens the state directory and reads its contents. Blocks.
pub(super) fn open(config: &Config) -> Result<StoredState, StartError> {
    let directory = StateDirectory::open(&config.state_directory)?;
    tracing::info!(directory = %directory.path().display(), "state directory");
    // Each pair is the default name of a state file, and its configured one.
    directory.follow_names(&[
        ("gossip_state.json", config.gossip_state_file.as_str()),
        ("jwt_blacklist.json", config.jwt_blacklist_file.as_str()),
        ("service_state.json", config.service_state_file.as_str()),
    ])?;
    let tokens = TokenStore::load(&directory)?;
    let (signers, known_signers) = SignerFile::load(&directory)?;
    // A node that has signed or verified tokens has stored revocations before, so a missing list means that they were lost.
    // The same holds for the cluster of a restored CA.
    let has_run =
        tokens.has_signed() || !known_signers.is_empty() || has_start_mark(config) || has_restored_ca(config);
    check_owner(config)?;
    let (revocation_writer, stored_revocations) =
        RevocationWriter::open(&directory, &config.jwt_blacklist_file, has_run)?;
    let records = if !config.coordinator_mode {
        None
    } else if stored_revocations.incomplete {
        Some(RecordStore::load_after_loss(&directory, unix_now()))
    } else {
        Some(RecordStore::load(&directory, unix_now()))
    };
    let anchors = AnchorsFile::load(&directory)?;
    let rotation = RotationFile::load(&directory)?;
    let services = ServiceFile::load(&directory, &config.service_state_file)?;
    let writes = directory.writes().clone();
    Ok(StoredState {
        tokens,
        revocation_writer,
        stored_revocations,
        records,
        signers,
        known_signers,
        anchors,
        rotation,
        services,
        known_services: KnownServices::load(&directory)?,
        active_instances: ActiveInstancesFile::load(&directory)?,
        policy: PolicyFile::load(&directory)?,
        taken_ports: TakenPorts::load(&directory)?,
        writes,
        directory,
    })
}

/// Whether the mark beside the certificate says that this node has run. A node that has neither a certificate nor a CA is about
/// to join or to found a cluster, so the mark is that of an earlier node.
fn has_start_mark(config: &Config) -> bool {
    let files = IdentityFiles::of(config);
    start_mark::path(&files.cert).exists() && (files.cert.exists() || files.ca_key.exists())
}

fn has_restored_ca(config: &Config) -> bool {
    config.coordinator_mode && p2p_persist::marks::is_ca_restored(&IdentityFiles::of(config).ca_key)
}

/// Fails if the state directory is another node's. Blocks.
pub(super) fn check_owner(config: &Config) -> Result<(), PersistError> {
    GossipFile::check_owner(config.state_directory.join(config.gossip_state_file.as_str()), &config.node_id)
}

/// Stores the node's name and the epoch of this start, and marks beside the certificate that the node has run. Blocks.
pub(super) fn claim(config: &Config, directory: &StateDirectory) -> Result<GossipFile, PersistError> {
    let gossip_file = GossipFile::start(
        directory,
        config.gossip_state_file.as_str(),
        &config.node_id,
        p2p_types::unix::unix_ms(),
    )?;
    if let Some(moved_to) = gossip_file.moved_aside() {
        tracing::error!(
            moved_to = %moved_to.display(),
            "damaged gossip state moved aside; taking the epoch from the clock"
        );
    }
    // The certificate may be on a read-only mount.
    if let Err(error) = start_mark::set(&config.ssl_cert_file) {
        tracing::info!(
            file = %start_mark::path(&config.ssl_cert_file).display(),
            %error,
            "cannot mark that this node has run, so it would take the loss of its state directory for a first start"
        );
    }
    Ok(gossip_file)
}

/// Whether revocations may be missing, so that neither a token nor an admin's certificate can be accepted.
pub(super) fn is_incomplete(stored_revocations: &StoredRevocations, accept_state_loss: bool) -> bool {
    if !stored_revocations.incomplete {
        return false;
    }
    if accept_state_loss {
        tracing::warn!(
            "--accept-state-loss: revocations were lost, but admin certificates and tokens are accepted anyway"
        );
        return false;
    }
    tracing::error!(
        "revocations on disk were damaged or are missing: no admin certificate and no access token is accepted until \
         another node has sent them again; if there is none, restart with --accept-state-loss"
    );
    true
}

/// The seeds at which to look for the cluster: the configured addresses, or else the coordinators of the join token.
pub(super) fn seeds(config: &Config, join_seeds: &[SeedAddress]) -> Vec<SeedAddress> {
    if config.coordinator_addresses.is_empty() {
        join_seeds.to_vec()
    } else {
        config.coordinator_addresses.clone()
    }
}
