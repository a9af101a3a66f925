//! The user that the node runs as, and the owners and modes of its files, as in the package.

use super::install_root::{InstallRoot, STATE_DIRECTORY};
use crate::error::Failure;
use rustix::fs::OFlags;
use std::{
    fs::{self, DirBuilder, File, OpenOptions, Permissions},
    io::{self, Read as _},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown},
    path::Path,
    process::{Command, Stdio},
};

/// The user in the systemd unit.
pub(super) const USER: &str = "p2p";
/// The package's definition of that user.
const SYSUSERS: &str =
    include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/systemd/p2p-node.sysusers.conf"));
/// The most bytes read of `/etc/passwd`.
const MAX_PASSWD_LEN: u64 = 16 * 1024 * 1024;

/// The user and the group that own a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct OwnerIds {
    user: u32,
    group: u32,
}

impl OwnerIds {
    fn of(metadata: &fs::Metadata) -> Self {
        Self { user: metadata.uid(), group: metadata.gid() }
    }
}

/// The owner of the node's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Owners {
    /// The user and group of the node; `None` if owners are not changed.
    node: Option<OwnerIds>,
}

/// The expected owner and mode of a file or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Rights {
    /// The user and group; `None` leaves them as they are.
    owner: Option<OwnerIds>,
    /// The permission bits; `None` leaves them as they are.
    mode: Option<u32>,
}

impl Owners {
    /// Leaves all owners unchanged.
    pub(super) const NONE: Self = Self { node: None };

    /// Looks up the node's user; `None` if it does not exist. Without root, no owners are changed, so no user is needed.
    pub(super) fn find(install_root: &InstallRoot) -> Result<Option<Self>, Failure> {
        if !rustix::process::geteuid().is_root() {
            return Ok(Some(Self { node: None }));
        }
        let path = install_root.at("/etc/passwd");
        let mut text = String::new();
        let read = File::open(&path).and_then(|file| file.take(MAX_PASSWD_LEN).read_to_string(&mut text));
        read.map_err(|error| {
            Failure::other(format!("cannot read the host's users: {}: {error}", path.display()))
        })?;
        Ok(user_of(&text).map(|node| Self { node: Some(node) }))
    }

    /// Creates the node's user as the package does, with `systemd-sysusers`, or else with `useradd`.
    pub(super) fn create(install_root: &InstallRoot) -> Result<Self, Failure> {
        let line = SYSUSERS.lines().find(|line| line.starts_with("u ")).expect("the file makes a user");
        let mut sysusers = Command::new("systemd-sysusers");
        sysusers.args(install_root.root().map(|root| format!("--root={}", root.display())));
        let mut useradd = Command::new("useradd");
        useradd.args(install_root.root().map(|root| format!("--prefix={}", root.display())));
        useradd.args(["--system", "--user-group", "--home-dir", STATE_DIRECTORY]);
        let mut last_error = String::new();
        for command in
            [sysusers.args(["--inline", line]), useradd.args(["--shell", "/usr/sbin/nologin", USER])]
        {
            match command.stdin(Stdio::null()).output() {
                Ok(output) if output.status.success() => break,
                Ok(output) => last_error = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; "),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => last_error = error.to_string(),
            }
        }
        let reason = if last_error.is_empty() { String::new() } else { format!(" ({last_error})") };
        Self::find(install_root)?.ok_or_else(|| {
            Failure::other(format!("cannot create the user {USER}, which the node runs as{reason}")).hint(
                &format!("Create it by hand, as a system user with its own group: `useradd --system {USER}`"),
            )
        })
    }

    /// The rights of files that only the node accesses.
    pub(super) fn owned_by_node(self, mode: Option<u32>) -> Rights {
        Rights { owner: self.node, mode }
    }

    /// The rights of files that root writes and the node reads.
    pub(super) fn readable_by_node(self, mode: u32) -> Rights {
        const ROOT: u32 = 0;
        Rights { owner: self.node.map(|node| OwnerIds { user: ROOT, group: node.group }), mode: Some(mode) }
    }
}

impl Rights {
    /// Whether the file or directory exists with these rights.
    pub(super) fn are_set_on(self, path: &Path) -> bool {
        let Ok(metadata) = fs::symlink_metadata(path) else { return false };
        let has_owner = self.owner.is_none_or(|owner| owner == OwnerIds::of(&metadata));
        has_owner && self.mode.is_none_or(|mode| mode == metadata.mode() & 0o7777)
    }

