//! Contexts: named connection settings, kept in `$XDG_CONFIG_HOME/p2pctl/config.yaml`. Each setting comes from the first of these
//! sources that has it:
//!
//! ```text
//! flags ─► environment ─► the current context ─► the socket of this host's node ─► 127.0.0.1:8001
//! ```

use crate::{
    cli::GlobalOptions,
    error::Failure,
    output::quoted_path,
    session::{EndpointList, TokenSource},
};
use p2p_identity::UnixTime;
use serde::{Deserialize, Serialize};
use serde_yaml::Value;
use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

mod file;
mod state_loss;

pub(crate) use file::Contexts;
pub(crate) use state_loss::use_socket_after_state_loss;

/// The default path of a node's `listen_socket`.
pub(crate) const SOCKET: &str = "/run/p2p/node.sock";
/// The directory of a host's certificates and keys.
pub(crate) const CERTIFICATES: &str = "/etc/p2p/certs";
/// The context of the local cluster of `p2pctl dev`.
pub(crate) const DEV: &str = "dev";

/// Named connection settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Context {
    pub(crate) name: String,
    /// The first endpoint, in the format of `--endpoint`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) endpoint: Option<String>,
    /// The endpoints to try after the first. They have a separate key, so that a release that takes only one endpoint can still
    /// use the context.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) other_endpoints: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ca: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cert: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<PathBuf>,
    /// The file of an access token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) token: Option<PathBuf>,
    /// Fields written by another release, which are kept.
    #[serde(flatten)]
    other: BTreeMap<String, Value>,
}

impl Context {
    /// The context of the admin whose files are in `directory`; `None` if the files are missing.
    pub(crate) fn of_admin(name: &str, endpoint: Option<String>, directory: &Path) -> Option<Self> {
        let directory = fs::canonicalize(directory).ok()?;
        // A symbolic link is not resolved, since a renewal may point it elsewhere.
        let file = |name: &str| Some(directory.join(name)).filter(|file| file.exists());
        Some(Self {
            name: name.to_owned(),
            endpoint,
            ca: Some(file("ca_cert.pem")?),
            cert: Some(file("admin_cert.pem")?),
            key: Some(file("admin_key.pem")?),
            ..Self::default()
        })
    }

    /// An admin of `cluster` whose files the user can read: the admin that `p2pctl init` created on this host, or the admin of a
    /// context.
    pub(crate) fn readable_admin(cluster: &str) -> Option<Self> {
        let host = Self::of_admin(cluster, None, Path::new(CERTIFICATES));
        let contexts = Contexts::load().unwrap_or_default().contexts;
        host.into_iter().chain(contexts).find(|context| context.is_admin_of(cluster))
    }

    fn is_admin_of(&self, cluster: &str) -> bool {
        let (Some(cert), Some(ca), Some(key)) = (&self.cert, &self.ca, &self.key) else { return false };
        let Ok(pem) = crate::files::read_pem(cert) else { return false };
        let Ok(chain) = p2p_identity::inspect(&pem, UnixTime::now()) else { return false };
        let Some(id) = chain.first().and_then(|leaf| leaf.spiffe_id.as_ref()) else { return false };
        id.starts_with(&format!("spiffe://{cluster}/admin/"))
            && crate::files::read_pem(ca).is_ok()
            && crate::files::read_pem(key).is_ok()
    }

    /// Whether the user has a context of this name for another cluster, that is, a cluster whose CA has a different key.
    pub(crate) fn is_name_taken(&self) -> bool {
        let contexts = Contexts::load().unwrap_or_default().contexts;
        contexts.iter().any(|existing| existing.name == self.name && existing.has_other_ca(self))
    }

    /// Explains that this context is not saved because another context has its name, and how to connect without it.
    pub(crate) fn not_saved(&self) -> String {
        format!(
            "Context {} was left unchanged: it belongs to another cluster of that name, with a different CA. For this one, pass{}",
            self.name,
            self.flags()
        )
    }

