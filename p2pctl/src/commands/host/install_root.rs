//! The location of a node's files on a host: where the packaged unit expects them, or the same below `--root`.

use super::HostOptions;
pub(super) use crate::context::CERTIFICATES;
use crate::{error::Failure, output::quoted_path};
use p2p_config::Config;
use p2p_identity::IdentityFiles;
use p2p_node::app::preflight::{self, CheckContext, PreflightResult};
use std::path::{Path, PathBuf};

/// The configuration file.
pub(super) const CONFIG_FILE: &str = "/etc/p2p/node.yaml";
/// The working directory of the unit, where relative paths start.
pub(super) const CONFIG_DIRECTORY: &str = "/etc/p2p";
/// The state directory. The unit overrides the configuration's `state_directory` with it.
pub(super) const STATE_DIRECTORY: &str = "/var/lib/p2p-node";
/// Where systemd looks for programs (`systemd.exec(5)`, "Environment Variables in Spawned Processes").
const PROGRAM_DIRECTORIES: [&str; 6] =
    ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/// The file system of this host, or of another host below a directory.
#[derive(Clone, Debug)]
pub(super) struct InstallRoot {
    root: Option<PathBuf>,
}

impl InstallRoot {
    pub(super) const THIS_HOST: Self = Self { root: None };

    /// The root that the options select. Setting up this host requires the user root; with `--root`, owning the files is enough.
    pub(super) fn of(options: &HostOptions, verb: &str) -> Result<Self, Failure> {
        Self::for_user(options, verb, rustix::process::geteuid().is_root())
    }

    fn for_user(options: &HostOptions, verb: &str, is_root: bool) -> Result<Self, Failure> {
        match &options.root {
            None if is_root => Ok(Self { root: None }),
            None => Err(Failure::denied(format!("`p2pctl {verb}` changes this host, which requires root"))
                .hint_unchanged("Nothing was changed; run it with sudo")),
            Some(root) if root.is_dir() => Ok(Self { root: Some(root.clone()) }),
            Some(root) => Err(Failure::not_found(format!("--root: {} is not a directory", root.display()))),
        }
    }

    /// Whether this is the host that p2pctl runs on.
    pub(super) fn is_this_host(&self) -> bool {
        self.root.is_none()
    }

    /// The directory of `--root`, if one was given.
    pub(super) fn root(&self) -> Option<&Path> {
        self.root.as_deref()
    }

    /// The actual path of a file that is `path` on the host itself. A relative `path` starts at the unit's working directory.
    pub(super) fn at(&self, path: impl AsRef<Path>) -> PathBuf {
        let absolute = Path::new(CONFIG_DIRECTORY).join(path);
        match &self.root {
            None => absolute,
            Some(root) => root.join(absolute.strip_prefix("/").unwrap_or(&absolute)),
        }
    }

    /// The `--file` flag that makes `p2pctl config` change this root's configuration. Empty for this host, which is the default.
    pub(super) fn config_flag(&self) -> String {
        if self.is_this_host() {
            String::new()
        } else {
            format!(" --file {}", crate::output::quoted_path(&self.at(CONFIG_FILE)))
        }
    }

    /// The paths of the node's certificate files.
    pub(super) fn identity(&self, config: &Config) -> IdentityFiles {
        let IdentityFiles { cert, key, ca_cert, ca_key } = IdentityFiles::of(config);
        let [cert, key, ca_cert, ca_key] = [cert, key, ca_cert, ca_key].map(|path| self.at(path));
        IdentityFiles { cert, key, ca_cert, ca_key }
    }

    /// Whether `program` is installed where units find it.
    pub(super) fn has_program(&self, program: &str) -> bool {
        PROGRAM_DIRECTORIES.iter().any(|directory| self.at(directory).join(program).is_file())
    }

    /// Fails unless the daemon is installed where the unit finds it.
    pub(super) fn require_daemon(&self) -> Result<(), Failure> {
        if self.has_program("p2p-node") {
            return Ok(());
        }
        let beside_p2pctl = std::env::current_exe().ok().map(|exe| exe.with_file_name("p2p-node"));
        let beside_p2pctl = beside_p2pctl.filter(|path| path.is_file());
        let program = beside_p2pctl.map_or_else(|| "p2p-node".to_owned(), |path| quoted_path(&path));
        let target = self.at("/usr/local/bin");
        Err(Failure::not_found("p2p-node is not installed on this host").hint_unchanged(&format!(
            "Nothing was changed. Install the package, or `install -m 0755 {program} {}/`",
            quoted_path(&target)
        )))
    }
}

