//! Controls the node through its systemd unit or, without systemd, its process.

use super::{
    install_root::{CONFIG_FILE, InstallRoot, STATE_DIRECTORY},
    rights::USER,
};
use crate::{error::Failure, files, output::progress::with_progress};
use rustix::{
    io::Errno,
    process::{Pid, Signal},
};
use std::{
    fs::{self, File, Permissions, TryLockError},
    io::{self, Read as _},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::Path,
    process::{Output, Stdio},
    time::Duration,
};
use tokio::{process::Command, time::Instant};

/// The name of the unit.
pub(super) const UNIT: &str = "p2p-node.service";
/// The packaged unit, for hosts on which only the binaries were installed.
const UNIT_TEXT: &str =
    include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/systemd/p2p-node.service"));
/// The packaged units of `p2p-host`, which the node's unit starts.
const HELPER_UNITS: [(&str, &str); 2] = [
    (
        "p2p-host.socket",
        include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/systemd/p2p-host.socket")),
    ),
    (
        "p2p-host@.service",
        include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/systemd/p2p-host@.service")),
    ),
];
/// The directory in which p2pctl installs missing units.
const LOCAL_UNIT_DIRECTORY: &str = "/etc/systemd/system";
/// The package's logrotate rules for the node's logs, and where logrotate looks for them.
const LOGROTATE_TEXT: &str =
    include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/package/logrotate"));
