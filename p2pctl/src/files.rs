//! Bounded reads, and atomic writes: a temporary file in the same directory is synced, and then gets the target's name.

use p2p_identity::pem::MAX_FILE_LEN;
use p2p_types::{text, unix::since_epoch};
use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, getxattr, setxattr};
use std::{
    fs::{self, File, Metadata, OpenOptions, Permissions, TryLockError},
    io::{self, Read as _, Write as _},
    os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown},
    path::Path,
    thread,
    time::{Duration, Instant, SystemTime},
};

/// Longest wait for the lock of another p2pctl.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(10);
const SELINUX_LABEL: &str = "security.selinux";
const ACL: &str = "system.posix_acl_access";
/// Linux's limit for an extended attribute.
const ACL_MAX: usize = 64 * 1024;

/// Reads a certificate, a key or the contexts as UTF-8, up to the size that nodes accept.
pub(crate) fn read_pem(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_LEN + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_LEN {
        let message = format!("it is larger than {} MiB", MAX_FILE_LEN >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(text::decode(&bytes))
}

/// Keeps other p2pctl processes from changing files beside the target until it is dropped. It locks the directory, because
/// replacing a file changes its inode.
#[derive(Debug)]
#[must_use]
pub(crate) struct Locked {
    _directory: File,
}

/// Locks the directory of `target`, waiting for other holders. On file systems without locks this succeeds without a lock.
pub(crate) fn lock(target: &Path) -> io::Result<Locked> {
    let directory = File::open(directory(target))?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    while let Err(TryLockError::WouldBlock) = directory.try_lock() {
        if Instant::now() >= deadline {
            let seconds = LOCK_TIMEOUT.as_secs();
            let message = format!("another p2pctl has been changing files there for {seconds} s");
            return Err(io::Error::new(io::ErrorKind::TimedOut, message));
        }
        thread::sleep(LOCK_RETRY_DELAY);
    }
    Ok(Locked { _directory: directory })
}

/// Replaces or creates `target`, with the mode and owner of `template`, or else 0600 and the current user.
pub(crate) fn replace(target: &Path, text: &str, template: Option<&Metadata>) -> io::Result<()> {
    // The rename would replace even /dev/null.
    if fs::metadata(target).is_ok_and(|existing| !existing.is_file()) {
        return Err(io::Error::other("it is not a regular file"));
    }
    write(target, text.as_bytes(), 0o600, template, |temporary| fs::rename(temporary, target)).map_err(|error| {
        let message = "it is bind-mounted, so it cannot be replaced; mount its directory instead, or change it with an editor";
        if error.kind() == io::ErrorKind::ResourceBusy { io::Error::new(error.kind(), message) } else { error }
    })
}

/// Replaces the content of a file, and keeps who may use it. That is atomic unless this user may write only the file itself, or
/// cannot give a new file the same owner.
pub(crate) fn rewrite(target: &Path, text: &str, metadata: &Metadata) -> io::Result<()> {
    match replace(target, text, Some(metadata)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => overwrite(target, text.as_bytes()),
        replaced => replaced,
    }
}

/// Replaces the content of a file of the system, and keeps its owner, mode, ACL and SELinux label. That is atomic unless the file
/// is a mount point, as `/etc/hosts` is in a container. Fails if the file's content is no longer `before`, or if another program
/// has it open for writing.
pub(crate) fn rewrite_system_file(target: &Path, before: &[u8], content: &[u8]) -> io::Result<()> {
    let publish = |temporary: &Path| {
        let mut label = vec![0; ACL_MAX];
        if let Ok(length) = getxattr(target, SELINUX_LABEL, &mut label[..]) {
            setxattr(temporary, SELINUX_LABEL, &label[..length], XattrFlags::empty())?;
        }
        // Other programs take no lock, and may have changed the file while the temporary file was synced. A program that still
        // has it open, as in `generate > FILE`, would go on writing into the replaced file.
        if p2p_heap::has_writer(File::open(target)?) || fs::read(target)? != before {
            return Err(io::Error::new(io::ErrorKind::Interrupted, "another program is changing it"));
        }
        fs::rename(temporary, target)
    };
    match write(target, content, 0o600, Some(&fs::metadata(target)?), publish) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => overwrite(target, content),
        written => written,
    }
}

/// Writes in place. The file grows first, so that a full disk leaves it as it was.
fn overwrite(target: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(target)?;
    let old_length = file.metadata()?.len();
    let growth = (content.len() as u64).saturating_sub(old_length);
    let padding = vec![b'\n'; usize::try_from(growth).map_err(io::Error::other)?];
    if let Err(error) = file.write_all_at(&padding, old_length) {
        file.set_len(old_length)?;
        return Err(error);
    }
    file.write_all(content)?;
    file.set_len(content.len() as u64)?;
    file.sync_all()
}

/// Gives `to` the access control list of `from`, or removes the list of `to` if `from` has none.
fn copy_acl(from: &Path, to: &File) -> io::Result<()> {
    let mut acl = vec![0; ACL_MAX];
    match getxattr(from, ACL, &mut acl[..]) {
        Ok(length) => fsetxattr(to, ACL, &acl[..length], XattrFlags::empty())?,
        // The original has no ACL, so remove any ACL that the new file has inherited from its directory.
        Err(_no_acl) => fremovexattr(to, ACL).unwrap_or_default(),
    }
    Ok(())
}

/// Creates a file; fails if it exists.
pub(crate) fn create(path: &Path, text: &str) -> io::Result<()> {
    // Unlike a rename, a link never replaces a file.
    write(path, text.as_bytes(), 0o644, None, |temporary| fs::hard_link(temporary, path))
}

/// Writes a temporary file beside `target`, and calls `publish` to give it the name of `target`.
fn write(
    target: &Path,
    content: &[u8],
    mode: u32,
    template: Option<&Metadata>,
    publish: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let name = target.file_name().unwrap_or_default().to_string_lossy();
    // The time avoids a clash with the leftovers of an earlier process with the same id.
    let now = since_epoch(SystemTime::now()).as_nanos();
    let temporary = target.with_file_name(format!(".{name}.{}.{now}.tmp", std::process::id()));
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
    let published = fill(file, target, content, template).and_then(|()| publish(&temporary));
    // After a rename, the temporary file is gone already. An error of the cleanup must not hide the first error.
    fs::remove_file(&temporary).ok();
    published?;
    File::open(directory(target))?.sync_all()
}

/// Writes `content` to `file`, and syncs it. With `template`, the file also gets that owner and mode, and the ACL of `target`.
fn fill(mut file: File, target: &Path, content: &[u8], template: Option<&Metadata>) -> io::Result<()> {
    file.write_all(content)?;
    if let Some(template) = template {
        let created = file.metadata()?;
        if (created.uid(), created.gid()) != (template.uid(), template.gid()) {
            fchown(&file, Some(template.uid()), Some(template.gid()))?;
        }
        copy_acl(target, &file)?;
        // After the owner: chown may clear mode bits.
        file.set_permissions(Permissions::from_mode(template.mode() & 0o7777))?;
    }
    file.sync_all()
}

fn directory(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixListener;

    #[test]
    fn a_file_is_replaced_and_its_mode_stays_but_nothing_else_is() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("file");
        create(&file, "one").expect("new");
        assert_eq!(create(&file, "two").expect_err("there").kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read_to_string(&file).expect("there"), "one");
        fs::set_permissions(&file, Permissions::from_mode(0o640)).expect("ours");
        replace(&file, "two", fs::metadata(&file).ok().as_ref()).expect("replaced");
        assert_eq!(fs::read_to_string(&file).expect("there"), "two");
        assert_eq!(fs::metadata(&file).expect("there").mode() & 0o7777, 0o640);
        replace(&directory.path().join("new"), "x", None).expect("made");
        assert_eq!(fs::metadata(directory.path().join("new")).expect("there").mode() & 0o7777, 0o600);

        let socket = directory.path().join("socket");
        let _listener = UnixListener::bind(&socket).expect("bound");
        assert!(replace(&socket, "x", None).is_err(), "a device or socket is left alone");
        assert_eq!(fs::read_dir(directory.path()).expect("there").count(), 3, "nothing is left behind");
    }
}
