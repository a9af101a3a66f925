//! Applying a configuration: at start as much of it as works, at a reload all or nothing.
//!
//! ```text
//! sources (file, environment, --set) → preflight → open the access log and the listeners → apply
//! ```
//!
//! All steps of a reload that can fail come before the first change. The last of them is the reload of the certificates, which
//! are checked and activated in one step.
//!
//! An *issue* is something that does not work as configured. A listener, the access log or a service with an issue is an
//! *unavailable part*: the node runs without it, and retries. To *repair the host* is to give it what the listeners need, such as
//! their names in `/etc/hosts`.

use super::{
    listeners::AllListeners,
    preflight::{Issue, LoadedService, OptionalPart, Prepared, prepare},
    publish::Publisher,
};
use crate::{
    local_node::LocalNode,
    server::{Server, Stack, listener::BoundListeners, resume::handover::ParkedSockets},
};
use p2p_auth::Auth;
use p2p_cluster::policy::EnforcementStatus;
use p2p_config::{Config, ConfigErrors, ReloadReport, TakesEffect};
use p2p_identity::{IdentityError, Reloaded};
use p2p_proxy::{
    insight::{AccessLog, Insight},
    limit::Limits,
    upstream::{LoadError, Upstreams},
};
use p2p_telemetry::Metrics;
use p2p_transport::shutdown::{Phase, ShutdownWatch};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{Mutex, watch},
    task::{JoinError, spawn_blocking},
};
use tokio_util::sync::CancellationToken;

