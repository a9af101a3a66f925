//! The settings that a registration loses when another registration, which omits them, replaces it.

use crate::upstream::{Settings, UpstreamId};
use p2p_config::format_duration;
use p2p_transport::error::{Fault, Reason};
use p2p_types::{DROPPED_SETTINGS, Protocol, advice::first_few};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The settings whose loss changes neither where calls go nor what is checked. Any other setting is guarded, also a future one.
const HARMLESS: [&str; 3] = ["health_interval", "lease", "share_connections"];

/// The settings that a registration must not drop from the registration that it replaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeptSettings {
    /// The settings with these keys.
    Only(BTreeSet<String>),
    /// All settings, except for the harmless ones and those with these keys.
    AllBut(BTreeSet<String>),
}

impl KeptSettings {
    fn includes(&self, key: &str) -> bool {
        match self {
            Self::Only(keys) => keys.contains(key),
            Self::AllBut(keys) => !keys.contains(key) && !HARMLESS.contains(&key),
        }
    }

    /// Fails if a kept setting is among those that `id` would lose. The fault carries all of `dropped`, so that the caller can
    /// restore the harmless settings, too.
    pub(super) fn check(&self, id: &UpstreamId, dropped: &BTreeMap<String, String>) -> Result<(), Fault> {
        let lost: Vec<&String> = dropped.keys().filter(|key| self.includes(key)).collect();
        if lost.is_empty() {
            return Ok(());
        }
        let message =
            format!("{id} would lose {}; repeat each setting, or confirm its loss", first_few(lost));
        let json = serde_json::to_string(dropped).map_err(Fault::internal)?;
        let metadata = Some(Box::new((DROPPED_SETTINGS, json)));
        Err(Fault { metadata, ..Fault::new(Reason::Precondition, message) })
    }
}

/// The settings of a registration that are not defaults, in the form of `RegisterServiceResponse.dropped_settings`.
pub(super) struct ChangedSettings(BTreeMap<String, String>);

impl ChangedSettings {
    pub(super) fn of(settings: &Settings, lease: Option<Duration>) -> Self {
        let mut changed = settings.changed_settings();
        // The URL's query may contain a secret.
        if let Some(url) = &settings.health_url {
            changed.insert("health_url".to_owned(), url.redacted());
        }
        if let Some(lease) = lease {
            changed.insert("lease".to_owned(), format_duration(lease));
        }
        if settings.protocol == Protocol::Http {
            changed.insert("protocol".to_owned(), Protocol::Http.as_str().to_owned());
        }
        if settings.database.is_some() {
            changed.insert("upstream".to_owned(), settings.declared_target().to_string());
        }
        // The node has the contents of these files, but not their paths.
        if settings.descriptors.is_some() {
            changed.insert("descriptors".to_owned(), String::new());
        }
        if settings.ca_pem.is_some() {
            changed.insert("tls_ca".to_owned(), String::new());
        }
        for (name, value) in settings.labels.as_map() {
            changed.insert(format!("labels.{name}"), value.clone());
        }
        Self(changed)
    }

    /// The settings that `next` lacks. A setting to which `next` gives another value was meant to change.
    pub(super) fn dropped_by(mut self, next: &Self) -> BTreeMap<String, String> {
        self.0.retain(|key, _| !next.0.contains_key(key));
        self.0
    }
}
