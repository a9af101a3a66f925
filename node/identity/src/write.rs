//! Writes certificate and key files, each completely or not at all. Keys are never readable by others.
//!
//! One file may hold both a key and certificates, so writing either preserves the other.

use super::pem;
use p2p_persist::owner;
use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt, fchown},
    path::{Path, PathBuf},
};

/// Mode of certificate files.
const CERTIFICATE_MODE: u32 = 0o644;
/// Mode of key files.
const KEY_MODE: u32 = 0o600;

/// A file could not be written. Files newly created by the same call were removed.
#[derive(Debug, thiserror::Error)]
#[error("cannot write {}: {source}", path.display())]
pub struct WriteError {
    /// The file.
    pub path: PathBuf,
    /// The system's error.
    pub source: io::Error,
}

/// What to do if the file to write already exists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfExists {
    Fail,
    Replace,
}

/// One file to write.
pub(super) struct NewFile {
    path: PathBuf,
    contents: String,
    mode: u32,
    if_exists: IfExists,
}

impl NewFile {
    /// A certificate. If it replaces a file that also holds a key, the key stays, and the file gets mode 0600.
    pub(super) fn certificate(path: PathBuf, pem: String, if_exists: IfExists) -> Self {
        let key = match if_exists {
            IfExists::Replace => pem::sections(&path, "PRIVATE KEY"),
            IfExists::Fail => String::new(),
        };
        let mode = if key.is_empty() { CERTIFICATE_MODE } else { KEY_MODE };
        Self { path, mode, contents: key + &pem, if_exists }
    }

    /// A private key, mode 0600.
    pub(super) fn key(path: PathBuf, pem: String, if_exists: IfExists) -> Self {
        Self { path, contents: pem, mode: KEY_MODE, if_exists }
    }
}

/// Writes the files in order and returns their paths. On failure, new files are removed so that the call can be repeated.
pub(super) fn write_all(mut files: Vec<NewFile>) -> Result<Vec<PathBuf>, WriteError> {
    merge_same_path(&mut files);
    let mut created: Vec<&Path> = Vec::new();
    for file in &files {
        let is_new = !file.path.exists();
        if let Err(source) = write(file) {
            for path in created {
                if let Err(error) = owner::remove_file(path) {
                    p2p_types::warn!(%error, path = %path.display(), "incomplete certificate file left behind");
                }
            }
            return Err(WriteError { path: file.path.clone(), source });
        }
        if is_new {
            created.push(&file.path);
        }
    }
    Ok(files.into_iter().map(|file| file.path).collect())
}

/// Joins neighbours that have the same path, as a key and its certificate may. The joined file gets the stricter mode.
fn merge_same_path(files: &mut Vec<NewFile>) {
    files.dedup_by(|next, first| {
        let is_same_path = next.path == first.path;
        if is_same_path {
            first.contents += &next.contents;
            first.mode &= next.mode;
        }
        is_same_path
    });
}

/// Durably moves the key in `from` to `to` in the same directory. Certificates that `to` holds stay in that file.
pub(super) fn rename(from: &Path, to: &Path) -> Result<(), WriteError> {
    move_key(from, to).map_err(|source| WriteError { path: to.to_owned(), source })
}

fn move_key(from: &Path, to: &Path) -> io::Result<()> {
    let certificates = pem::sections(to, "CERTIFICATE");
    if certificates.is_empty() {
        owner::rename(from, to)?;
    } else {
        let key = fs::read_to_string(from)?;
        let contents = format!("{}\n{certificates}", key.trim_end());
        write(&NewFile::key(to.to_owned(), contents, IfExists::Replace))?;
        owner::remove_file(from)?;
    }
    File::open(directory_of(to))?.sync_all()
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Writes a temporary file beside the target and renames it over the target. A file that must not exist yet is
/// hard-linked instead, which fails even if the target was created a moment ago.
fn write(file: &NewFile) -> io::Result<()> {
    let directory = directory_of(&file.path);
    owner::create_directories(directory, 0o777)?;
    let mut random = [0; 8];
    aws_lc_rs::rand::fill(&mut random).map_err(io::Error::other)?;
    let temporary = directory.join(format!(".tmp-{:016x}", u64::from_be_bytes(random)));
    let written = write_synced(&temporary, file).and_then(|()| {
        if file.if_exists == IfExists::Replace {
            owner::rename(&temporary, &file.path)
        } else {
            owner::hard_link(&temporary, &file.path)
        }
    });
    if written.is_err() || file.if_exists == IfExists::Fail {
        match owner::remove_file(&temporary) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                p2p_types::warn!(%error, path = %temporary.display(), "temporary file left behind")
            }
        }
    }
    written?;
    File::open(directory)?.sync_all()
}

fn write_synced(path: &Path, file: &NewFile) -> io::Result<()> {
    let mut opened = owner::create_new(OpenOptions::new().write(true).mode(file.mode), path)?;
    // The unit's umask would hide a public certificate from the programs that need it. Some file systems have no modes.
    opened.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(file.mode)).ok();
    opened.write_all(file.contents.as_bytes())?;
    // A file that root replaces keeps its owner, or the node could no longer read it. Only root can change owners, so
    // errors are ignored.
    if file.if_exists == IfExists::Replace
        && let Ok(old) = fs::symlink_metadata(&file.path)
    {
        fchown(&opened, Some(old.uid()), Some(old.gid())).ok();
    }
    opened.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn a_file_that_must_not_exist_is_never_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ca_key.pem");
        fs::write(&path, "precious").unwrap();
        let other = NewFile::certificate(directory.path().join("a.pem"), "new".into(), IfExists::Fail);
        let error =
            write_all(vec![other, NewFile::key(path.clone(), "new".into(), IfExists::Fail)]).unwrap_err();
        assert_eq!(error.source.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read_to_string(&path).unwrap(), "precious");
        assert_eq!(names(directory.path()), ["ca_key.pem"], "nothing half-done stays");
    }

    #[test]
    fn a_replaced_key_is_private_even_if_the_old_file_was_not() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/w_key.pem");
        fs::create_dir(directory.path().join("new")).unwrap();
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        write_all(vec![NewFile::key(path.clone(), "new".into(), IfExists::Replace)]).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(names(path.parent().unwrap()), ["w_key.pem"]);
    }

    #[test]
    fn what_root_replaces_stays_its_owner_s() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("w_key.pem");
        fs::write(&path, "old").unwrap();
        if let Err(error) = std::os::unix::fs::chown(&path, Some(1000), Some(1000)) {
            return p2p_testkit::skip(&format!("only root can change owners ({error})"));
        }
        write_all(vec![NewFile::key(path.clone(), "new".into(), IfExists::Replace)]).unwrap();
        let written = fs::metadata(&path).unwrap();
        assert_eq!((written.uid(), written.gid(), written.mode() & 0o777), (1000, 1000, 0o600));
    }
}
