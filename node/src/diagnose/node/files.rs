//! Checks file permissions, the state directory, and the backup and expiry of the CA.

use super::finding;
use p2p_config::Config;
use p2p_identity::{
    authority::{issuer_cert_path, issuer_not_after, issuer_renewal_time},
    backup, rfc3339,
    schedule::time_left,
};
use p2p_persist::owner;
use p2p_proto::v1::Finding;
use p2p_types::Role;
use rustix::{fs::StatVfsMountFlags, process::geteuid};
use rustls_pki_types::UnixTime;
use std::{
    fs::{self, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

/// Permission bits of everybody but the owner.
const OTHERS_ANY: u32 = 0o077;
/// Write permission bits of everybody but the owner.
const OTHERS_WRITE: u32 = 0o022;
/// Minimum free disk space, in bytes: revocations alone may take as much.
const FREE_MIN: u64 = 64 * 1024 * 1024;
/// How long a coordinator's own CA must still be valid. It is reissued when four months are left.
const OWN_CA_LEFT_MIN: Duration = Duration::from_secs(30 * 86_400);
/// The file that tests whether the directory is writable. Its name begins with a dot, like the names of the node's temporary
/// files.
const PROBE: &str = ".examined.tmp";

/// All checks of what is on disk. Blocks.
pub(super) fn all(config: &Config, role: Role, file: Option<&Path>) -> Vec<Finding> {
    let is_coordinator = role == Role::Coordinator;
    let ca_key = absolute(&config.ssl_ca_key_file);
    let mut findings = Vec::new();
    findings.extend(check_exposed_secret(&absolute(&config.ssl_key_file)));
    if is_coordinator {
        findings.extend(check_exposed_secret(&ca_key));
    }
    if let Some(token) = &config.join_token_file {
        findings.extend(check_exposed_secret(&absolute(token)));
    }
    // A node without a configuration file is part of another program.
    if let Some(file) = file {
        findings.extend(check_writable_configuration(file));
        // The installation: whether the host uses other files than those of its package, or else has an outdated systemd unit.
        findings.extend(super::hidden_package().or_else(super::package::old_unit));
    }
    findings.extend(state_directory(&absolute(&config.state_directory)));
    if is_coordinator {
        let ca_cert = absolute(&config.ssl_ca_cert_file);
        findings.extend(check_ca_backup(&ca_cert, &ca_key));
        findings.extend(check_lost_ca_key(&ca_cert, &ca_key));
        findings.extend(check_late_own_ca(&config.ssl_ca_key_file, UnixTime::now()));
    }
    findings
}

/// The absolute path, because whoever reads a finding does not know the node's working directory.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// The mode of `path`, if any of `bits` is set in it; `None` also if there is no such file.
fn mode_if_any_set(path: &Path, bits: u32) -> Option<u32> {
    let mode = fs::metadata(path).ok()?.permissions().mode() & 0o7777;
    (mode & bits != 0).then_some(mode)
}

/// `path` as an argument of a shell command.
pub(super) fn shell_argument(path: &Path) -> String {
    p2p_types::advice::quoted(&path.to_string_lossy())
}

/// The advice to change the mode of `path`. In a container, that is often on a read-only mount.
fn chmod(mode: &str, path: &Path) -> String {
    let is_read_only =
        rustix::fs::statvfs(path).is_ok_and(|stat| stat.f_flag.contains(StatVfsMountFlags::RDONLY));
    // The unit's hardening makes files read-only only for the node.
    if is_read_only && !p2p_config::hardening::under_systemd() {
        return format!(
            "it is mounted read-only; at its source, make the node's user its owner, and set the mode {mode}"
        );
    }
    let is_own = fs::metadata(path).is_ok_and(|metadata| metadata.uid() == geteuid().as_raw());
    // Another user's file must change its owner, or the node could no longer read it. `go-w` takes no right to read.
    let chown = if is_own || mode == "go-w" {
        String::new()
    } else {
        format!("chown {} {} && ", geteuid().as_raw(), shell_argument(path))
    };
    format!("on its host, `{chown}chmod {mode} {}`", shell_argument(path))
}

/// The finding if other users have any access to the secret at `path`.
fn check_exposed_secret(path: &Path) -> Option<Finding> {
    let mode = mode_if_any_set(path, OTHERS_ANY)?;
    Some(finding(
        "file_permissions",
        format!("other users of its host may read {} (mode {mode:04o})", path.display()),
        "whoever reads it can impersonate its holder",
        chmod("600", path),
    ))
}

/// The finding if other users may change the configuration file at `path`.
fn check_writable_configuration(path: &Path) -> Option<Finding> {
    let mode = mode_if_any_set(path, OTHERS_WRITE)?;
    Some(finding(
        "file_permissions",
        format!("other users of its host may change {} (mode {mode:04o})", path.display()),
        "whoever changes it decides who may call what, and which files the node reads and writes",
        chmod("go-w", path),
    ))
}

/// The finding for the `warning` about a drop-in whose rules of `token_exchange` are ignored.
pub(super) fn ignored_rules(warning: &str) -> Finding {
    finding(
        "file_permissions",
        warning.to_owned(),
        "whoever writes such a rule can get tokens, even for the policy; jobs that need these rules are refused",
        "on its host, run that command or remove the rules, then `p2pctl config reload`".to_owned(),
    )
}

/// Checks that the state directory is private and writable, has free space, and contains no damaged files.
fn state_directory(path: &Path) -> Vec<Finding> {
    let directory = path.display();
    let mut findings = Vec::new();
    if let Some(mode) = mode_if_any_set(path, OTHERS_ANY) {
        findings.push(finding(
            "file_permissions",
            format!("other users of its host have access to {directory} (mode {mode:04o})"),
            "it contains the keys that sign access tokens, and the revocations",
            chmod("700", path),
        ));
    }
    if let Err(error) = probe(path) {
        findings.push(finding(
            "state_directory",
            format!("nothing can be written to {directory}: {error}"),
            "revocations, registrations and joins are refused, and changes are lost when it restarts",
            format!("on its host, `df -h {directory}` and `ls -ld {directory}`: free some space, or make the node's user its owner"),
        ));
    } else if let Some(free) = free_bytes(path).filter(|free| *free < FREE_MIN) {
        findings.push(finding(
            "state_directory",
            format!("the disk of {directory} has {} MiB left", free / (1024 * 1024)),
            "once it is full, revocations, registrations and joins are refused",
            format!("on its host, `df -h {directory}`: free some space, or move state_directory"),
        ));
    }
    let damaged = damaged_files(path);
    if !damaged.is_empty() {
        findings.push(finding(
            "state_directory",
            format!("damaged state was moved aside in {directory}: {}", p2p_types::advice::first_few(&damaged)),
            "its contents are lost, unless other nodes have restored them; a disk that damages one file may damage more",
            format!("check the host's disk, then `rm {}/*.corrupt-*` there", shell_argument(path)),
        ));
    }
    findings
}

/// Creates, writes and removes a file.
fn probe(directory: &Path) -> io::Result<()> {
    let path = directory.join(PROBE);
    let mut file = owner::open_or_create(OpenOptions::new().write(true).truncate(true).mode(0o600), &path)?;
    let written = file.write_all(b"examined\n").and_then(|()| file.sync_data());
    owner::remove_file(&path).and(written)
}

/// Disk space available to this user, in bytes; `None` if the system does not report it.
fn free_bytes(path: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(path).ok()?;
    disk.f_bavail.checked_mul(disk.f_frsize)
}

/// The names of damaged files, sorted.
fn damaged_files(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    let mut damaged: Vec<String> = names.filter(|name| name.contains(".corrupt-")).collect();
    damaged.sort();
    damaged
}

/// The finding if the root's key was never backed up. A coordinator's own CA, which a root has signed, needs no backup: it is
/// replaced by joining again. Neither does a CA that is marked as disposable.
fn check_ca_backup(cert: &Path, key: &Path) -> Option<Finding> {
    if backup::disposable_mark(key).exists() {
        return None;
    }
    let is_root = key.exists() && !issuer_cert_path(key).exists();
    let lacks_backup = is_root && matches!(backup::last(key), Ok(None));
    if !lacks_backup {
        return None;
    }
    Some(finding(
        "ca_backup",
        format!("the CA's key {} was never backed up", key.display()),
        "if its disk fails, no node can be added and no certificate renewed, and the cluster ends when the last one expires",
        format!(
            "on its host, `p2pctl ca backup {} --out ca.backup`, and keep that file elsewhere",
            ca_options(cert, key)
        ),
    ))
}

/// The finding if the CA's key is missing. A coordinator need not have a CA, but the files that belong beside the key prove that
/// it had a CA.
fn check_lost_ca_key(cert: &Path, key: &Path) -> Option<Finding> {
    // A key that cannot be looked up is not known to be missing.
    if key.try_exists().unwrap_or(true) {
        return None;
    }
    let fix = if issuer_cert_path(key).exists() {
        "put the file back, or let this host leave and join again as a coordinator".to_owned()
    } else {
        // `last` reads the missing key, and fails, only if a backup has left its marker. Without the marker, nothing indicates a
        // lost CA.
        if backup::last(key).is_ok() {
            return None;
        }
        format!("on its host, `p2pctl ca restore ca.backup {}`, and restart the node", ca_options(cert, key))
    };
    Some(finding(
        "certificate_renewal",
        format!("the CA's key {} is missing", key.display()),
        "without it, this coordinator can neither add nodes nor renew certificates, its own included",
        fix,
    ))
}

/// The finding if a coordinator's own CA was not reissued in time.
fn check_late_own_ca(key: &Path, now: UnixTime) -> Option<Finding> {
    let end = issuer_not_after(key)?;
    // A short-lived CA is always in its last month. It is late once a tenth of the time for its renewal has passed.
    let renewal_period = time_left(end, issuer_renewal_time(key)?);
    if time_left(end, now) >= OWN_CA_LEFT_MIN.min(renewal_period * 9 / 10) {
        return None;
    }
    Some(finding(
        "certificate_renewal",
        format!("its own CA was not reissued in time, and expires on {}", rfc3339(end)),
        "the certificates that this CA issued expire with it, and it cannot issue any more",
        "make sure that this node reaches the coordinator with the root's key; its log says why the last attempt failed. Once \
         the CA has expired, this coordinator has to join again"
            .to_owned(),
    ))
}

/// The options with which `p2pctl ca` finds these files.
fn ca_options(cert: &Path, key: &Path) -> String {
    let usual_names = key.ends_with("ca_key.pem") && cert == key.with_file_name("ca_cert.pem");
    if usual_names && let Some(directory) = key.parent() {
        return format!("--ca-dir {}", shell_argument(directory));
    }
    format!("--ca-cert-file {} --ca-key-file {}", shell_argument(cert), shell_argument(key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_identity::{Ca, Validity};
    use std::fs::Permissions;

    fn checks(findings: &[Finding]) -> Vec<(&str, &str)> {
        findings.iter().map(|finding| (finding.check.as_str(), finding.what.as_str())).collect()
    }

    fn write(path: &Path, mode: u32) {
        fs::write(path, "x").expect("written");
        fs::set_permissions(path, Permissions::from_mode(mode)).expect("ours");
    }

    #[test]
    fn files_that_others_may_read_or_change_are_found() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("file");
        for (mode, read, changed) in
            [(0o600, false, false), (0o640, true, false), (0o644, true, false), (0o666, true, true)]
        {
            write(&path, mode);
            assert_eq!(
                (check_exposed_secret(&path).is_some(), check_writable_configuration(&path).is_some()),
                (read, changed),
                "{mode:o}"
            );
        }
        let finding = check_exposed_secret(&path).expect("open to all");
        assert!(finding.what.ends_with("(mode 0666)") && finding.fix.contains("`chmod 600 /"), "{finding:?}");
        assert!(check_exposed_secret(&directory.path().join("none")).is_none());
    }

    #[test]
    fn state_that_cannot_be_written_or_was_damaged_is_found() {
        let directory = tempfile::tempdir().expect("a directory");
        let state = directory.path().join("state");
        fs::create_dir(&state).expect("made");
        fs::set_permissions(&state, Permissions::from_mode(0o700)).expect("ours");
        assert_eq!(checks(&state_directory(&state)), []);
        assert_eq!(fs::read_dir(&state).expect("there").count(), 0, "the probe is gone");

        write(&state.join("gossip_state.json.corrupt-5"), 0o600);
        fs::set_permissions(&state, Permissions::from_mode(0o755)).expect("ours");
        let findings = state_directory(&state);
        assert_eq!(
            findings.iter().map(|finding| finding.check.as_str()).collect::<Vec<_>>(),
            ["file_permissions", "state_directory"]
        );
        assert!(findings[1].what.ends_with("gossip_state.json.corrupt-5"), "{}", findings[1].what);
        let gone = state_directory(&directory.path().join("none"));
        assert!(gone.len() == 1 && gone[0].what.starts_with("nothing can be written"), "{gone:?}");
    }

    #[test]
    fn a_coordinators_own_ca_is_found_in_its_last_month() {
        let directory = tempfile::tempdir().expect("a directory");
        let (key, now) = (directory.path().join("ca_key.pem"), UnixTime::now());
        assert!(check_late_own_ca(&key, now).is_none(), "the holder of the root's key has none");
        let long = [(100, 0, false), (100, 69, false), (100, 71, true), (100, 101, true)];
        for (life, day, is_reported) in long.into_iter().chain([(9, 0, false), (9, 6, false), (9, 7, true)]) {
            let validity = Validity::days(now, life).expect("valid");
            let ca = Ca::generate(&"shop".parse().expect("a cluster id"), validity).expect("a CA");
            fs::write(issuer_cert_path(&key), ca.cert_pem()).expect("written");
            let then = UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs() + day * 86_400));
            assert_eq!(check_late_own_ca(&key, then).is_some(), is_reported, "after {day} days");
        }
    }

    #[test]
    fn a_ca_without_a_backup_is_found_with_the_options_that_name_its_files() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = |name: &str| directory.path().join(name);
        let fix = |cert: &str, key: &str| {
            write(&file(key), 0o600);
            check_ca_backup(&file(cert), &file(key)).expect("never backed up").fix
        };
        let at = directory.path().display();
        let usual = format!("`p2pctl ca backup --ca-dir {at} --out ca.backup`");
        assert!(fix("ca_cert.pem", "ca_key.pem").contains(&usual));
        for (cert, key) in [("ca_cert.pem", "root_key.pem"), ("roots.pem", "ca_key.pem")] {
            let named = format!("backup --ca-cert-file {at}/{cert} --ca-key-file {at}/{key} --out");
            assert!(fix(cert, key).contains(&named), "{}", fix(cert, key));
        }
    }

    #[test]
    fn a_missing_ca_key_is_found_if_the_coordinator_had_one() {
        let directory = tempfile::tempdir().expect("a directory");
        let key = directory.path().join("ca_key.pem");
        let fix = || check_lost_ca_key(&directory.path().join("ca_cert.pem"), &key).map(|found| found.fix);
        assert_eq!(fix(), None);
        write(&directory.path().join("ca_backup.json"), 0o644);
        assert!(fix().expect("a root").contains("`p2pctl ca restore ca.backup --ca-dir /"));
        write(&issuer_cert_path(&key), 0o644);
        assert!(fix().expect("its own CA").contains("join again"));
        write(&key, 0o600);
        assert_eq!(fix(), None);
    }

    #[test]
    fn the_free_space_of_a_disk_is_known() {
        assert!(free_bytes(Path::new("/")).is_some());
    }
}
