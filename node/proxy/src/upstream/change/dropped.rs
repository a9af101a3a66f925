//! The settings that a registration loses when another, which omits them, replaces it.

use crate::upstream::Settings;
use p2p_config::{HealthCheck, format_duration, service::HEALTH_INTERVAL};
use p2p_core::{Protocol, stats::findings::quoted};
use std::{path::Path, time::Duration};

/// The lease for which `p2pctl services register` needs no flag.
const LEASE_DEFAULT: Duration = Duration::from_secs(24 * 60 * 60);

/// The settings of a registration that are not defaults: the name of each, and the flags that set it.
#[derive(Debug)]
pub(crate) struct Flags(Vec<(String, String)>);

impl Flags {
    pub(crate) fn of(settings: &Settings, lease: Option<Duration>) -> Self {
        let time = |flag: &str, time: Option<Duration>| Some(format!("--{flag} {}", format_duration(time?)));
        let path = |path: &Path| quoted(&path.to_string_lossy());
        let health_url = settings.health_url.as_ref().map(|url| {
            // The query may hold a key.
            let hidden = if url.redacted() == url.to_string() { "" } else { " with its query" };
            format!("--health-url {}{hidden}", quoted(&url.redacted()))
        });
        let certificate = settings.client_certificate();
        let flags = [
            ("the health URL", health_url),
            (
                "the length of the lease",
                (lease != Some(LEASE_DEFAULT))
                    .then(|| time("lease", lease).unwrap_or("--lease 0".to_owned())),
            ),
            ("the protocol", (settings.protocol == Protocol::Http).then(|| "--protocol http".to_owned())),
            (
                "the kind of health check",
                (settings.health != HealthCheck::Auto)
                    .then(|| format!("--health {}", settings.health.word())),
            ),
            (
                "the health interval",
                time("health-interval", Some(settings.health_interval).filter(|it| *it != HEALTH_INTERVAL)),
            ),
            ("the limit of calls", settings.max_concurrent.map(|limit| format!("--max-concurrent {limit}"))),
            ("the call timeout", time("call-timeout", settings.timeouts().call)),
            ("the idle timeout", time("stream-idle-timeout", settings.timeouts().stream_idle)),
            (
                "the schema",
                settings.descriptors.as_ref().map(|_| "--proto or --descriptors with its file".to_owned()),
            ),
            ("the ban on reflection", (!settings.reflection).then(|| "--no-reflection".to_owned())),
            ("the CA", settings.ca_pem.as_ref().map(|_| "--tls-ca with its file".to_owned())),
            (
                "the client certificate",
                certificate.map(|it| format!("--tls-cert {} --tls-key {}", path(&it.cert), path(&it.key))),
            ),
        ];
        let labels =
            settings.labels.as_map().iter().map(|(name, value)| {
                (format!("the label {name}"), format!("--label {name}={}", quoted(value)))
            });
        let switches = settings
            .changed_switches()
            .map(|it| (format!("the setting {}", it.key), format!("--{}", it.flag)));
        Self(
            flags
                .into_iter()
                .filter_map(|(name, flag)| Some((name.to_owned(), flag?)))
                .chain(labels)
                .chain(switches)
                .collect(),
        )
    }

    /// A warning for each setting that `next` lacks. One that it changes was meant to change.
    pub(crate) fn dropped_by(self, next: &Self) -> impl Iterator<Item = String> {
        let dropped = self.0.into_iter().filter(|(name, _)| next.0.iter().all(|(kept, _)| kept != name));
        dropped.map(|(name, flag)| format!("this drops {name}; to restore it, register again and add {flag}"))
    }
}
