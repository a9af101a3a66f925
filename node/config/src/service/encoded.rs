//! The form in which requests to register, and `service_state.json`, carry the settings of a service.
//!
//! Released programs read this form, so its fields never change. Every setting without a field of its own, which includes all
//! future settings, is in `options`.

use super::{HEALTH_INTERVAL, InvalidUpstream, UpstreamConfig, UpstreamTarget};
use crate::{Labels, duration::MAX_DURATION};
use p2p_types::{Database, Protocol};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, num::NonZeroU32, path::PathBuf, time::Duration};

/// Marks an HTTP service in `upstream`.
const HTTP_PREFIX: &str = "http1+";
/// The option for the scheme of a database. `upstream` itself has `tcp://`.
const DATABASE: &str = "database";
/// The settings in `switches`. Later settings that are true or false go into `options`.
const SWITCHES: [&str; 3] = ["share_connections", "check_bodies", "standby"];
/// The settings that are in neither `switches` nor `options`. They have fields of their own, here or in the request around it.
const OWN_FIELDS: [&str; 14] = [
    "name",
    "instance",
    "namespace",
    "descriptors",
    "reflection",
    "health",
    "health_url",
    "health_interval",
    "max_concurrent",
    "tls_ca",
    "tls_cert",
    "tls_key",
    "timeout",
    "stream_idle_timeout",
];

/// The settings of a registration, without its name and the contents of its files. An empty field, or 0, means the default.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[expect(missing_docs, reason = "registry.proto documents the fields, which have the same names there")]
pub struct EncodedSettings {
    pub upstream: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    #[serde(default)]
    pub health: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub health_url: String,
    #[serde(default)]
    pub health_interval_ms: u64,
    #[serde(default)]
    pub max_concurrent: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_certificate: Option<CertificatePaths>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_reflection: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream_idle_timeout_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub switches: BTreeMap<String, bool>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
}

/// `tls_cert` and `tls_key`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificatePaths {
    /// The certificate and its chain.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
}

/// The result of [`EncodedSettings::decode`].
#[derive(Debug)]
pub struct DecodedSettings {
    /// The settings that this release can read.
    pub entry: UpstreamConfig,
    /// The error for each other setting. A request is then refused. A stored registration starts without those settings, so
    /// that it outlasts a rollback.
    pub skipped: Vec<String>,
}

impl EncodedSettings {
    /// Encodes the settings of `entry`.
    pub fn of(entry: &UpstreamConfig) -> Self {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let prefix = if entry.protocol == Protocol::Http { HTTP_PREFIX } else { "" };
        let mut encoded = Self {
            upstream: format!("{prefix}{}", UpstreamTarget::plain(entry.upstream.clone(), entry.protocol)),
            namespace: entry.namespace.as_ref().map(ToString::to_string).unwrap_or_default(),
            health: entry.health.to_string(),
            health_url: entry.health_url.as_ref().map(ToString::to_string).unwrap_or_default(),
            health_interval_ms: millis(entry.health_interval),
            max_concurrent: entry.max_concurrent.map_or(0, NonZeroU32::get),
            client_certificate: entry.certificate_paths(),
            labels: entry.labels.as_map().clone(),
            no_reflection: !entry.reflection,
            timeout_ms: entry.timeout.map(millis),
            stream_idle_timeout_ms: entry.stream_idle_timeout.map(millis),
            switches: BTreeMap::new(),
            options: BTreeMap::new(),
        };
        for (key, value) in entry.changed_settings() {
            if SWITCHES.contains(&key.as_str()) {
                encoded.switches.insert(key, value == "true");
            } else if !OWN_FIELDS.contains(&key.as_str()) {
                encoded.options.insert(key, value);
            }
        }
        if let Some(database) = entry.database {
            encoded.options.insert(DATABASE.to_owned(), database.scheme().to_owned());
        }
        encoded
    }

    /// The reverse of [`Self::of`]. The result is not yet [validated](UpstreamConfig::validate).
    ///
    /// # Errors
    ///
    /// If an essential setting is unreadable, such as the namespace. Without such a setting, calls could reach the wrong server.
    pub fn decode(&self) -> Result<DecodedSettings, String> {
        let duration = |millis| Duration::from_millis(millis).min(MAX_DURATION);
        let mut entry = entry_at(&self.upstream).map_err(|error| error.to_string())?;
        for (key, text) in [("namespace", &self.namespace), ("health_url", &self.health_url)] {
            if !text.is_empty() {
                entry.set(key, text)?;
            }
        }
        entry.health_interval = match self.health_interval_ms {
            0 => HEALTH_INTERVAL,
            millis => duration(millis),
        };
        entry.max_concurrent = NonZeroU32::new(self.max_concurrent);
        if let Some(CertificatePaths { cert, key }) = &self.client_certificate {
            entry.tls_cert = Some(cert.clone());
            entry.tls_key = Some(key.clone());
        }
        entry.labels = Labels::try_from(self.labels.clone()).map_err(|error| error.to_string())?;
        entry.reflection = !self.no_reflection;
        entry.timeout = self.timeout_ms.map(duration);
        entry.stream_idle_timeout = self.stream_idle_timeout_ms.map(duration);
        for (key, is_on) in &self.switches {
            if !SWITCHES.contains(&key.as_str()) {
                return Err(format!("this node does not know the setting {key:?}; upgrade it"));
            }
            entry.set(key, &is_on.to_string())?;
        }

        let mut skipped = Vec::new();
        if !self.health.is_empty()
            && let Err(error) = entry.set("health", &self.health)
        {
            skipped.push(error);
        }
        for (key, text) in &self.options {
            if let Err(error) = set_option(&mut entry, key, text) {
                skipped.push(error);
            }
        }
        Ok(DecodedSettings { entry, skipped })
    }
}

