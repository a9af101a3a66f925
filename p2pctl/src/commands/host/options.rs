//! The flags of `init` and `join` that become settings of the node.

use crate::{commands::config::display, help::ADVANCED};
use clap::Args;
use p2p_config::{AdvertiseAddress, Config, service::UpstreamTarget};
use p2p_types::{NodeId, ServiceName};
use serde_yaml::{Mapping, Value};
use std::{fmt::Display, str::FromStr};

/// Settings for the node's configuration.
#[derive(Clone, Debug, Default, Args)]
pub(super) struct NodeOptions {
    /// Name of the node, unique in the cluster. By default, `join` uses the name in the join token, if the
    /// token has one. Otherwise the default is the host name
    #[arg(long, alias = "node-id", value_name = "NAME")]
    pub(super) node: Option<NodeId>,
    /// Port of the node. By default, 8001
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) port: Option<u16>,
    /// Address that other nodes use to reach this host; may be repeated. By default, the address is detected
    /// automatically. Set this option if the host is behind NAT or has several networks
    #[arg(long, value_name = "IP[:PORT]")]
    pub(super) advertise: Vec<AdvertiseAddress>,
    /// Location of the host: a rack, data centre or cloud zone
    #[arg(long)]
    zone: Option<String>,
    /// Service that a server on this host provides, such as shop.Orders=http://127.0.0.1:50051; may be
    /// repeated
    #[arg(long = "service", value_name = "NAME=URL")]
    #[arg(help_heading = ADVANCED)]
    services: Vec<ServiceFlag>,
    /// Only `join` has this flag.
    #[arg(skip)]
    pub(super) outbound_only: bool,
}

/// `NAME=URL`
#[derive(Clone, Debug, PartialEq, Eq)]
struct ServiceFlag {
    name: ServiceName,
    url: UpstreamTarget,
}

impl FromStr for ServiceFlag {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let (name, url) =
            text.split_once('=').ok_or("expected NAME=URL, as in shop.Orders=http://127.0.0.1:50051")?;
        let name = ServiceName::or_pattern(name)
            .map_err(|_| "a name is package.Service or package.*, as in shop.Orders")?;
        let url: UpstreamTarget =
            url.parse().map_err(|reason| format!("{}: {reason}", p2p_types::redact::Redacted::new(url)))?;
        if !url.tcp && p2p_types::method::is_hyphenated(name.as_str()) {
            return Err(
                "the name of a gRPC service has no hyphens; add others with `p2pctl services register`"
                    .to_owned(),
            );
        }
        if url.address.is_tls() {
            return Err(
                "an https upstream needs its CA: add it to `services` in the configuration".to_owned()
            );
        }
        Ok(Self { name, url })
    }
}

impl ServiceFlag {
    fn is_in(&self, config: &Config) -> bool {
        config
            .services
            .entries()
            .iter()
            .any(|known| known.name.as_ref() == Some(&self.name) && known.declared_target() == self.url)
    }

    fn entry(&self) -> Value {
        let fields = [("name", self.name.to_string()), ("upstream", self.url.to_string())];
        Value::Mapping(fields.into_iter().map(|(key, value)| (key.into(), value.into())).collect::<Mapping>())
    }
}

/// A flag that conflicts with the existing configuration.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FlagConflict {
    pub(super) flag: &'static str,
    pub(super) key: &'static str,
    /// The value in the configuration.
    pub(super) configured: String,
    /// The arguments of p2pctl that change the configuration to the flag's value.
    pub(super) fix: String,
}

impl FlagConflict {
    /// `requested` is the flag's value as an argument of `config set`.
    fn new(flag: &'static str, key: &'static str, configured: impl Display, requested: impl Display) -> Self {
        Self { flag, key, configured: configured.to_string(), fix: format!("config set {key} {requested}") }
    }
}

