//! What the hardening of the systemd unit denies a node, and how to allow it. The operating system's errors do not mention the
//! hardening.

use std::{io, path::Path};

/// The directories that systemd creates when it starts the unit.
const MANAGED_DIRECTORIES: [&str; 3] = ["/run/p2p", "/var/lib/p2p-node", "/var/log/p2p"];
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;
const HOW_TO_EDIT_UNIT: &str = "with `systemctl edit p2p-node`, and restart";

/// Whether systemd has started this process.
pub fn under_systemd() -> bool {
    std::env::var_os("INVOCATION_ID").is_some()
}

/// Whether systemd creates `directory` for the unit.
pub fn is_managed(directory: &Path) -> bool {
    MANAGED_DIRECTORIES.iter().any(|managed| directory == Path::new(managed))
}

/// The advice if the unit hides `path`.
pub fn read_hint(path: &Path) -> Option<String> {
    let hidden = [
        ("/tmp", "PrivateTmp"),
        ("/var/tmp", "PrivateTmp"),
        ("/home", "ProtectHome"),
        ("/root", "ProtectHome"),
        ("/run/user", "ProtectHome"),
    ];
    let (directory, setting) = hidden.into_iter().find(|(directory, _)| path.starts_with(directory))?;
    Some(format!(
        "the systemd unit hides {directory} ({setting}=yes): use another directory, or set {setting}=no {HOW_TO_EDIT_UNIT}"
    ))
}

/// The advice if the unit hides `path`, or makes it read-only.
pub fn write_hint(path: &Path) -> Option<String> {
    if let Some(hint) = read_hint(path) {
        return Some(hint);
    }
    // The unit also leaves the certificates writable (`ReadWritePaths`), and has a /dev of its own (`PrivateDevices`).
    let is_writable = MANAGED_DIRECTORIES
        .iter()
        .chain(&["/etc/p2p/certs", "/dev"])
        .any(|directory| path.starts_with(directory));
    if is_writable {
        return None;
    }
    Some(format!(
        "the systemd unit makes it read-only (ProtectSystem=strict): use one of {}, or add its directory to \
         ReadWritePaths= {HOW_TO_EDIT_UNIT}",
        MANAGED_DIRECTORIES.join(", ")
    ))
}

/// The advice if the unit may not listen on `port`.
pub fn port_hint(port: u16) -> Option<String> {
    if !(1..FIRST_UNPRIVILEGED_PORT).contains(&port) {
        return None;
    }
    Some(format!(
        "ports below {FIRST_UNPRIVILEGED_PORT} need a capability that the systemd unit drops: use a higher port, or set \
         CapabilityBoundingSet=CAP_NET_BIND_SERVICE and AmbientCapabilities=CAP_NET_BIND_SERVICE {HOW_TO_EDIT_UNIT}"
    ))
}

/// Adds the advice to an error of opening `path`, if the unit may be its cause.
pub fn explain(error: io::Error, path: &Path) -> io::Error {
    let may_be_hidden = matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied);
    if may_be_hidden
        && under_systemd()
        && let Some(hint) = read_hint(path)
    {
        return io::Error::new(error.kind(), format!("{error}; {hint}"));
    }
    error
}
