//! The node's certificate at start: loaded, created, obtained with a join token, or recovered.

use super::error::StartError;
use p2p_cluster::enrol::{JoinError, JoinSource, Recovery, RenewalMetrics, TokenStore, join, recover};
use p2p_config::{Config, advertise};
use p2p_identity::{
    BootstrapOutcome, BootstrapPolicy, ExpectedIdentity, IdentityError, IdentityFiles, IdentityStore,
    Joining, NodeIdentity, San, UnixTime, configured, enrolled, ensure,
};
use p2p_types::Role;
use std::net::SocketAddr;

/// Whether this start joins the cluster. `has_token`: whether the command line has a join token.
pub(super) fn will_join(config: &Config, has_token: bool) -> bool {
    (has_token || config.join_token_file.is_some()) && !IdentityFiles::of(config).cert.exists()
}

/// Loads the node's identity; if there is none, creates it or joins first. `listening` must be open for a join, because the
/// coordinator checks whether it can reach this node.
pub(super) async fn obtain(
    config: &Config,
    source: Option<JoinSource>,
    listening: SocketAddr,
    tokens: &mut TokenStore,
    renewals: &RenewalMetrics,
) -> Result<IdentityStore, StartError> {
    let files = IdentityFiles::of(config);
    let created = create_if_missing(config, &files, source.is_some()).await?;
    if let Some(source) = source {
        if created == BootstrapOutcome::MustEnrol {
            enrol(config, source, &files, listening, tokens).await?;
        } else {
            tracing::info!(%source, "this node has a certificate; the join token is not used");
        }
    }
    let error = match load(config, &files).await? {
        Ok(store) => return Ok(store),
        Err(error) => error,
    };
    let is_outside_validity = error.valid_at().is_some();
    if !is_outside_validity || !config.https_enabled {
        return Err(error.into());
    }
    recover_expired(config, files.clone(), error, tokens, renewals).await?;
    Ok(load(config, &files).await??)
}

/// Replaces a certificate that has expired or is not yet valid. The new certificate comes from the node's own CA, or from a
/// coordinator that accepts the old key as proof.
async fn recover_expired(
    config: &Config,
    files: IdentityFiles,
    expired: IdentityError,
    tokens: &TokenStore,
    renewals: &RenewalMetrics,
) -> Result<(), StartError> {
    let Some(last_second) = expired.valid_at() else { return Err(expired.into()) };
    let expected = ExpectedIdentity::of(config);
    let load_files = files.clone();
    // Loaded as of its last valid second, so that it can still sign.
    let identity = blocking(move || NodeIdentity::load(&load_files, &expected, last_second)).await??;
    if identity.is_standalone() {
        return Err(expired.into());
    }
    tracing::warn!(%expired, "recovering");
    let joined_seeds = tokens.coordinators().into_iter();
    let recovery = Recovery {
        names: configured::names(config),
        expired: identity,
        files,
        seeds: config.coordinator_addresses.iter().cloned().chain(joined_seeds).collect(),
        ttl: config.enrolled_certificate_ttl,
    };
    match recover(recovery).await {
        Ok(method) => {
            renewals.count(method.as_str());
            tracing::info!(node = %config.node_id, "recovered; a new certificate and key are written");
            Ok(())
        }
        Err(error) => Err(StartError::Recover { expired: Box::new(expired), why: Box::new(error) }),
    }
}

/// Names for a coordinator's next certificate, in addition to the names in its current certificate.
pub(super) fn names(config: &Config, advertised: &[SocketAddr]) -> Vec<San> {
    let mut names = configured::names(config);
    if !config.outbound_only {
        names.extend(advertised.iter().map(|address| San::Ip(address.ip())));
    }
    names
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, StartError> {
    Ok(tokio::task::spawn_blocking(work).await?)
}

/// Creates the node's certificate if that is missing, unless the node must join to get it.
async fn create_if_missing(
    config: &Config,
    files: &IdentityFiles,
    may_join: bool,
) -> Result<BootstrapOutcome, StartError> {
    let config = config.clone();
    let files = files.clone();
    blocking(move || create_blocking(&config, &files, may_join)).await?
}

/// The blocking part of [`create_if_missing`]. First completes a join or renewal that was interrupted.
fn create_blocking(
    config: &Config,
    files: &IdentityFiles,
    may_join: bool,
) -> Result<BootstrapOutcome, StartError> {
    if enrolled::complete(files).map_err(JoinError::from)? {
        tracing::info!(certificate = %files.cert.display(), "completed an interrupted join or renewal");
    }
    let policy = BootstrapPolicy::of(config, may_join);
    let created = ensure(files, &policy, UnixTime::now())?;
    if created == BootstrapOutcome::SelfSigned {
        tracing::warn!(
            certificate = %files.cert.display(),
            "ssl_verify is off: created a self-signed certificate; this node stands alone and joins no cluster"
        );
    }
    Ok(created)
}

/// Joins the cluster with the token from `source`, which writes the node's certificate files.
async fn enrol(
    config: &Config,
    source: JoinSource,
    files: &IdentityFiles,
    listening: SocketAddr,
    tokens: &mut TokenStore,
) -> Result<(), StartError> {
    let token = blocking(move || source.read()).await?.map_err(JoinError::from)?;
    // The route to the coordinator determines which address to advertise.
    let mut with_seeds = config.clone();
    if with_seeds.coordinator_addresses.is_empty() {
        with_seeds.coordinator_addresses = token.coordinators.clone();
    }
    let mut advertised = advertise::addresses(&with_seeds, listening).await.into_iter();
    let joining = Joining {
        node: config.node_id.clone(),
        role: if config.coordinator_mode { Role::Coordinator } else { Role::Worker },
        cluster: config.cluster_id.clone(),
        files: files.clone(),
        advertise: advertised.next().unwrap_or(listening),
        sans: configured::names(config),
    };
    // Saved before the certificate: with a certificate but without the addresses, the node could not find its cluster after
    // a restart.
    tokens.remember_coordinators(&token.coordinators)?;
    Ok(join(&token, joining, config.state_directory.clone(), advertised).await?)
}

/// Loads the certificates. The outer error is a panic, the inner one a problem with the files.
async fn load(
    config: &Config,
    files: &IdentityFiles,
) -> Result<Result<IdentityStore, IdentityError>, StartError> {
    let expected = ExpectedIdentity::of(config);
    let files = files.clone();
    blocking(move || {
        let store = IdentityStore::load(files, expected, UnixTime::now())?;
        for warning in store.current().warnings() {
            tracing::warn!("{warning}");
        }
        Ok(store)
    })
    .await
}