/// Runs the node's preflight checks on the configuration at `path`. The configuration of this host's node is checked with the
/// directories of its unit, and any other from the current directory.
pub(crate) fn preflight_of(
    path: &Path,
    mut config: Config,
    mut previous: Option<Config>,
) -> Result<PreflightResult, Failure> {
    let canonical = |path: &Path| path.canonicalize().ok();
    let is_of_this_host = canonical(path).is_some_and(|path| canonical(Path::new(CONFIG_FILE)) == Some(path));
    if !is_of_this_host {
        return Ok(preflight::check(&config, previous.as_ref(), CheckContext::Unknown));
    }
    for config in previous.iter_mut().chain([&mut config]) {
        config.state_directory = STATE_DIRECTORY.into();
    }
    let enter = |directory: &Path| {
        std::env::set_current_dir(directory)
            .map_err(|error| Failure::other(format!("cannot enter {}: {error}", directory.display())))
    };
    // Under sudo, the current directory may be one that this user cannot enter again, or use.
    let current = std::env::current_dir().ok().filter(|current| enter(current).is_ok());
    enter(Path::new(CONFIG_DIRECTORY))?;
    let mut verdict = preflight::check(&config, previous.as_ref(), CheckContext::Unit);
    let denied = super::diagnosis::denied_files(&config);
    verdict.prevents_start |= !denied.is_empty();
    // The `denied` files are those that root can open, but the node's user cannot. They are warnings for an edit, which is when
    // `previous` is given, and errors for a validation.
    if previous.is_some() {
        verdict.warnings.extend(denied);
    } else {
        verdict.errors.extend(denied);
    }
    if let Some(current) = &current {
        enter(current)?;
    }
    Ok(verdict)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    fn below(root: &Path) -> InstallRoot {
        InstallRoot { root: Some(root.to_owned()) }
    }

    #[test]
    fn a_host_below_a_directory_has_its_files_there() {
        let install_root = below(Path::new("/srv/image"));
        assert_eq!(install_root.at(CONFIG_FILE), Path::new("/srv/image/etc/p2p/node.yaml"));
        assert_eq!(
            install_root.at("certs/a.pem"),
            Path::new("/srv/image/etc/p2p/certs/a.pem"),
            "as the unit reads it"
        );
        assert_eq!(InstallRoot { root: None }.at(STATE_DIRECTORY), Path::new(STATE_DIRECTORY));
    }

    #[test]
    fn a_missing_daemon_is_reported_with_its_install_path() {
        let root = tempfile::tempdir().expect("a directory");
        let failure = below(root.path()).require_daemon().expect_err("nothing there");
        assert!(failure.message.contains("/usr/local/bin/`"), "{}", failure.message);
        std::fs::create_dir_all(root.path().join("usr/bin")).expect("made");
        std::fs::write(root.path().join("usr/bin/p2p-node"), "").expect("written");
        below(root.path()).require_daemon().expect("found");
    }

    #[test]
    fn only_root_changes_the_host_itself() {
        let options = |root: Option<&str>| HostOptions { dry_run: false, root: root.map(PathBuf::from) };
        let refused = InstallRoot::for_user(&options(None), "init", false).expect_err("not root");
        assert_eq!(
            refused.message,
            "`p2pctl init` changes this host, which requires root. Nothing was changed; run it with sudo"
        );
        assert!(InstallRoot::for_user(&options(None), "init", true).expect("root").is_this_host());
        assert!(
            !InstallRoot::for_user(&options(Some("/")), "init", false).expect("a directory").is_this_host()
        );
        InstallRoot::for_user(&options(Some("/no/such/place")), "init", true).expect_err("no directory");
    }

    /// The paths must match those in the packaged unit.
    #[test]
    fn the_unit_reads_what_is_written_here() {
        let unit = include_str!("../../../../deploy/systemd/p2p-node.service");
        assert!(unit.contains(&format!("--config {CONFIG_FILE} --set state_directory={STATE_DIRECTORY}\n")));
        assert!(unit.contains(&format!("WorkingDirectory={CONFIG_DIRECTORY}\n")));
        assert!(unit.contains(&format!("ReadWritePaths=-{CERTIFICATES}\n")));
    }

    /// Installing a release must not stop a node that it could not start again.
    #[test]
    fn the_package_looks_at_what_the_unit_looks_at_before_it_restarts_a_node() {
        let unit = include_str!("../../../../deploy/systemd/p2p-node.service");
        let postinst = include_str!("../../../../deploy/package/postinst");
        let check =
            format!("p2p-node --config {CONFIG_FILE} --set state_directory={STATE_DIRECTORY} --check\n");
        assert!(unit.contains(&format!("\nExecStart=p2p-node --config {CONFIG_FILE} ")));
        assert!(!unit.contains("\nExecStartPre="), "its failure would be restarted for ever");
        assert!(postinst.contains(&format!(" {check}")));
    }

    /// The verbs that the package's script passes to systemd on a host with a running node, if `--check` of the new release
    /// exits with `code`. The script gets `argument`, and finds the `programs`.
    fn systemd_calls_of(programs: &str, argument: &str, code: u8) -> String {
        let host = tempfile::tempdir().expect("a directory");
        // Stubs for systemd's commands. The shell writes them, because a file that another thread has open for writing cannot be
        // run.
        let commands = format!(
            "for name in {programs} systemd-sysusers systemd-tmpfiles; do echo \"echo $name \\$1\" >$name; done\n\
             echo 'exit {code}' >systemd-run\n\
             chmod +x *system*\n\
             PATH=$PWD\n"
        );
        let postinst =
            include_str!("../../../../deploy/package/postinst").replace("/run/systemd/system", "/");
        let script = commands + &postinst;
        let output = Command::new("sh")
            .args(["-c", &script, "postinst", argument])
            .current_dir(host.path())
            .output()
            .expect("sh runs");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).expect("text")
    }

    fn systemd_calls_of_an_upgrade(code: u8) -> String {
        systemd_calls_of("systemctl deb-systemd-invoke", "configure", code)
    }

    #[test]
    fn the_rpm_restarts_a_node_without_the_tools_of_debian() {
        assert!(systemd_calls_of("systemctl", "2", 0).contains("systemctl try-restart"));
        assert!(!systemd_calls_of("systemctl", "2", 78).contains("restart"));
    }

    #[test]
    fn only_a_configuration_that_is_refused_keeps_the_old_release() {
        assert!(!systemd_calls_of_an_upgrade(78).contains("restart"));
        assert!(systemd_calls_of_an_upgrade(0).contains("try-restart"));
        assert!(systemd_calls_of_an_upgrade(1).contains("try-restart"), "systemd-run fails so without D-Bus");
    }
}