    /// Creates the directory if it is missing, and gives it these rights.
    pub(super) fn create_directory(self, path: &Path) -> Result<(), Failure> {
        let created = DirBuilder::new().recursive(true).mode(0o755).create(path);
        created.and_then(|()| self.apply(path)).map_err(|error| cannot_apply(path, &error))
    }

    /// Gives the file these rights.
    pub(super) fn apply_to_file(self, path: &Path) -> Result<(), Failure> {
        self.apply(path).map_err(|error| cannot_apply(path, &error))
    }

    /// Sets the owner and mode. Refuses links: the node could have created a link in its directories, to take over a file of
    /// another user.
    fn apply(self, path: &Path) -> io::Result<()> {
        // Without NONBLOCK, opening a FIFO would hang.
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let flags = i32::try_from(flags.bits()).map_err(io::Error::other)?;
        let file = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
        let metadata = file.metadata()?;
        if !metadata.is_dir() && (!metadata.is_file() || metadata.nlink() > 1) {
            return Err(io::Error::other("it is a link, or not a regular file"));
        }
        if let Some(owner) = self.owner
            && owner != OwnerIds::of(&metadata)
        {
            fchown(&file, Some(owner.user), Some(owner.group))?;
        }
        match self.mode {
            Some(mode) => file.set_permissions(Permissions::from_mode(mode)),
            None => Ok(()),
        }
    }
}

fn cannot_apply(path: &Path, error: &io::Error) -> Failure {
    Failure::other(format!("cannot set the owner and mode of {}: {error}", path.display()))
}

/// Finds the user and group of the node in the content of `/etc/passwd` (passwd(5)).
fn user_of(passwd: &str) -> Option<OwnerIds> {
    let line = passwd.lines().find(|line| line.split(':').next() == Some(USER))?;
    // A line is `name:password:uid:gid:...`.
    let mut fields = line.split(':').skip(2);
    let user = fields.next()?.parse().ok()?;
    let group = fields.next()?.parse().ok()?;
    Some(OwnerIds { user, group })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn the_node_s_user_is_read_from_the_host_s_list() {
        let passwd =
            "root:x:0:0::/root:/bin/sh\np2pool:x:7:7::/:\np2p:x:998:997:P2P Core node:/var/lib/p2p-node:/x\n";
        assert_eq!(user_of(passwd), Some(OwnerIds { user: 998, group: 997 }));
        assert_eq!(user_of("root:x:0:0::/root:/bin/sh\n"), None);
    }

    #[test]
    fn rights_are_given_to_files_and_never_through_a_link() {
        let directory = tempfile::tempdir().expect("a directory");
        let (file, link, other) =
            (directory.path().join("a"), directory.path().join("link"), directory.path().join("other"));
        fs::write(&file, "x").expect("written");
        let rights = Rights { owner: None, mode: Some(0o640) };
        assert!(!rights.are_set_on(&file));
        rights.apply_to_file(&file).expect("ours");
        assert!(rights.are_set_on(&file));
        symlink(&file, &link).expect("made");
        rights.apply_to_file(&link).expect_err("a link");
        fs::hard_link(&file, &other).expect("made");
        let failure = rights.apply_to_file(&other).expect_err("a second name of a file");
        assert!(failure.message.contains("it is a link, or not a regular file"), "{}", failure.message);
    }

    /// The rights must match those that the package sets.
    #[test]
    fn directories_have_the_rights_that_the_package_gives_them() {
        let conf = include_str!("../../../../deploy/systemd/p2p-node.tmpfiles.conf");
        assert!(conf.contains("\nd /etc/p2p 0750 root p2p -\n"), "{conf}");
        assert!(conf.contains("\nd /etc/p2p/certs 0710 p2p p2p -\n"), "{conf}");
        let node = OwnerIds { user: 998, group: 997 };
        let owners = Owners { node: Some(node) };
        assert_eq!(
            owners.readable_by_node(0o750),
            Rights { owner: Some(OwnerIds { user: 0, group: 997 }), mode: Some(0o750) }
        );
        assert_eq!(owners.owned_by_node(Some(0o700)), Rights { owner: Some(node), mode: Some(0o700) });
    }
}
