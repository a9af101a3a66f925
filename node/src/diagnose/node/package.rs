//! Finds an earlier installation by hand that takes precedence over the package, or whose unit is outdated.

use super::finding;
use p2p_proto::v1::Finding;
use std::{fs, path::Path};

/// Each file of the package, and the file of the README or `p2pctl init` that takes precedence over it. `postinst` has the same
/// list.
const HIDDEN_BY: [(&str, &str); 6] = [
    ("/usr/bin/p2p-node", "/usr/local/bin/p2p-node"),
    ("/usr/bin/p2pctl", "/usr/local/bin/p2pctl"),
    (PACKAGED_UNIT, LOCAL_UNIT),
    ("/lib/systemd/system/p2p-host.socket", "/etc/systemd/system/p2p-host.socket"),
    ("/lib/systemd/system/p2p-host@.service", "/etc/systemd/system/p2p-host@.service"),
    ("/lib/systemd/system/p2p-names.service", "/etc/systemd/system/p2p-names.service"),
];
const LOCAL_UNIT: &str = "/etc/systemd/system/p2p-node.service";
/// The unit's settings without which a restart is a stop and a start.
const RESTART_SETTINGS: [&str; 2] = ["RestartKillSignal", "FileDescriptorStoreMax"];
const PACKAGED_UNIT: &str = "/lib/systemd/system/p2p-node.service";

/// The finding if this host has the package, but uses other files. Symbolic links are ignored: they are made on purpose.
pub fn hidden_package() -> Option<Finding> {
    let is_file = |path: &str| fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_file());
    let hiding = HIDDEN_BY.iter().filter(|(packaged, local)| is_file(packaged) && is_file(local));
    let files = hiding.map(|(_, local)| *local).collect::<Vec<&str>>().join(" ");
    if !Path::new(PACKAGED_UNIT).exists() || files.is_empty() {
        return None;
    }
    Some(finding(
        "installation",
        format!("the package is installed, but these files take precedence: {files}"),
        "upgrades of the package do not reach them",
        format!(
            "on its host, `rm {files} && systemctl reenable p2p-node && systemctl restart p2p-node`; your own changes of \
             the unit belong in `systemctl edit p2p-node`"
        ),
    ))
}

/// The finding if the unit that `init` or `join` has written is too old to keep connections. No upgrade replaces it.
pub(super) fn old_unit() -> Option<Finding> {
    let unit = fs::read_to_string(LOCAL_UNIT).ok().filter(|unit| !unit.is_empty())?;
    let drop_ins = fs::read_dir(format!("{LOCAL_UNIT}.d")).into_iter().flatten().flatten();
    let texts: Vec<String> =
        drop_ins.filter_map(|entry| fs::read_to_string(entry.path()).ok()).chain([unit]).collect();
    let is_set =
        |key: &str| texts.iter().flat_map(|text| text.lines()).any(|line| line.trim().starts_with(key));
    let missing = RESTART_SETTINGS.into_iter().find(|key| !is_set(key))?;
    Some(finding(
        "installation",
        format!("{LOCAL_UNIT} is of an older release, and lacks {missing}"),
        "each restart of the node resets its TCP connections",
        "on its host, in this release's archive, `cp deploy/systemd/*.service deploy/systemd/*.socket /etc/systemd/system && \
         systemctl daemon-reload && systemctl restart p2p-node`; your own changes of the unit belong in `systemctl edit p2p-node`"
            .to_owned(),
    ))
}
