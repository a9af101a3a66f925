//! Keeps a copy of a host out of the cluster. A copy that has once met its original is marked, or it would take the name at the
//! original's next reboot.

use super::error::StartError;
use crate::server::stop::fdstore;
use p2p_cluster::holder;
use p2p_config::{Config, SeedAddress};
use p2p_identity::IdentityStore;
use p2p_persist::{KnownMember, marks};

/// Fails if an earlier start has marked this host as a copy. Blocks.
pub(super) fn check_mark(config: &Config) -> Result<(), StartError> {
    if marks::copy_mark(&config.state_directory).exists() {
        return Err(refusal(config));
    }
    Ok(())
}

/// Fails, and marks this host as a copy, if another process holds the node's name. `saved` are the members of the last start.
pub(super) async fn check_name_is_free(
    config: &Config,
    identity: &IdentityStore,
    seeds: &[SeedAddress],
    saved: &[KnownMember],
) -> Result<(), StartError> {
    // Sockets from systemd show that the previous process ran on this very host, and their clients are waiting.
    if fdstore::restarted_at().is_some() {
        return Ok(());
    }
    let Some(route) = holder::find(identity, seeds, saved).await else { return Ok(()) };
    tracing::error!(found = %route, "another process holds this node's name");
    let directory = config.state_directory.clone();
    if let Err(error) = tokio::task::spawn_blocking(move || marks::set_copy(&directory)).await? {
        tracing::error!(%error, "cannot mark this host as a copy, so it would start while its original is stopped");
    }
    Err(refusal(config))
}

fn refusal(config: &Config) -> StartError {
    let mark = marks::copy_mark(&config.state_directory);
    StartError::CopiedHost { node: config.node_id.clone(), mark: std::path::absolute(&mark).unwrap_or(mark) }
}