const LOGROTATE_FILE: &str = "/etc/logrotate.d/p2p-node";
/// The search path for units (`systemd.unit(5)`).
pub(super) const UNIT_DIRECTORIES: [&str; 5] = [
    LOCAL_UNIT_DIRECTORY,
    "/run/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];
/// The time limit of systemctl, above the unit's `TimeoutStartSec` and `TimeoutStopSec`.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(200);
/// The exit code of `systemctl stop` for an unknown unit.
const NO_SUCH_UNIT: i32 = 5;
/// The number of journal lines that are printed if the node does not start.
const JOURNAL_LINES: &str = "10";
/// The time limit for a process to leave: more than the 27 s that a stop can take by default.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);
const LEAVE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The service manager that starts the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServiceManager {
    /// systemd, which is running.
    Systemd,
    /// systemd, once this file system is booted: an image or a container.
    SystemdLater,
    /// The host has no supported service manager.
    Unsupported,
}

impl ServiceManager {
    /// Detects the service manager of `install_root`.
    pub(super) fn of(install_root: &InstallRoot) -> Self {
        let programs = ["/usr/lib/systemd/systemd", "/lib/systemd/systemd"];
        // The check of sd_booted(3).
        if install_root.is_this_host() && Path::new("/run/systemd/system").is_dir() {
            Self::Systemd
        } else if programs.iter().any(|program| install_root.at(program).symlink_metadata().is_ok()) {
            Self::SystemdLater
        } else {
            Self::Unsupported
        }
    }
}

/// Installs the units and the logrotate rules if the host lacks the node's unit. Returns whether it installed them, or with
/// `dry_run` would have.
pub(super) fn install_unit(install_root: &InstallRoot, dry_run: bool) -> Result<bool, Failure> {
    let has_unit =
        |name: &str| UNIT_DIRECTORIES.iter().any(|directory| install_root.at(directory).join(name).exists());
    if has_unit(UNIT) {
        return Ok(false);
    }
    if dry_run {
        return Ok(true);
    }
    // The node's unit comes last, so that a second run completes a first run that has failed.
    let rotation = install_root.at(LOGROTATE_FILE);
    if !rotation.exists() {
        create(&rotation, LOGROTATE_TEXT)?;
    }
    for (name, text) in HELPER_UNITS {
        if !has_unit(name) {
            create(&install_root.at(LOCAL_UNIT_DIRECTORY).join(name), text)?;
        }
    }
    create(&install_root.at(LOCAL_UNIT_DIRECTORY).join(UNIT), UNIT_TEXT)?;
    Ok(true)
}

/// Writes a new file, and its directory if that is missing. Whatever the umask, every user can read both, because
/// systemd-networkd does not run as root.
pub(super) fn create(path: &Path, text: &str) -> Result<(), Failure> {
    let failed = |error: io::Error| Failure::other(format!("cannot write {}: {error}", path.display()));
    if let Some(directory) = path.parent() {
        create_directory(directory).map_err(failed)?;
    }
    files::create(path, text).map_err(failed)?;
    fs::set_permissions(path, Permissions::from_mode(0o644)).map_err(failed)
}

/// Creates a directory and its missing parents. Existing directories keep their modes.
fn create_directory(directory: &Path) -> io::Result<()> {
    if directory.exists() {
        return Ok(());
    }
    if let Some(parent) = directory.parent() {
        create_directory(parent)?;
    }
    fs::create_dir(directory)?;
    fs::set_permissions(directory, Permissions::from_mode(0o755))
}

/// Whether `unit` is started at boot.
pub(super) async fn is_enabled(install_root: &InstallRoot, unit: &str) -> Result<bool, Failure> {
    Ok(systemctl(install_root, &["is-enabled", "--quiet", unit]).await?.status.success())
}

/// Whether the unit is running.
pub(super) async fn is_active(install_root: &InstallRoot) -> Result<bool, Failure> {
    Ok(systemctl(install_root, &["is-active", "--quiet", UNIT]).await?.status.success())
}

/// Whether the unit is running or about to run. systemd restarts a failed unit after a while.
pub(super) async fn is_up(install_root: &InstallRoot) -> Result<bool, Failure> {
    let state = systemctl(install_root, &["is-active", UNIT]).await?.stdout;
    Ok(matches!(state.trim_ascii(), b"active" | b"activating" | b"reloading"))
}

/// Enables `unit`, so that it is started at boot.
pub(super) async fn enable(install_root: &InstallRoot, unit: &str) -> Result<(), Failure> {
    require_success(systemctl(install_root, &["enable", "--quiet", unit]).await?, unit, "enabled")
}

/// Disables `unit`, so that it is no longer started at boot.
pub(super) async fn disable(install_root: &InstallRoot, unit: &str) -> Result<(), Failure> {
    require_success(systemctl(install_root, &["disable", "--quiet", unit]).await?, unit, "disabled")
}

/// Makes systemd read the files of all units again, after a change of `unit`.
pub(super) async fn reload_units(install_root: &InstallRoot, unit: &str) -> Result<(), Failure> {
    require_success(systemctl(install_root, &["daemon-reload"]).await?, unit, "read by systemd")
}

/// Starts `unit`, also if it is active already.
pub(super) async fn restart(install_root: &InstallRoot, unit: &str) -> Result<(), Failure> {
    require_success(systemctl(install_root, &["restart", unit]).await?, unit, "started")
}

/// Makes `unit` inactive, whether it is active or has failed. Both commands fail harmlessly for an unknown unit.
pub(super) async fn reset(install_root: &InstallRoot, unit: &str) -> Result<(), Failure> {
    systemctl(install_root, &["stop", unit]).await?;
    systemctl(install_root, &["reset-failed", unit]).await?;
    Ok(())
}

/// Starts the unit, and returns when the node is serving.
pub(super) async fn start(install_root: &InstallRoot) -> Result<(), Failure> {
    reload_units(install_root, UNIT).await?;
    // After several failed starts, systemd refuses more until they are reset. This fails harmlessly if there were none.
    systemctl(install_root, &["reset-failed", UNIT]).await?;
    let started = with_progress("starting the node", systemctl(install_root, &["start", UNIT])).await?;
    if started.status.success() {
        return Ok(());
    }
    let journal = ["--unit", UNIT, "--lines", JOURNAL_LINES, "--output", "cat", "--no-pager"];
    let lines = run("journalctl", &journal).await.map(|output| output.stdout).unwrap_or_default();
    // Otherwise, systemd would keep restarting the unit.
    systemctl(install_root, &["stop", UNIT]).await?;
    let lines = String::from_utf8_lossy(&lines);
    let lines: String = lines.trim().lines().map(|line| format!("\n  | {line}")).collect();
    let mut failure = Failure::other(format!("{UNIT} does not start; see `journalctl -u p2p-node`"));
    failure.message.push_str(&lines);
    Err(failure)
}

/// Stops the unit, which leaves the cluster first. systemd does not restart it.
pub(super) async fn stop(install_root: &InstallRoot) -> Result<(), Failure> {
    let output = with_progress("leaving the cluster", systemctl(install_root, &["stop", UNIT])).await?;
    if output.status.code() == Some(NO_SUCH_UNIT) {
        return Ok(());
    }
    require_success(output, UNIT, "stopped")
}

/// Fails unless systemctl has succeeded. `action` completes "the unit could not be".
fn require_success(output: Output, unit: &str, action: &str) -> Result<(), Failure> {
    if output.status.success() {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
    Err(Failure::other(format!("{unit} could not be {action}: {reason}")))
}

async fn systemctl(install_root: &InstallRoot, arguments: &[&str]) -> Result<Output, Failure> {
    let root = install_root.root().map(|root| format!("--root={}", root.display()));
    let arguments: Vec<&str> = root.as_deref().into_iter().chain(arguments.iter().copied()).collect();
    run("systemctl", &arguments).await
}

async fn run(program: &str, arguments: &[&str]) -> Result<Output, Failure> {
    let mut command = Command::new(program);
    let running = command.args(arguments).stdin(Stdio::null()).kill_on_drop(true).output();
    match tokio::time::timeout(SYSTEMCTL_TIMEOUT, running).await {
        Ok(Ok(output)) => Ok(output),
        Ok(Err(error)) => Err(Failure::other(format!("cannot run {program}: {error}"))),
        Err(_elapsed) => {
            let line = arguments.join(" ");
            let seconds = SYSTEMCTL_TIMEOUT.as_secs();
            Err(Failure::timed_out(format!("`{program} {line}` did not finish within {seconds} s")))
        }
    }
}

/// The command that starts the node like the unit does, for other service managers.
pub(super) fn command() -> String {
    format!(
        "install -d -o {USER} -g {USER} -m 0750 /run/p2p && runuser -u {USER} -- p2p-node --config {CONFIG_FILE} --set state_directory={STATE_DIRECTORY}"
    )
}

/// The running node, found by the lock of its state directory.
pub(super) struct NodeProcess {
    lock: File,
    pid: Pid,
}

impl NodeProcess {
    /// Finds the running node, if there is one. A running node holds the lock, and has written its process id into the file.
    pub(super) fn find(install_root: &InstallRoot) -> Result<Option<Self>, Failure> {
        let path = install_root.at(STATE_DIRECTORY).join("lock");
        let failed = |error: io::Error| Failure::other(format!("cannot read {}: {error}", path.display()));
        let mut lock = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(failed)?,
        };
        match lock.try_lock() {
            Ok(()) => return Ok(None),
            Err(TryLockError::WouldBlock) => {}
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
        let mut text = String::new();
        lock.read_to_string(&mut text).map_err(failed)?;
        let pid = text.trim().parse().ok().and_then(Pid::from_raw);
        let pid = pid.ok_or_else(|| failed(io::Error::other("it contains no process id")))?;
        Ok(Some(Self { lock, pid }))
    }

    /// The process id.
    pub(super) fn id(&self) -> i32 {
        self.pid.as_raw_nonzero().get()
    }

    /// Asks the node to leave the cluster, and waits until it has exited.
    pub(super) async fn leave(self) -> Result<(), Failure> {
        let id = self.id();
        let failed = |error: Errno| Failure::other(format!("cannot stop the node, process {id}: {error}"));
        let signal = self.signaller().map_err(failed)?;
        if !self.is_lock_open_in(id) {
            let message =
                format!("the node's state is in use, but not by process {id}, which the lock names");
            return Err(Failure::other(message).hint("Is it running in a container? Stop it there"));
        }
        signal(Signal::TERM).map_err(failed)?;
        with_progress("leaving the cluster", self.wait_for_lock_release()).await
    }

    /// A function that signals this very process, even if its id is reused later.
    #[cfg(target_os = "linux")]
    fn signaller(&self) -> Result<impl FnOnce(Signal) -> Result<(), Errno>, Errno> {
        use rustix::process::{PidfdFlags, pidfd_open, pidfd_send_signal};

        let process = pidfd_open(self.pid, PidfdFlags::empty())?;
        Ok(|signal| pidfd_send_signal(process, signal))
    }

    /// Other systems have no descriptor for a process.
    #[cfg(not(target_os = "linux"))]
    fn signaller(&self) -> Result<fn(Signal) -> Result<(), Errno>, Errno> {
        Err(Errno::NOTSUP)
    }

    /// Whether the process has the lock file open: in another container, a different process may have the same id.
    fn is_lock_open_in(&self, id: i32) -> bool {
        let Ok(lock) = self.lock.metadata() else { return false };
        let Ok(descriptors) = fs::read_dir(format!("/proc/{id}/fd")) else { return false };
        for descriptor in descriptors.flatten() {
            if let Ok(file) = fs::metadata(descriptor.path())
                && file.dev() == lock.dev()
                && file.ino() == lock.ino()
            {
                return true;
            }
        }
        false
    }

    /// Waits until the node has exited, which releases its lock.
    async fn wait_for_lock_release(&self) -> Result<(), Failure> {
        let deadline = Instant::now() + LEAVE_TIMEOUT;
        while self.lock.try_lock().is_err() {
            if Instant::now() >= deadline {
                let id = self.id();
                let seconds = LEAVE_TIMEOUT.as_secs();
                return Err(Failure::timed_out(format!(
                    "the node, process {id}, has not exited within {seconds} s"
                ))
                .hint(&format!("Another `kill -TERM {id}` stops it at once")));
            }
            tokio::time::sleep(LEAVE_POLL_INTERVAL).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::host::HostOptions;

    fn below(root: &Path) -> InstallRoot {
        let options = HostOptions { dry_run: false, root: Some(root.to_owned()) };
        InstallRoot::of(&options, "init").expect("a directory")
    }

    #[test]
    fn a_host_without_the_unit_gets_that_of_the_package_and_no_other_is_touched() {
        let root = tempfile::tempdir().expect("a directory");
        let install_root = below(root.path());
        let written = root.path().join("etc/systemd/system").join(UNIT);
        assert!(
            install_unit(&install_root, true).expect("looked") && !written.exists(),
            "a dry run writes nothing"
        );
        assert!(install_unit(&install_root, false).expect("written"));
        assert_eq!(fs::read_to_string(&written).expect("there"), UNIT_TEXT);
        assert!(!install_unit(&install_root, false).expect("there already"));
        fs::remove_file(&written).expect("ours");
        fs::create_dir_all(root.path().join("lib/systemd/system")).expect("made");
        fs::write(root.path().join("lib/systemd/system").join(UNIT), "").expect("the package's");
        assert!(!install_unit(&install_root, false).expect("the package's"));
    }

    #[test]
    fn a_host_without_the_package_rotates_its_logs_unless_it_has_a_rule_of_its_own() {
        let root = tempfile::tempdir().expect("a directory");
        let install_root = below(root.path());
        install_unit(&install_root, false).expect("written");
        assert_eq!(fs::read_to_string(install_root.at(LOGROTATE_FILE)).expect("there"), LOGROTATE_TEXT);
        fs::write(install_root.at(LOGROTATE_FILE), "weekly").expect("written");
        fs::remove_file(install_root.at(LOCAL_UNIT_DIRECTORY).join(UNIT)).expect("ours");
        install_unit(&install_root, false).expect("written");
        assert_eq!(fs::read_to_string(install_root.at(LOGROTATE_FILE)).expect("there"), "weekly");
    }

    #[test]
    fn an_image_with_systemd_starts_its_node_when_it_boots() {
        let root = tempfile::tempdir().expect("a directory");
        assert_eq!(ServiceManager::of(&below(root.path())), ServiceManager::Unsupported);
        fs::create_dir_all(root.path().join("usr/lib/systemd")).expect("made");
        fs::write(root.path().join("usr/lib/systemd/systemd"), "").expect("written");
        assert_eq!(ServiceManager::of(&below(root.path())), ServiceManager::SystemdLater);
    }

    #[test]
    fn no_process_is_found_without_a_locked_state() {
        let root = tempfile::tempdir().expect("a directory");
        let install_root = below(root.path());
        assert!(NodeProcess::find(&install_root).expect("looked").is_none(), "no state at all");
        fs::create_dir_all(install_root.at(STATE_DIRECTORY)).expect("made");
        fs::write(install_root.at(STATE_DIRECTORY).join("lock"), "1\n").expect("written");
        assert!(
            NodeProcess::find(&install_root).expect("looked").is_none(),
            "what is left of one that has ended"
        );
    }

    /// A process that the lock names, but that has not opened it, must not be killed.
    #[tokio::test]
    async fn a_process_without_the_lock_is_not_signalled() {
        let root = tempfile::tempdir().expect("a directory");
        let install_root = below(root.path());
        fs::create_dir_all(install_root.at(STATE_DIRECTORY)).expect("made");
        let path = install_root.at(STATE_DIRECTORY).join("lock");
        let mut bystander = std::process::Command::new("sleep").arg("60").spawn().expect("started");
        fs::write(&path, format!("{}\n", bystander.id())).expect("written");
        let lock = File::open(&path).expect("there");
        lock.try_lock().expect("free");
        let process = NodeProcess::find(&install_root).expect("looked").expect("in use");
        let failure = process.leave().await.expect_err("not its own");
        assert!(failure.message.contains("Is it running in a container?"), "{}", failure.message);
        assert!(bystander.try_wait().expect("ours").is_none(), "it runs");
        bystander.kill().and_then(|()| bystander.wait()).expect("ended");
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_command_times_out() {
        let failure = run("sleep", &["600"]).await.expect_err("it hangs");
        assert_eq!(failure.message, "`sleep 600` did not finish within 200 s");
    }
}
