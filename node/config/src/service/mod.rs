//! The entries of `services:`: services that other processes provide through this node.
//!
//! ```yaml
//! services:
//!   - {name: shop.Orders, upstream: "http://127.0.0.1:50051"}
//!   - {name: "etcdserverpb.*", instance: blue, upstream: "unix:/run/etcd.sock", stream_idle_timeout: 0}
//!   - {name: shop.Search, upstream: "https://search.internal:8443", tls_ca: search_ca.pem, max_concurrent: 64}
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `entry` | the table of settings |
//! | `upstream` `health` `source` `server_name` | the types of their values |
//! | `validate` | the rules across settings |
//! | `encoded` | the settings in a request to register, and in a stored registration |

mod encoded;
mod entry;
mod health;
mod server_name;
mod source;
mod upstream;
mod validate;

pub use encoded::{CertificatePaths, DecodedSettings, EncodedSettings};
pub use entry::UpstreamConfig;
pub use health::{
    HEALTH_INTERVAL, HEALTH_INTERVALS, HEALTH_TIMEOUT, HealthCheck, HealthHost, HealthUrl, InvalidHealthUrl,
    UnknownHealthCheck,
};
pub use server_name::TlsServerName;
pub use source::SourceAddress;
pub use upstream::{InvalidUpstream, UpstreamAddress, UpstreamTarget, UpstreamUrl};
pub use validate::{InvalidService, ServiceFiles};

use super::setting::{InvalidValue, Setting, list, list_to_yaml, text};
use p2p_types::{Protocol, suggest::nearest};
use serde_yaml::{Mapping, Value};
use std::{collections::BTreeMap, fmt, str::FromStr};

/// Maximum number of upstream services of one node, configured and registered services together.
pub const MAX_SERVICES: usize = 128;

/// Distinguishes the processes that provide a service on one host.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct InstanceName(String);

/// A text that cannot name an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an instance name is 1 to 63 letters, digits, '-', '_' and '.'")]
pub struct InvalidInstance;

impl InstanceName {
    const DEFAULT: &str = "default";

    /// The name; empty for the default instance.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for InstanceName {
    type Err = InvalidInstance;
    fn from_str(text: &str) -> Result<Self, InvalidInstance> {
        let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        match text {
            Self::DEFAULT => Ok(Self::default()),
            _ if (1..=63).contains(&text.len()) && text.chars().all(allowed) => Ok(Self(text.to_owned())),
            _ => Err(InvalidInstance),
        }
    }
}

impl fmt::Display for InstanceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { Self::DEFAULT } else { &self.0 })
    }
}

/// The entries of `services:`. No two have the same name and instance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Services {
    entries: Vec<UpstreamConfig>,
}

impl Services {
    /// All entries, in order.
    pub fn entries(&self) -> &[UpstreamConfig] {
        &self.entries
    }
}

impl fmt::Display for Services {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} services", self.entries.len())
    }
}

/// Only HTTP is serialized, because the other fields imply the other protocols.
pub(super) fn protocol_to_yaml(protocol: Protocol) -> Value {
    if protocol == Protocol::Http { protocol.as_str().into() } else { Value::Null }
}

/// `value` as a mapping whose keys are all in `fields`. Errors call the mapping `description`.
pub(super) fn known_fields<'a>(
    value: &'a Value,
    description: &str,
    fields: &[&str],
) -> Result<&'a Mapping, InvalidValue> {
    let mapping = value.as_mapping().ok_or_else(|| InvalidValue::wrong_type(value))?;
    for field in mapping.keys() {
        let name = text(field)?;
        if !fields.contains(&name) {
            let hint = nearest(name, fields.iter().copied()).map(|near| format!("; did you mean {near}?"));
            return Err(InvalidValue::because(
                field,
                format!("{description} has no field {name}{}", hint.unwrap_or_default()),
            ));
        }
    }
    Ok(mapping)
}

/// Parses the text of a field that may be absent.
pub(super) fn parsed<T: FromStr<Err: fmt::Display>>(
    value: Option<&Value>,
) -> Result<Option<T>, InvalidValue> {
    value.map(|value| text(value)?.parse().map_err(|reason| InvalidValue::because(value, reason))).transpose()
}

