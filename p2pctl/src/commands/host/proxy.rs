//! Hands the HTTP proxy of `join` on to the node, which systemd starts without the caller's environment.

use super::setup::Setup;
use crate::error::Failure;
use anyhow::Context as _;
use p2p_transport::connect::ProxyEnv;
use std::{
    fs,
    io::Write as _,
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
};

/// The `EnvironmentFile` of the unit.
const ENVIRONMENT: &str = "/etc/p2p/environment";

/// Adds the proxy's variables to the node's environment, unless that names a proxy already.
pub(super) fn save_for_node(setup: &mut Setup<'_>) -> Result<(), Failure> {
    let Some(lines) = assignments(|name| std::env::var(name).ok()) else { return Ok(()) };
    let path = setup.install_root.at(ENVIRONMENT);
    let is_change = !fs::read_to_string(&path).is_ok_and(|text| names_proxy(&text));
    if is_change && !setup.steps.dry_run() {
        append_privately(&path, &lines).with_context(|| format!("cannot write {}", path.display()))?;
    }
    setup.steps.record_change_if("proxy", is_change, format!("HTTPS_PROXY in {}", path.display()))
}

/// Appends `lines` to the file, and lets only the owner read it, because the proxy's URL may hold a password.
fn append_privately(path: &std::path::Path, lines: &str) -> std::io::Result<()> {
    let mut file = fs::OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
    file.set_permissions(fs::Permissions::from_mode(0o600))?;
    write!(file, "\n{lines}")
}

/// Whether the text of an environment file sets a proxy. The last assignment of a variable wins.
fn names_proxy(file: &str) -> bool {
    let lookup = |name: &str| {
        let value = file.lines().rev().find_map(|line| line.trim().strip_prefix(name)?.strip_prefix('='))?;
        Some(value.trim_matches(['"', '\'']).to_owned())
    };
    ProxyEnv::read(lookup).is_some()
}

/// The lines for systemd; `None` without a proxy.
fn assignments(variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let env = ProxyEnv::read(variable)?;
    if env.url().is_empty() {
        return None;
    }
    let mut lines = assignment("HTTPS_PROXY", env.url());
    if !env.no_proxy().is_empty() {
        lines.push_str(&assignment("NO_PROXY", env.no_proxy()));
    }
    Some(lines)
}

/// One line of an environment file. Escapes the characters that are special within double quotes.
fn assignment(name: &str, value: &str) -> String {
    let mut escaped = String::new();
    for c in value.chars() {
        if matches!(c, '\\' | '"' | '$' | '`') {
            escaped.push('\\');
        }
        escaped.push(c);
    }
    format!("{name}=\"{escaped}\"\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn either_spelling_is_kept_and_a_password_stays_text() {
        let set = |name: &str| match name {
            "https_proxy" => Some(r#"http://ada:a"$b\@proxy:3128"#.to_owned()),
            "NO_PROXY" => Some("10.0.0.0/8".to_owned()),
            "HTTPS_PROXY" => Some(String::new()),
            _ => None,
        };
        let lines = "HTTPS_PROXY=\"http://ada:a\\\"\\$b\\\\@proxy:3128\"\nNO_PROXY=\"10.0.0.0/8\"\n";
        assert_eq!(assignments(set).as_deref(), Some(lines));
        assert!(names_proxy(lines) && !names_proxy("HTTPS_PROXY=\"\"\n"));
        assert_eq!(assignments(|name| set(name).filter(|_| name == "NO_PROXY")), None);
    }
}
