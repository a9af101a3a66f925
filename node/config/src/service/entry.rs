//! The table of a service's settings. It yields the type of an entry of `services:`, with its keys and defaults.
//!
//! Configuration files, requests to register and stored registrations are all read through this table, and registrations are
//! compared through it. So a new setting is one row here, and one flag of `p2pctl services register`.

use super::{
    HEALTH_INTERVAL, HEALTH_TIMEOUT, HealthCheck, HealthHost, HealthUrl, InstanceName, SourceAddress,
    TlsServerName, UpstreamAddress, UpstreamTarget, known_fields, parsed, protocol_to_yaml,
};
use crate::{
    name::Labels,
    setting::{InvalidValue, Setting, fields_to_yaml, list, list_to_yaml, text},
};
use p2p_types::{Database, Protocol, ServiceName, namespace::Namespace};
use serde_yaml::Value;
use std::{collections::BTreeMap, fmt, num::NonZeroU32, path::PathBuf, str::FromStr, time::Duration};

/// Maximum number of .proto files, and of import paths, in an entry.
const MAX_PATHS: usize = 256;
/// The keys that say which service an entry is. They are serialized first.
const NAMING_KEYS: [&str; 3] = ["name", "instance", "namespace"];
/// The keys that are serialized even if they have their default.
const ALWAYS_SERIALIZED: [&str; 3] = ["health", "health_interval", "labels"];