impl Setting for Services {
    const EXPECTED: &'static str =
        "a list such as [{name: shop.Orders, upstream: \"http://127.0.0.1:50051\"}]";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        let entries: Vec<UpstreamConfig> = list(value, MAX_SERVICES)?;
        let mut first_indices = BTreeMap::new();
        for (index, entry) in entries.iter().enumerate() {
            let name = match &entry.name {
                Some(name) => name.to_string(),
                None => entry.upstream.to_string(),
            };
            let full_name = match &entry.namespace {
                Some(namespace) => format!("{namespace}.{name}"),
                None => name.clone(),
            };
            if let Some(first) = first_indices.insert((full_name, &entry.instance), index) {
                return Err(InvalidValue::clash(
                    value,
                    first,
                    index,
                    format!("{name} is listed twice; give each its own instance or namespace"),
                ));
            }
        }
        Ok(Self { entries })
    }
    fn to_yaml(&self) -> Value {
        list_to_yaml(&self.entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;
    use std::{num::NonZeroU32, path::PathBuf, time::Duration};

    fn read(service: &str) -> Result<UpstreamConfig, String> {
        Config::from_yaml(&format!("node_id: a\nservices:\n  - {service}\n"), "test")
            .map(|config| config.services.entries[0].clone())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn the_scheme_of_a_database_declares_its_server_and_its_default_port() {
        for (written, serialized) in [
            ("postgresql://127.0.0.1", "postgres://127.0.0.1:5432"),
            ("mariadb://db.example/", "mysql://db.example:3306"),
            ("valkey://[::1]", "redis://[::1]:6379"),
            ("memcached://localhost:1", "memcached://localhost:1"),
            ("amqp://h", "amqp://h:5672"),
        ] {
            let service = read(&format!("{{name: db, upstream: '{written}'}}")).expect("fine");
            assert_eq!(
                (service.protocol, &service.to_yaml()["upstream"]),
                (Protocol::Tcp, &serialized.into())
            );
        }
    }

    #[test]
    fn a_url_with_a_login_is_refused_without_its_password() {
        for fields in [
            "upstream: 'postgres://shop:green-tea@h'",
            "upstream: 'redis://:green-tea@h:1/0'",
            "upstream: 'mysql://h/shop?password=green-tea'",
            "upstream: 'tcp://h:1', health_url: 'http://shop:green-tea@h/up'",
        ] {
            let error = read(&format!("{{name: db, {fields}}}")).expect_err("refused");
            assert!(error.contains("no user") && !error.contains("green-tea"), "{error}");
        }
    }

    #[test]
    fn a_service_needs_a_name_and_an_upstream_and_has_defaults_for_the_rest() {
        let service = read("{name: shop.Orders, upstream: 'http://127.0.0.1:50051/'}").expect("fine");
        assert_eq!(service.upstream.to_string(), "http://127.0.0.1:50051");
        assert!(service.upstream.is_local());
        assert_eq!((service.health, service.health_interval), (HealthCheck::Auto, HEALTH_INTERVAL));
        assert_eq!((service.max_concurrent, service.descriptors), (None, None));
        let service = read(
            "{name: a.B, upstream: 'https://s.internal:8443', tls_ca: ca.pem, health: none, \
             health_interval: 250ms, max_concurrent: 8, descriptors: b.bin, labels: {tier: gold}}",
        )
        .expect("fine");
        assert!(!service.upstream.is_local());
        assert_eq!(service.health, HealthCheck::None);
        assert_eq!(service.max_concurrent.map(NonZeroU32::get), Some(8));
        assert_eq!(service.labels.as_map()["tier"], "gold");
    }

    #[test]
    fn every_field_reads_back_as_it_is_serialized() {
        let entry = read(
            "{name: grpc.testing.*, instance: blue, upstream: 'unix:/run/a.sock', proto: a.proto, \
             import_paths: [x, y], reflection: false, timeout: 0, stream_idle_timeout: 2m}",
        )
        .expect("fine");
        assert_eq!(entry.upstream.to_string(), "unix:///run/a.sock");
        assert_eq!((entry.instance.as_str(), &entry.proto[..]), ("blue", &[PathBuf::from("a.proto")][..]));
        assert_eq!(
            (entry.timeout, entry.stream_idle_timeout),
            (Some(Duration::ZERO), Some(Duration::from_mins(2)))
        );
        assert_eq!(UpstreamConfig::read(&entry.to_yaml()).ok(), Some(entry));
        assert_eq!(read("{upstream: 'unix:a.sock', instance: default}").expect("fine").instance.as_str(), "");
    }

    #[test]
    fn an_invalid_service_names_its_error() {
        for (service, reason) in [
            ("{name: shop.Orders}", "upstream is missing"),
            ("{upstream: 'http://127.0.0.1:1', reflection: false}", "name is missing"),
            ("{name: '*', upstream: 'http://127.0.0.1:1'}", "package.*"),
            ("{name: a.B, instance: a/b, upstream: 'http://127.0.0.1:1'}", "an instance name is"),
            ("{name: a.B, upstream: 'unix://run/a.sock'}", "unix:/PATH"),
            ("{name: a.B, upstream: 'unix:'}", "unix:/PATH"),
            (
                "{name: a.B, upstream: 'unix:/a', proto: a.proto, descriptors: a.bin}",
                "either descriptors or proto",
            ),
            ("{name: a.B, upstream: 'unix:/a', import_paths: [protos]}", "is for proto"),
            ("{name: 'shop orders', upstream: 'http://127.0.0.1:1'}", "package.Service"),
            ("{name: p2p.v1.X, upstream: 'http://127.0.0.1:1'}", "the node's own"),
            ("{name: grpc.*, upstream: 'http://127.0.0.1:1'}", "the node's own"),
            ("{name: a.B, upstream: '127.0.0.1:1'}", "http://HOST:PORT"),
            ("{name: a.B, upstream: 'http://127.0.0.1'}", "port is missing"),
            ("{name: a.B, upstream: 'http://0.0.0.0:1'}", "unspecified"),
            ("{name: a.B, upstream: 'http://h:1/x'}", "without a path"),
            ("{name: a.B, upstream: 'https://h:1'}", "needs tls_ca"),
            ("{name: db, upstream: 'tcp://h:1', health_url: 'https://h/primary'}", "health_url needs tls_ca"),
            ("{name: a.B, upstream: 'http://h:1', tls_ca: x}", "is for https"),
            ("{name: a.B, upstream: 'http://h:1', health: http}", "auto, grpc, tcp or none"),
            ("{name: a.B, upstream: 'http://h:1', max_concurent: 1}", "did you mean max_concurrent?"),
            ("{name: a.B, upstream: 'http://h:1', max_concurrent: 0}", "services"),
            ("{name: a.B, upstream: 'http://h:1', health_interval: 1ms}", "100ms to 1h"),
            ("{name: a.B, upstream: 'http://h:1', labels: {a b: c}}", "label name"),
        ] {
            let error = read(service).expect_err(service);
            assert!(error.contains(reason), "{service}: {error}");
        }
        let twice = "{name: a.B, upstream: 'http://h:1'}\n  - {name: a.B, upstream: 'http://h:2'}";
        assert!(read(twice).expect_err("refused").contains("listed twice"));
    }

    #[test]
    fn the_first_contradiction_of_a_service_is_reported() {
        for (fields, reason) in [
            ("upstream: 'tcp://h:1', health: grpc", "upstream needs one name"),
            ("name: db, upstream: 'tcp://h:1', health: grpc", "upstream has neither a schema"),
            ("name: a.*, upstream: 'http://h:1', protocol: http, health: grpc", "HTTP service needs one"),
            ("name: api, upstream: 'http://h:1', protocol: http, proto: a.proto", "HTTP service has neither"),
            ("name: shop-api, upstream: 'http://h:1', health_url: /up", "has no hyphens"),
            ("name: a.B, upstream: 'http://h:1', health_url: /up, health_interval: 1ms", "a path alone"),
            ("name: a.B, upstream: 'https://h:1', health_interval: 1ms", "100ms to 1h"),
            ("name: a.B, upstream: 'http://h:1', tls_cert: c", "give both tls_cert and tls_key"),
            ("name: a.B, upstream: 'http://h:1', tls_cert: c, tls_key: k", "tls_cert is for https"),
            ("name: a.B, upstream: 'http://h:1', health: tcp, health_url: 'http://h/'", "either health or"),
            ("name: a.B, upstream: 'http://h:1', share_connections: true, fence: false", "is for `protocol"),
        ] {
            let error = read(&format!("{{{fields}}}")).expect_err(fields);
            assert!(error.contains(reason), "{fields}: {error}");
        }
    }

    #[test]
    fn the_upstream_is_serialized_after_the_keys_that_name_the_service() {
        let entry = read(
            "{check_bodies: false, protocol: http, upstream: 'http://h:1', namespace: shop, \
             instance: blue, name: api}",
        );
        let serialized = entry.expect("fine").to_yaml();
        let keys: Vec<_> =
            serialized.as_mapping().expect("a mapping").keys().filter_map(Value::as_str).collect();
        assert_eq!(
            keys.join(" "),
            "name instance namespace upstream protocol health health_interval labels check_bodies"
        );
    }
}
