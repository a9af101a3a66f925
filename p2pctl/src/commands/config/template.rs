//! The configuration file of a new node, with only the keys that are specific to that node.

use super::edit::edit;
use crate::error::Failure;
use p2p_config::Config;
use p2p_types::{NodeId, Role};
use serde_yaml::Value;
use std::path::Path;

const HEADER: &str = "# Other keys have their defaults; `p2pctl config show-defaults` explains them all.\n";

/// The settings of a new node.
#[derive(Debug)]
pub(crate) struct NewNode<'a> {
    pub(crate) role: Role,
    pub(crate) node_id: &'a NodeId,
    pub(crate) port: u16,
    /// Nodes of the cluster to join.
    pub(crate) coordinator_addresses: Vec<String>,
    /// The directory of the certificate and key, which are named after the node.
    pub(crate) certificates: &'a Path,
    pub(crate) state_directory: &'a Path,
    /// Additional keys.
    pub(crate) more: Vec<(&'static str, Value)>,
}

impl NewNode<'_> {
    /// The text of a valid configuration file; errors refer to it as `name`.
    pub(crate) fn text(&self, name: &str) -> Result<String, Failure> {
        let mut text = HEADER.to_owned();
        let path = |path: &Path| Value::from(path.display().to_string());
        let certificate = |kind: &str| path(&self.certificates.join(format!("{}_{kind}.pem", self.node_id)));
        let addresses = self.coordinator_addresses.iter().map(|address| Value::from(address.as_str()));
        let required = [
            ("node_id", Value::from(self.node_id.as_str())),
            ("coordinator_mode", Value::from(self.role == Role::Coordinator)),
            ("port", Value::from(self.port)),
            ("coordinator_addresses", Value::Sequence(addresses.collect())),
            ("ssl_cert_file", certificate("cert")),
            ("ssl_key_file", certificate("key")),
            ("state_directory", path(self.state_directory)),
        ];
        for (key, value) in required.iter().chain(&self.more) {
            let splice =
                edit(&text, key, Some(value)).map_err(|error| Failure::other(format!("{key} {error}")))?;
            if let Some(splice) = splice {
                text = splice.apply(&text);
            }
        }
        Config::from_yaml(&text, name).map_err(|errors| Failure::usage(errors.to_string()))?;
        Ok(text)
    }
}
