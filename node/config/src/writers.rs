//! Who can write a file: by its own owner and mode, and by those of each folder in which it could be replaced.
//!
//! Rules of `token_exchange` grant access tokens, and the folder of drop-ins (`node.d/`) may be open to those who deploy
//! applications. So a drop-in's rules apply only if nobody but root and the node's user can change that file.

use nix::unistd::geteuid;
use std::{
    fs::{self, File, Metadata},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

/// The write bits of the group and of others. With an ACL, the group's bit is set if any entry may write.
const SHARED_WRITE: u32 = 0o022;
/// As many symbolic links as Linux follows.
const LINKS_MAX: usize = 40;
const ROOT: u32 = 0;

/// A file and its folders, as they were when the file was read.
#[derive(Default)]
pub(super) struct Writers {
    inodes: Vec<Inode>,
}

/// A file or folder, with its owner and mode.
struct Inode {
    path: PathBuf,
    metadata: Metadata,
}

impl Writers {
    /// The writers of `file`, which was opened at `path`. If `path` is a symbolic link, the folders of all links on the way are
    /// included, and the folder of the target.
    pub(super) fn of(file: &File, path: &Path) -> io::Result<Self> {
        let mut inodes = Vec::new();
        let mut path = path.to_owned();
        for _ in 0..=LINKS_MAX {
            let folder = path.parent().unwrap_or(&path).to_owned();
            inodes.push(Inode { path: folder.clone(), metadata: fs::metadata(&folder)? });
            if !path.is_symlink() {
                // The metadata comes from the open file, because `path` may lead to another file by now.
                inodes.push(Inode { path, metadata: file.metadata()? });
                return Ok(Self { inodes });
            }
            path = folder.join(fs::read_link(&path)?);
        }
        Err(nix::errno::Errno::ELOOP.into())
    }

    /// What lets somebody other than the `trusted` users write the file, and the commands that end this. `None` if nothing does.
    pub(super) fn untrusted_writer_message(&self, trusted: &[u32]) -> Option<String> {
        let mut causes = Vec::new();
        let mut commands = Vec::new();
        for Inode { path, metadata } in &self.inodes {
            let displayed = path.display();
            let argument = p2p_types::advice::quoted(&path.to_string_lossy());
            if !trusted.contains(&metadata.uid()) {
                causes.push(format!("user {} owns {displayed}", metadata.uid()));
                commands.push(format!("chown root {argument}"));
            }
            if metadata.mode() & SHARED_WRITE != 0 {
                causes.push(format!("{displayed} has the mode {:04o}", metadata.mode() & 0o7777));
                commands.push(format!("chmod go-w {argument}"));
            }
        }
        if causes.is_empty() {
            return None;
        }
        Some(format!("{}; check the rules, then run `{}`", causes.join(", "), commands.join(" && ")))
    }
}

/// Root and the node's user. This process may only check the configuration of another user's node, so the owner of the
/// `state_directory` is trusted, too. That user can read the keys that sign tokens anyway.
pub(super) fn trusted_users(state_directory: Option<&Path>) -> Vec<u32> {
    let mut users = vec![ROOT, geteuid().as_raw()];
    if let Some(directory) = state_directory
        && let Ok(metadata) = fs::metadata(directory)
    {
        users.push(metadata.uid());
    }
    users
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs::Permissions, os::unix::fs::PermissionsExt as _};

    #[test]
    fn an_owner_who_is_not_trusted_exposes_even_a_read_only_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("ci.yaml");
        fs::write(&path, "").unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o444)).unwrap();
        fs::set_permissions(folder.path(), Permissions::from_mode(0o755)).unwrap();
        let writers = Writers::of(&File::open(&path).unwrap(), &path).unwrap();
        let owner = geteuid().as_raw();
        assert_eq!(writers.untrusted_writer_message(&[owner]), None);
        let message = writers.untrusted_writer_message(&[owner + 1]).unwrap();
        assert!(message.contains(&format!("user {owner} owns {};", path.display())), "{message}");
        assert!(message.contains(&format!("`chown root {} && ", folder.path().display())), "{message}");
    }
}
