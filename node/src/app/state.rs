//! The state on disk at start.

use super::error::StartError;
use crate::{
    config::{Config, SeedAddress},
    enrol::{RotationFile, TokenStore},
    identity::AnchorsFile,
    persist::{GossipFile, StateDirectory, Writes},
    registry::KnownServices,
    revocation::{Keeper, Kept},
    token::{SignerFile, signers::Chain},
    upstream::ServiceFile,
};
use p2p_cluster::policy::PolicyFile;
use std::time::SystemTime;

/// The state that start-up reads, and the files that keep it.
pub(super) struct State {
    pub(super) gossip_file: GossipFile,
    pub(super) tokens: TokenStore,
    pub(super) keeper: Keeper,
    pub(super) kept: Kept,
    pub(super) signers: (SignerFile, Vec<Chain>),
    pub(super) anchors: AnchorsFile,
    pub(super) rotation: RotationFile,
    pub(super) services: ServiceFile,
    pub(super) known_services: KnownServices,
    pub(super) policy: PolicyFile,
    pub(super) writes: Writes,
}

/// Opens the state directory and reads its contents. Once this returns, the epoch of this start is on disk. Blocks.
pub(super) fn open(config: &Config) -> Result<State, StartError> {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let unix_ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
    let directory = StateDirectory::open(&config.state_directory)?;
    tracing::info!(directory = %directory.path().display(), "state directory");
    directory.follow_names(&[
        ("gossip_state.json", config.gossip_state_file.as_str()),
        ("jwt_blacklist.json", config.jwt_blacklist_file.as_str()),
        ("service_state.json", config.service_state_file.as_str()),
    ])?;
    let tokens = TokenStore::load(&directory)?;
    let signers = SignerFile::load(&directory)?;
    // Whoever has verified tokens has stored revocations before.
    let has_run = tokens.has_signed() || !signers.1.is_empty();
    let gossip_file =
        GossipFile::start(&directory, config.gossip_state_file.as_str(), &config.node_id, unix_ms)?;
    if let Some(moved_to) = gossip_file.moved_aside() {
        tracing::error!(
            moved_to = %moved_to.display(),
            "damaged gossip state moved aside; taking the epoch from the clock"
        );
    }
    let (keeper, kept) = Keeper::reopen(&directory, &config.jwt_blacklist_file, has_run)?;
    let (anchors, rotation) = (AnchorsFile::load(&directory)?, RotationFile::load(&directory)?);
    let services = ServiceFile::load(&directory, &config.service_state_file)?;
    let writes = directory.writes().clone();
    Ok(State {
        gossip_file,
        tokens,
        keeper,
        kept,
        signers,
        anchors,
        rotation,
        services,
        known_services: KnownServices::load(&directory)?,
        policy: PolicyFile::load(&directory)?,
        writes,
    })
}

/// Whether revocations may be missing, so that no token can be accepted.
pub(super) fn is_incomplete(kept: &Kept, accept_state_loss: bool) -> bool {
    match (kept.incomplete, accept_state_loss) {
        (false, _) => false,
        (true, true) => {
            tracing::warn!("--accept-state-loss: revocations were lost, but tokens are accepted anyway");
            false
        }
        (true, false) => {
            tracing::error!(
                "revocations on disk were damaged or are missing: no access token is accepted until another node has sent \
                 them again; if there is none, restart with --accept-state-loss"
            );
            true
        }
    }
}

/// The seeds to find the cluster by: those configured, or else those of the join token.
pub(super) fn seeds(config: &Config, tokens: &TokenStore) -> Vec<SeedAddress> {
    match config.coordinator_addresses.is_empty() {
        true => tokens.coordinators(),
        false => config.coordinator_addresses.clone(),
    }
}
