//! Reloads of the configuration in a running node: all or nothing.
//!
//! ```text
//! read the sources (file, environment, --set) → check them → read the files that they name (services, certificates)
//!     ├ errors: nothing changes
//!     └ none: everything is applied
//! ```
//!
//! All steps that can fail come before the first change. The last of them is the reload of the certificates, which are
//! checked and put into force in one step.

use super::publish::Publisher;
use crate::{
    auth::Auth,
    config::{Config, ConfigError, ConfigErrors, Key, Origin, Problem, Report, TakesEffect},
    identity::{IdentityError, IdentityFiles, Reloaded, UnixTime, configured},
    limit::Limits,
    server::{Server, Stack},
    telemetry::Metrics,
    upstream::{Definition, LoadError, Upstreams},
};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
};
use std::{sync::Arc, time::Duration};
use tokio::sync::watch;

/// Timeout for reading a configuration's files: a reload must not keep a node from stopping.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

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
    /// The disk does not answer.
    #[error("the configuration could not be read within {} s; is the disk, or a network file system, stuck?", READ_TIMEOUT.as_secs())]
    Slow,
    /// A panic while reading.
    #[error("reading the configuration was interrupted: {0}")]
    Defect(#[from] tokio::task::JoinError),
}

impl ReloadError {
    /// Each error, as a line of text.
    pub(super) fn mistakes(&self) -> Vec<String> {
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

/// The error for a `key` whose value is valid, but does not work on this host.
fn unusable(key: &str, why: String) -> ConfigErrors {
    let origin = Origin::File { name: "the configuration".into(), line: 0 };
    ConfigErrors {
        errors: vec![ConfigError { origin, key: Some(key.to_owned()), problem: Problem::Rule(why) }],
    }
}

/// Logs the result of a successful reload.
pub(super) fn tell(report: &Report) {
    let list = |keys: &[&str]| Some(keys.join(", ")).filter(|keys| !keys.is_empty());
    let (applied, needs_restart) = (list(&report.applied), list(&report.needs_restart));
    if report.certificates {
        tracing::info!("reload: new certificates in force");
    }
    if applied.is_none() && needs_restart.is_none() {
        return if !report.certificates {
            tracing::info!("reload: nothing has changed")
        };
    }
    tracing::info!(applied, needs_restart, "reload: done");
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    result: &'static str,
}

/// The parts of a node that follow its configuration.
#[derive(Debug)]
pub(super) struct LiveParts {
    pub(super) limits: Arc<Limits>,
    pub(super) auth: Arc<Auth>,
    pub(super) upstreams: Arc<Upstreams>,
    pub(super) stack: Arc<Stack>,
    pub(super) server: Arc<Server>,
    pub(super) publisher: Arc<Publisher>,
}

/// The configuration in force, and the parts that follow it.
#[derive(Debug)]
pub(super) struct Live {
    config: watch::Sender<Config>,
    /// Held during a reload, so that only one runs at a time.
    reload: tokio::sync::Mutex<()>,
    parts: LiveParts,
    reloads: Family<Labels, Counter>,
}

impl Live {
    pub(super) fn new(config: watch::Sender<Config>, parts: LiveParts, metrics: &Metrics) -> Self {
        let reloads = Family::<Labels, Counter>::default();
        for result in ["applied", "refused"] {
            drop(reloads.get_or_create(&Labels { result }));
        }
        metrics.register(|registry| {
            registry.register("config_reloads", "Reloads of the configuration by result", reloads.clone());
        });
        Self { config, reload: tokio::sync::Mutex::default(), parts, reloads }
    }

    /// The configuration in force: that of the start, with the changes made by reloads.
    pub(super) fn config(&self) -> Config {
        self.config.borrow().clone()
    }

    pub(super) async fn reload(
        &self,
        load: impl FnOnce() -> Result<Config, ConfigErrors> + Send + 'static,
    ) -> Result<Report, ReloadError> {
        let _reload = self.reload.lock().await;
        let outcome = self.take_over(load).await;
        let result = if outcome.is_ok() { "applied" } else { "refused" };
        self.reloads.get_or_create(&Labels { result }).inc();
        outcome
    }

    /// Reports what [`Self::reload`] would change in the configuration and the certificates. Other files that it names are
    /// read, but not compared.
    pub(super) async fn preview(
        &self,
        load: impl FnOnce() -> Result<Config, ConfigErrors> + Send + 'static,
    ) -> Result<Report, ReloadError> {
        let (config, _) = self.read(load).await?;
        let certificates = tokio::time::timeout(READ_TIMEOUT, self.parts.publisher.preview()).await;
        let certificates = certificates.map_err(|_elapsed| ReloadError::Slow)???;
        Ok(report(&self.config().differences(&config), certificates))
    }

    /// Reads and checks the configuration and the files that it names.
    async fn read(
        &self,
        load: impl FnOnce() -> Result<Config, ConfigErrors> + Send + 'static,
    ) -> Result<(Config, Vec<Definition>), ReloadError> {
        let present = IdentityFiles::of(&self.config());
        let read = tokio::task::spawn_blocking(move || -> Result<_, ReloadError> {
            let config = load()?;
            // The files in force are checked when they are reloaded. Others take effect at a restart, which must not fail.
            let files = IdentityFiles::of(&config);
            if files != present {
                configured::usable(&config, &files, UnixTime::now())?;
            }
            let specs =
                config.services.entries().iter().map(Definition::load).collect::<Result<Vec<_>, _>>()?;
            Ok((config, specs))
        });
        let read = tokio::time::timeout(READ_TIMEOUT, read).await.map_err(|_elapsed| ReloadError::Slow)?;
        let (config, specs) = read??;
        match self.parts.upstreams.excess_with(&specs) {
            0 => Ok((config, specs)),
            excess => Err(ReloadError::TooManyServices(excess)),
        }
    }

    async fn take_over(
        &self,
        load: impl FnOnce() -> Result<Config, ConfigErrors> + Send + 'static,
    ) -> Result<Report, ReloadError> {
        // 1. All steps that can fail.
        let (config, specs) = self.read(load).await?;
        let listeners =
            self.parts.server.listeners().bind(&config.listeners).map_err(|(address, error)| {
                unusable("listeners", format!("cannot listen on {address}: {error}"))
            })?;
        let insight = self.parts.stack.insight();
        let (opener, wanted) = (insight.clone(), config.clone());
        let log =
            tokio::time::timeout(READ_TIMEOUT, tokio::task::spawn_blocking(move || opener.open_log(&wanted)))
                .await;
        let log = log
            .map_err(|_elapsed| ReloadError::Slow)??
            .map_err(|why| unusable("access_log", why.to_string()))?;
        // If the disk answers after the timeout, the certificates may still take effect. That is harmless: they were checked.
        let certificates = tokio::time::timeout(READ_TIMEOUT, self.parts.publisher.reload()).await;
        let certificates = certificates.map_err(|_elapsed| ReloadError::Slow)???;

        // 2. From here on nothing can fail.
        let mut in_force = self.config();
        let changed = in_force.differences(&config);
        in_force.take_over(config);
        self.config.send_replace(in_force.clone());
        let other_services = self.apply(in_force, specs, &changed).await;
        self.parts.server.open_listeners(listeners);
        insight.log_to(log);

        let mut report = report(&changed, certificates);
        // The services may differ even if their key does not: a file that they name may have changed.
        if other_services && !report.applied.contains(&"services") {
            report.applied.push("services");
        }
        Ok(report)
    }

    /// Applies `config` to every part. Returns whether the provided services have changed.
    async fn apply(&self, config: Config, specs: Vec<Definition>, changed: &[&'static Key]) -> bool {
        super::buffers::resize(&config);
        let parts = &self.parts;
        parts.limits.reconfigure(&config);
        parts.server.limit_to((&config).into());
        parts.stack.gateway().require_auth_for_metrics(config.metrics_require_auth);
        parts.stack.set_timeouts(config.rpc_default_timeout, config.rpc_stream_idle_timeout);
        parts.stack.allow_origins(config.cors_allowed_origins);
        parts.upstreams.allow_remote(config.register_remote_upstreams);
        parts.auth.reconfigure(config.access, config.trusted_proxies);
        let other_services = parts.upstreams.reconfigure(specs).await;
        if changed.iter().any(|key| matches!(key.name, "zone" | "labels"))
            && let Err(refusal) = parts.publisher.speak_of(config.zone, config.labels).await
        {
            tracing::error!(error = %refusal, "the new zone and labels could not be published");
        }
        other_services
    }
}

fn report(changed: &[&'static Key], certificates: Reloaded) -> Report {
    let names =
        |effect| changed.iter().filter(|key| key.takes_effect == effect).map(|key| key.name).collect();
    Report {
        applied: names(TakesEffect::AtReload),
        needs_restart: names(TakesEffect::AtStart),
        certificates: certificates == Reloaded::Replaced,
    }
}