/// Generates [`UpstreamConfig`] and `KEYS` from the table below.
///
/// A row is `key: Type = default, read: function, to_yaml: function;`. `read` converts a YAML value to the type, and `to_yaml`
/// converts it back.
macro_rules! settings {
    ($($(#[$doc:meta])+ $key:ident: $type:ty = $default:expr, read: $read:expr, to_yaml: $to_yaml:expr;)+) => {
        /// An entry of `services:`.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct UpstreamConfig {
            /// Where the process listens.
            pub upstream: UpstreamAddress,
            /// The protocol that the process speaks.
            pub protocol: Protocol,
            /// The server that the scheme of `upstream` declares.
            pub database: Option<Database>,
            $($(#[$doc])+ pub $key: $type,)+
        }

        const KEYS: &[&str] = &["upstream", "protocol", $(stringify!($key),)+];

        impl UpstreamConfig {
            /// An entry for the process at `upstream`, with the defaults of all other settings.
            pub fn at(upstream: UpstreamAddress, protocol: Protocol) -> Self {
                Self { upstream, protocol, database: None, $($key: $default,)+ }
            }

            /// Reads the settings that the YAML mapping `entry` has, and leaves the others as they are.
            fn read_settings(&mut self, entry: &Value) -> Result<(), InvalidValue> {
                $(if let Some(value) = entry.get(stringify!($key)) {
                    self.$key = $read(value)?;
                })+
                Ok(())
            }

            /// All rows of the table, with their values in this entry.
            fn rows(&self) -> Vec<SettingRow> {
                let defaults = Self::at(self.upstream.clone(), self.protocol);
                vec![$(SettingRow { key: stringify!($key), value: $to_yaml(&self.$key), is_default: self.$key == defaults.$key },)+]
            }
        }
    };
}

settings! {
    /// A service or package pattern; `None` for each service that the descriptors or reflection list.
    name: Option<ServiceName> = None, read: read_service_name, to_yaml: optional_text_to_yaml;
    /// Which of the service's processes on this host the entry describes.
    instance: InstanceName = InstanceName::default(), read: parse_text, to_yaml: text_to_yaml;
    /// The namespace that separates the service from services of the same name.
    namespace: Option<Namespace> = None, read: parse_some_text, to_yaml: optional_text_to_yaml;
    /// A file with the service's `FileDescriptorSet`.
    descriptors: Option<PathBuf> = None, read: read_some, to_yaml: Setting::to_yaml;
    /// The service's .proto files, in place of `descriptors`.
    proto: Vec<PathBuf> = Vec::new(), read: read_paths, to_yaml: list_to_yaml;
    /// The directories in which their imports are searched.
    import_paths: Vec<PathBuf> = Vec::new(), read: read_paths, to_yaml: list_to_yaml;
    /// Whether the server's reflection is used if there are no descriptors.
    reflection: bool = true, read: Setting::read, to_yaml: Setting::to_yaml;
    /// How the server's health is checked.
    health: HealthCheck = HealthCheck::Auto, read: parse_text, to_yaml: text_to_yaml;
    /// Replaces the check that `health` names. While this check fails, a gRPC or TCP server gets no call, and its streams end;
    /// see `fence`.
    health_url: Option<HealthUrl> = None, read: parse_some_text, to_yaml: optional_text_to_yaml;
    /// The interval of the checks.
    health_interval: Duration = HEALTH_INTERVAL, read: Setting::read, to_yaml: Setting::to_yaml;
    /// How long a check may take.
    health_timeout: Duration = HEALTH_TIMEOUT, read: Setting::read, to_yaml: Setting::to_yaml;
    /// The `Host` in requests for `health_url`, in place of its address.
    health_host: Option<HealthHost> = None, read: parse_some_text, to_yaml: optional_text_to_yaml;
    /// Whether `health_url` decides which instance may serve at all. If not, the URL reports whether this instance is ready, as
    /// for HTTP.
    fence: bool = true, read: Setting::read, to_yaml: Setting::to_yaml;
    /// Replaces the node's `source_address`.
    source_address: Option<SourceAddress> = None, read: read_some, to_yaml: Setting::to_yaml;
    /// Maximum number of concurrent calls.
    max_concurrent: Option<NonZeroU32> = None, read: read_some, to_yaml: Setting::to_yaml;
    /// A file with the CA certificates that an https upstream is verified against.
    tls_ca: Option<PathBuf> = None, read: read_some, to_yaml: Setting::to_yaml;
    /// A file with the client certificate for an https upstream that demands one.
    tls_cert: Option<PathBuf> = None, read: read_some, to_yaml: Setting::to_yaml;
    /// A file with the private key of `tls_cert`.
    tls_key: Option<PathBuf> = None, read: read_some, to_yaml: Setting::to_yaml;
    /// The name that the server's certificate must have, and that the TLS handshake requests, in place of the URL's host.
    tls_server_name: Option<TlsServerName> = None, read: parse_some_text, to_yaml: optional_text_to_yaml;
    /// The labels published with the service.
    labels: Labels = Labels::default(), read: Setting::read, to_yaml: Setting::to_yaml;
    /// Replaces `rpc_default_timeout`; zero for no limit.
    timeout: Option<Duration> = None, read: read_some, to_yaml: Setting::to_yaml;
    /// Replaces `rpc_stream_idle_timeout`; zero for no limit.
    stream_idle_timeout: Option<Duration> = None, read: read_some, to_yaml: Setting::to_yaml;
    /// Whether the clients of one caller at one entry node share connections to its HTTP server.
    share_connections: bool = false, read: Setting::read, to_yaml: Setting::to_yaml;
    /// Whether a body that begins with a request line is withheld from a server that responds without it.
    check_bodies: bool = true, read: Setting::read, to_yaml: Setting::to_yaml;
    /// Whether the instance fails its health check on purpose while another instance is active.
    standby: bool = false, read: Setting::read, to_yaml: Setting::to_yaml;
    /// Whether only one instance of the service may get calls at a time. Implies `standby`.
    one_active: bool = false, read: Setting::read, to_yaml: Setting::to_yaml;
}

/// One setting of an entry.
struct SettingRow {
    key: &'static str,
    value: Value,
    is_default: bool,
}

impl UpstreamConfig {
    /// The entry's `upstream`, with the database's scheme if the entry declares a database.
    pub fn declared_target(&self) -> UpstreamTarget {
        UpstreamTarget {
            database: self.database,
            ..UpstreamTarget::plain(self.upstream.clone(), self.protocol)
        }
    }

    /// The settings that do not have their default, as text by their keys. Lists and mappings, such as `labels`, are left out.
    pub fn changed_settings(&self) -> BTreeMap<String, String> {
        let mut settings = BTreeMap::new();
        for row in self.rows() {
            if row.is_default {
                continue;
            }
            let text = match row.value {
                Value::String(text) => text,
                Value::Bool(value) => value.to_string(),
                Value::Number(number) => number.to_string(),
                Value::Null | Value::Sequence(_) | Value::Mapping(_) | Value::Tagged(_) => continue,
            };
            settings.insert(row.key.to_owned(), text);
        }
        settings
    }

    /// Sets the setting `key` from the text that [`Self::changed_settings`] has for it.
    pub(super) fn set(&mut self, key: &str, text: &str) -> Result<(), String> {
        if !self.rows().iter().any(|row| row.key == key) {
            return Err(format!("this node does not know the setting {key:?}; upgrade it"));
        }
        let entry = fields_to_yaml([(key, Value::from(text))]);
        self.read_settings(&entry)
            .map_err(|invalid| invalid.reason.unwrap_or_else(|| format!("{key} cannot be {}", invalid.found)))
    }
}

impl Setting for UpstreamConfig {
    const EXPECTED: &'static str =
        "a mapping such as {name: shop.Orders, upstream: \"http://127.0.0.1:50051\"}";

    fn read(value: &Value) -> Result<Self, InvalidValue> {
        let mapping = known_fields(value, "a service", KEYS)?;
        let upstream = parsed(mapping.get("upstream"))?;
        let target: UpstreamTarget =
            upstream.ok_or_else(|| InvalidValue::because(value, "upstream is missing"))?;
        let protocol = target
            .protocol(parsed(mapping.get("protocol"))?)
            .map_err(|reason| InvalidValue::because(value, reason))?;
        let mut entry = Self { database: target.database, ..Self::at(target.address, protocol) };
        entry.read_settings(value)?;
        entry.validate(entry.named_files()).map_err(|error| InvalidValue::because(value, error))?;
        Ok(entry)
    }

    fn to_yaml(&self) -> Value {
        let mut first = Vec::new();
        let mut rest = Vec::new();
        for SettingRow { key, value, is_default } in self.rows() {
            if is_default && !ALWAYS_SERIALIZED.contains(&key) {
                continue;
            }
            if NAMING_KEYS.contains(&key) {
                first.push((key, value));
            } else {
                rest.push((key, value));
            }
        }
        first.push(("upstream", self.declared_target().to_string().into()));
        first.push(("protocol", protocol_to_yaml(self.protocol)));
        fields_to_yaml(first.into_iter().chain(rest))
    }
}

/// Reads an optional setting that is present. Unlike `Option::read`, refuses null.
fn read_some<T: Setting>(value: &Value) -> Result<Option<T>, InvalidValue> {
    T::read(value).map(Some)
}

fn parse_text<T: FromStr<Err: fmt::Display>>(value: &Value) -> Result<T, InvalidValue> {
    text(value)?.parse().map_err(|reason| InvalidValue::because(value, reason))
}

fn parse_some_text<T: FromStr<Err: fmt::Display>>(value: &Value) -> Result<Option<T>, InvalidValue> {
    parse_text(value).map(Some)
}

fn read_service_name(value: &Value) -> Result<Option<ServiceName>, InvalidValue> {
    match ServiceName::or_pattern(text(value)?) {
        Ok(name) if name.is_reserved() => {
            Err(InvalidValue::because(value, "the package p2p, health and reflection are the node's own"))
        }
        Ok(name) => Ok(Some(name)),
        Err(_) => Err(InvalidValue::because(
            value,
            "a name is package.Service or package.*, as in shop.Orders; for HTTP and TCP also one like shop-api",
        )),
    }
}

/// Reads one path, or a list of them.
fn read_paths(value: &Value) -> Result<Vec<PathBuf>, InvalidValue> {
    if value.is_sequence() {
        list(value, MAX_PATHS)
    } else {
        Option::<PathBuf>::read(value).map(Vec::from_iter)
    }
}

fn text_to_yaml(value: &impl ToString) -> Value {
    value.to_string().into()
}

fn optional_text_to_yaml(value: &Option<impl ToString>) -> Value {
    value.as_ref().map_or(Value::Null, text_to_yaml)
}