impl UpstreamConfig {
    /// The files of the service's client certificate, if any.
    pub fn certificate_paths(&self) -> Option<CertificatePaths> {
        Some(CertificatePaths { cert: self.tls_cert.clone()?, key: self.tls_key.clone()? })
    }
}

/// An entry for the encoded `upstream`, with the defaults of all other settings.
fn entry_at(upstream: &str) -> Result<UpstreamConfig, InvalidUpstream> {
    if let Some(address) = upstream.strip_prefix(HTTP_PREFIX) {
        return Ok(UpstreamConfig::at(address.parse()?, Protocol::Http));
    }
    let UpstreamTarget { address, tcp, database } = upstream.parse()?;
    let protocol = if tcp { Protocol::Tcp } else { Protocol::Grpc };
    Ok(UpstreamConfig { database, ..UpstreamConfig::at(address, protocol) })
}

/// Applies one entry of `options`.
fn set_option(entry: &mut UpstreamConfig, key: &str, text: &str) -> Result<(), String> {
    if key == DATABASE {
        let unknown = || format!("this node does not know the database {text:?}; upgrade it");
        entry.database = Some(Database::of_scheme(text).ok_or_else(unknown)?);
        return Ok(());
    }
    // A caller must not make the node read files of its host. Only `client_certificate` names files, and is authorized
    // separately.
    let names_files = ["proto", "import_paths"].contains(&key);
    if names_files || OWN_FIELDS.contains(&key) {
        return Err(format!("{key} is not an option of a registration"));
    }
    entry.set(key, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    fn entry(fields: &str) -> UpstreamConfig {
        let config =
            Config::from_yaml(&format!("node_id: a\nservices: [{{name: db, {fields}}}]"), "test").unwrap();
        UpstreamConfig { name: None, tls_ca: None, ..config.services.entries()[0].clone() }
    }

    #[test]
    fn settings_read_back() {
        for fields in [
            "upstream: 'unix:/run/a.sock', reflection: false, health: tcp, timeout: 0, stream_idle_timeout: 2m",
            "upstream: 'postgres://127.0.0.1', health_url: 'http://h/up?key=k', standby: true, namespace: staging, \
             source_address: 10.0.0.5, max_concurrent: 3, labels: {tier: gold}, one_active: true",
            "upstream: 'https://h:1', protocol: http, tls_ca: ca, tls_cert: /c, tls_key: /k, health_url: /up, fence: false, \
             health_timeout: 2500ms, health_interval: 1m, health_host: 'a:80', share_connections: true, check_bodies: false",
        ] {
            let decoded = EncodedSettings::of(&entry(fields)).decode().unwrap();
            assert_eq!((decoded.entry, decoded.skipped), (entry(fields), vec![]));
        }
    }

    #[test]
    fn switches_and_options_have_their_released_form() {
        let fields = "upstream: 'redis://h', health_url: 'http://h/', standby: true, health_timeout: 3s, max_concurrent: 1";
        let encoded = serde_json::to_value(EncodedSettings::of(&entry(fields))).unwrap();
        assert_eq!(encoded["upstream"], "tcp://h:6379");
        assert_eq!(encoded["switches"], serde_json::json!({"standby": true}));
        assert_eq!(encoded["options"], serde_json::json!({"database": "redis", "health_timeout": "3s"}));
    }

    #[test]
    fn options_cannot_name_files_or_unknown_settings() {
        let plain = entry("upstream: 'http://h:1'");
        for key in [
            "tls_ca",
            "tls_cert",
            "tls_key",
            "descriptors",
            "proto",
            "import_paths",
            "name",
            "upstream",
            "colour",
        ] {
            let mut encoded = EncodedSettings::of(&plain);
            encoded.options.insert(key.to_owned(), "/etc/p2p/key.pem".to_owned());
            let decoded = encoded.decode().unwrap();
            assert_eq!((&decoded.entry, decoded.skipped.len()), (&plain, 1), "{key}");
        }
    }
}
