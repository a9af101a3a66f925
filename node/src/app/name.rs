//! The name of a node that has `node_id_from_certificate`.
//!
//! The name is added as an override, like `--set node_id=NAME`, so that the start and every reload read the same name.

use p2p_cluster::enrol::JoinSource;
use p2p_config::{Config, ConfigFile, GivenBy, keys};
use p2p_identity::{PeerCertificate, pem};
use p2p_types::NodeId;
use std::path::PathBuf;

/// The configuration at `path`. With `node_id_from_certificate`, its `node_id` is the name in the node's certificate, or else in
/// its join token. An unreadable file is ignored here, because the start reports it. Blocks.
pub fn named_config_file(path: PathBuf, mut sets: Vec<String>, join: Option<&JoinSource>) -> ConfigFile {
    if let Ok(config) = ConfigFile::new(&path, sets.clone()).load()
        && is_nameless(&config)
        && let Some(name) = name_from_credentials(&config, join)
    {
        // Quoted, because YAML reads some names as numbers.
        sets.push(format!("node_id=\"{name}\""));
    }
    ConfigFile::new(path, sets)
}

/// Whether the node is to take its name from its certificate, and nothing sets `node_id`.
fn is_nameless(config: &Config) -> bool {
    config.node_id_from_certificate
        && keys().iter().any(|key| key.name == "node_id" && config.given_by(key) == GivenBy::default())
}

/// The name in the node's certificate or, without one, in its join token.
fn name_from_credentials(config: &Config, join: Option<&JoinSource>) -> Option<NodeId> {
    if let Ok(text) = std::fs::read(&config.ssl_cert_file) {
        let chain = pem::certificates(&text).ok()?;
        return Some(PeerCertificate::parse(&chain[0]).ok()?.spiffe.name);
    }
    let source = join.cloned().or_else(|| config.join_token_file.clone().map(JoinSource::File))?;
    // Standard input can be read only once.
    if matches!(source, JoinSource::Stdin) {
        return None;
    }
    source.read().ok()?.node
}
