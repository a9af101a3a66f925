//! The table of a service's settings. It yields the type of an entry of `services:`, with its keys and defaults.
//!
//! Configuration files, requests to register and stored registrations are all read through this table, and registrations are
//! compared through it. So a new setting is one row here, and one flag of `p2pctl services register`.

use super::{
    HEALTH_INTERVAL, HEALTH_TIMEOUT, HealthCheck, HealthHost, HealthUrl, InstanceName, SourceAddress,
    TlsServerName, UpstreamAddress, UpstreamTarget, known_fields, parsed, show_protocol,
};
use crate::{
    name::Labels,
    setting::{InvalidValue, Setting, list, show_fields, show_list, text},
};
use p2p_types::{Database, Protocol, ServiceName, namespace::Namespace};
use serde_yaml::Value;
use std::{collections::BTreeMap, fmt, num::NonZeroU32, path::PathBuf, str::FromStr, time::Duration};

/// Maximum number of .proto files, and of import paths, in an entry.
const MAX_PATHS: usize = 256;
/// The keys that say which service an entry is. They are shown first.
const NAMING_KEYS: [&str; 3] = ["name", "instance", "namespace"];
/// The keys that are shown even if they have their default.
const ALWAYS_SHOWN: [&str; 3] = ["health", "health_interval", "labels"];

