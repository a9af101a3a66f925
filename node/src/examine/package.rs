//! Finds an earlier installation by hand that takes precedence over the package.

use super::finding;
use p2p_proto::v1::Finding;
use std::{fs, path::Path};

/// Each file of the package, and the one that the README or `p2pctl init` puts before it. `postinst` has the same list.
const HIDDEN_BY: [(&str, &str); 3] = [
    ("/usr/bin/p2p-node", "/usr/local/bin/p2p-node"),
    ("/usr/bin/p2pctl", "/usr/local/bin/p2pctl"),
    (UNIT, "/etc/systemd/system/p2p-node.service"),
];
const UNIT: &str = "/lib/systemd/system/p2p-node.service";

/// The finding if this host has the package, but uses other files. A link leads somewhere on purpose.
pub fn hidden_package() -> Option<Finding> {
    let is_file = |path: &str| fs::symlink_metadata(path).is_ok_and(|it| it.is_file());
    let hiding = HIDDEN_BY.iter().filter(|(packaged, other)| is_file(packaged) && is_file(other));
    let files = hiding.map(|(_, other)| *other).collect::<Vec<&str>>().join(" ");
    (Path::new(UNIT).exists() && !files.is_empty()).then(|| {
        finding(
            "installation",
            format!("the package is installed, but these files take precedence: {files}"),
            "upgrades of the package do not reach them",
            format!(
                "on its host, `rm {files} && systemctl reenable p2p-node && systemctl restart p2p-node`; your own changes of \
                 the unit belong in `systemctl edit p2p-node`"
            ),
        )
    })
}