impl NodeOptions {
    /// The entries of a new configuration, except for names and ports.
    pub(super) fn entries(&self) -> Vec<(&'static str, Value)> {
        let mut entries: Vec<(&'static str, Value)> = Vec::new();
        if !self.advertise.is_empty() {
            entries.push(("advertise_addresses", self.advertise.iter().map(ToString::to_string).collect()));
        }
        if !self.services.is_empty() {
            entries.push(("services", self.services.iter().map(ServiceFlag::entry).collect()));
        }
        if let Some(zone) = &self.zone {
            entries.push(("zone", zone.as_str().into()));
        }
        if self.outbound_only {
            entries.push(("outbound_only", true.into()));
        }
        entries
    }

    /// The first flag that conflicts with `config`. `services` is the value of that key as it is written in the file.
    pub(super) fn first_conflict(&self, config: &Config, services: &Value) -> Option<FlagConflict> {
        if let Some(node) = &self.node
            && *node != config.node_id
        {
            return Some(FlagConflict::new("--node", "node_id", &config.node_id, node));
        }
        if let Some(port) = self.port
            && port != config.port
        {
            return Some(FlagConflict::new("--port", "port", config.port, port));
        }
        if let Some(zone) = &self.zone
            && *zone != config.zone
        {
            return Some(FlagConflict::new(
                "--zone",
                "zone",
                format!("{:?}", config.zone),
                format!("'\"{zone}\"'"),
            ));
        }
        if self.outbound_only && !config.outbound_only {
            return Some(FlagConflict::new("--outbound-only", "outbound_only", "false", "true"));
        }
        if !self.advertise.is_empty() && self.advertise != config.advertise_addresses {
            let configured = list(&config.advertise_addresses);
            let requested = format!("'{}'", list(&self.advertise));
            return Some(FlagConflict::new("--advertise", "advertise_addresses", configured, requested));
        }
        if let Some(missing) = self.services.iter().find(|service| !service.is_in(config)) {
            let configured = format!("missing {} at {}", missing.name, missing.url);
            let requested = format!("'{}'", display(&self.added_to(services)));
            return Some(FlagConflict::new("--service", "services", configured, requested));
        }
        None
    }

    /// The list `services`, with the services of the flags added. A service that is already listed keeps its other fields, but
    /// gets the new URL.
    fn added_to(&self, services: &Value) -> Value {
        let mut services = services.as_sequence().cloned().unwrap_or_default();
        for requested in &self.services {
            match services.iter_mut().find(|known| known["name"] == requested.name.as_str()) {
                Some(known) => {
                    known["upstream"] = requested.url.to_string().into();
                    // `tls_ca` is invalid without https, and the flag accepts no https URL.
                    if let Some(fields) = known.as_mapping_mut() {
                        fields.shift_remove("tls_ca");
                    }
                }
                None => services.push(requested.entry()),
            }
        }
        Value::Sequence(services)
    }
}

fn list(addresses: &[AdvertiseAddress]) -> String {
    let quoted: Vec<String> = addresses.iter().map(|address| format!("\"{address}\"")).collect();
    format!("[{}]", quoted.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: NodeOptions,
    }

    fn options(line: &str) -> NodeOptions {
        Line::try_parse_from(std::iter::once("join").chain(line.split_whitespace())).expect("parses").options
    }

    #[test]
    fn a_conflicting_flag_names_the_command_that_changes_the_file() {
        let config = Config::from_yaml("node_id: a\nport: 8001\n", "test").expect("valid");
        for (line, fix) in [
            ("--node b", "config set node_id b"),
            ("--port 9001", "config set port 9001"),
            ("--zone 5", "config set zone '\"5\"'"),
            ("--advertise 10.0.0.7", "config set advertise_addresses '[\"10.0.0.7\"]'"),
            (
                "--service a.B=http://127.0.0.1:1",
                "config set services '[{name: a.B, upstream: \"http://127.0.0.1:1\"}]'",
            ),
        ] {
            assert_eq!(options(line).first_conflict(&config, &Value::Null).expect(line).fix, fix);
        }
        assert_eq!(options("--node a --port 8001").first_conflict(&config, &Value::Null), None);
    }

    #[test]
    fn services_are_added_to_those_of_the_file_which_keep_their_fields() {
        let file = "[{name: a.B, upstream: 'https://h:1', tls_ca: ca.pem, health: tcp}, \
                    {name: c.D, upstream: 'http://h:2'}]";
        let file: Value = serde_yaml::from_str(file).expect("YAML");
        let options = options("--service e.F=http://127.0.0.1:3 --service a.B=http://127.0.0.1:1");
        assert_eq!(
            display(&options.added_to(&file)),
            "[{name: a.B, upstream: \"http://127.0.0.1:1\", health: tcp}, {name: c.D, upstream: \"http://h:2\"}, \
             {name: e.F, upstream: \"http://127.0.0.1:3\"}]"
        );
    }

    #[test]
    fn a_configuration_made_of_flags_agrees_with_them() {
        let options = options("--advertise 10.0.0.7 --zone b --service shop.Orders=http://127.0.0.1:50051");
        let entries: Mapping =
            options.entries().into_iter().map(|(key, value)| (key.into(), value)).collect();
        let yaml = serde_yaml::to_string(&entries).expect("YAML");
        let config = Config::from_yaml(&format!("node_id: a\n{yaml}"), "test").expect("valid");
        assert_eq!((config.zone.as_str(), config.services.entries().len()), ("b", 1));
        assert_eq!(options.first_conflict(&config, &Value::Null), None);
    }

    #[test]
    fn a_service_is_a_name_and_a_url() {
        let database: ServiceFlag = "db-1=tcp://127.0.0.1:5432".parse().unwrap();
        assert_eq!(database.entry()["upstream"], "tcp://127.0.0.1:5432");
        for (text, reason) in [
            ("shop.Orders", "expected NAME=URL"),
            ("shop orders=http://127.0.0.1:1", "package.Service"),
            ("a.B=127.0.0.1:1", "http://HOST:PORT"),
            ("a.B=https://127.0.0.1:1", "needs its CA"),
        ] {
            assert!(text.parse::<ServiceFlag>().expect_err(text).contains(reason), "{text}");
        }
    }
}
