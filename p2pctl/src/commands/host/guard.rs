//! Installs and removes the *guard* of names: `p2p-names.service`, whose route keeps packets for virtual IPs on the host while
//! no node runs, and the files that tell network managers to leave the interface `p2pnames0` alone.
//!
//! A node works without the guard. So if systemd cannot enable or start the unit, `init` and `join` only warn.

use super::{
    install_root::InstallRoot,
    service::{self, ServiceManager, UNIT_DIRECTORIES},
    steps::Steps,
};
use crate::error::Failure;
use std::{fs, path::PathBuf};

const GUARD_UNIT: &str = "p2p-names.service";

/// The guard's files, as the packages have them.
const FILES: [GuardFile; 3] = [
    GuardFile {
        name: "00-p2p-names.network",
        search_path: &["/etc/systemd/network", "/usr/lib/systemd/network", "/lib/systemd/network"],
        text: include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/network/00-p2p-names.network")),
    },
    GuardFile {
        name: "p2p-names.conf",
        search_path: &["/etc/NetworkManager/conf.d", "/usr/lib/NetworkManager/conf.d"],
        text: include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/network/p2p-names.conf")),
    },
    GuardFile {
        name: GUARD_UNIT,
        search_path: &UNIT_DIRECTORIES,
        text: include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/systemd/p2p-names.service")),
    },
];

/// The programs that the guard and `p2p-host` run, each with its package.
const PROGRAMS: [(&str, &str); 2] = [("nft", "nftables"), ("ip", "iproute2 (on RHEL: iproute)")];

struct GuardFile {
    name: &'static str,
    /// The directories that may have the file. p2pctl writes to the first.
    search_path: &'static [&'static str],
    text: &'static str,
}

impl GuardFile {
    fn local_path(&self, install_root: &InstallRoot) -> PathBuf {
        install_root.at(self.search_path[0]).join(self.name)
    }

    fn is_installed(&self, install_root: &InstallRoot) -> bool {
        self.search_path.iter().any(|directory| install_root.at(directory).join(self.name).exists())
    }
}

/// Installs the files that the host lacks, and enables and starts the unit.
pub(super) async fn install(
    install_root: &InstallRoot,
    manager: ServiceManager,
    steps: &mut Steps<'_>,
) -> Result<(), Failure> {
    for (program, package) in PROGRAMS {
        if !install_root.has_program(program) {
            steps.output().note(&format!(
                "warning: names need the program {program}, which is missing. Install the package {package}"
            ));
        }
    }

    let detail = format!("{GUARD_UNIT}: enabled");
    let lacked_files = create_files(install_root, steps.dry_run())?;
    if !lacked_files && service::is_enabled(install_root, GUARD_UNIT).await? {
        return steps.unchanged("names", detail);
    }
    if steps.dry_run() {
        return steps.changed("names", detail);
    }
    if let Err(failure) = service::enable(install_root, GUARD_UNIT).await {
        warn_of(&failure, steps);
        return Ok(());
    }
    // The unit also makes network managers read the new files, so it must run again if it is active.
    if manager == ServiceManager::Systemd
        && let Err(failure) = service::restart(install_root, GUARD_UNIT).await
    {
        warn_of(&failure, steps);
    }
    steps.changed("names", detail)
}

fn warn_of(failure: &Failure, steps: &Steps<'_>) {
    steps.output().note(&format!(
        "warning: packets for names may leave this host while the node is stopped, because {}",
        failure.message
    ));
}

/// Disables and stops the unit, and removes the files that `install` has written. `helper::undo` removes the route.
pub(super) async fn remove(
    install_root: &InstallRoot,
    manager: ServiceManager,
    steps: &mut Steps<'_>,
) -> Result<(), Failure> {
    let is_enabled = service::is_enabled(install_root, GUARD_UNIT).await?;
    let own_files = own_files(install_root);
    if !steps.dry_run() {
        if is_enabled {
            service::disable(install_root, GUARD_UNIT).await?;
        }
        // A unit that stayed active would not add its route again when the node comes back.
        if manager == ServiceManager::Systemd {
            service::reset(install_root, GUARD_UNIT).await?;
        }
        for path in &own_files {
            fs::remove_file(path)
                .map_err(|error| Failure::other(format!("cannot remove {}: {error}", path.display())))?;
        }
        if manager == ServiceManager::Systemd && !own_files.is_empty() {
            service::reload_units(install_root, GUARD_UNIT).await?;
        }
    }
    if own_files.is_empty() {
        steps.record_change_if("names", is_enabled, format!("{GUARD_UNIT}: disabled"))
    } else {
        steps.changed("names", format!("{GUARD_UNIT}: disabled, and its files removed"))
    }
}

/// Writes the files that the host lacks. Returns whether it lacked any.
fn create_files(install_root: &InstallRoot, dry_run: bool) -> Result<bool, Failure> {
    let mut lacked_files = false;
    for file in &FILES {
        if file.is_installed(install_root) {
            continue;
        }
        lacked_files = true;
        if !dry_run {
            service::create(&file.local_path(install_root), file.text)?;
        }
    }
    Ok(lacked_files)
}

/// The files that p2pctl has written, and that nobody has edited since.
fn own_files(install_root: &InstallRoot) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for file in &FILES {
        let path = file.local_path(install_root);
        if fs::read_to_string(&path).is_ok_and(|text| text == file.text) {
            paths.push(path);
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::host::HostOptions;
    use p2p_types::host_name::VIRTUAL_RANGE;
    use std::path::Path;

    fn below(root: &Path) -> InstallRoot {
        let options = HostOptions { dry_run: false, root: Some(root.to_owned()) };
        InstallRoot::of(&options, "init").expect("a directory")
    }

    #[test]
    fn the_route_covers_all_virtual_ips() {
        let route = format!("\nExecStart=ip route replace unreachable {VIRTUAL_RANGE} ");
        assert!(FILES.iter().any(|file| file.name == GUARD_UNIT && file.text.contains(&route)));
    }

    #[test]
    fn missing_files_are_written_once() {
        let root = tempfile::tempdir().expect("a directory");
        let install_root = below(root.path());
        assert!(create_files(&install_root, true).expect("looked"));
        assert!(own_files(&install_root).is_empty(), "a dry run writes nothing");
        assert!(create_files(&install_root, false).expect("written"));
        assert_eq!(own_files(&install_root).len(), FILES.len());
        assert!(!create_files(&install_root, false).expect("there already"));
    }

    #[test]
    fn packaged_and_edited_files_are_not_removed() {
        let root = tempfile::tempdir().expect("a directory");
        let install_root = below(root.path());
        service::create(&install_root.at("/lib/systemd/system/p2p-names.service"), "").expect("written");
        create_files(&install_root, false).expect("written");
        fs::write(install_root.at("/etc/NetworkManager/conf.d/p2p-names.conf"), "edited").expect("written");
        assert_eq!(own_files(&install_root), [install_root.at("/etc/systemd/network/00-p2p-names.network")]);
    }
}