/// Generates [`UpstreamConfig`] and `KEYS` from the table below.
///
/// A row is `key: Type = default, read: function, show: function;`. `read` converts a YAML value to the type, and `show`
/// converts it back.
macro_rules! settings {
    ($($(#[$doc:meta])+ $key:ident: $type:ty = $default:expr, read: $read:expr, show: $show:expr;)+) => {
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
            fn rows(&self) -> Vec<Row> {
                let defaults = Self::at(self.upstream.clone(), self.protocol);
                vec![$(Row { key: stringify!($key), value: $show(&self.$key), is_default: self.$key == defaults.$key },)+]
            }
        }
    };
}

settings! {
    /// A service or package pattern; `None` for each service that the descriptors or reflection list.
    name: Option<ServiceName> = None, read: service_name, show: show_some;
    /// Which of the service's processes on this host it is.
    instance: InstanceName = InstanceName::default(), read: from_text, show: show_text;
    /// The namespace that keeps it apart from services of the same name.
    namespace: Option<Namespace> = None, read: some_text, show: show_some;
    /// A file with its `FileDescriptorSet`.
    descriptors: Option<PathBuf> = None, read: some, show: Setting::show;
    /// Its .proto files, in place of `descriptors`.
    proto: Vec<PathBuf> = Vec::new(), read: paths, show: show_list;
    /// The directories in which their imports are searched.
    import_paths: Vec<PathBuf> = Vec::new(), read: paths, show: show_list;
    /// Whether its reflection is used if there are no descriptors.
    reflection: bool = true, read: Setting::read, show: Setting::show;
    /// How its health is checked.
    health: HealthCheck = HealthCheck::Auto, read: from_text, show: show_text;
    /// Replaces the check that `health` names. If it fails, a gRPC or TCP server gets no call, and its streams end; see `fence`.
    health_url: Option<HealthUrl> = None, read: some_text, show: show_some;
    /// The interval of the checks.
    health_interval: Duration = HEALTH_INTERVAL, read: Setting::read, show: Setting::show;
    /// How long a check may take.
    health_timeout: Duration = HEALTH_TIMEOUT, read: Setting::read, show: Setting::show;
    /// The `Host` in requests for `health_url`, in place of its address.
    health_host: Option<HealthHost> = None, read: some_text, show: show_some;
    /// Whether `health_url` says which instance may serve at all. If not, it says whether this one is ready, as for HTTP.
    fence: bool = true, read: Setting::read, show: Setting::show;
    /// Replaces the node's `source_address`.
    source_address: Option<SourceAddress> = None, read: some, show: Setting::show;
    /// Maximum number of concurrent calls.
    max_concurrent: Option<NonZeroU32> = None, read: some, show: Setting::show;
    /// A file with the CA certificates that an https upstream is verified against.
    tls_ca: Option<PathBuf> = None, read: some, show: Setting::show;
    /// A file with the client certificate for an https upstream that demands one.
    tls_cert: Option<PathBuf> = None, read: some, show: Setting::show;
    /// A file with its private key.
    tls_key: Option<PathBuf> = None, read: some, show: Setting::show;
    /// The name that the server's certificate must have, and that TLS asks for, in place of the URL's host.
    tls_server_name: Option<TlsServerName> = None, read: some_text, show: show_some;
    /// The labels published with the service.
    labels: Labels = Labels::default(), read: Setting::read, show: Setting::show;
    /// Replaces `rpc_default_timeout`; zero for no limit.
    timeout: Option<Duration> = None, read: some, show: Setting::show;
    /// Replaces `rpc_stream_idle_timeout`; zero for no limit.
    stream_idle_timeout: Option<Duration> = None, read: some, show: Setting::show;
    /// Whether the clients of one caller at one entry node share connections to its HTTP server.
    share_connections: bool = false, read: Setting::read, show: Setting::show;
    /// Whether a body that begins with a request line is withheld from a server that responds without it.
    check_bodies: bool = true, read: Setting::read, show: Setting::show;
    /// Whether it fails its health check on purpose while another instance is the active one.
    standby: bool = false, read: Setting::read, show: Setting::show;
}

/// One setting of an entry.
struct Row {
    key: &'static str,
    value: Value,
    is_default: bool,
}

impl UpstreamConfig {
    /// Its `upstream` with the scheme of its database, if it has one.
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
        let entry = show_fields([(key, Value::from(text))]);
        self.read_settings(&entry)
            .map_err(|invalid| invalid.why.unwrap_or_else(|| format!("{key} cannot be {}", invalid.found)))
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
            .map_err(|why| InvalidValue::because(value, why))?;
        let mut entry = Self { database: target.database, ..Self::at(target.address, protocol) };
        entry.read_settings(value)?;
        entry.validate(entry.named_files()).map_err(|error| InvalidValue::because(value, error))?;
        Ok(entry)
    }

    fn show(&self) -> Value {
        let mut first = Vec::new();
        let mut rest = Vec::new();
        for Row { key, value, is_default } in self.rows() {
            if is_default && !ALWAYS_SHOWN.contains(&key) {
                continue;
            }
            if NAMING_KEYS.contains(&key) {
                first.push((key, value));
            } else {
                rest.push((key, value));
            }
        }
        first.push(("upstream", self.declared_target().to_string().into()));
        first.push(("protocol", show_protocol(self.protocol)));
        show_fields(first.into_iter().chain(rest))
    }
}

fn some<T: Setting>(value: &Value) -> Result<Option<T>, InvalidValue> {
    T::read(value).map(Some)
}

fn from_text<T: FromStr<Err: fmt::Display>>(value: &Value) -> Result<T, InvalidValue> {
    text(value)?.parse().map_err(|why| InvalidValue::because(value, why))
}

fn some_text<T: FromStr<Err: fmt::Display>>(value: &Value) -> Result<Option<T>, InvalidValue> {
    from_text(value).map(Some)
}

fn service_name(value: &Value) -> Result<Option<ServiceName>, InvalidValue> {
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
fn paths(value: &Value) -> Result<Vec<PathBuf>, InvalidValue> {
    if value.is_sequence() {
        list(value, MAX_PATHS)
    } else {
        Option::<PathBuf>::read(value).map(Vec::from_iter)
    }
}

fn show_text(value: &impl ToString) -> Value {
    value.to_string().into()
}

fn show_some(value: &Option<impl ToString>) -> Value {
    value.as_ref().map_or(Value::Null, show_text)
}
