//! The settings that a registration loses when another registration, which omits them, replaces it.

use crate::upstream::Settings;
use p2p_config::format_duration;
use p2p_types::Protocol;
use std::{collections::BTreeMap, time::Duration};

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