/// Timeout for reading a configuration's files: a reload must not keep a node from stopping.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between attempts to open the parts that the node has started without.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Why a reload was refused.
#[derive(Debug, thiserror::Error)]
pub enum ReloadError {
    /// Errors in the configuration.
    #[error(transparent)]
    Config(#[from] ConfigErrors),
    /// A problem with a file that a service names.
    #[error(transparent)]
    Service(#[from] LoadError),
    /// More services than a node may have, counting those that were registered.
    #[error("services: {0} too many, counting those that are registered; deregister that many first")]
    TooManyServices(usize),
    /// The certificate files cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The disk does not respond.
    #[error("the configuration could not be read within {} s; is the disk, or a network file system, stuck?", READ_TIMEOUT.as_secs())]
    Slow,
    /// A panic while reading.
    #[error("reading the configuration was interrupted: {0}")]
    Defect(#[from] JoinError),
}

impl ReloadError {
    /// Each error, as a line of text.
    pub(super) fn messages(&self) -> Vec<String> {
        match self {
            Self::Config(errors) => errors.errors.iter().map(ToString::to_string).collect(),
            Self::Service(_)
            | Self::TooManyServices(_)
            | Self::Identity(_)
            | Self::Slow
            | Self::Defect(_) => vec![self.to_string()],
        }
    }
}

/// Logs the result of a successful reload.
pub(super) fn log_report(report: &ReloadReport) {
    let list = |keys: &[&str]| if keys.is_empty() { None } else { Some(keys.join(", ")) };
    let applied = list(&report.applied);
    let needs_restart = list(&report.needs_restart);
    if report.certificates {
        tracing::info!("reload: new certificates in force");
    }
    if applied.is_some() || needs_restart.is_some() {
        tracing::info!(applied, needs_restart, "reload: done");
    } else if !report.certificates {
        tracing::info!("reload: nothing has changed");
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReloadLabels {
    result: &'static str,
}

/// The parts of a node that follow its configuration.
#[derive(Clone, Debug)]
pub(super) struct Reloadable {
    pub(super) local: LocalNode,
    pub(super) auth: Arc<Auth>,
    pub(super) upstreams: Arc<Upstreams>,
    pub(super) insight: Arc<Insight>,
    pub(super) limits: Arc<Limits>,
    /// The coordinators that the node's join token has named.
    pub(super) join_seeds: Vec<p2p_config::SeedAddress>,
    /// Whether its join has made the node ephemeral, if the coordinator could tell.
    pub(super) joined_ephemeral: Option<bool>,
    pub(super) has_joined_as_permanent: bool,
    pub(super) stack: Arc<Stack>,
    pub(super) server: Arc<Server>,
    pub(super) listeners: Arc<AllListeners>,
    pub(super) publisher: Arc<Publisher>,
}

/// The result of applying the current configuration.
#[derive(Debug, Default)]
struct AppliedConfig {
    services: Vec<LoadedService>,
    /// The parts that could not be opened since the start.
    unavailable: Vec<OptionalPart>,
}

impl AppliedConfig {
    /// Fails with the first issue of `prepared` that the node does not already run with. If the access log of the `current`
    /// configuration cannot be opened again, that does not block other changes.
    fn refuse_new_issues(&self, prepared: &mut Prepared, current: &Config) -> Result<(), ReloadError> {
        let same_log = OptionalPart::AccessLog(current.access_log.clone());
        let is_known = |part: &OptionalPart| *part == same_log || self.unavailable.contains(part);
        let is_new = |issue: &Issue| !issue.part.as_ref().is_some_and(is_known);
        match prepared.issues.iter().position(is_new) {
            Some(index) => Err(prepared.issues.remove(index).error),
            None => Ok(()),
        }
    }
}

/// The current configuration, and the parts that follow it.
#[derive(Clone, Debug)]
pub(super) struct LiveConfig {
    config: watch::Sender<Config>,
    /// The errors of the unavailable parts.
    errors: watch::Sender<Vec<String>>,
    /// Locked during a change, so that only one runs at a time.
    applied: Arc<Mutex<Arc<AppliedConfig>>>,
    parts: Reloadable,
    /// Cancelled when a stop begins.
    stopping: CancellationToken,
    reloads: Family<ReloadLabels, Counter>,
    last_refused: Gauge,
}

impl LiveConfig {
    pub(super) fn new(
        config: watch::Sender<Config>,
        errors: watch::Sender<Vec<String>>,
        parts: Reloadable,
        metrics: &Metrics,
    ) -> Self {
        let results = ["applied", "refused"].map(|result| ReloadLabels { result });
        let reloads = metrics.counters("config_reloads", "Reloads of the configuration by result", results);
        let last_refused = metrics.create("config_reload_refused", "1 if the latest reload was refused");
        Self {
            config,
            errors,
            applied: Arc::default(),
            parts,
            stopping: CancellationToken::new(),
            reloads,
            last_refused,
        }
    }

    /// The current configuration: the initial configuration, with the changes made by reloads.
    pub(super) fn config(&self) -> Config {
        self.config.borrow().clone()
    }

    /// Applies the first configuration. Its listeners accept once the caller opens them. Here and in a reload, `never_dial` first
    /// bars the upstreams from the listeners' addresses, since a call to a listener would loop.
    pub(super) async fn start(&self, mut prepared: Prepared) -> Result<BoundListeners, JoinError> {
        let log = self.open_log(&mut prepared).await?;
        let listeners = self.bind(&mut prepared);
        self.parts.listeners.never_dial(&self.config(), &listeners);
        self.apply(&prepared, log).await;
        *self.applied.lock().await = self.record(prepared);
        Ok(listeners)
    }

    /// Opens the node's `own` listeners and the current policy's listeners, and resumes the `parked` connections.
    pub(super) async fn open(&self, own: BoundListeners, parked: ParkedSockets) {
        let Reloadable { listeners, server, .. } = &self.parts;
        listeners.read_policy();
        listeners.open_with(&self.config(), own, |all| server.open(all, parked));
        // Applications that start after the node need the names.
        listeners.repair_host().await;
    }

    /// Opens and closes listeners as the policy changes, retries the listeners that are not open, and repairs the host, until
    /// [`Self::begin_stop`].
    pub(super) async fn follow_policy(self, mut policy_status: watch::Receiver<EnforcementStatus>) {
        let listeners = &self.parts.listeners;
        // A reload may give a listener a problem.
        let mut reloaded = self.config.subscribe();
        let reopen = || {
            let config = self.config();
            // `retry` reports the node's own listeners that fail.
            let (own, _failed) = self.parts.server.listeners().bind(&config.listeners);
            listeners.open(&config, own);
        };
        // The loop ends only if a sender is gone. Its last timer repeats the check of the host, which others may change.
        let follow = async {
            loop {
                let applied = self.applied.lock().await;
                let version =
                    policy_status.borrow_and_update().enforced.as_ref().map_or(0, |stamp| stamp.version);
                if listeners.read_policy() || listeners.has_problem() || listeners.has_new_sockets() {
                    reopen();
                }
                drop(applied);
                listeners.repair_host().await;
                if listeners.has_new_sockets() {
                    let _applied = self.applied.lock().await;
                    reopen();
                }
                listeners.record_followed(version);
                let changed = tokio::select! {
                    changed = policy_status.changed() => changed,
                    changed = reloaded.changed() => changed,
                    () = tokio::time::sleep(RETRY_INTERVAL), if listeners.has_problem() => Ok(()),
                    () = listeners.next_host_check() => Ok(()),
                };
                if changed.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = self.stopping.cancelled() => {}
            () = follow => {}
        }
    }

    /// From now on, a new policy opens and closes no listener.
    pub(super) fn begin_stop(&self) {
        self.stopping.cancel();
    }

    /// Runs until no part is unavailable, or the node stops.
    pub(super) async fn retry_unavailable(self, mut shutdown: ShutdownWatch) {
        let retries = async {
            while !self.errors.borrow().is_empty() {
                tokio::time::sleep(RETRY_INTERVAL).await;
                if let Err(error) = self.retry().await {
                    tracing::error!(%error, "a retry of the configuration was interrupted");
                }
            }
        };
        tokio::select! {
            biased;
            () = shutdown.reached(Phase::Leaving) => {}
            () = retries => {}
        }
    }

    /// Tries once to open the unavailable parts, and applies the parts that work now.
    async fn retry(&self) -> Result<(), JoinError> {
        // The disk is read without the lock: a file that blocks must not keep a reload from removing it.
        let before = self.applied.lock().await.clone();
        let config = self.config();
        let loaded = before.clone();
        let mut prepared = spawn_blocking(move || prepare(&config, &config, &loaded.services)).await?;
        let lacks_log = before.unavailable.iter().any(|part| matches!(part, OptionalPart::AccessLog(_)));
        let log = if lacks_log { self.open_log(&mut prepared).await? } else { None };
        let mut applied = self.applied.lock().await;
        // A reload has come in between, so `prepared` is out of date.
        if !Arc::ptr_eq(&applied, &before) {
            return Ok(());
        }
        let listeners = self.bind(&mut prepared);
        self.parts.listeners.open(&self.config(), listeners);
        if prepared.issues.len() < before.unavailable.len() {
            self.apply(&prepared, log).await;
            tracing::info!(
                remaining = prepared.issues.len(),
                "an unavailable part of the configuration is open now"
            );
        }
        *applied = self.record(prepared);
        Ok(())
    }

    /// Applies the configuration that `load` returns, all or nothing, and counts the result.
    pub(super) async fn reload(
        &self,
        load: impl FnOnce() -> Result<Config, ConfigErrors> + Send + 'static,
    ) -> Result<ReloadReport, ReloadError> {
        let outcome = self.check_and_apply(load).await;
        let result = if outcome.is_ok() { "applied" } else { "refused" };
        self.reloads.get_or_create(&ReloadLabels { result }).inc();
        self.last_refused.set(outcome.is_err().into());
        outcome
    }

    /// Reports what [`Self::reload`] would change in the configuration and the certificates. Other files that it names are
    /// read, but not compared.
    pub(super) async fn preview(
        &self,
        load: impl FnOnce() -> Result<Config, ConfigErrors> + Send + 'static,
    ) -> Result<ReloadReport, ReloadError> {
        let applied = self.applied.lock().await.clone();
        let prepared = self.read(load, &applied).await?;
        let certificates = with_read_timeout(self.parts.publisher.preview()).await??;
        Ok(report(&self.config(), &prepared.config, certificates, self.warnings_of(&prepared)))
    }

    /// Warnings about settings that are valid, but probably not intended in this cluster.
    fn warnings_of(&self, prepared: &Prepared) -> Vec<String> {
        let Reloadable { auth, upstreams, .. } = &self.parts;
        let policy = auth.cluster_policy().policy().cloned().unwrap_or_default();
        let mut warnings = upstreams.warnings_of(&prepared.definitions());
        warnings.extend(prepared.config.caller_warnings(&policy));
        warnings
    }

    /// Reads and checks the configuration and the files that it names.
    async fn read(
        &self,
        load: impl FnOnce() -> Result<Config, ConfigErrors> + Send + 'static,
        applied: &AppliedConfig,
    ) -> Result<Prepared, ReloadError> {
        let current = self.config();
        let read = spawn_blocking(move || load().map(|config| prepare(&config, &current, &[])));
        let mut prepared = with_read_timeout(read).await??;
        applied.refuse_new_issues(&mut prepared, &self.config())?;
        match self.parts.upstreams.excess_with(&prepared.definitions()) {
            0 => Ok(prepared),
            excess => Err(ReloadError::TooManyServices(excess)),
        }
    }

    /// Reloads: first takes every step that can fail, and then applies the configuration.
    async fn check_and_apply(
        &self,
        load: impl FnOnce() -> Result<Config, ConfigErrors> + Send + 'static,
    ) -> Result<ReloadReport, ReloadError> {
        // 1. All steps that can fail.
        let mut applied = self.applied.lock().await;
        let mut prepared = self.read(load, &applied).await?;
        let log = with_read_timeout(self.open_log(&mut prepared)).await?;
        let listeners = self.bind(&mut prepared);
        // `read` has checked the issues of the preflight; opening the log and the listeners may have added more.
        applied.refuse_new_issues(&mut prepared, &self.config())?;
        // If the disk responds after the timeout, the certificates may still take effect. That is harmless: they were checked.
        let certificates = with_read_timeout(self.parts.publisher.reload()).await??;

        // 2. From here on nothing can fail.
        self.parts.listeners.never_dial(&self.config(), &listeners);
        prepared.log_warnings();
        let warnings = self.warnings_of(&prepared);
        for warning in &warnings {
            tracing::warn!(%warning, "check the new configuration");
        }
        let mut report = report(&self.config(), &prepared.config, certificates, warnings);
        // The services may differ even if their key does not: a file that they name may have changed.
        if self.apply(&prepared, log).await && !report.applied.contains(&"services") {
            report.applied.push("services");
        }
        // A listener that leaves the file may have entered the policy a moment ago.
        self.parts.listeners.read_policy();
        // A reload also retries the ports that other programs had.
        self.parts.listeners.forget_taken_ports();
        self.parts.listeners.open(&self.config(), listeners);
        *applied = self.record(prepared);
        drop(applied);
        for warning in self.parts.upstreams.password_warnings().await {
            tracing::warn!(%warning, "check the new configuration");
            report.warnings.push(warning);
        }
        Ok(report)
    }

    /// Opens the access log; a failure becomes an issue of `prepared`.
    async fn open_log(&self, prepared: &mut Prepared) -> Result<Option<AccessLog>, JoinError> {
        let insight = self.parts.insight.clone();
        let config = prepared.config.clone();
        match spawn_blocking(move || insight.open_log(&config)).await? {
            Ok(log) => Ok(log),
            Err(error) => {
                prepared.issues.push(Issue::access_log(&prepared.config, error.to_string()));
                Ok(None)
            }
        }
    }

    /// Binds the listeners; failures become issues of `prepared`.
    fn bind(&self, prepared: &mut Prepared) -> BoundListeners {
        let (bound, failed) = self.parts.server.listeners().bind(&prepared.config.listeners);
        for (address, error) in &failed {
            prepared.issues.push(Issue::listener(&prepared.config, *address, error));
        }
        bound
    }

    /// Applies `prepared` to every part, with the access log if it was opened. Returns whether the services have changed.
    async fn apply(&self, prepared: &Prepared, log: Option<AccessLog>) -> bool {
        let mut config = self.config();
        config.apply_reloadable(prepared.config.clone());
        let before = self.config.send_replace(config.clone());
        super::buffers::resize(&config);
        let parts = &self.parts;
        if before.coordinator_addresses != config.coordinator_addresses {
            parts.publisher.gossip.set_seeds(super::state::seeds(&config, &parts.join_seeds)).await;
        }
        parts.local.gossip.expected_members().set_absent_after(config.member_absent_after);
        parts.publisher.ephemeral.send_replace(config.ephemeral.or(parts.joined_ephemeral));
        // Only a node that is known to be permanent has its name reserved while it is away.
        let keeps_name = match config.ephemeral {
            Some(is_ephemeral) => !is_ephemeral,
            None => parts.has_joined_as_permanent,
        };
        parts.publisher.keeps_name.send_replace(keeps_name);
        parts.limits.reconfigure(&config);
        parts.server.set_limits((&config).into());
        parts.stack.gateway().require_auth_for_metrics(config.metrics_require_auth);
        parts.stack.gateway().scrapers.set(config.metrics_users.clone());
        parts.stack.set_timeouts(config.rpc_default_timeout, config.rpc_stream_idle_timeout);
        parts.stack.allow_origins(config.cors_allowed_origins);
        // If a configured log was not opened again, the previous log stays in use.
        if log.is_some() || config.access_log.is_none() {
            parts.insight.log_to(log);
        }
        super::source::update_upstreams(&self.config.subscribe(), parts);
        parts.upstreams.allow_remote(config.register_remote_upstreams);
        parts.auth.reconfigure(config.access, config.trusted_proxies);
        let have_services_changed = parts.upstreams.reconfigure(prepared.definitions()).await;
        let has_record_changed = before.zone != config.zone
            || before.labels != config.labels
            || before.ephemeral != config.ephemeral;
        if has_record_changed
            && let Err(error) = parts.publisher.set_zone_and_labels(config.zone, config.labels).await
        {
            tracing::error!(%error, "the node's new settings could not be published");
        }
        have_services_changed
    }

    /// Keeps the source address of the upstreams up to date.
    pub(super) fn follow_source_address(&self) -> impl Future<Output = ()> + use<> {
        super::source::follow(self.config.subscribe(), self.parts.clone())
    }

    /// Reports the issues that the node runs with: each once in the log, and to `doctor`.
    fn record(&self, prepared: Prepared) -> Arc<AppliedConfig> {
        let errors: Vec<_> = prepared.issues.iter().map(Issue::message).collect();
        let previous = self.errors.send_replace(errors.clone());
        for error in errors.iter().filter(|error| !previous.contains(error)) {
            tracing::error!(%error, "a part of the configuration is unavailable; retrying");
        }
        let unavailable = prepared.issues.into_iter().filter_map(|issue| issue.part).collect();
        Arc::new(AppliedConfig { services: prepared.services, unavailable })
    }
}

/// Waits for `read` for at most [`READ_TIMEOUT`].
async fn with_read_timeout<T>(read: impl Future<Output = Result<T, JoinError>>) -> Result<T, ReloadError> {
    Ok(tokio::time::timeout(READ_TIMEOUT, read).await.map_err(|_elapsed| ReloadError::Slow)??)
}

/// What a reload from `current` to `new` changes.
fn report(current: &Config, new: &Config, certificates: Reloaded, warnings: Vec<String>) -> ReloadReport {
    let changed = current.differences(new);
    let names =
        |effect| changed.iter().filter(|key| key.takes_effect == effect).map(|key| key.name).collect();
    ReloadReport {
        applied: names(TakesEffect::AtReload),
        needs_restart: names(TakesEffect::AtStart),
        certificates: certificates == Reloaded::Replaced,
        ignored: new.ignored().to_vec(),
        warnings,
    }
}