    /// All endpoints, with commas between them.
    pub(crate) fn endpoints(&self) -> String {
        let all: Vec<&str> = self.endpoint.iter().chain(&self.other_endpoints).map(String::as_str).collect();
        all.join(",")
    }

    /// The flags that connect like this context, each after a space.
    pub(crate) fn flags(&self) -> String {
        let endpoint = self.endpoint.as_deref().unwrap_or("HOST:PORT");
        let files = [("--ca", &self.ca), ("--cert", &self.cert), ("--key", &self.key)];
        let files = files
            .into_iter()
            .filter_map(|(flag, file)| Some(format!(" {flag} {}", quoted_path(file.as_ref()?))));
        format!(" --endpoint {endpoint}{}", files.collect::<String>())
    }

    /// Whether both CAs can be read and share no key. During a rotation, a CA has two keys.
    fn has_other_ca(&self, other: &Self) -> bool {
        let ours = self.ca_keys();
        let theirs = other.ca_keys();
        !ours.is_empty() && !theirs.is_empty() && !ours.iter().any(|key| theirs.contains(key))
    }

    fn ca_keys(&self) -> Vec<Vec<u8>> {
        let pem = self.ca.as_ref().and_then(|ca| crate::files::read_pem(ca).ok()).unwrap_or_default();
        let certificates = p2p_identity::pem::certificates(&pem).unwrap_or_default();
        certificates.iter().filter_map(|der| p2p_identity::ca_key_of(der)).collect()
    }

    /// Advice for a missing file, if the file belongs to this context.
    pub(crate) fn advice_for(&self, missing: &Path) -> Option<String> {
        let mut files = [&self.ca, &self.cert, &self.key].into_iter().flatten();
        files.find(|file| **file == missing)?;
        let remedy = if self.name == DEV {
            "`p2pctl dev` starts a new cluster with new certificates"
        } else {
            "On the host with the CA's key, create new ones with `p2pctl certs issue --admin NAME`, and copy them here with \
             ca_cert.pem"
        };
        Some(format!(
            "The certificates of context {} are missing. {remedy}; or use another context (`p2pctl context list`)",
            self.name
        ))
    }

    /// Whether the user's contexts include this context unchanged.
    pub(crate) fn is_saved(&self) -> bool {
        Contexts::load().is_ok_and(|contexts| contexts.contexts.contains(self))
    }
}

/// Fills in the settings that flags and environment omit, from the context or else with this host's socket.
/// `authenticates_with_token` is false for `token revoke`, which revokes the token of `--token`, and for `token exchange`, which
/// ignores it. That token then does not count as credentials, and the context's token does not take its place.
pub(crate) fn complete(global: &mut GlobalOptions, authenticates_with_token: bool) -> Result<(), Failure> {
    let contexts = Contexts::load()?;
    let context = match &global.context {
        Some(name) => Some(contexts.find(name)?),
        None => contexts.current()?,
    };
    // Without a context, only this host's socket can stand in for the missing settings.
    let Some(context) = context else {
        fall_back_to_socket(global, authenticates_with_token, SOCKET);
        return Ok(());
    };
    // Certificates are not needed without TLS.
    if global.endpoint_given() && global.endpoint().is_plain() {
        return Ok(());
    }
    if !global.endpoint_given()
        && let Some(endpoint) = &context.endpoint
    {
        let parse = |text: &str| {
            text.parse::<EndpointList>().map_err(|error| {
                Failure::usage(format!("context {}: {error}", context.name))
                    .hint(&format!("Fix it in {}", contexts.path.display()))
            })
        };
        let mut others = Vec::new();
        for other in &context.other_endpoints {
            others.push(parse(other)?);
        }
        global.set_endpoints(parse(endpoint)?, others);
        global.endpoint_context = Some(context.name.clone());
    }
    // The context's credentials are used only if the caller has given neither credentials nor a CA of their own.
    let has_credentials =
        global.cert.is_some() || global.key.is_some() || (authenticates_with_token && global.token.is_some());
    global.selected_context = Some(context.clone());
    if !has_credentials && global.ca.is_none() {
        global.cert.clone_from(&context.cert);
        global.key.clone_from(&context.key);
        if authenticates_with_token {
            global.token = context.token.clone().map(TokenSource::File);
        }
    }
    if global.ca.is_none() {
        global.ca.clone_from(&context.ca);
    }
    Ok(())
}

