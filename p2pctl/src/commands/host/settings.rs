//! The node's configuration: the existing file, which is never changed, or a new one from the flags.

use super::{
    install_root::{CERTIFICATES, CONFIG_FILE, InstallRoot, STATE_DIRECTORY},
    leave::PURGE_WARNING,
    options::{FlagConflict, NodeOptions},
};
use crate::{
    commands::config::{self, template::NewNode},
    context::SOCKET,
    error::Failure,
    files,
};
use p2p_config::{Config, advertise};
use p2p_identity::files::check_name;
use p2p_types::{NodeId, Role};
use serde_yaml::Value;
use std::{
    fmt::Display,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

/// The default port of a node.
const DEFAULT_PORT: u16 = 8001;

/// Settings of a new configuration that do not come from flags.
#[derive(Debug)]
pub(super) struct DraftSettings {
    pub(super) role: Role,
    /// The node's name, unless a flag sets it.
    pub(super) node: Option<NodeId>,
    pub(super) coordinator_addresses: Vec<String>,
    /// Whether something will create the directory of the node's socket.
    pub(super) socket: bool,
}

/// The configuration of this host's node.
#[derive(Debug)]
pub(super) struct Settings {
    pub(super) config: Config,
    /// The text of a new file that has not been written yet.
    text: Option<String>,
}

impl Settings {
    /// Loads the existing configuration. Fails if a flag conflicts with it.
    pub(super) fn existing(
        install_root: &InstallRoot,
        options: &NodeOptions,
    ) -> Result<Option<Self>, Failure> {
        let path = install_root.at(CONFIG_FILE);
        let exists = path.try_exists().map_err(|error| unreadable(&path.display(), &error))?;
        if !exists {
            return Ok(None);
        }
        let config = Config::load(&path, std::iter::empty(), &[]).map_err(|errors| {
            Failure::other(errors.to_string())
                .hint_unchanged("Nothing was changed; fix the file, or move it away")
        })?;
        let services = config::value_in(&path, "services")?;
        let Some(conflict) = options.first_conflict(&config, &services) else {
            return Ok(Some(Self { config, text: None }));
        };
        let FlagConflict { flag, key, configured, fix } = conflict;
        let name = path.display();
        let file = install_root.config_flag();
        let advice = if key == "node_id" && install_root.identity(&config).cert.exists() {
            format!(
                "Its certificate has that name, so another takes `p2pctl leave --purge` first. {PURGE_WARNING}"
            )
        } else {
            format!("`p2pctl {fix}{file}` changes it. Apply that as it says, and run this command again")
        };
        Err(Failure::usage(format!(
            "{name} already exists, and {key} is {configured}, which conflicts with {flag}"
        ))
        .hint_unchanged(&format!("Nothing was changed. {advice}; or omit {flag}")))
    }

    /// Drafts a new configuration.
    pub(super) fn draft(options: &NodeOptions, draft: DraftSettings) -> Result<Self, Failure> {
        // An empty configuration takes its node id from the host name.
        let from_host_name = || Config::from_yaml("", "").ok().map(|config| config.node_id);
        let node = options.node.clone().or(draft.node).or_else(from_host_name);
        let node = node.ok_or_else(|| {
            Failure::usage("the host name is not a valid node name; choose one with --node NAME")
        })?;
        check_name(&node).map_err(|error| {
            Failure::usage(error.to_string()).hint("Choose another name with --node NAME")
        })?;
        let mut more = options.entries();
        if draft.socket {
            more.push(("listen_socket", Value::from(SOCKET)));
        }
        // By default, a node listens on IPv4 only, where peers that use IPv6 could not reach it.
        let names_ipv6 = options.advertise.iter().any(|address| address.ip.is_ipv6())
            || draft.coordinator_addresses.iter().any(|address| address.starts_with('['));
        if names_ipv6 || advertise::is_ipv6_only() {
            more.push(("bind_address", Value::from("::")));
        }
        let text = NewNode {
            role: draft.role,
            node_id: &node,
            port: options.port.unwrap_or(DEFAULT_PORT),
            coordinator_addresses: draft.coordinator_addresses,
            certificates: CERTIFICATES.as_ref(),
            state_directory: STATE_DIRECTORY.as_ref(),
            more,
        }
        .text(CONFIG_FILE)?;
        let config =
            Config::from_yaml(&text, CONFIG_FILE).map_err(|errors| Failure::usage(errors.to_string()))?;
        Ok(Self { config, text: Some(text) })
    }

    /// Writes the file if it is new.
    pub(super) fn write(&self, install_root: &InstallRoot) -> Result<(), Failure> {
        let Some(text) = &self.text else { return Ok(()) };
        let path = install_root.at(CONFIG_FILE);
        let written = files::replace(&path, text, None);
        written.map_err(|error| Failure::other(format!("cannot write {}: {error}", path.display())))
    }

    /// Fails if the certificate would be outside of the only directory in which the unit lets the node renew it.
    pub(super) fn require_renewable(&self, install_root: &InstallRoot) -> Result<(), Failure> {
        let directory = install_root.at(CERTIFICATES);
        let flag = install_root.config_flag();
        let config = &self.config;
        let node = &self.config.node_id;
        for (key, file, kind) in
            [("ssl_cert_file", &config.ssl_cert_file, "cert"), ("ssl_key_file", &config.ssl_key_file, "key")]
        {
            if install_root.at(file).parent() != Some(&directory) {
                let message =
                    format!("{key} in {CONFIG_FILE} is {}, outside of {CERTIFICATES}", file.display());
                return Err(Failure::usage(message).hint_unchanged(&format!(
                    "The unit lets the node renew its certificate only there. Nothing was changed; `p2pctl config set {key} \
                     {CERTIFICATES}/{node}_{kind}.pem{flag}` fixes it"
                )));
            }
        }
        Ok(())
    }

    /// Whether the file is new.
    pub(super) fn is_new(&self) -> bool {
        self.text.is_some()
    }

    /// The role of the node.
    pub(super) fn role(&self) -> Role {
        if self.config.coordinator_mode { Role::Coordinator } else { Role::Worker }
    }

    /// The address on which the node listens.
    pub(super) fn listen_address(&self) -> SocketAddr {
        SocketAddr::new(self.config.bind_address, self.config.port)
    }

    /// The address at which this host reaches its own node.
    pub(super) fn local_address(&self) -> SocketAddr {
        let ip = match self.config.bind_address {
            IpAddr::V4(ip) if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
            IpAddr::V6(ip) if ip.is_unspecified() => IpAddr::V6(Ipv6Addr::LOCALHOST),
            ip @ (IpAddr::V4(_) | IpAddr::V6(_)) => ip,
        };
        SocketAddr::new(ip, self.config.port)
    }
}

fn unreadable(path: &dyn Display, error: &io::Error) -> Failure {
    Failure::other(format!("cannot read {path}: {error}")).hint_unchanged("Nothing was changed")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Exit;

    fn draft(node: Option<&str>, socket: bool) -> Result<Settings, Failure> {
        let mut options = NodeOptions::default();
        options.node = node.map(|node| node.parse().expect("an id"));
        let draft = DraftSettings {
            role: Role::Worker,
            node: Some("bound".parse().expect("an id")),
            coordinator_addresses: vec!["10.0.0.1:8001".to_owned()],
            socket,
        };
        Settings::draft(&options, draft)
    }

    #[test]
    fn a_new_file_is_short_and_has_things_where_the_unit_wants_them() {
        let settings = draft(Some("w-1"), true).expect("valid");
        let (config, text) = (&settings.config, settings.text.as_ref().expect("new"));
        assert_eq!((config.node_id.as_str(), config.port), ("w-1", DEFAULT_PORT));
        assert_eq!(config.coordinator_addresses[0].to_string(), "10.0.0.1:8001");
        assert_eq!(config.listen_socket.as_deref(), Some(SOCKET.as_ref()));
        assert_eq!(config.ssl_key_file.to_str(), Some("/etc/p2p/certs/w-1_key.pem"));
        assert_eq!(config.state_directory.to_str(), Some(STATE_DIRECTORY));
        assert!(text.lines().count() < 12 && text.contains("config show-defaults"), "{text}");
        assert_eq!(settings.local_address().to_string(), "127.0.0.1:8001");
    }

    #[test]
    fn the_node_is_called_as_the_token_says_unless_a_flag_does() {
        let settings = draft(None, false).expect("valid");
        assert_eq!(settings.config.node_id.as_str(), "bound");
        assert_eq!(settings.config.listen_socket, None);
    }

    #[test]
    fn no_node_is_called_as_the_ca_or_the_admin_whose_files_lie_beside_its_own() {
        for name in ["admin", "ca"] {
            let failure = draft(Some(name), false).expect_err("taken");
            assert_eq!(failure.exit, Exit::Usage);
            assert!(failure.message.starts_with(&format!("the name {name} is reserved: ")), "{failure:?}");
        }
    }
}
