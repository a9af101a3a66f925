//! Hands the HTTP proxy of `join` on to the node, which systemd starts without the caller's environment.

use super::setup::Setup;
use crate::error::Failure;
use anyhow::Context as _;
use std::{
    fs,
    io::Write as _,
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
};

/// The `EnvironmentFile` of the unit.
const ENVIRONMENT: &str = "/etc/p2p/environment";

/// Adds the proxy's variables to the node's environment, unless that names a proxy already.
pub(super) fn keep(setup: &mut Setup<'_>) -> Result<(), Failure> {
    let Some(lines) = assignments(|name| std::env::var(name).ok()) else { return Ok(()) };
    let path = setup.place.at(ENVIRONMENT);
    let is_set = |line: &str| line.trim_start().to_ascii_uppercase().starts_with("HTTPS_PROXY=");
    let changes = !fs::read_to_string(&path).is_ok_and(|text| text.lines().any(is_set));
    if changes && !setup.steps.dry_run() {
        // The URL may hold a password.
        let file = fs::OpenOptions::new().append(true).create(true).mode(0o600).open(&path);
        let private = |file: fs::File| file.set_permissions(fs::Permissions::from_mode(0o600)).map(|()| file);
        let written = file.and_then(private).and_then(|mut file| write!(file, "\n{lines}"));
        written.with_context(|| format!("cannot write {}", path.display()))?;
    }
    setup.steps.settled("proxy", changes, format!("HTTPS_PROXY in {}", path.display()))
}

/// The lines for systemd; `None` without a proxy.
fn assignments(variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let line = |name: &str| {
        let value =
            variable(name).or_else(|| variable(&name.to_lowercase())).filter(|value| !value.is_empty())?;
        let escaped: String =
            value.chars().flat_map(|c| "\\\"$`".contains(c).then_some('\\').into_iter().chain([c])).collect();
        Some(format!("{name}=\"{escaped}\"\n"))
    };
    Some(line("HTTPS_PROXY")? + &line("NO_PROXY").unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn either_spelling_is_kept_and_a_password_stays_text() {
        let set = |name: &str| match name {
            "https_proxy" => Some(r#"http://ada:a"$b\@proxy:3128"#.to_owned()),
            "NO_PROXY" => Some("10.0.0.0/8".to_owned()),
            _ => None,
        };
        let lines = "HTTPS_PROXY=\"http://ada:a\\\"\\$b\\\\@proxy:3128\"\nNO_PROXY=\"10.0.0.0/8\"\n";
        assert_eq!(assignments(set).as_deref(), Some(lines));
        assert_eq!(assignments(|name| set(name).filter(|_| name == "NO_PROXY")), None);
    }
}
