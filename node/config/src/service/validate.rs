//! The rules across the settings of a service. They apply to entries of `services:` and to new registrations, but never to stored
//! registrations: what an earlier release has stored must stay valid.

use super::{HEALTH_INTERVALS, HealthCheck, HealthUrl, UpstreamAddress, UpstreamConfig};
use crate::SeedHost;
use p2p_types::{Protocol, method::is_hyphenated};
use std::{ops::RangeInclusive, time::Duration};

/// Allowed timeouts of a health check. A reload and `services enable` wait long enough for the longest timeout.
const HEALTH_TIMEOUTS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(20);

/// Which files a service has. An entry of `services:` names them, and a request to register carries their contents.
#[derive(Clone, Copy, Debug)]
pub struct ServiceFiles {
    /// `proto` or `descriptors`.
    pub has_schema: bool,
    /// `tls_ca`.
    pub has_ca: bool,
}

/// Settings that do not fit together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidService {
    /// A setting suggests that the service speaks HTTP, but its protocol is another.
    #[error("{0}; an HTTP service needs `protocol: http`")]
    NotHttp(&'static str),
    /// This URL has https, but there is no CA.
    #[error("an https {0} needs tls_ca, the file of its CA")]
    NoCa(&'static str),
    /// Any other contradiction.
    #[error("{0}")]
    Conflict(&'static str),
}

use InvalidService::{Conflict, NoCa, NotHttp};

impl UpstreamConfig {
    /// The files that the entry names.
    pub fn named_files(&self) -> ServiceFiles {
        ServiceFiles {
            has_schema: !self.proto.is_empty() || self.descriptors.is_some(),
            has_ca: self.tls_ca.is_some(),
        }
    }

    /// Whether the process or its `health_url` is reached over TLS.
    pub fn uses_tls(&self) -> bool {
        self.upstream.is_tls() || self.health_url.as_ref().is_some_and(|url| url.server.tls)
    }

    /// Checks that the settings fit together.
    ///
    /// # Errors
    ///
    /// The first rule that the settings break.
    pub fn validate(&self, files: ServiceFiles) -> Result<(), InvalidService> {
        self.validate_protocol(files)?;
        self.validate_health()?;
        self.validate_tls(files)?;
        self.validate_schema(files)?;
        self.validate_source_address()
    }

    /// Refuses a name or a key that does not suit the protocol. Each message states its rule.
    fn validate_protocol(&self, files: ServiceFiles) -> Result<(), InvalidService> {
        let has_one_name = self.name.as_ref().is_some_and(|name| name.package_pattern().is_none());
        let uses_grpc = files.has_schema || self.health == HealthCheck::Grpc;
        if self.protocol == Protocol::Http {
            if !has_one_name {
                return Err(Conflict("an HTTP service needs one name, such as shop-api"));
            }
            if uses_grpc {
                return Err(Conflict("an HTTP service has neither a schema nor gRPC health checks"));
            }
        }
        if self.protocol == Protocol::Tcp {
            if !has_one_name {
                return Err(Conflict("a tcp:// upstream needs one name, such as db.orders"));
            }
            if uses_grpc {
                return Err(Conflict("a tcp:// upstream has neither a schema nor gRPC health checks"));
            }
        }
        if self.protocol.is_grpc() && self.name.as_ref().is_some_and(|name| is_hyphenated(name.as_str())) {
            return Err(NotHttp("the name of a gRPC service has no hyphens"));
        }
        if self.one_active && self.name.as_ref().is_some_and(|name| name.package_pattern().is_some()) {
            return Err(Conflict(
                "one_active is for one service, such as shop.Orders, and not for a pattern",
            ));
        }
        if self.database.is_some() && self.protocol != Protocol::Tcp {
            return Err(Conflict("a database has protocol tcp"));
        }
        if self.protocol != Protocol::Http {
            if self.health_url.as_ref().is_some_and(HealthUrl::is_relative) {
                return Err(NotHttp("health_url is http://HOST:PORT/PATH, and a path alone is for HTTP"));
            }
            if self.share_connections {
                return Err(Conflict("share_connections is for `protocol: http`"));
            }
            if !self.check_bodies {
                return Err(Conflict("check_bodies is for `protocol: http`"));
            }
        }
        Ok(())
    }

    /// Refuses times of health checks that are out of range, and keys of health checks that contradict each other.
    fn validate_health(&self) -> Result<(), InvalidService> {
        if !HEALTH_INTERVALS.contains(&self.health_interval) {
            return Err(Conflict("health_interval must be 100ms to 1h"));
        }
        if !HEALTH_TIMEOUTS.contains(&self.health_timeout) {
            return Err(Conflict("health_timeout must be 100ms to 20s"));
        }
        if self.health_url.is_some() && self.health != HealthCheck::Auto {
            return Err(Conflict("give either health or health_url"));
        }
        if self.health_url.is_none() && self.health_host.is_some() {
            return Err(Conflict("health_host is for a health_url"));
        }
        if self.health_url.is_none() && !self.fence {
            return Err(Conflict("`fence: false` is for a health_url"));
        }
        if self.standby && !self.fence {
            return Err(Conflict(
                "give either `fence: false` or `standby: true`: only a fence keeps calls off a standby",
            ));
        }
        if self.one_active && !self.fence {
            return Err(Conflict(
                "give either `fence: false` or `one_active: true`: only a fence keeps calls off a standby",
            ));
        }
        Ok(())
    }

    /// An https upstream or health URL needs a CA, and may have a client certificate. Other entries have neither.
    fn validate_tls(&self, files: ServiceFiles) -> Result<(), InvalidService> {
        if self.uses_tls() && !files.has_ca {
            return Err(NoCa(if self.upstream.is_tls() { "upstream" } else { "health_url" }));
        }
        if !self.uses_tls() && files.has_ca {
            return Err(Conflict("tls_ca is for https upstreams and health URLs"));
        }
        if self.tls_cert.is_some() != self.tls_key.is_some() {
            return Err(Conflict("give both tls_cert and tls_key, or neither"));
        }
        if !self.uses_tls() && self.tls_cert.is_some() {
            return Err(Conflict("tls_cert is for https upstreams and health URLs"));
        }
        if !self.uses_tls() && self.tls_server_name.is_some() {
            return Err(Conflict("tls_server_name is for https upstreams and health URLs"));
        }
        Ok(())
    }

    /// A schema comes from one kind of file, and an entry without a name needs a schema or reflection to list its services.
    fn validate_schema(&self, files: ServiceFiles) -> Result<(), InvalidService> {
        if !self.proto.is_empty() && self.descriptors.is_some() {
            return Err(Conflict("give either descriptors or proto"));
        }
        if self.proto.is_empty() && !self.import_paths.is_empty() {
            return Err(Conflict("import_paths is for proto"));
        }
        if self.name.is_none() && !self.reflection && !files.has_schema {
            return Err(Conflict("name is missing, and without reflection nothing lists the services"));
        }
        Ok(())
    }

    /// Refuses a `source_address` that could never apply.
    fn validate_source_address(&self) -> Result<(), InvalidService> {
        const NOT_ON_LOOPBACK: InvalidService =
            Conflict("source_address is for an upstream on loopback, such as 127.0.0.1:PORT");
        let Some(source) = self.source_address else { return Ok(()) };
        let UpstreamAddress::Tcp(url) = &self.upstream else { return Err(NOT_ON_LOOPBACK) };
        // Any name may resolve to loopback.
        let SeedHost::Ip(server) = url.address.host else { return Ok(()) };
        if !url.is_loopback() {
            return Err(NOT_ON_LOOPBACK);
        }
        let source = source.ip();
        if !source.is_loopback() && source.is_ipv4() != server.to_canonical().is_ipv4() {
            return Err(Conflict("source_address and the upstream must both be IPv4, or both IPv6"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    #[test]
    fn a_source_address_needs_an_upstream_that_may_be_on_loopback() {
        for (upstream, is_valid) in [
            ("unix:/a", false),
            ("http://10.0.0.6:1", false),
            ("http://[::1]:1", true),
            ("http://db:1", true),
        ] {
            let mut entry = UpstreamConfig::at(upstream.parse().unwrap(), Protocol::Grpc);
            entry.source_address = "127.0.0.1".parse().ok();
            assert_eq!(entry.validate(entry.named_files()).is_ok(), is_valid, "{upstream}");
        }
    }

    #[test]
    fn a_pattern_cannot_have_one_active() {
        let yaml =
            "node_id: a\nservices: [{name: 'shop.*', upstream: 'http://127.0.0.1:1', one_active: true}]";
        let error = Config::from_yaml(yaml, "test").unwrap_err().to_string();
        assert!(error.contains("not for a pattern"), "{error}");
    }

    #[test]
    fn a_setting_that_cannot_work_is_refused() {
        for (fields, reason) in [
            ("health_timeout: 0", "100ms to 20s"),
            ("health_timeout: 21s", "100ms to 20s"),
            ("source_address: 0.0.0.0", "one IP address of the host"),
            ("source_address: '10.0.0.5:80'", "without a port"),
            ("source_address: 'fd00::5'", "both be IPv4"),
            ("health_host: shop.example", "is for a health_url"),
            ("tls_server_name: api.internal", "is for https"),
            ("tls_server_name: 'api.internal:443'", "without a scheme, a port"),
            ("fence: false", "is for a health_url"),
            ("health_url: 'http://h/', health_host: 'http://shop.example'", "without a scheme"),
            ("health_url: 'http://h/', health_host: \"a\\r\\nb: c\"", "is a name such as"),
            ("health_url: 'http://h/', fence: false, standby: true", "give either"),
            ("health_url: 'http://h/', fence: false, one_active: true", "or `one_active: true`"),
        ] {
            let yaml =
                format!("node_id: a\nservices: [{{name: bus, upstream: 'tcp://127.0.0.1:1', {fields}}}]");
            let error = Config::from_yaml(&yaml, "test").expect_err(fields).to_string();
            assert!(error.contains(reason), "{fields}: {error}");
        }
    }
}