/// Without an endpoint, CA or credentials, selects `path`, the socket of this host's node, if the user may open it.
fn fall_back_to_socket(global: &mut GlobalOptions, authenticates_with_token: bool, path: &str) {
    let has_ca_or_credentials =
        global.ca.is_some() || global.cert.is_some() || (authenticates_with_token && global.token.is_some());
    let is_configured = global.endpoint_given() || has_ca_or_credentials;
    if !is_configured && std::os::unix::net::UnixStream::connect(path).is_ok() {
        let socket = format!("unix:{path}").parse().expect("a socket's path is an endpoint");
        global.set_endpoints(socket, Vec::new());
    }
}

/// The message for a user who may not open the socket of this host's node.
pub(crate) fn socket_denied_message() -> Option<String> {
    let error = std::os::unix::net::UnixStream::connect(SOCKET).err()?;
    if error.kind() != io::ErrorKind::PermissionDenied {
        return None;
    }
    // The socket's directory has the same group, and may hide the socket from this user.
    let gid = Path::new(SOCKET).ancestors().find_map(|path| path.metadata().ok())?.gid();
    let advice = group_advice(gid, &fs::read_to_string("/etc/group").unwrap_or_default());
    Some(format!("you may not open {SOCKET}, the socket of this host's node. {advice}"))
}

/// How to get the rights of the group `gid`. `groups` has the format of group(5).
fn group_advice(gid: u32, groups: &str) -> String {
    if gid == 0 {
        return "Its group is root, so use sudo".to_owned();
    }
    let gid = gid.to_string();
    let entry = groups.lines().find(|line| line.split(':').nth(2) == Some(gid.as_str()));
    let group = entry.and_then(|line| line.split(':').next()).unwrap_or(&gid);
    format!("Use sudo, or join the group {group} (`sudo usermod -aG {group} $USER`) and log in again")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::Parser as _;
    use std::os::unix::{
        fs::PermissionsExt as _,
        net::{UnixListener, UnixStream},
    };

    #[test]
    fn a_user_is_advised_to_join_the_group_of_the_socket_unless_it_is_root() {
        let groups = "root:x:0:\np2p:x:990:alice\n";
        assert!(group_advice(990, groups).contains("usermod -aG p2p "));
        assert!(group_advice(99, groups).contains("usermod -aG 99 "));
        assert!(!group_advice(0, groups).contains("usermod"));
    }

    #[test]
    fn the_socket_of_this_host_is_found_by_who_may_open_it_and_shows_no_credentials() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("node.sock");
        let found = |flags: &[&str]| {
            let words = ["p2pctl", "health"].into_iter().chain(flags.iter().copied());
            let mut global = Cli::try_parse_from(words).expect("flags parse").global;
            fall_back_to_socket(&mut global, true, path.to_str().expect("text"));
            global.endpoint().socket() == Some(path.as_path())
        };
        assert!(!found(&[]), "no node listens there");
        let _node = UnixListener::bind(&path).expect("a socket");
        assert!(found(&[]));
        for flags in [["--ca", "ca.pem"], ["--cert", "admin.pem"], ["--token", "a.b.c"]] {
            assert!(!found(&flags), "{flags:?}");
        }
        fs::set_permissions(&path, fs::Permissions::from_mode(0o000)).expect("ours");
        // Root usually may open everything.
        assert_eq!(found(&[]), UnixStream::connect(&path).is_ok());
    }
}
